from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from formation.core.errors import ConflictError, HostError, UnavailableError
from formation.core.spec import Desired, Placement, PortMap, Resources, Restart, VmPhase
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.guest.exit_reason import POWERED_OFF
from formation.vmm.hypervisor.interface import PortLostError
from formation.vmm.hypervisor.missing import MissingHypervisor
from formation.vmm.leases import CLAIM_DEADLINE_S
from formation.vmm.lifecycle.supervisor import STARVED_FACTOR_MAX
from formation.vmm.machine.restart import RESTART_FORGIVEN_AFTER_S, RESTART_PAUSE_S_MAX
from formation.vmm.runtime_state import RETRY_COUNT_MAX
from tests.unit.vmm.fakes import BIG, VM, FakeClock, Rig, make_rig, node, record, run_vmm

HAPPY = ["vm.claimed", "vm.scheduled", "image.ready", "net.leased", "vm.created", "vm.booted", "vm.ready"]


def fake_hypervisor(world: FakeHost | None = None, *, ready: bool = True) -> FakeHypervisor:
    return FakeHypervisor(clock=FakeClock(), world=world, is_ready_at_once=ready)


@asynccontextmanager
async def running(rig: Rig) -> AsyncIterator[Rig]:
    async with trio.open_nursery() as nursery:
        await nursery.start(run_vmm, rig.service)
        yield rig
        nursery.cancel_scope.cancel()


async def until_phase(rig: Rig, phase: VmPhase, vm_id: str = VM) -> None:
    with trio.fail_after(400):
        while rig.view.vm_records[vm_id].status.phase is not phase:  # noqa: ASYNC110 - mocked time
            await trio.sleep(0.1)


def set_desired(rig: Rig, desired: Desired, vm_id: str = VM, *, is_restart: bool = False) -> None:
    vm = rig.view.vm_records[vm_id]
    generation = vm.spec.generation + 1
    changed = msgspec.structs.replace(vm.spec, desired=desired, generation=generation)
    if is_restart:
        changed = msgspec.structs.replace(changed, boot_generation=generation)
    rig.view.vm_records[vm_id] = msgspec.structs.replace(vm, spec=changed)


def delete(rig: Rig, vm_id: str = VM) -> None:
    rig.view.deleted.add(vm_id)
    del rig.view.vm_records[vm_id]


def nothing_is_left(rig: Rig) -> bool:
    return not (rig.net.leases() or rig.hypervisor.inventory() or rig.hypervisor.world.processes)


async def test_vm_is_claimed_and_run(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    assert rig.state.verbs() == HAPPY
    status = rig.view.vm_records[VM].status
    assert status.address == "127.0.0.1"
    assert status.ports[0].guest_port == 80
    assert status.ports[0].host_port > 0


async def test_reconciling_again_changes_nothing(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        for _ in range(5):
            await rig.service.reconcile_vm(VM)
        await trio.sleep(30)
    assert rig.state.verbs() == HAPPY


async def test_stop_start_keeps_disk_and_ports(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        ports = rig.view.vm_records[VM].status.ports
        set_desired(rig, Desired.STOPPED)
        await rig.service.reconcile_vm(VM)
        await until_phase(rig, VmPhase.STOPPED)
        assert VM in rig.hypervisor.world.disks
        assert VM not in rig.hypervisor.world.processes
        set_desired(rig, Desired.RUNNING)
        await rig.service.reconcile_vm(VM)
        await until_phase(rig, VmPhase.RUNNING)
    status = rig.view.vm_records[VM].status
    assert status.generation == 2
    assert status.ports == ports
    assert "vm.failed" not in rig.state.verbs()


async def test_delete_leaves_nothing(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """`vm.gone` is reported last, and once."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        delete(rig)
        await rig.service.reconcile_vm(VM)
        await trio.sleep(10)
    assert nothing_is_left(rig)
    assert rig.state.verbs() == [*HAPPY, "vm.gone"]
    assert rig.service.statistics()["held"] == 0


async def test_delete_cancels_an_image_pull_at_once(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.pack.delay_s = 500
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.FETCHING)
        before = trio.current_time()
        delete(rig)
        await rig.service.reconcile_vm(VM)
        while "vm.gone" not in rig.state.verbs():  # noqa: ASYNC110 - mocked time
            await trio.sleep(0.1)
        assert trio.current_time() - before < 1
    assert nothing_is_left(rig)


async def test_unexpected_exit_fails_the_generation(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Without a restart policy, the VM stays failed until the next start."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(restart=Restart.NEVER)
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        rig.hypervisor.world.processes[VM].crash("the guest's kernel panicked")
        await until_phase(rig, VmPhase.FAILED)
        assert rig.view.vm_records[VM].status.reason == "the guest's kernel panicked"
        await trio.sleep(60)
        assert rig.view.vm_records[VM].status.phase is VmPhase.FAILED
        assert not rig.net.leases()
        set_desired(rig, Desired.RUNNING)
        await rig.service.reconcile_vm(VM)
        await until_phase(rig, VmPhase.RUNNING)


@pytest.mark.parametrize("restart", [Restart.ON_FAILURE, Restart.ALWAYS])
@pytest.mark.slow
async def test_crashed_vm_is_restarted_with_backoff(
    restart: Restart, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The pause is capped, and no number of crashes ends the restarts."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(restart=restart)
    async with running(rig):
        pauses = []
        for number in range(12):
            await until_phase(rig, VmPhase.RUNNING)
            await trio.sleep(1)
            rig.hypervisor.world.processes[VM].crash("the guest's kernel panicked")
            died = trio.current_time()
            await until_phase(rig, VmPhase.FETCHING)
            assert "the guest's kernel panicked; restarting in" in rig.view.vm_records[VM].status.reason
            with trio.fail_after(400):
                while VM not in rig.hypervisor.world.processes:  # noqa: ASYNC110 - mocked time
                    await trio.sleep(0.05)
            pauses.append(trio.current_time() - died)
            assert pauses[number] == pytest.approx(min(2.0**number, RESTART_PAUSE_S_MAX), abs=0.5)
        await until_phase(rig, VmPhase.RUNNING)
    assert "vm.failed" not in rig.state.verbs()


@pytest.mark.deep("faults")
async def test_backoff_is_reset_after_a_long_run(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        for _ in range(20):
            await until_phase(rig, VmPhase.RUNNING)
            await trio.sleep(RESTART_FORGIVEN_AFTER_S + 1)
            rig.hypervisor.world.processes[VM].crash("killed")
            died = trio.current_time()
            await until_phase(rig, VmPhase.FETCHING)
            await until_phase(rig, VmPhase.RUNNING)
            assert trio.current_time() - died < 5
    assert "vm.failed" not in rig.state.verbs()


@pytest.mark.parametrize("restart", list(Restart))
async def test_guest_that_powers_off_stays_stopped_unless_restart_is_always(
    restart: Restart, tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """This is not a failure, and a node restart does not start it."""
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record(restart=restart)
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        ports = rig.net.lease(VM)
        world.processes[VM].crash(POWERED_OFF)
        if restart is Restart.ALWAYS:
            await until_phase(rig, VmPhase.FETCHING)
            await until_phase(rig, VmPhase.RUNNING)
            return
        await until_phase(rig, VmPhase.STOPPED)
        assert rig.view.vm_records[VM].status.reason == POWERED_OFF
        assert rig.net.lease(VM) == ports
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    async with running(again):
        await trio.sleep(600)
        assert not world.processes
        set_desired(again, Desired.RUNNING)
        await again.service.reconcile_vm(VM)
        await until_phase(again, VmPhase.RUNNING)


async def test_guest_that_reports_failure_during_boot_is_killed(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor(ready=False))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.BOOTING)
        await trio.sleep(1)
        rig.hypervisor.world.processes[VM].report_failed("entrypoint not found")
        await until_phase(rig, VmPhase.FAILED)
    assert rig.view.vm_records[VM].status.reason == "entrypoint not found"
    assert not rig.hypervisor.world.processes
    assert not rig.net.leases()


async def test_guest_that_never_becomes_ready_fails_with_its_console_output(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    rig = make_rig(tmp_path, fake_hypervisor(ready=False))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.BOOTING)
        await trio.sleep(1)
        await rig.hypervisor.world.processes[VM].console.feed(b"stuck here\x1b[0m\n")
        await until_phase(rig, VmPhase.FAILED)
    reason = rig.view.vm_records[VM].status.reason
    assert "120 s" in reason
    assert "stuck here" in reason
    assert "\x1b" not in reason
    assert not rig.hypervisor.world.processes


async def test_time_waiting_for_a_cpu_extends_the_boot_deadline_up_to_a_limit(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    rig = make_rig(tmp_path, fake_hypervisor(ready=False))
    rig.view.vm_records[VM] = record(restart=Restart.NEVER)
    async with running(rig):
        await until_phase(rig, VmPhase.BOOTING)
        rig.hypervisor.world.processes[VM].waited_s = 115.0
        await trio.sleep(200)
        rig.hypervisor.world.processes[VM].report_ready()
        await until_phase(rig, VmPhase.RUNNING)
        set_desired(rig, Desired.RUNNING, is_restart=True)
        await rig.service.reconcile_vm(VM)
        await until_phase(rig, VmPhase.BOOTING)
        rig.hypervisor.world.processes[VM].waited_s = math.inf
        await trio.sleep(120 * STARVED_FACTOR_MAX - 10)
        assert rig.view.vm_records[VM].status.phase is VmPhase.BOOTING
        await until_phase(rig, VmPhase.FAILED)


@pytest.mark.parametrize("verb", ["vm.scheduled", "image.ready", "net.leased", "vm.created", "vm.booted", "vm.ready"])
async def test_failed_status_report_is_retried(verb: str, tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.state.faults[verb] = HostError("disk full")
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        delete(rig)
        await trio.sleep(10)
    assert nothing_is_left(rig)


@pytest.mark.parametrize("step", ["fetch", "boot"])
async def test_failed_step_leaks_nothing(step: str, tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """No process or network lease is left, and one `vm.failed` event gives the reason."""
    rig = make_rig(tmp_path, fake_hypervisor())
    error = HostError(f"{step} is broken")
    if step == "fetch":
        rig.pack.faults.append(error)
    else:
        rig.hypervisor.faults["boot"] = [error]
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.FAILED)
        assert rig.view.vm_records[VM].status.reason == f"{step} is broken"
        assert not rig.net.leases()
        assert not rig.hypervisor.world.processes
        delete(rig)
        await trio.sleep(10)
    assert nothing_is_left(rig)
    assert rig.state.verbs().count("vm.failed") == 1


async def test_fixed_port_in_use_fails_the_vm_and_is_named(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    other = "vm-bbbbbbbbbbbbbbbb"
    lease = await rig.net.attach_nic("vm-cccccccccccccccc", [PortMap(80, "tcp", 0)])
    port = lease.ports[0].host_port
    rig.view.vm_records[other] = record(other, publish=(PortMap(80, "tcp", port),))
    async with running(rig):
        await until_phase(rig, VmPhase.FAILED, other)
    assert f"{port}/tcp" in rig.view.vm_records[other].status.reason


async def test_lost_port_is_leased_again(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """If QEMU finds a port in use, the ports are leased again and the boot is retried."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.hypervisor.faults["boot"] = [PortLostError("taken"), PortLostError("taken")]
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    assert rig.state.verbs().count("net.leased") == 3


async def test_boot_that_always_fails_hits_the_retry_limit(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Success of the earlier steps does not reset the retry count. The status shows the error meanwhile."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.hypervisor.faults["boot"] = [PortLostError("taken") for _ in range(100)]
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await trio.sleep(5)
        assert rig.view.vm_records[VM].status.reason == "taken; retrying"
        await until_phase(rig, VmPhase.FAILED)
    assert rig.view.vm_records[VM].status.reason == "taken"
    assert len(rig.hypervisor.faults["boot"]) == 100 - RETRY_COUNT_MAX - 1


async def test_retryable_errors_are_retried_up_to_a_limit(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.pack.faults = [UnavailableError("holder away")] * 3
    rig.view.vm_records[VM] = record(restart=Restart.NEVER)
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        rig.pack.faults = [UnavailableError("holder away")] * (RETRY_COUNT_MAX + 1)
        set_desired(rig, Desired.STOPPED)
        await until_phase(rig, VmPhase.STOPPED)
        set_desired(rig, Desired.RUNNING)
        await until_phase(rig, VmPhase.FAILED)
    assert rig.view.vm_records[VM].status.reason == "holder away"


async def test_running_vm_is_adopted(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """After a node restart the same process keeps running, and nothing is reported twice."""
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    process = world.processes[VM]
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    async with running(again):
        await trio.sleep(20)
        assert again.state.verbs() == []
        assert world.processes[VM] is process
        process.crash("killed")
        await until_phase(again, VmPhase.FETCHING)
        await until_phase(again, VmPhase.RUNNING)


@pytest.mark.parametrize("desired", [Desired.RUNNING, Desired.STOPPED])
async def test_failed_adoption_is_retried(desired: Desired, tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Until it succeeds, the process is left alone and the status shows the error."""
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    process = world.processes[VM]
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    again.hypervisor.faults["adopt"] = [HostError("its process does not answer")] * 5
    if desired is Desired.STOPPED:
        set_desired(again, desired)
    async with running(again):
        await trio.sleep(6)
        assert again.view.vm_records[VM].status.reason == "its process does not answer; retrying"
        assert "vm.stopped" not in again.state.verbs()
        assert world.processes[VM] is process
        await until_phase(again, VmPhase.STOPPED if desired is Desired.STOPPED else VmPhase.RUNNING)
    assert world.processes == ({} if desired is Desired.STOPPED else {VM: process})


async def test_vm_that_ended_while_the_node_was_down_fails_without_a_restart_policy(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record(restart=Restart.NEVER)
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    world.processes.clear()
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    async with running(again):
        await until_phase(again, VmPhase.FAILED)
    assert again.state.verbs() == ["vm.failed"]


async def test_rebooted_host_restarts_its_vms(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    world.processes.clear()
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    async with running(again):
        await until_phase(again, VmPhase.FETCHING)
        assert "gone when the node restarted" in again.view.vm_records[VM].status.reason
        await until_phase(again, VmPhase.RUNNING)


async def test_interrupted_create_continues_after_a_node_restart(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.pack.delay_s = 100
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.FETCHING)
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    async with running(again):
        await until_phase(again, VmPhase.RUNNING)
    assert "vm.claimed" not in again.state.verbs()


async def test_vm_is_removed_without_a_report_if_another_node_holds_it(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        vm = rig.view.vm_records[VM]
        rig.view.vm_records[VM] = msgspec.structs.replace(
            vm, placement=Placement(node_id="n2", why="", hlc=0, fence=(9, 0), expires_ms=9)
        )
        await rig.service.reconcile_vm(VM)
        await trio.sleep(10)
    assert nothing_is_left(rig)
    assert rig.state.verbs() == HAPPY


async def test_vm_does_not_start_until_its_claim_is_final(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.state.has_quorum = False
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await trio.sleep(120)
        claims = rig.state.verbs()
        assert set(claims) == {"vm.claimed"}
        assert len(claims) <= 120 / CLAIM_DEADLINE_S
        assert "quorum" in rig.service.why.pending_reason(VM)
        rig.state.certify()
        await until_phase(rig, VmPhase.RUNNING)
    assert rig.state.verbs()[-len(HAPPY) :] == HAPPY


async def test_concurrent_claims_never_exceed_capacity(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    capacity = Resources(vcpus=2, memory_mib=512, disk_gib=10)
    rig = make_rig(tmp_path, fake_hypervisor(), capacity=capacity)
    rig.state.has_quorum = False
    ids = [f"vm-{letter * 16}" for letter in "abcd"]
    for vm_id in ids:
        rig.view.vm_records[vm_id] = record(vm_id)
    async with running(rig):
        await trio.sleep(5)
        assert rig.state.verbs().count("vm.claimed") == 2
        rig.state.certify()
        await trio.sleep(20)
        assert len(rig.hypervisor.world.processes) == 2
        waiting = [vm_id for vm_id in ids if rig.view.vm_records[vm_id].placement is None]
        assert "no node has enough capacity" in rig.service.why.pending_reason(waiting[0])
        assert rig.service.host_report()["free"]["memory_mib"] == 0


async def test_chosen_node_that_dies_is_replaced(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """If it dies before claiming the VM, another node claims it in a later sweep."""
    live = {"n2"}
    rig = make_rig(tmp_path, fake_hypervisor(), live=lambda node_id: node_id in live)
    rig.view.node_records["n2"] = node("n2", Resources(vcpus=8, memory_mib=8192, disk_gib=100))
    names = [f"vm-{a}{b}aaaaaaaaaaaaaa" for a in "abcd" for b in "abcd"]
    for vm_id in names:
        rig.view.vm_records[vm_id] = record(vm_id, memory_mib=128, vcpus=1, disk_gib=1)
    rig.view.node_records["n1"] = node("n1", Resources(vcpus=64, memory_mib=65536, disk_gib=1000))
    async with running(rig):
        await trio.sleep(10)
        waiting = [vm_id for vm_id in names if rig.view.vm_records[vm_id].placement is None]
        assert waiting
        assert "waiting for name-n2" in rig.service.why.pending_reason(waiting[0])
        live.clear()
        await trio.sleep(10)
        assert all(rig.view.vm_records[vm_id].placement is not None for vm_id in names)


async def test_node_without_hypervisor_claims_nothing(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, MissingHypervisor("QEMU is not installed", hint="apt install qemu-system-x86"))
    rig.view.node_records["n1"] = node("n1", BIG, hypervisor="")
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await trio.sleep(20)
        assert rig.state.verbs() == []
        assert rig.service.why.pending_reason(VM) == "no live node can run VMs"
        assert rig.service.host_report()["hint"] == "apt install qemu-system-x86"


async def test_console_replays_its_tail_streams_output_and_accepts_input(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        with pytest.raises(ConflictError):
            await rig.service.guests.open_console(VM)
        await until_phase(rig, VmPhase.RUNNING)
        process = rig.hypervisor.world.processes[VM]
        await process.console.feed(b"one\ntwo\n")
        console = await rig.service.guests.open_console(VM, tail_lines=1)
        assert await console.receive_some(100) == b"two\r\n"
        await process.console.feed(b"three\n")
        assert await console.receive_some(100) == b"three\n"
        await rig.service.guests.write_console(VM, b"ls\n")
        assert process.typed == b"ls\n"
        assert await rig.service.guests.read_log(VM, 2) == b"two\nthree\n"
        process.crash("end")
        assert await console.receive_some(100) == b""
        await console.aclose()


async def test_failed_removal_is_retried(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """`vm.gone` is not reported until it succeeds."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        rig.hypervisor.faults["remove"] = [HostError("busy"), HostError("busy")]
        delete(rig)
        await rig.service.reconcile_vm(VM)
        await trio.sleep(0.5)
        assert "vm.gone" not in rig.state.verbs()
        await trio.sleep(20)
    assert nothing_is_left(rig)
    assert rig.state.verbs()[-1] == "vm.gone"


async def test_one_of_two_nodes_takes_each_vm(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    first = make_rig(tmp_path / "1", fake_hypervisor(), node_id="n1")
    second = make_rig(tmp_path / "2", fake_hypervisor(), node_id="n2", view=first.view)
    ids = [f"vm-{letter * 16}" for letter in "abcdefgh"]
    for vm_id in ids:
        first.view.vm_records[vm_id] = record(vm_id)
    async with running(first), running(second):
        for vm_id in ids:
            await until_phase(first, VmPhase.RUNNING, vm_id)
        await trio.sleep(20)
        here, there = set(first.hypervisor.world.processes), set(second.hypervisor.world.processes)
    assert here | there == set(ids)
    assert not here & there
    assert here
    assert there
    claims = first.state.verbs().count("vm.claimed") + second.state.verbs().count("vm.claimed")
    assert claims == len(ids)


async def test_bug_in_a_step_affects_only_its_vm(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.pack.faults.append(RuntimeError("bug"))
    other = "vm-bbbbbbbbbbbbbbbb"
    rig.view.vm_records[VM] = record()
    rig.view.vm_records[other] = record(other)
    async with running(rig):
        await trio.sleep(10)
        assert rig.service.statistics() == {"held": 2, "running": 1, "working": 0, "faults": 1}
        await trio.sleep(40)
        assert rig.service.statistics()["running"] == 2


async def test_stop_escalates_from_agent_to_acpi_to_kill(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        process = rig.hypervisor.world.processes[VM]
        process.minds_agent = process.minds_acpi = False
        begun = trio.current_time()
        set_desired(rig, Desired.STOPPED)
        await rig.service.reconcile_vm(VM)
        await until_phase(rig, VmPhase.STOPPED)
        assert 25 <= trio.current_time() - begun < 30
    assert "vm.failed" not in rig.state.verbs()


async def test_start_while_stopping_starts_again(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The start waits for the slow stop to finish, and no failure is reported."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        first = rig.hypervisor.world.processes[VM]
        first.minds_agent = False
        set_desired(rig, Desired.STOPPED)
        await rig.service.reconcile_vm(VM)
        await until_phase(rig, VmPhase.STOPPING)
        set_desired(rig, Desired.RUNNING)
        await rig.service.reconcile_vm(VM)
        await until_phase(rig, VmPhase.RUNNING)
        assert rig.hypervisor.world.processes[VM] is not first
    assert "vm.failed" not in rig.state.verbs()
