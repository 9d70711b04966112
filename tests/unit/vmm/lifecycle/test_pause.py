from __future__ import annotations

from pathlib import Path

import trio
import trio.testing

from formation.core.spec import Desired, VmPhase
from formation.testing.host import FakeVm
from formation.testing.hypervisor import CAPABILITIES, FakeHypervisor
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import Capabilities
from tests.unit.vmm.fakes import VM, FakeClock, Rig, make_rig, record
from tests.unit.vmm.test_service import fake_hypervisor, running, set_desired, until_phase


async def transition(rig: Rig, desired: Desired, phase: VmPhase, *, is_restart: bool = False) -> None:
    """Set the desired state, and wait until the new generation is reported with `phase`."""
    set_desired(rig, desired, is_restart=is_restart)
    generation = rig.view.vm_records[VM].spec.generation
    await rig.service.reconcile_vm(VM)
    with trio.fail_after(60):
        while rig.view.vm_records[VM].status.generation < generation:  # noqa: ASYNC110 - mocked time
            await trio.sleep(0.1)
    await until_phase(rig, phase)


def process(rig: Rig) -> FakeVm:
    found = rig.hypervisor.world.processes[VM]
    assert isinstance(found, FakeVm)
    return found


async def test_paused_vm_resumes_with_its_memory(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The process also survives a node restart. A start resumes it without a boot."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        process(rig).memory = "mine"
        await transition(rig, Desired.PAUSED, VmPhase.PAUSED)
        assert process(rig).is_paused
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await trio.sleep(10)
        assert process(again).is_paused
        assert again.state.verbs() == []
        await transition(again, Desired.RUNNING, VmPhase.RUNNING)
        assert not process(again).is_paused
    assert process(again).memory == "mine"
    assert again.state.verbs() == ["vm.ready"]


async def test_paused_guest_is_resumed_to_shut_down(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A paused guest could not stop its service or flush its disk."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        await transition(rig, Desired.PAUSED, VmPhase.PAUSED)
        guest = process(rig)
        await transition(rig, Desired.STOPPED, VmPhase.STOPPED)
        assert not guest.is_paused
        assert await guest.wait_exit() == "the guest powered itself off"


async def test_paused_vm_whose_process_dies_is_stopped(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """It is not restarted, because its owner wanted it idle. A start boots it from its disk."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        await transition(rig, Desired.PAUSED, VmPhase.PAUSED)
        process(rig).crash("the hypervisor was killed by signal 9 (SIGKILL)")
        await until_phase(rig, VmPhase.STOPPED)
        reason = "the paused VM lost its memory: the hypervisor was killed by signal 9 (SIGKILL)"
        assert rig.view.vm_records[VM].status.reason == reason
        await trio.sleep(60)
        assert VM not in rig.hypervisor.world.processes
        await transition(rig, Desired.RUNNING, VmPhase.RUNNING)
    assert "vm.failed" not in rig.state.verbs()


async def test_paused_vm_that_dies_while_the_node_is_down_is_stopped(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        await transition(rig, Desired.PAUSED, VmPhase.PAUSED)
    process(rig).crash("the machine was switched off")
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await until_phase(again, VmPhase.STOPPED)
    assert again.view.vm_records[VM].status.reason.startswith("the paused VM lost its memory: the hypervisor process was gone")


async def test_paused_vm_is_killed_when_its_lease_expires(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Another node could have claimed it by then. It stays stopped when the quorum returns."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        await transition(rig, Desired.PAUSED, VmPhase.PAUSED)
        rig.state.has_quorum = False
        await until_phase(rig, VmPhase.STOPPED)
        assert VM not in rig.hypervisor.world.processes
        rig.state.certify()
        await trio.sleep(120)
        assert VM not in rig.hypervisor.world.processes
    reason = "the paused VM lost its memory: its lease could not be renewed: no quorum"
    assert rig.view.vm_records[VM].status.reason == reason


async def test_vm_that_cannot_be_paused_keeps_running_with_a_reason(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The pause is not retried."""
    can = {name: getattr(CAPABILITIES, name) for name in Capabilities.__dataclass_fields__}
    less = Capabilities(**can | {"features": CAPABILITIES.features - {Feature.PAUSE}})
    rig = make_rig(tmp_path, FakeHypervisor(clock=FakeClock(), capabilities=less))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        await transition(rig, Desired.PAUSED, VmPhase.RUNNING)
        assert rig.view.vm_records[VM].status.reason == "fake cannot pause while a VM is running"
        await trio.sleep(60)
    assert rig.state.verbs().count("vm.ready") == 2


async def test_restart_reboots_the_guest_once(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """This holds even if the node was down when the restart was requested."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        first = process(rig)
    set_desired(rig, Desired.RUNNING, is_restart=True)
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await trio.sleep(30)
        second = process(again)
        assert second is not first
        assert await first.wait_exit() == "the guest powered itself off"
        assert (second.generation, again.view.vm_records[VM].status.generation) == (1, 1)
        await trio.sleep(60)
        assert process(again) is second
