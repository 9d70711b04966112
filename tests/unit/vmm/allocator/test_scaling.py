"""Autoscaling with complete VM managers on fake hypervisors, sharing one clock and one view."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from formation.core.errors import QuorumError
from formation.core.scaling import Scaling
from formation.core.spec import FAILOVER_S_DEFAULT, Desired, Placement, Resources, Restart, VmPhase, VmStatus
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.interface import Hypervisor
from tests.unit.vmm.fakes import BIG, FakeClock, FakeView, Rig, make_rig, record, run_vmm

pytestmark = pytest.mark.slow

NODES = ("n1", "n2", "n3", "n4")
POLICY = Scaling(service="web", replicas_min=1, replicas_max=4, cooldown_out_s=60, cooldown_in_s=120)
BOOT_S = 3.0


def replica_id(number: int) -> str:
    return "vm-" + "abcdefgh"[number] * 16


class Cluster:
    """Four nodes and a service. Its replicas share `load`, the number of vCPUs that the service would keep busy."""

    def __init__(self, folder: Path, policy: Scaling, capacity: Resources, **changes: Any) -> None:
        self.view = FakeView()
        self.load: Callable[[], float] = lambda: 0.0
        self.counts: list[tuple[float, int]] = []
        """(time, number of running replicas) at each change."""
        for number in range(1, policy.replicas_max + 1):
            vm = record(replica_id(number), name=f"web-{number}", replica=number, scaling=policy, spread="web", **changes)
            self.view.vm_records[vm.vm_id] = vm
        self.rigs: dict[str, Rig] = {}
        for name in NODES:
            hypervisor: Hypervisor = FakeHypervisor(clock=FakeClock(), world=FakeHost())
            self.rigs[name] = make_rig(
                folder / name,
                hypervisor,
                node_id=name,
                view=self.view,
                live=lambda node_id: node_id != "liar",
                capacity=capacity,
            )

    def running(self) -> dict[int, str]:
        """Return the node of each running replica, by replica number."""
        found = {}
        for name, rig in self.rigs.items():
            for vm_id in rig.hypervisor.world.processes:
                number = self.view.vm_records[vm_id].spec.replica
                assert number not in found, "the replica runs twice"
                found[number] = name
        return found

    def change(self, number: int, **changes: Any) -> None:
        """Change a replica's spec."""
        vm = self.view.vm_records[replica_id(number)]
        self.view.vm_records[vm.vm_id] = msgspec.structs.replace(vm, spec=msgspec.structs.replace(vm.spec, **changes))

    def why(self) -> str:
        """Return the first node's reason for the replica count."""
        count = self.rigs["n1"].service.why.scaling(replica_id(1))
        assert count is not None
        return count.why

    async def live(self) -> None:
        """Simulate guests that boot and use CPU time."""
        while True:
            await trio.sleep(1)
            guests = [vm for rig in self.rigs.values() for vm in rig.hypervisor.world.processes.values()]
            for vm in guests:
                if trio.current_time() * 1000 + 1_000_000_000 - vm.started_ms >= BOOT_S * 1000:
                    vm.report_ready()
            ready = [vm for vm in guests if vm.boot_ms is not None]
            for vm in ready:
                vm.cpu_s += min(1.0, self.load() / len(ready))
            if not self.counts or self.counts[-1][1] != len(guests):
                self.counts.append((trio.current_time(), len(guests)))


@asynccontextmanager
async def cluster(folder: Path, policy: Scaling = POLICY, capacity: Resources = BIG, **changes: Any) -> AsyncIterator[Cluster]:
    nodes = Cluster(folder, policy, capacity, **changes)
    async with trio.open_nursery() as nursery:
        for rig in nodes.rigs.values():
            await nursery.start(run_vmm, rig.service)
        nursery.start_soon(nodes.live)
        yield nodes
        nursery.cancel_scope.cancel()


async def test_service_scales_out_and_in_with_its_load(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with cluster(tmp_path) as nodes:
        await trio.sleep(60)
        assert list(nodes.running()) == [1]
        nodes.load = lambda: 1.5
        await trio.sleep(400)
        assert len(nodes.running()) == 3
        assert len(set(nodes.running().values())) == 3
        assert nodes.why() == "CPU usage is 50%, target 60%"
        nodes.load = lambda: 0.0
        await trio.sleep(600)
        assert list(nodes.running()) == [1]
        assert [count for _, count in nodes.counts] == [1, 2, 3, 2, 1]


@pytest.mark.deep("faults")
async def test_standby_replica_uses_no_capacity(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Its disk and reservation are released. It can start again, also on the same node."""
    async with cluster(tmp_path) as nodes:
        nodes.load = lambda: 3.0
        await trio.sleep(400)
        assert len(nodes.running()) == 4
        nodes.load = lambda: 0.0
        await trio.sleep(600)
        (home,) = nodes.running().values()
        for name, rig in nodes.rigs.items():
            assert bool(rig.hypervisor.inventory()) is (name == home)
            assert rig.service.statistics()["held"] == (1 if name == home else 0)
            free = rig.service.host_report()["free"]["vcpus"]
            assert free == BIG.vcpus - (1 if name == home else 0)
        let_go = nodes.view.vm_records[replica_id(4)]
        assert let_go.placement is None
        assert let_go.status.phase is VmPhase.STANDBY
        assert nodes.rigs["n2"].service.why.pending_reason(let_go.vm_id) == "its service does not need it now"
        nodes.load = lambda: 3.0
        await trio.sleep(400)
        assert len(nodes.running()) == 4


@pytest.mark.deep("faults")
async def test_fluctuating_load_does_not_change_the_replica_count(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """Neither changes within the dead band nor an idle minute cause scaling."""
    async with cluster(tmp_path, msgspec.structs.replace(POLICY, replicas_min=2)) as nodes:
        nodes.load = lambda: 1.1 if trio.current_time() % 100 < 50 else 1.0
        await trio.sleep(2000)
        assert [count for _, count in nodes.counts] in ([0, 2], [2])
        nodes.load = lambda: 2.2
        await trio.sleep(300)
        assert len(nodes.running()) == 4
        before = len(nodes.counts)
        nodes.load = lambda: 2.2 if trio.current_time() % 110 < 50 else 0.0
        await trio.sleep(1000)
        assert len(nodes.counts) == before


async def test_failed_replica_is_replaced(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The failed replica stays as it is. Starting it adds one replica until the service scales in."""
    async with cluster(tmp_path, msgspec.structs.replace(POLICY, replicas_min=2), restart=Restart.NEVER) as nodes:
        await trio.sleep(30)
        assert sorted(nodes.running()) == [1, 2]
        nodes.rigs[nodes.running()[1]].hypervisor.world.processes[replica_id(1)].crash("the guest's kernel panicked")
        await trio.sleep(30)
        assert sorted(nodes.running()) == [2, 3]
        assert nodes.view.vm_records[replica_id(1)].status.phase is VmPhase.FAILED
        nodes.change(1, generation=1)
        await trio.sleep(30)
        assert sorted(nodes.running()) == [1, 2, 3]
        await trio.sleep(300)
        assert sorted(nodes.running()) == [1, 2]


async def test_replica_marked_failed_by_a_lost_node_runs_again(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    nodes = Cluster(tmp_path, POLICY, BIG)
    records, stolen = nodes.view.vm_records, Placement(node_id="liar", why="theft", hlc=0, fence=(0, 0), expires_ms=0)
    for vm_id, vm in list(records.items()):
        records[vm_id] = msgspec.structs.replace(vm, placement=stolen, status=VmStatus(phase=VmPhase.FAILED))
    async with trio.open_nursery() as nursery:
        for rig in nodes.rigs.values():
            await nursery.start(run_vmm, rig.service)
        await trio.sleep(FAILOVER_S_DEFAULT + 120)
        assert sorted(nodes.running()) == [1]
        nursery.cancel_scope.cancel()


async def test_scaling_continues_after_a_node_is_lost(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """No single node decides the replica count."""
    async with cluster(tmp_path, failover_s=30) as nodes:
        await trio.sleep(30)
        (lost,) = nodes.running().values()
        nodes.rigs[lost].state.has_quorum = False
        for name, rig in nodes.rigs.items():
            rig.service.context.placer.is_live = (lambda _: True) if name == lost else (lambda node_id: node_id != lost)
        nodes.load = lambda: 1.0
        await trio.sleep(300)
        assert len(nodes.running()) == 2
        assert lost not in nodes.running().values()


async def test_replicas_keep_running_without_a_quorum(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Missing usage reports must not cause a scale-in."""
    async with cluster(tmp_path, failover_s=86_400) as nodes:
        nodes.load = lambda: 1.5
        await trio.sleep(300)
        assert len(nodes.running()) == 3
        nodes.load = lambda: 0.0
        for rig in nodes.rigs.values():
            rig.state.has_quorum = False
        before = len(nodes.counts)
        await trio.sleep(1000)
        assert len(nodes.counts) == before
        for rig in nodes.rigs.values():
            rig.state.certify()
        await trio.sleep(400)
        assert len(nodes.running()) == 1


async def test_waiting_for_a_cpu_counts_as_usage(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A replica on an overloaded host must not look idle."""
    async with cluster(tmp_path) as nodes:
        await trio.sleep(60)
        (guest,) = nodes.rigs[nodes.running()[1]].hypervisor.world.processes.values()
        for _ in range(120):
            await trio.sleep(1)
            guest.cpu_s += 0.3
            guest.waited_s += 0.6
        assert len(nodes.running()) == 2


async def test_release_of_a_replica_is_completed_once_begun(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A failed release is retried even if the replica is needed again. The replica then starts like any other."""
    async with cluster(tmp_path, msgspec.structs.replace(POLICY, replicas_min=2)) as nodes:
        await trio.sleep(30)
        state = nodes.rigs[nodes.running()[2]].state
        state.faults["claim.released"] = QuorumError("not now", hint="")
        for number in range(1, 5):
            nodes.change(number, scaling=msgspec.structs.replace(POLICY, replicas_max=1))
        while "vm.parked" not in state.verbs():  # noqa: ASYNC110 - no event to wait for
            await trio.sleep(0.1)
        for number in range(1, 5):
            nodes.change(number, scaling=msgspec.structs.replace(POLICY, replicas_min=2))
        await trio.sleep(30)
        assert sorted(nodes.running()) == [1, 2]
        assert state.verbs().count("claim.released") == 1


async def test_one_node_with_false_usage_cannot_scale_out(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """With at least three nodes, one that always reports 100% is ignored."""
    async with cluster(tmp_path, msgspec.structs.replace(POLICY, replicas_min=3)) as nodes:
        await trio.sleep(60)
        liar = nodes.rigs[nodes.running()[2]].hypervisor.world.processes[replica_id(2)]
        for _ in range(600):
            await trio.sleep(1)
            liar.cpu_s += 1.0
        assert len(nodes.running()) == 3


async def test_new_replica_limits_apply_at_once(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Replicas that the owner stops are not replaced."""
    async with cluster(tmp_path) as nodes:
        await trio.sleep(30)
        for least, most, expected in ((3, 4, [1, 2, 3]), (1, 2, [1, 2])):
            for number in range(1, 5):
                nodes.change(number, scaling=msgspec.structs.replace(POLICY, replicas_min=least, replicas_max=most))
            await trio.sleep(30)
            assert sorted(nodes.running()) == expected
        for number in range(1, 5):
            nodes.change(number, desired=Desired.STOPPED, generation=1)
        await trio.sleep(60)
        assert not nodes.running()
        for number in range(1, 5):
            nodes.change(number, desired=Desired.RUNNING, generation=2)
        await trio.sleep(60)
        assert sorted(nodes.running()) == [1, 2]


async def test_service_beyond_cluster_capacity_reports_the_shortfall(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    capacity = Resources(vcpus=1, memory_mib=100_000, disk_gib=100)
    async with cluster(tmp_path, msgspec.structs.replace(POLICY, replicas_max=6), capacity) as nodes:
        nodes.load = lambda: 5.0
        await trio.sleep(600)
        assert len(nodes.running()) == 4
        assert "no node has enough capacity" in nodes.rigs["n1"].service.why.pending_reason(replica_id(5))
