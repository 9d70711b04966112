"""Autoscaling on complete nodes, with the real replicated state and API."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
from trio.abc import Clock

from formation.core.event import VmScaled
from formation.core.scaling import Scaling
from tests.unit.node.nodes import Nodes, eventually, requested, running

POLICY = Scaling(service="web", replicas_min=1, replicas_max=3, cooldown_out_s=15, cooldown_in_s=30)


async def ask_for(nodes: Nodes, policy: Scaling) -> list[str]:
    """Request all replicas of a service and return their ids."""
    image, ids = await nodes.build(), []
    for number in range(1, policy.replicas_max + 1):
        request = requested(image, f"web-{number}", replica=number, scaling=policy, spread="web")
        answer = await nodes.client().post("/v1/intents", nodes.sign(request).signed.raw)
        assert answer.status == 202, answer.body
        ids.append(answer.json()["object_id"])
    return ids


async def phases(nodes: Nodes) -> list[str]:
    vms: list[dict[str, Any]] = (await nodes.client().get("/v1/vms")).json()
    return [vm["phase"] for vm in sorted(vms, key=lambda vm: vm["spec"]["replica"])]


async def work(nodes: Nodes, load: list[float]) -> None:
    """Spread `load[0]` vCPUs of work over the running guests."""
    while True:
        await trio.sleep(1)
        guests = [vm for world in nodes.worlds for vm in world.processes.values()]
        for vm in guests:
            vm.cpu_s += min(1.0, load[0] / len(guests))


@pytest.mark.slow
async def test_a_service_scales_out_and_in_with_its_load(tmp_path: Path, autojump_clock: Clock) -> None:
    load = [0.0]
    async with running(tmp_path, voters=4, hosts=frozenset({0, 1, 2})) as nodes, trio.open_nursery() as nursery:
        nursery.start_soon(work, nodes, load)
        ids = await ask_for(nodes, POLICY)
        await nodes.phase(ids[0], "running")
        assert await phases(nodes) == ["running", "standby", "standby"]
        load[0] = 1.0
        await nodes.phase(ids[1], "running")
        shown = (await nodes.client(3).get("/v1/vms/web-2")).json()
        assert shown["service"]["name"] == "web"
        assert shown["service"]["held_count"] == 2
        assert shown["node"] != (await nodes.client(3).get("/v1/vms/web-1")).json()["node"]
        load[0] = 0.0
        await nodes.phase(ids[1], "standby")
        assert await phases(nodes) == ["running", "standby", "standby"]
        await eventually(lambda: sum(len(world.disks) for world in nodes.worlds) == 1)
        why = (await nodes.client().get("/v1/vms/web-1/why")).json()
        assert why["service"]["needed_count"] == 1
        assert (await nodes.client().get("/v1/vms/web")).error() == (404, "not_found")

        wider = Scaling(service="web", replicas_min=3, replicas_max=3)
        for vm_id in ids:
            answer = await nodes.client().post("/v1/intents", nodes.sign(VmScaled(scaling=wider), vm_id).signed.raw)
            assert answer.status == 202, answer.body
        await nodes.phase(ids[2], "running")
        assert await phases(nodes) == ["running"] * 3
        nursery.cancel_scope.cancel()
