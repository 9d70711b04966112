"""Lease-based failover: a lost node's VM starts on exactly one other node. All nodes share one process and clock."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from formation.core.ids import NodeId
from formation.core.scaling import Scaling
from formation.core.share import ShareSpec
from formation.core.spec import FAILOVER_S_DEFAULT, Cordon, Desired, ImageRecord, Recovery, Restart, VmPhase, WhenCutOff
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.allocator.absence import Absence
from formation.vmm.allocator.placement import LAPSE_MARGIN_MS
from formation.vmm.allocator.scoring import weight
from formation.vmm.lifecycle.image_prefetch import PREFETCH_PAUSE_S
from formation.vmm.service.sweeper import SWEEP_S_MAX
from tests.unit.vmm.fakes import BIG, DIGEST, VM, FakeClock, FakeView, Rig, make_rig, record, run_vmm

NODES = ("n1", "n2", "n3")
AFTER_S = 20
# Time until a lost VM runs again: its lease, the margin, a sweep, and retries of premature claims.
MOVED_S_MAX = AFTER_S + LAPSE_MARGIN_MS / 1000 + SWEEP_S_MAX + 5


@dataclass
class Cluster:
    """Three nodes that share one view. The test decides which of them are reachable."""

    rigs: dict[str, Rig]
    lost: set[str] = field(default_factory=set)

    def run_by(self) -> list[str]:
        """Return the nodes that have a process of the VM."""
        return [name for name, rig in self.rigs.items() if VM in rig.hypervisor.world.processes]

    def lose(self, name: str) -> None:
        """Partition a node: it is unreachable and its writes are not ordered."""
        self.lost.add(name)
        self.rigs[name].state.has_quorum = False

    def find(self, name: str) -> None:
        """Reconnect a node and order its pending writes."""
        self.lost.discard(name)
        self.rigs[name].state.certify()

    async def run_alone(self, but: str = "") -> str:
        """Wait until one node runs the VM and return it. Assert that two never do."""
        with trio.fail_after(FAILOVER_S_DEFAULT * 3):
            while True:
                assert len(self.run_by()) <= 1
                if self.run_by() not in ([], [but]) and self.phase is VmPhase.RUNNING:
                    return self.run_by()[0]
                await trio.sleep(0.05)

    @property
    def phase(self) -> VmPhase:
        return self.rigs["n1"].view.vm_records[VM].status.phase


@asynccontextmanager
async def cluster(folder: Path, *, failover_s: int = AFTER_S, **fields) -> AsyncIterator[Cluster]:
    view = FakeView()
    view.vm_records[VM] = record(failover_s=failover_s, **fields)
    made = Cluster({})
    for name in NODES:

        def sees(node_id: NodeId, name: str = name) -> bool:
            return node_id == name or not {name, node_id} & made.lost

        hypervisor = FakeHypervisor(clock=FakeClock(), world=FakeHost())
        made.rigs[name] = make_rig(folder / name, hypervisor, node_id=name, view=view, live=sees)
    async with trio.open_nursery() as nursery:
        for rig in made.rigs.values():
            await nursery.start(run_vmm, rig.service)
        yield made
        nursery.cancel_scope.cancel()


async def test_vm_of_a_lost_node_starts_on_one_other_node(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The lost node stops the VM before its lease expires, and runs nothing when it returns."""
    async with cluster(tmp_path) as nodes:
        first = await nodes.run_alone()
        fence = nodes.rigs[first].view.vm_records[VM].placement.fence  # type: ignore[union-attr] # it runs
        await trio.sleep(100)
        assert nodes.run_by() == [first]
        began = trio.current_time()
        nodes.lose(first)
        second = await nodes.run_alone(but=first)
        assert second != first
        assert AFTER_S / 2 < trio.current_time() - began < MOVED_S_MAX
        placement = nodes.rigs[second].view.vm_records[VM].placement
        assert placement is not None
        assert placement.node_id == second
        assert placement.fence > fence
        nodes.find(first)
        await trio.sleep(60)
        assert nodes.run_by() == [second]
        assert nodes.rigs[first].hypervisor.inventory() == ()
        assert not nodes.rigs[first].net.leases()
        # Fail back. The status that the first node reported earlier must not count.
        nodes.lose(second)
        nodes.lose(next(name for name in NODES if name not in (first, second)))
        assert await nodes.run_alone(but=second) == first
        assert nodes.rigs[first].state.verbs()[-1] == "vm.ready"


async def test_only_the_next_node_prepares_during_the_delay(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with cluster(tmp_path) as nodes:
        first = await nodes.run_alone()
        await trio.sleep(10)
        assert not any(rig.hypervisor.prepared for rig in nodes.rigs.values())
        nodes.lose(first)
        await trio.sleep(AFTER_S / 2)
        prepared = [name for name, rig in nodes.rigs.items() for _ in rig.hypervisor.prepared]
        assert prepared == [await nodes.run_alone(but=first)]


@pytest.mark.parametrize(("has_quorum", "silent_s", "counted_s"), [(True, 1.5, 1.5), (True, 60, 2), (False, 1.5, 0)])
def test_an_absence_counts_from_the_disconnection(has_quorum: bool, silent_s: float, counted_s: float) -> None:
    absence = Absence()
    absence.sample({"n1": silent_s}, has_quorum=has_quorum, now_s=100, step_s_max=2)
    assert absence.absent_s("n1") == counted_s


@pytest.mark.slow
async def test_vm_without_failover_waits_for_its_node(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """It keeps running without a lease, and no other node starts it."""
    async with cluster(tmp_path, failover_s=0) as nodes:
        first = await nodes.run_alone()
        other = next(name for name in NODES if name != first)
        nodes.lose(first)
        await trio.sleep(1000)
        assert nodes.run_by() == [first]
        assert nodes.rigs[other].service.why.failover_reason(VM).startswith("waiting for that node")
        nodes.find(first)
        assert await nodes.run_alone() == first
        assert "vm.failed" not in nodes.rigs[first].state.verbs()


@pytest.mark.parametrize(
    ("said", "restart", "there", "begins"),
    [
        (VmPhase.FAILED, Restart.ON_FAILURE, "never ready", True),
        (VmPhase.FAILED, Restart.ON_FAILURE, "has data", False),
        (VmPhase.FAILED, Restart.ON_FAILURE, "dismissed", True),
        (VmPhase.FAILED, Restart.NEVER, "dismissed", False),
        (VmPhase.STOPPED, Restart.ALWAYS, "dismissed", True),
        (VmPhase.STOPPED, Restart.ON_FAILURE, "dismissed", False),
    ],
)
async def test_last_status_of_a_lost_node_does_not_block_failover(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, said: VmPhase, restart: Restart, there: str, begins: bool
) -> None:
    """The exceptions are a restart policy that forbids it, and data that may come back with the node."""
    async with cluster(tmp_path) as nodes:
        liar = await nodes.run_alone()
        nodes.lose(liar)
        with trio.fail_after(AFTER_S):
            # Wait until the node has reported that its lease expired.
            while nodes.phase is VmPhase.RUNNING:  # noqa: ASYNC110 - mocked time
                await trio.sleep(0.1)
        records, changed = nodes.rigs[liar].view.vm_records, msgspec.structs.replace
        vm = records[VM]
        records[VM] = changed(
            vm,
            spec=changed(vm.spec, restart=restart),
            status=changed(vm.status, phase=said, boot_ms=int(there != "never ready")),
        )
        nodes.rigs[liar].view.dismissed = {liar} if there == "dismissed" else set()
        await trio.sleep(2 * MOVED_S_MAX)
        assert (nodes.phase, len(nodes.run_by())) == ((VmPhase.RUNNING, 1) if begins else (said, 0))


async def test_stopped_vm_fails_over_only_when_started(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Until then it is better to stay with its disk."""
    async with cluster(tmp_path) as nodes:
        first = await nodes.run_alone()
        view = nodes.rigs[first].view
        other = next(name for name in NODES if name != first)

        async def want(desired: Desired) -> None:
            vm = view.vm_records[VM]
            spec = msgspec.structs.replace(vm.spec, desired=desired, generation=vm.spec.generation + 1)
            view.vm_records[VM] = msgspec.structs.replace(vm, spec=spec)
            for rig in nodes.rigs.values():
                await rig.service.reconcile_vm(VM)

        await want(Desired.STOPPED)
        with trio.fail_after(60):
            while nodes.phase is not VmPhase.STOPPED:  # noqa: ASYNC110 - mocked time
                await trio.sleep(0.1)
        nodes.lose(first)
        await trio.sleep(200)
        assert nodes.run_by() == []
        assert view.vm_records[VM].placement.node_id == first  # type: ignore[union-attr] # it was placed
        assert nodes.rigs[other].service.why.failover_reason(VM) == ""
        await want(Desired.RUNNING)
        assert await nodes.run_alone() != first


async def test_failover_reason_gives_the_time_or_the_obstacle(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with cluster(tmp_path) as nodes:
        first = await nodes.run_alone()
        others = [name for name in NODES if name != first]
        for name in others:
            # Leave this node without capacity.
            full = msgspec.structs.replace(BIG, memory_mib=1)
            record_of = nodes.rigs[name].view.node_records
            record_of[name] = msgspec.structs.replace(record_of[name], capacity=full)
        nodes.lose(first)
        await trio.sleep(5)
        assert "fails over in" in nodes.rigs[others[0]].service.why.failover_reason(VM)
        await trio.sleep(100)
        assert "no node has enough capacity" in nodes.rigs[others[0]].service.why.failover_reason(VM)
        assert nodes.run_by() == []
        nodes.find(first)
        assert await nodes.run_alone() == first


async def test_each_renewal_extends_the_guards_deadline(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with cluster(tmp_path) as nodes:
        first = await nodes.run_alone()
        process = nodes.rigs[first].hypervisor.world.processes[VM]
        for _ in range(5):
            left_s = process.runs_until_s - trio.current_time()
            assert 0 < left_s < AFTER_S
            was = process.runs_until_s
            await trio.sleep(AFTER_S / 2)
            assert process.runs_until_s > was


async def test_image_needed_for_failover_gets_a_second_copy(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Exactly one node pulls it from its only provider."""

    def image(*holders: str) -> ImageRecord:
        return ImageRecord(
            digest=DIGEST, name="hello", size_bytes=1, built_by="n1", built_ms=1, resources=BIG, expose=(), holders=holders
        )

    async with cluster(tmp_path) as nodes:
        first = await nodes.run_alone()
        others = [name for name in NODES if name != first]
        asked = {name: len(nodes.rigs[name].pack.asked) for name in NODES}
        nodes.rigs[first].view.image_records[DIGEST] = image(first)
        await trio.sleep(PREFETCH_PAUSE_S / 2)
        spare = max(others, key=lambda name: weight(DIGEST, name))
        new = {name: nodes.rigs[name].pack.asked[asked[name] :] for name in NODES}
        assert new == {name: [(DIGEST, (first,))] if name == spare else [] for name in NODES}
        nodes.rigs[first].view.image_records[DIGEST] = image(first, spare)
        await trio.sleep(PREFETCH_PAUSE_S * 3)
        assert sum(len(rig.pack.asked) for rig in nodes.rigs.values()) == sum(asked.values()) + 1
        # When the second provider is lost, a third node pulls the image.
        nodes.lose(spare)
        await trio.sleep(PREFETCH_PAUSE_S * 3)
        third = next(name for name in others if name != spare)
        assert nodes.rigs[third].pack.asked[-1] == (DIGEST, (first,))


async def drain(nodes: Cluster, name: str, cordon: Cordon = Cordon.DRAINING) -> None:
    """Drain a node as the CLI does: update both the shared record and the node itself."""
    records = nodes.rigs[name].view.node_records
    records[name] = msgspec.structs.replace(records[name], cordon=cordon)
    await nodes.rigs[name].service.set_cordon(cordon)


async def test_replica_of_a_drained_node_starts_elsewhere(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The node stops the guest and releases the placement, long before the lease would expire."""
    scaling = Scaling(service="web", replicas_min=1, replicas_max=1)
    async with cluster(tmp_path, failover_s=3600, replica=1, scaling=scaling, when_cut_off=WhenCutOff.STOP) as nodes:
        first = await nodes.run_alone()
        began = trio.current_time()
        await drain(nodes, first)
        second = await nodes.run_alone(but=first)
        assert second != first
        assert trio.current_time() - began < 60
        assert "vm.stopping" in nodes.rigs[first].state.verbs()
        await trio.sleep(30)
        assert nodes.rigs[first].hypervisor.inventory() == ()
        # A cordoned node takes no VM until it is uncordoned, even if other nodes are lost.
        third = next(name for name in NODES if name not in (first, second))
        nodes.lose(third)
        await drain(nodes, second)
        await trio.sleep(60)
        assert nodes.run_by() == [second], "a replica leaves only if another node can take it"
        await drain(nodes, first, Cordon.OPEN)
        assert await nodes.run_alone(but=second) == first


@pytest.mark.parametrize("cause", ["recovery", "failover", "failover after a recovery", "scale-down"])
async def test_only_a_recovery_retains_a_replicas_root_disk(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, cause: str
) -> None:
    scaling, replace = Scaling(service="web", replicas_min=1, replicas_max=1), msgspec.structs.replace
    earlier = Recovery(fence=(0, 1), signer="did:key:z", node_id="", disk_id="") if cause != "failover" else None
    async with cluster(tmp_path, replica=2, scaling=scaling, when_cut_off=WhenCutOff.STOP, recovery=earlier) as nodes:
        first = await nodes.run_alone()
        rig = nodes.rigs[first]
        if cause == "scale-down":
            other = record("vm-bbbbbbbbbbbbbbbb", name="first", replica=1, scaling=scaling)
            rig.view.vm_records[other.vm_id] = replace(other, placement=rig.view.vm_records[VM].placement)
        else:
            nodes.lose(first)
            await nodes.run_alone(but=first)
            vm = rig.view.vm_records[VM]
            if cause == "recovery":
                recovery = replace(earlier, fence=vm.placement.fence)
                rig.view.vm_records[VM] = replace(vm, spec=replace(vm.spec, recovery=recovery))
            nodes.find(first)
        await trio.sleep(60)
        assert VM not in rig.hypervisor.inventory()
        retained = [one.disks for one in await rig.service.disks.list()]
        assert retained == ([("root",)] if cause == "recovery" else [])


async def test_drained_node_keeps_a_vm_that_cannot_move(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The VM keeps running and its status gives the reason. The drain survives a node restart."""
    async with cluster(tmp_path, failover_s=0) as nodes:
        first = await nodes.run_alone()
        await drain(nodes, first)
        assert nodes.rigs[first].service.why.stay_reason(VM) == ""
        await trio.sleep(100)
        assert nodes.run_by() == [first]
        assert nodes.rigs[first].service.why.stay_reason(VM) == "migration failed: no streams here"
        assert nodes.rigs[first].view.vm_records[VM].status.reason == "migration failed: no streams here"
        assert "vm.stopping" not in nodes.rigs[first].state.verbs()
        view = nodes.rigs[first].view
        for changes, why in (
            ({"shares": (ShareSpec(name="media", path="/m"),)}, "shared directory"),
            ({"desired": Desired.PAUSED}, "is not running"),
        ):
            vm = view.vm_records[VM]
            view.vm_records[VM] = msgspec.structs.replace(vm, spec=msgspec.structs.replace(vm.spec, **changes))
            assert why in nodes.rigs[first].service.why.stay_reason(VM)
            assert not nodes.rigs[next(name for name in NODES if name != first)].service.why.stay_reason(VM)
    again = make_rig(tmp_path / first, FakeHypervisor(clock=FakeClock()), node_id=first)
    assert again.service.cordon is Cordon.DRAINING
