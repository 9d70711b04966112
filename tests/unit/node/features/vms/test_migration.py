"""Live migration between complete nodes. Consensus, streams and leases are real; the guest is a fake."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from formation.core.codec import encode
from formation.core.health import HealthCheck
from formation.node.features.vms.migrate import PERMIT_VERB
from formation.testing.host import FakeVm
from tests.unit.node.asgi import Answer
from tests.unit.node.nodes import OTHER, Nodes, eventually, requested, running

Clock = trio.abc.Clock
MEMORY = "41 requests served"


@dataclass(eq=False)
class Watcher(trio.abc.Instrument):
    """Checks after every task step that the VM runs on at most one node."""

    nodes: Nodes
    vm_id: str
    doubles: list[tuple[int, ...]] = field(default_factory=list)

    def runs_on(self) -> tuple[int, ...]:
        """Return the nodes where the guest executes: it is neither paused nor stopped by its lease's guard."""
        found = []
        for index, world in enumerate(self.nodes.worlds):
            vm = world.processes.get(self.vm_id)
            if vm is not None and not vm.is_paused and trio.current_time() < vm.runs_until_s:
                found.append(index)
        return tuple(found)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if len(runs_on := self.runs_on()) > 1:
            self.doubles.append(runs_on)


@dataclass
class Stage:
    """A cluster with one running VM and a node that it can move to."""

    nodes: Nodes
    vm_id: str
    watcher: Watcher

    @property
    def holder(self) -> int:
        (index,) = (i for i, key in enumerate(self.nodes.keys) if key.node_id == self._placed_on())
        return index

    def _placed_on(self, seen_by: int | None = None) -> str:
        node = self.nodes.running[seen_by if seen_by is not None else min(self.nodes.running)]
        vm = node.state.view.vm(self.vm_id)
        assert vm is not None
        assert vm.placement is not None
        return vm.placement.node_id

    def guest(self, index: int) -> FakeVm:
        return self.nodes.worlds[index].processes[self.vm_id]

    def is_clean(self, index: int) -> bool:
        """Whether the node has no process, disk, log, ports or ledger entry of the VM."""
        world, node = self.nodes.worlds[index], self.nodes[index]
        left = [self.vm_id in each for each in (world.processes, world.disks, world.logs)]
        return not any(left) and node.network.net.lease(self.vm_id) is None and self.vm_id not in node.vmm.context.ledger


@asynccontextmanager
async def stage(directory: Path, *, voters: int = 4, hosts: frozenset[int] = frozenset({0, 1})) -> AsyncIterator[Stage]:
    async with running(directory, voters=voters, hosts=hosts) as nodes:
        vm_id = await nodes.create(await nodes.build())
        await nodes.phase(vm_id, "running")
        watcher = Watcher(nodes, vm_id)
        made = Stage(nodes, vm_id, watcher)
        made.guest(made.holder).memory = MEMORY
        trio.lowlevel.add_instrument(watcher)
        try:
            yield made
        finally:
            trio.lowlevel.remove_instrument(watcher)
        assert watcher.doubles == []


@pytest.mark.slow
async def test_a_vm_moves_while_it_runs(tmp_path: Path, autojump_clock: Clock) -> None:
    """The memory moves with it, the status names the source, and the source is cleaned up."""
    async with stage(tmp_path) as on:
        source = on.holder
        target = 1 - source
        with trio.fail_after(60):
            went_to = await on.nodes[source].vmm.move_vm(on.vm_id)
        assert went_to == on.nodes.keys[target].node_id
        await eventually(lambda: on.watcher.runs_on() == (target,))
        assert on.guest(target).memory == MEMORY
        await eventually(lambda: on.is_clean(source))
        vm = on.nodes[source].state.view.vm(on.vm_id)
        assert vm is not None
        await eventually(lambda: "live-migrated from" in on.nodes[source].state.view.vm(on.vm_id).status.reason)  # type: ignore[union-attr]
        assert on.holder == target


def permit(on: Stage, *, to: int | None, source: int, **changes: Any) -> dict[str, str]:
    """Return the body of a migration request with the owner's permit."""
    keys = on.nodes.keys
    body = encode({"from_node": keys[source].node_id, "to_node": "" if to is None else keys[to].node_id})
    return {"permit": on.nodes.permit(on.vm_id, **({"verb": PERMIT_VERB, "body": body} | changes))}


async def post(on: Stage, asked: int, body: dict[str, str]) -> Answer:
    return await on.nodes.client(asked).post("/v1/vms/web/migrate", json.dumps(body).encode())


@pytest.mark.slow
async def test_an_owner_can_request_a_migration_through_any_node(tmp_path: Path, autojump_clock: Clock) -> None:
    """The permit is forwarded and cannot be reused. A missing permit, or one for another account or verb, is denied."""
    async with stage(tmp_path) as on:
        source = on.holder
        target, asked = 1 - source, 2
        request = permit(on, to=target, source=source)
        await on.nodes.phase(on.vm_id, "running", asked)
        for body in (
            {},
            permit(on, to=target, source=source, key=OTHER),
            permit(on, to=target, source=source, verb="vm.attach"),
        ):
            assert (await post(on, asked, body)).error() == (403, "denied")
        assert (await post(on, asked, permit(on, to=source, source=source))).error() == (409, "conflict")
        assert (await post(on, asked, permit(on, to=3, source=source))).error() == (409, "conflict")
        assert (await post(on, asked, {"permit": "?"})).error() == (400, "usage")
        assert on.watcher.runs_on() == (source,)
        answer = await post(on, asked, request)
        assert answer.json()["node_id"] == on.nodes.keys[target].node_id
        await eventually(lambda: on.watcher.runs_on() == (target,))
        await eventually(lambda: on.is_clean(source))
        assert (await post(on, asked, request)).error() == (409, "conflict")
        assert on.watcher.runs_on() == (target,)
        # The holder's local operator needs no permit.
        assert (await post(on, target, {"to": f"n{source}"})).json()["node"] == f"n{source}"
        await eventually(lambda: on.watcher.runs_on() == (source,))


@pytest.mark.slow
@pytest.mark.parametrize("has_passed", [False, True])
async def test_a_failing_check_stops_a_migrated_guest_only_if_it_has_passed(tmp_path, autojump_clock, monkeypatch, has_passed):
    error = "" if has_passed else "importing"

    async def check(_probe):
        return error

    monkeypatch.setattr("formation.vmm.lifecycle.health_monitor._Probe.run", check)
    async with running(tmp_path, voters=2, hosts=frozenset({0, 1})) as nodes:
        event = requested(await nodes.build(), "web")
        event = replace(event, health=HealthCheck(command=("check",), interval_s=5, start_period_s=0))
        vm_id = (await nodes.client(0).post("/v1/intents", nodes.sign(event).signed.raw)).json()["object_id"]
        await trio.sleep(30)
        on, error = Stage(nodes, vm_id, Watcher(nodes, vm_id)), "importing"
        source = on.holder
        await nodes[source].vmm.move_vm(vm_id)
        await eventually(lambda: on.watcher.runs_on() == (1 - source,))
        guest = on.guest(1 - source)
        await trio.sleep(60)
        assert guest.has_ended == has_passed
        await nodes.phase(vm_id, "booting")
