"""What a guest reports about its service becomes the VM's reason, at a bounded rate."""

from __future__ import annotations

from pathlib import Path

import trio
from trio.testing import MockClock

from formation.core.model.guest_exec import Frame, Kind
from formation.core.spec import VmPhase
from formation.pack.guest import OVERDUE_PROGRAM
from formation.testing.guest_agent import FakeProgram
from tests.unit.vmm.fakes import VM, Rig, make_rig, record
from tests.unit.vmm.test_service import fake_hypervisor, running, until_phase

CRASH_LOOP = "crash loop: the service ended with status 3"


async def report(rig: Rig, text: str) -> None:
    await rig.hypervisor.world.processes[VM].guest.send_frame(Frame(Kind.WORD, f"problem {text}".encode()))


async def test_a_problem_shows_until_it_is_withdrawn(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Each change is one event, however often the guest repeats it."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        for text in ("", CRASH_LOOP, CRASH_LOOP, CRASH_LOOP, ""):
            await report(rig, text)
            await trio.sleep(30)
            status = rig.view.vm_records[VM].status
            assert (status.phase, status.reason) == (VmPhase.RUNNING, text)
    assert rig.state.verbs().count("vm.ready") == 3


async def test_a_guest_cannot_flood_the_cluster(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Six hundred reports in ten minutes are a handful of events, without control characters."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        for count in range(600):
            await report(rig, f"\x1b[2J{count}")
            await trio.sleep(1)
    assert 5 <= rig.state.verbs().count("vm.ready") <= 11
    assert rig.view.vm_records[VM].status.reason.startswith("[2J")


async def test_service_that_does_not_open_its_port_runs_with_a_reason(tmp_path: Path, autojump_clock: MockClock) -> None:
    """At the boot deadline the guest is told to stop waiting, and the VM runs with the reason."""
    rig = make_rig(tmp_path, fake_hypervisor(ready=False))
    rig.view.vm_records[VM] = record()

    async def become_ready(_: FakeProgram) -> int:
        rig.hypervisor.world.processes[VM].report_ready()
        return 0

    async with running(rig):
        await until_phase(rig, VmPhase.BOOTING)
        await trio.sleep(15)
        rig.hypervisor.world.processes[VM].guest.programs[OVERDUE_PROGRAM[0]] = become_ready
        await report(rig, "the service does not listen on its exposed port 80")
        await until_phase(rig, VmPhase.RUNNING)
        assert rig.view.vm_records[VM].status.reason == "the service does not listen on its exposed port 80"
