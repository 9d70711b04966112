"""Live migration and its failures, on nodes that share one process, clock and order.

Migration between real replicas is tested in tests/unit/node/features/vms/test_migration.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import trio
import trio.lowlevel
import trio.testing

from formation.core.codec import encode
from formation.core.errors import ConflictError, DeniedError, FormationError, HostError, UnavailableError
from formation.core.ids import NodeId
from formation.core.spec import Cordon, Desired, VmPhase
from formation.p2p.router.framing import request_on, send_frame
from formation.testing.hypervisor import CAPABILITIES
from formation.vmm.devices.boot_request import boot_digest
from formation.vmm.migration.attempts import TRY_COUNT_MAX
from formation.vmm.migration.source import STALL_S_MAX
from formation.vmm.migration.wire import DATA_PROTOCOL, PROTOCOL, Channel, Offer, PlacementRef
from tests.runner.tiers import sweep
from tests.unit.vmm.cluster import AFTER_S, DONE, MEMORY, NODES, Cluster, cluster, other_than, want
from tests.unit.vmm.fakes import VM

pytestmark = pytest.mark.slow


async def test_vm_migrates_live_with_its_memory(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """It takes one ordered operation and a few messages, and leaves nothing on the source."""
    async with cluster(tmp_path) as nodes:
        source = nodes.holder
        began_s = trio.current_time()
        target = await nodes.rigs[source].service.move_vm(VM)
        assert target != source
        await nodes.settle()
        assert trio.current_time() - began_s < 1
        assert (nodes.holder, nodes.guest(target).memory) == (target, MEMORY)
        assert nodes.reason.startswith(f"live-migrated from name-{source} in ")
        await trio.sleep(AFTER_S * 3)
        assert nodes.runs_on() == (target,)
        assert await nodes.rigs[target].service.move_vm(VM, source) == source
        await nodes.settle()
        assert nodes.guest(source).memory == MEMORY


MOMENTS: dict[str, Callable[[Cluster, str, str], bool]] = {
    "it is offered": lambda on, _, target: any(on.rigs[target].service.context.arrivals.moves.promised()),
    "it is sent": lambda on, source, _: on.rigs[source].service.context.migration.is_requested(VM) and on.goes_to(source) != "",
    "it stands still": lambda on, source, _: VM in on.worlds[source].processes and on.guest(source).is_paused,
    "the word is given": lambda on, _, target: on.has_transfer_done(target),
    "the transfer is sent": lambda on, source, _: "claim.transferred" in on.rigs[source].state.verbs(),
    "the transfer is ordered": lambda on, _, target: on.holder == target,
    "it runs there": lambda on, _, target: on.runs_on() == (target,),
}
FAULTS: dict[str, Callable[[Cluster, str, str], None]] = {
    "the holder dies": lambda on, source, _: on.kill(source),
    "the other node dies": lambda on, _, target: on.kill(target),
    "the holder is cut off": lambda on, source, _: on.cut(source),
    "the other node is cut off": lambda on, _, target: on.cut(target),
    "the two do not reach each other": lambda on, source, target: on.part(source, target),
    "there is no quorum": lambda on, _, __: on.lose_quorum(),
}


@pytest.mark.parametrize("heals_after_s", sweep([AFTER_S * 3.0, 5.0], "faults"))
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("moment", MOMENTS)
async def test_vm_never_runs_twice_whatever_fails(
    moment: str, fault: str, heals_after_s: float, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """It may run nowhere for a while. After recovery, nothing is left on the other nodes."""
    async with cluster(tmp_path) as on:
        source = on.holder
        target = next(name for name in NODES if name != source)
        on.when = lambda: MOMENTS[moment](on, source, target)
        on.then = lambda: FAULTS[fault](on, source, target)
        on.start_migration(source, target)
        await trio.sleep(heals_after_s)
        assert on.then is DONE, "the moment never came"
        await on.heal()
        await on.settle()
        await trio.sleep(AFTER_S)
        await on.settle()
        if fault == "the two do not reach each other":
            assert on.guest(on.holder).memory == MEMORY


@pytest.mark.parametrize("gives_it_away", [True, False])
async def test_source_killed_with_a_pending_transfer_waits_for_its_outcome(
    gives_it_away: bool, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The restarted node must not resume the guest before it knows whether the transfer was ordered."""
    async with cluster(tmp_path) as on:
        source = on.holder
        target = next(name for name in NODES if name != source)
        on.when, on.then = lambda: on.guest(source).is_paused, on.lose_quorum
        on.start_migration(source, target)
        await on.until(lambda: MOMENTS["the transfer is sent"](on, source, target))
        if not gives_it_away:
            on.rigs[source].state.forget()
        on.kill(source)
        await trio.sleep(1)
        assert on.runs_on() == ()
        on.lost.clear()
        on.network.heal()
        await on.start(source)
        await trio.sleep(5)
        assert on.runs_on() == ()
        await on.heal()
        await on.settle()
        assert on.holder == (target if gives_it_away else source)
        assert on.guest(on.holder).memory == MEMORY


async def refused(on: Cluster, source: str, to: str = "") -> str:
    """Return the error of a rejected migration, and assert that the VM stays where it is."""
    with pytest.raises(FormationError) as caught:
        await on.rigs[source].service.move_vm(VM, to)
    await on.settle()
    assert (on.holder, on.guest(source).memory) == (source, MEMORY)
    return caught.value.message


async def test_vm_migrates_only_to_a_node_that_accepts_it(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Each rejection gives a reason and changes nothing."""
    async with cluster(tmp_path) as on:
        source = on.holder
        first, second = (name for name in NODES if name != source)
        nodes = on.view.node_records
        assert "is already on that node" in await refused(on, source, source)
        assert "target node is unreachable" in await refused(on, source, "n9")
        nodes[first] = msgspec.structs.replace(nodes[first], hypervisor="qemu/kvm")
        assert "no such node uses the same hypervisor (fake)" in await refused(on, source, first)
        nodes[second] = msgspec.structs.replace(nodes[second], cordon=Cordon.CORDONED)
        assert "cordoned" in await refused(on, source)
        # The view is out of date, so only the target knows that it is cordoned.
        nodes[second] = msgspec.structs.replace(nodes[second], cordon=Cordon.OPEN)
        await on.rigs[second].service.set_cordon(Cordon.CORDONED)
        assert await refused(on, source) == f"name-{second}: is cordoned"
        await on.until(lambda: on.reason == f"migration failed: name-{second}: is cordoned")
        await on.rigs[second].service.set_cordon(Cordon.OPEN)
        on.rigs[second].hypervisor.capabilities = replace(CAPABILITIES, features=frozenset())
        assert "cannot migrate" in await refused(on, source)
        on.rigs[second].hypervisor.capabilities = replace(CAPABILITIES, name="other")
        assert "runs on fake, but the target node uses other" in await refused(on, source)
        on.rigs[second].hypervisor.capabilities = CAPABILITIES
        on.rigs[second].hypervisor.faults["receive"] = [HostError("no memory")]
        assert await refused(on, source) == "no memory"
        on.rigs[second].pack.faults = [UnavailableError("nobody has the image")]
        assert await refused(on, source) == "nobody has the image"
        assert await on.rigs[source].service.move_vm(VM) == second


async def test_vm_migrates_to_the_second_hypervisor_of_a_node(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The VM's own hypervisor counts, after every node has come to prefer another one."""
    async with cluster(tmp_path) as on:
        source = on.holder
        for name, rig in on.rigs.items():
            rig.hypervisor.capabilities = replace(CAPABILITIES, name="newer", other="fake")
            changes = {"hypervisor": "newer", "labels": rig.service.labels}
            on.view.node_records[name] = msgspec.structs.replace(on.view.node_records[name], **changes)
        target = await on.rigs[source].service.move_vm(VM)
        await on.settle()
        assert (on.guest(target).memory, on.guest(target).request.hypervisor) == (MEMORY, "fake")


async def test_only_one_migration_runs_at_a_time(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A request for a VM that is not running on this node is rejected too."""
    async with cluster(tmp_path) as on:
        source = on.holder
        on.start_migration(source, other_than(source))
        while not on.rigs[source].service.context.migration.is_requested(VM):
            await trio.lowlevel.checkpoint()
        with pytest.raises(ConflictError, match="already migrating"):
            await on.rigs[source].service.move_vm(VM)
        await on.until(lambda: on.holder != source)
        await on.settle()
        with pytest.raises(ConflictError, match="is not running on this node"):
            await on.rigs[source].service.move_vm(VM)


@pytest.mark.parametrize("moment", MOMENTS)
async def test_vm_can_be_stopped_at_any_point_of_a_migration(
    moment: str, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """It starts again on whichever node has it."""
    async with cluster(tmp_path) as on:
        source = on.holder
        target = other_than(source)
        reached = trio.Event()
        on.when, on.then = lambda: MOMENTS[moment](on, source, target), reached.set
        on.start_migration(source, target)
        await reached.wait()
        await want(on, Desired.STOPPED)
        await on.until(lambda: on.runs_on() == () and on.view.vm_records[VM].status.phase is VmPhase.STOPPED)
        await trio.sleep(10)
        assert on.runs_on() == ()
        assert not on.left_on(other_than(on.holder))
        await want(on, Desired.RUNNING)
        await on.settle()


@pytest.mark.parametrize("moment", MOMENTS)
async def test_vm_can_be_deleted_at_any_point_of_a_migration(
    moment: str, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with cluster(tmp_path) as on:
        source = on.holder
        target = other_than(source)
        reached = trio.Event()
        on.when, on.then = lambda: MOMENTS[moment](on, source, target), reached.set
        on.start_migration(source, target)
        await reached.wait()
        del on.view.vm_records[VM]
        on.view.deleted.add(VM)
        on.look(VM)
        await on.until(lambda: not any(map(on.left_on, NODES)))


@pytest.mark.parametrize("moment", MOMENTS)
async def test_vm_can_be_updated_at_any_point_of_a_migration(
    moment: str, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """It reboots on whichever node has it. A guest with the old settings must not pass for an updated one."""
    async with cluster(tmp_path) as on:
        source = on.holder
        target = other_than(source)
        reached = trio.Event()
        on.when, on.then = lambda: MOMENTS[moment](on, source, target), reached.set
        on.start_migration(source, target)
        await reached.wait()
        vm = on.view.vm_records[VM]
        spec = msgspec.structs.replace(vm.spec, env={"GREETING": "hi"}, revision=vm.spec.revision + 1)
        on.view.vm_records[VM] = msgspec.structs.replace(vm, spec=spec)
        on.look(VM)
        await on.until(lambda: on.view.vm_records[VM].status.revision == spec.revision and on.runs_on() == (on.holder,))
        await on.settle()
        assert (on.guest(on.holder).recipe, on.guest(on.holder).memory) == (boot_digest(spec), "")


async def drain(on: Cluster, name: str) -> None:
    on.view.node_records[name] = msgspec.structs.replace(on.view.node_records[name], cordon=Cordon.DRAINING)
    await on.rigs[name].service.set_cordon(Cordon.DRAINING)


async def test_drain_migrates_a_vm_without_failover(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """`--failover off` forbids a new disk, not moving the existing one. If the migration fails, the VM keeps running."""
    async with cluster(tmp_path, failover_s=0) as on:
        source = on.holder
        await drain(on, source)
        await on.until(lambda: on.holder != source)
        await on.settle()
        second = on.holder
        last = next(name for name in NODES if name not in (source, second))
        on.rigs[last].hypervisor.faults["receive"] = [HostError("no memory")]
        await drain(on, second)
        await trio.sleep(AFTER_S)
        await on.settle()
        assert (on.holder, on.guest(second).memory) == (second, MEMORY)
        assert on.rigs[second].service.why.stay_reason(VM) == on.reason == "migration failed: no memory"


async def test_drain_migrates_a_vm_without_stopping_it(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """If the migration keeps failing, the VM stays."""
    async with cluster(tmp_path) as on:
        source = on.holder
        await drain(on, source)
        await on.until(lambda: on.holder != source)
        await on.settle()
        second = on.holder
        assert on.guest(second).memory == MEMORY
        assert "vm.stopping" not in on.rigs[source].state.verbs()
        last = next(name for name in NODES if name not in (source, second))
        on.rigs[last].hypervisor.faults["receive"] = [UnavailableError("busy") for _ in range(TRY_COUNT_MAX)]
        await drain(on, second)
        await on.until(lambda: "busy" in on.rigs[second].service.why.stay_reason(VM))
        await trio.sleep(60)
        assert on.runs_on() == (second,)
        assert on.guest(second).memory == MEMORY


async def test_vm_that_restarts_during_a_drain_keeps_its_disk(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """It boots where its disk is, and then migrates."""
    async with cluster(tmp_path) as on:
        source, is_down = on.holder, trio.Event()
        vm = on.view.vm_records[VM]
        generation = vm.spec.generation + 1
        spec = msgspec.structs.replace(vm.spec, generation=generation, boot_generation=generation)
        status = msgspec.structs.replace(vm.status, boot_ms=5)
        on.view.vm_records[VM] = msgspec.structs.replace(vm, spec=spec, status=status)
        on.when, on.then = lambda: VM not in on.worlds[source].processes, is_down.set
        on.look(VM)
        await is_down.wait()
        await drain(on, source)
        await on.until(lambda: on.holder != source)
        await on.settle()
        assert "claim.transferred" in on.rigs[source].state.verbs()


async def test_migration_ends_when_the_owner_excludes_its_target(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with cluster(tmp_path) as on:
        source = on.holder

        def restrict() -> None:
            on.network.delay_range_s = (1.0, 1.0)
            vm = on.view.vm_records[VM]
            on.view.vm_records[VM] = msgspec.structs.replace(vm, spec=msgspec.structs.replace(vm.spec, only_on=(source,)))

        on.when, on.then = lambda: on.goes_to(source) != "", restrict
        with pytest.raises(ConflictError, match="excluded the target node"):
            await on.rigs[source].service.move_vm(VM, other_than(source))
        on.network.delay_range_s = (0.001, 0.005)
        await on.settle()
        assert on.runs_on() == (source,)


async def test_stalled_migration_is_aborted(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """After a minute without data the guest resumes on the source, and the target keeps nothing."""
    async with cluster(tmp_path) as on:
        source = on.holder
        target = other_than(source)

        def freeze() -> None:
            on.network.delay_range_s = (1000.0, 1000.0)

        on.when, on.then = lambda: on.goes_to(source) != "", freeze
        with pytest.raises(UnavailableError, match="migration stalled"), trio.fail_after(STALL_S_MAX + 20):
            await on.rigs[source].service.move_vm(VM, target)
        assert on.runs_on() == (source,)
        on.network.delay_range_s = (0.001, 0.005)
        await on.settle()


async def test_guest_whose_memory_was_lost_reboots_on_the_target(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The lease has already been transferred, so it cannot go back to the source."""
    async with cluster(tmp_path) as on:
        source = on.holder
        target = other_than(source)

        def lose() -> None:
            on.rigs[target].service.context.arrivals.moves.incoming[VM].arrival._is_whole = False  # type: ignore[union-attr] # it is a FakeArrival

        on.when, on.then = lambda: on.has_transfer_done(target), lose
        assert await on.rigs[source].service.move_vm(VM, target) == target
        disks = on.worlds[target].disks[VM]
        await on.settle()
        assert on.worlds[target].disks[VM] is disks
        assert on.guest(target).memory == ""
        said = [reason for _, _, reason in on.rigs[target].state.said]
        assert any("its memory was lost; rebooting from its disks" in reason for reason in said)


async def test_guest_stays_paused_until_its_guard_has_the_lease_deadline(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """Otherwise it would run for an hour if its node died. It resumes with its memory once the write succeeds."""
    async with cluster(tmp_path) as on:
        source = on.holder
        target = other_than(source)
        faults = on.rigs[target].hypervisor.faults
        on.when, on.then = lambda: on.has_transfer_done(target), lambda: faults.update(lease=[HostError("full")] * 1000)
        on.start_migration(source, target)
        await on.until(lambda: on.holder == target)
        await trio.sleep(10)
        assert on.runs_on() == ()
        faults.clear()
        await on.settle()
        assert on.guest(target).memory == MEMORY


async def offer(on: Cluster, caller: str, target: str, hold: PlacementRef) -> bytes:
    """Send a migration offer directly from `caller`, and return the response."""
    stream = await on.wire(caller).open_stream(NodeId(target), PROTOCOL)
    try:
        return await request_on(stream, encode(Offer(hold, 0, "fake", "")), timeout_s=30)
    finally:
        await stream.aclose()


async def test_only_the_lease_holder_can_migrate_a_vm(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Other nodes and old placements are rejected, and data without the token reaches no hypervisor."""
    async with cluster(tmp_path) as on:
        source = on.holder
        outsider, target = (name for name in NODES if name != source)
        placement = on.view.vm_records[VM].placement
        assert placement is not None
        height, index = placement.fence
        for caller, vm_id, at in ((outsider, VM, index), (source, VM, index + 1), (source, "vm", index)):
            with pytest.raises(DeniedError, match="does not see the source node as the VM's lease holder"):
                await offer(on, caller, target, PlacementRef(vm_id, height, at))
        # Slow the network down, to act in the middle of the migration.
        on.network.delay_range_s = (0.3, 0.3)
        on.start_migration(source, target)
        await on.until(lambda: on.goes_to(source) != "")
        for caller in (outsider, source):
            stream = await on.wire(caller).open_stream(NodeId(target), DATA_PROTOCOL)
            await send_frame(stream, encode(Channel(b"?" * 16, "memory")))
            with pytest.raises(UnavailableError):
                await stream.receive_some(1)
        await on.until(lambda: on.holder == target)
        await on.settle()
        assert on.guest(target).memory == MEMORY
        silent = await on.wire(outsider).open_stream(NodeId(target), DATA_PROTOCOL)
        with pytest.raises(UnavailableError):
            await silent.receive_some(1)
        mute = await on.wire(outsider).open_stream(NodeId(target), PROTOCOL)
        assert await mute.receive_some(1) == b""
