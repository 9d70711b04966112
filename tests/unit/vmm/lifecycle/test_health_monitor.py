from __future__ import annotations

from pathlib import Path

import pytest
import trio
import trio.testing

from formation.core.health import HealthCheck
from formation.core.spec import Restart, VmPhase
from formation.net.dns.index import reach_of
from formation.testing.guest_agent import FakeProgram
from tests.unit.vmm.fakes import VM, Rig, make_rig, record
from tests.unit.vmm.lifecycle.test_pause import process
from tests.unit.vmm.test_service import fake_hypervisor, running, until_phase

CHECK = HealthCheck(command=("check",), interval_s=10, timeout_s=2, retries=3, start_period_s=60)


def answer(rig: Rig, status: int, text: bytes = b"", *, after_s: float = 0.0) -> None:
    """Set the result of the health check from now on."""

    async def check(run: FakeProgram) -> int:
        await trio.sleep(after_s)
        await run.write(text)
        return status

    process(rig).guest.programs["check"] = check


async def until_process(rig: Rig) -> None:
    with trio.fail_after(400):
        while VM not in rig.hypervisor.world.processes:  # noqa: ASYNC110 - mocked time
            await trio.sleep(0.05)


async def test_vm_is_ready_only_when_its_service_is_healthy(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK)
    async with running(rig):
        await until_process(rig)
        answer(rig, 1, b"not yet\n")
        await trio.sleep(30)
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason) == (VmPhase.BOOTING, "the service is not healthy yet: not yet")
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
    assert rig.state.verbs().count("vm.ready") == 1


@pytest.mark.parametrize("failure", [{"status": 1}, {"status": 0, "after_s": 5}], ids=["error", "timeout"])
async def test_one_failed_check_does_not_make_a_ready_vm_boot_again(tmp_path, autojump_clock, failure) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK)
    async with running(rig):
        await until_process(rig)
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
        verbs = rig.state.verbs()
        answer(rig, **failure)
        await trio.sleep(1.5 * CHECK.interval_s)
        answer(rig, 0)
        await trio.sleep(5 * CHECK.interval_s)
        assert (rig.view.vm_records[VM].status.phase, rig.state.verbs()) == (VmPhase.RUNNING, verbs)


async def test_unhealthy_service_is_restarted(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The guest shuts down cleanly, the status gives the reason, and the new guest is checked again."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK)
    async with running(rig):
        await until_process(rig)
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
        first, fell_ill_at = process(rig), trio.current_time()
        answer(rig, 7, b"trace\n  no database  \n")
        await until_phase(rig, VmPhase.FETCHING)
        assert 20 <= trio.current_time() - fell_ill_at <= 31
        assert await first.wait_exit() == "the guest powered itself off"
        reason = rig.view.vm_records[VM].status.reason
        assert reason.startswith("the health check failed 3 times: no database; restarting in 1.0s")
        await trio.sleep(2)
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
        assert process(rig) is not first
    assert "vm.failed" not in rig.state.verbs()


async def test_unhealthy_service_without_restart_keeps_running_with_a_reason(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The reason is cleared when it recovers."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK, restart=Restart.NEVER)
    async with running(rig):
        await until_process(rig)
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
        answer(rig, 0, after_s=3)
        await trio.sleep(60)
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason) == (VmPhase.RUNNING, "the health check failed 3 times: no response within 2 s")
        answer(rig, 0)
        await trio.sleep(11)
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason) == (VmPhase.RUNNING, "")


@pytest.mark.parametrize("restart", list(Restart))
async def test_service_that_has_not_been_healthy_is_left_running(restart, tmp_path, autojump_clock) -> None:
    """It may be importing data. A node restart changes nothing, and it is ready whenever its check passes."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK, restart=restart)
    async with running(rig):
        await until_process(rig)
        first = process(rig)
        await trio.sleep(120)
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await trio.sleep(120)
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason) == (VmPhase.BOOTING, "the health check failed 3 times: status 127")
        assert reach_of(rig.view.vm_records[VM]).ports
        answer(again, 0)
        await until_phase(again, VmPhase.RUNNING)
        assert (process(again), rig.view.vm_records[VM].status.reason) == (first, "")


async def test_slow_start_after_a_crash_is_not_cut_off(tmp_path, autojump_clock) -> None:
    """The health of the previous boot does not count."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK)
    async with running(rig):
        await until_process(rig)
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
        process(rig).crash("the power was cut")
        await until_process(rig)
        second = process(rig)
        await trio.sleep(200)
        assert not second.has_ended
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)


async def test_guest_that_a_full_disk_has_paused_is_left_alone_and_shows_why(tmp_path, autojump_clock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK)
    async with running(rig):
        await until_process(rig)
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
        first = process(rig)
        first.stall_reason = "its node's disk is full"
        answer(rig, 0, after_s=1000)
        await trio.sleep(200)
        assert rig.view.vm_records[VM].status.reason == "the guest is paused: its node's disk is full"
        first.stall_reason = ""
        answer(rig, 0)
        await trio.sleep(60)
        assert (process(rig), rig.view.vm_records[VM].status.reason) == (first, "")


async def test_restarted_node_continues_health_checks(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """It assumes that a healthy VM still is, and reports nothing again."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(health=CHECK)
    async with running(rig):
        await until_process(rig)
        answer(rig, 0)
        await until_phase(rig, VmPhase.RUNNING)
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await trio.sleep(60)
        assert again.state.verbs() == []
        answer(again, 1)
        await until_phase(again, VmPhase.FETCHING)
