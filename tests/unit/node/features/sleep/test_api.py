"""Sleep as clients see it, through the VM's node and through another. The guest is a fake."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from formation import __version__
from formation.core.errors import DeniedError
from formation.core.event import GrantGiven, VmDesired, VmSleepSet
from formation.core.grants import Role
from formation.core.model.guest_exec import Kind
from formation.core.spec import Desired
from formation.node.features.guest.attach import EXEC_VERB
from formation.node.features.sleep.api import PROTOCOL, SLEEP_VERB, WAKE_VERB
from tests.unit.node.asgi import Answer
from tests.unit.node.features.guest.test_guest_exec import session
from tests.unit.node.nodes import OTHER, Nodes, advertised, eventually, running

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

HOLDER, PEER = 0, 1


@asynccontextmanager
async def cluster(directory: Path, *, voters: int = 2) -> AsyncIterator[tuple[Nodes, str]]:
    async with running(directory, voters=voters) as nodes:
        for index, key in enumerate(nodes.keys):
            await nodes[index].state.append_event(advertised(nodes[index], version=__version__), key.node_id)
        vm_id, guest = await nodes.boot()
        await nodes.phase(vm_id, "running", PEER)
        await guest.console.feed(b"one\n")
        yield nodes, vm_id


async def post(nodes: Nodes, vm_id: str, action: str, *, asked: int = PEER, **changes: Any) -> Answer:
    body = {"permit": nodes.permit(vm_id, **{"verb": f"vm.{action}"} | changes)}
    return await nodes.client(asked).post(f"/v1/vms/web/{action}", json.dumps(body).encode())


async def submit(nodes: Nodes, event: Any, vm_id: str) -> None:
    assert (await nodes.client(HOLDER).post("/v1/intents", nodes.sign(event, vm_id).signed.raw)).status == 202


def shown(nodes: Nodes, vm_id: str, index: int) -> tuple[str, bool]:
    vm = nodes[index].vm_views.show(nodes[index].local.find_vm(vm_id))
    return vm["phase"], vm["status"]["is_asleep"]


async def test_a_vm_sleeps_and_wakes_through_any_node_without_a_quorum(tmp_path: Path) -> None:
    async with cluster(tmp_path, voters=4) as (nodes, vm_id):
        await nodes.stop(2)
        await nodes.stop(3)
        await eventually(lambda: not nodes[HOLDER].state.status().has_quorum)
        for action, is_asleep in (("sleep", True), ("sleep", True), ("wake", False), ("wake", False)):
            vm = (await post(nodes, vm_id, action)).json()
            assert (vm["phase"], vm["status"]["is_asleep"]) == shown(nodes, vm_id, HOLDER) == ("running", is_asleep)
            await eventually(lambda: shown(nodes, vm_id, PEER) == shown(nodes, vm_id, HOLDER))
            status = nodes[PEER].status.summary()
            assert (status["vms"], status["sleeping_count"]) == ({"running": 1}, is_asleep)
            assert f"formation_vms_sleeping {is_asleep:.1f}".encode() in (await nodes.client(PEER).get("/metrics")).body


async def test_only_an_operator_of_the_vm_may_put_it_to_sleep_or_wake_it(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (nodes, vm_id):
        await submit(nodes, GrantGiven(account=OTHER.account_id, level=int(Role.VIEWER)), vm_id)
        for action, other_verb in (("sleep", WAKE_VERB), ("wake", SLEEP_VERB)):
            assert (await nodes.client(PEER).post(f"/v1/vms/web/{action}")).error() == (403, "denied")
            assert (await post(nodes, "vm-" + "a" * 16, action)).error() == (403, "denied")
            for asked in (HOLDER, PEER):
                for changes in ({"key": OTHER}, {"verb": other_verb}, {"verb": EXEC_VERB}, {"network_id": bytes(32)}):
                    assert (await post(nodes, vm_id, action, asked=asked, **changes)).status in (400, 403)
        assert (await nodes.client(PEER).post("/v1/vms/web/sleep", b'{"permit": "!"}')).error() == (400, "usage")
        # The holder does not rely on the checks of the forwarding node.
        permit = nodes.sign(object_id=vm_id, verb=EXEC_VERB).signed.raw
        with pytest.raises(DeniedError):
            await nodes[PEER].p2p.request(nodes.keys[HOLDER].node_id, PROTOCOL, permit, response_size_max_bytes=4096)
        assert not nodes[HOLDER].vmm.guests.is_asleep(vm_id)

        await submit(nodes, GrantGiven(account=OTHER.account_id, level=int(Role.OPERATOR)), vm_id)
        assert (await post(nodes, vm_id, "sleep", key=OTHER)).status == 200
        # The holder's own operator needs no permit.
        assert (await nodes.client(HOLDER).post("/v1/vms/web/wake")).status == 200
        assert not nodes[HOLDER].vmm.guests.is_asleep(vm_id)


async def test_an_old_or_unreachable_holder_is_named(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (nodes, vm_id):
        holder_id = nodes.keys[HOLDER].node_id
        for version in ("0.1.0", __version__):
            await nodes[HOLDER].state.append_event(advertised(nodes[HOLDER], version=version), holder_id)
            await eventually(lambda: nodes[PEER].state.view.node(holder_id).version == version)  # noqa: B023 - awaited here
            if version == "0.1.0":
                assert b"VMs cannot sleep on node n0" in (await post(nodes, vm_id, "sleep")).body
        await nodes.stop(HOLDER)
        await nodes.phase(vm_id, "unknown", PEER)
        assert b"node n0, which runs the VM, does not respond" in (await post(nodes, vm_id, "wake")).body


@pytest.mark.parametrize("asked", [HOLDER, PEER], ids=["here", "elsewhere"])
async def test_exec_and_the_console_wake_a_vm_and_keep_it_awake(tmp_path: Path, asked: int) -> None:
    async with cluster(tmp_path) as (nodes, vm_id):
        vmm = nodes[HOLDER].vmm
        await submit(nodes, VmSleepSet(sleep_after_s=1), vm_id)
        # In virtual time. The setting applies at once, not at the next renewal of the lease.
        await eventually(lambda: vmm.guests.is_asleep(vm_id), timeout_s=15)
        async with session(nodes, vm_id, asked, "cat") as cat:
            await trio.sleep(5)
            cat.send(Kind.DATA, b"still here")
            cat.send(Kind.END)
            assert await cat.output() == (b"still here", 0)
        await eventually(lambda: vmm.guests.is_asleep(vm_id))
        headers = {"formation_permit": nodes.permit(vm_id, verb=EXEC_VERB)}
        async with nodes.client(asked).open("GET", "/v1/vms/web/console", headers=headers) as call:
            assert await call.started() == 200
            await trio.sleep(5)
            assert not vmm.guests.is_asleep(vm_id)
        await eventually(lambda: vmm.guests.is_asleep(vm_id))


async def test_watching_does_not_wake_a_vm_and_a_followed_log_continues(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (nodes, vm_id):
        vmm, client, headers = nodes[HOLDER].vmm, nodes.client(PEER), {"formation_permit": nodes.permit(vm_id)}
        await vmm.guests.sleep_vm(vm_id)
        assert b"web is sleeping" in (await client.post("/v1/vms/web/use", **headers)).body
        stored = (await client.get("/v1/vms/web/logs", **headers)).body
        assert stored.endswith(b"one\n")
        async with client.open("GET", "/v1/vms/web/logs", "follow=1", headers=headers) as call:
            await call.until(b"one\n")
            # The first line of each pair is written before the reader notices the wake.
            for first, second in ((b"two\n", b"three\n"), (b"four\n", b"five\n")):
                await trio.sleep(1.2)
                assert vmm.guests.is_asleep(vm_id)
                await vmm.guests.wake_vm(vm_id)
                for line in (first, second):
                    await nodes.worlds[HOLDER].processes[vm_id].console.feed(line)
                    await call.until(line)
                await vmm.guests.sleep_vm(vm_id)
            await submit(nodes, VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
            assert await call.piece() == b""
        assert call.answer.body == stored + b"two\nthree\nfour\nfive\n"
