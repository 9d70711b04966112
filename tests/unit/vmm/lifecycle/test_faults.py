"""A fault at each step of each operation: nothing leaks, and the status stays accurate and gives a reason.

A run without faults lists the points that can fail. Each point then gets each kind of fault in a new cluster, followed by the
owner's next requests. `what_is_wrong` is the checker, and the last test shows that it detects a faulty hypervisor.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio
import trio.testing

from formation.core.spec import Desired, VmPhase
from formation.testing.host import FakeVm
from formation.testing.hypervisor import FakeHypervisor
from tests.runner.tiers import sweep
from tests.unit.vmm.cluster import AFTER_S, MEMORY, NODES, open_cluster, other_than, want
from tests.unit.vmm.fakes import VM, record
from tests.unit.vmm.lifecycle.faults import FAULT, FaultyCluster, How, Point

# Covers retries, a node restart, and waiting for another node's lease to expire.
SETTLED_S = AFTER_S + 60
# Time until a killed node is back.
AWAY_S = 3.0


async def create(on: FaultyCluster) -> None:
    on.view.vm_records[VM] = record(failover_s=AFTER_S, gpus={"RTX5090": 1}, cpu_pin=True)
    on.look(VM)


async def start(on: FaultyCluster) -> None:
    await want(on, Desired.RUNNING)


async def stop(on: FaultyCluster) -> None:
    await want(on, Desired.STOPPED)


async def migrate(on: FaultyCluster) -> None:
    on.start_migration(on.holder, other_than(on.holder))


async def delete(on: FaultyCluster) -> None:
    del on.view.vm_records[VM]
    on.view.deleted.add(VM)
    on.look(VM)


@dataclass(frozen=True)
class Saga:
    """One request that takes a VM from one steady state to another."""

    before: Desired | None
    """None if the VM does not exist."""
    request: Callable[[FaultyCluster], Awaitable[None]]
    after: Desired | None
    step_count_min: int
    """The minimum number of fault points. Fewer would mean that some are no longer reached."""


SAGAS = {
    "create": Saga(None, create, Desired.RUNNING, 20),
    "start": Saga(Desired.STOPPED, start, Desired.RUNNING, 15),
    "stop": Saga(Desired.RUNNING, stop, Desired.STOPPED, 8),
    "migrate": Saga(Desired.RUNNING, migrate, Desired.RUNNING, 20),
    "delete": Saga(Desired.RUNNING, delete, None, 11),
}


def what_is_wrong(on: FaultyCluster, desired: Desired | None) -> list[str]:
    """Return each difference between the desired, actual and reported state."""
    if desired is None:
        return [f"{name} has its {what}" for name in NODES for what in on.left_on(name)]
    vm = on.view.vm_records[VM]
    if vm.placement is None:
        return ["it has no placement"]
    status, runs_on = vm.status, on.runs_on()
    found = [f"{name} has its {what}" for name in NODES if name != on.holder for what in on.left_on(name)]
    is_failed = status.phase is VmPhase.FAILED and FAULT in status.reason
    phase, places = (VmPhase.RUNNING, (on.holder,)) if desired is Desired.RUNNING and not is_failed else (VmPhase.STOPPED, ())
    if status.phase is not phase and not is_failed:
        found.append(f"its phase is {status.phase} ({status.reason}), not {phase}")
    if runs_on != places:
        found.append(f"it runs on {runs_on}, not {places}")
    if status.generation != vm.spec.generation:
        found.append("the latest generation was not reported")
    if not status.since_ms:
        found.append("its status has no timestamp")
    return found


def why_not_yet(on: FaultyCluster) -> str:
    """Return the reason that the API would show for a VM that is not in its desired state, if any."""
    vm = on.view.vm_records.get(VM)
    if vm is None:
        return "it is deleted"
    services = [rig.service for rig in on.rigs.values()]
    if vm.placement is None:
        return next(filter(None, (service.why.pending_reason(VM) for service in services)), "")
    return vm.status.reason or next(filter(None, (service.why.expiry_reason(VM) for service in services)), "")


async def settle(on: FaultyCluster, desired: Desired | None) -> list[str]:
    """Wait for the desired state, and return the remaining differences."""
    with trio.move_on_after(SETTLED_S):
        while what_is_wrong(on, desired):  # noqa: ASYNC110 - no event to wait for
            await trio.sleep(0.25)
    return what_is_wrong(on, desired)


async def play(on: FaultyCluster, saga: Saga, fault: tuple[Point, How] | None) -> list[str]:
    """Run one operation with a fault, then the owner's next requests. Return what went wrong."""
    async with open_cluster(on):
        if saga.before is not None:
            # A VM with a GPU cannot migrate.
            cards = {} if saga.request is migrate else {"RTX5090": 1}
            on.view.vm_records[VM] = record(failover_s=AFTER_S, gpus=cards, cpu_pin=True, desired=Desired.RUNNING)
            on.look(VM)
            assert not await settle(on, Desired.RUNNING)
            on.guest(on.holder).memory = MEMORY
        if saga.before is Desired.STOPPED:
            await want(on, Desired.STOPPED)
            assert not await settle(on, Desired.STOPPED)
        on.watch(fault)
        await saga.request(on)
        await trio.sleep(AWAY_S)
        if fault is not None and not on.has_struck:
            return ["the fault point was not reached"]
        # No reason can be shown if writing to the state is what fails.
        is_mute = fault is not None and fault[0].call.startswith("say ")
        if on.lost:
            await trio.sleep(SETTLED_S if fault is not None and fault[1] is How.STAYS_AWAY else 0)
            await on.heal()
        elif what_is_wrong(on, saga.after) and not why_not_yet(on) and not is_mute:
            return ["no reason is reported"]
        if wrong := await settle(on, saga.after):
            return wrong
        on.unwatch()
        if saga.after is not None:
            next_ = Desired.STOPPED if on.runs_on() else Desired.RUNNING
            await want(on, next_)
            if wrong := await settle(on, next_):
                return [f"after the next request: {text}" for text in wrong]
            await delete(on)
        if wrong := await settle(on, None):
            return wrong
        # Devices are returned afterwards.
        with trio.move_on_after(SETTLED_S):
            while any(map(on.remains_on, NODES)):  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(0.25)
        return [f"{name} keeps its {what}" for name in NODES for what in on.remains_on(name)]


async def inject(
    folder: Path, saga: Saga, how: How, monkeypatch: pytest.MonkeyPatch, kind: type[FakeHypervisor] = FakeHypervisor
) -> tuple[int, list[str]]:
    """Inject a fault at each point. Return the number of faults and what went wrong."""

    async def run(name: str, fault: tuple[Point, How] | None) -> tuple[FaultyCluster, list[str]]:
        on = FaultyCluster(folder / name, make_hypervisor=kind)
        monkeypatch.setattr(os, "fsync", on.sync)
        return on, await play(on, saga, fault)

    quiet, wrong = await run("quiet", None)
    assert wrong == []
    # Renewals are triggered by the clock, not by the operation.
    points = [point for point in quiet.points if point.call != "say claim.renewed"]
    found = []
    for index, point in enumerate(points):
        _, wrong = await run(str(index), (point, how))
        found += [f"{point.node}: {point.call} ({point.nth}) {how}: {text}" for text in wrong]
    return len(points), found


@pytest.mark.slow
@pytest.mark.parametrize("how", sweep(How, "faults", full=(How.REFUSED, How.DIES_AFTER)))
@pytest.mark.parametrize("name", SAGAS)
async def test_a_fault_at_each_step(
    name: str, how: How, tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The VM reaches its desired state or fails with a reason, never runs twice, and leaves nothing when deleted."""
    fault_count, wrong = await inject(tmp_path, SAGAS[name], how, monkeypatch)
    assert not wrong, "\n".join((f"{len(wrong)} differences after {fault_count} faults:", *wrong))
    assert fault_count >= SAGAS[name].step_count_min


def test_at_least_two_hundred_faults_are_injected() -> None:
    assert sum(saga.step_count_min for saga in SAGAS.values()) * len(How) >= 200


class _Forgetful(FakeHypervisor):
    """A hypervisor that does not adopt its processes after a restart."""

    async def adopt_vm(self, vm_id: str) -> FakeVm | None:
        await trio.lowlevel.checkpoint()
        return None


@pytest.mark.slow
async def test_checker_detects_an_orphaned_process(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node dies while stopping a VM, and does not adopt it after the restart."""
    _, wrong = await inject(tmp_path, SAGAS["stop"], How.DIES_BEFORE, monkeypatch, _Forgetful)
    assert any("it runs on ('" in text for text in wrong)
