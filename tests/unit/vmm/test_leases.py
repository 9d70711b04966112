"""A VM never runs past its lease deadline, and restarts automatically once the lease is held again."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
import structlog.testing
import trio
import trio.testing

from formation.core.errors import UnavailableError
from formation.core.model.workload.reasons import LAPSED_REASON
from formation.core.spec import PLACEMENT_TTL_MS, Desired, VmPhase
from formation.testing.host import FakeHost, FakeVm
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.leases import CLAIM_DEADLINE_S, RENEW_INTERVAL_S, Leases
from formation.vmm.ledger import LedgerEntry
from tests.runner.tiers import sweep
from tests.unit.vmm.fakes import VM, FakeClock, Rig, make_rig, record
from tests.unit.vmm.test_service import HAPPY, delete, fake_hypervisor, running, set_desired, until_phase

pytestmark = pytest.mark.slow

Clock = trio.testing.MockClock
TTL_S = PLACEMENT_TTL_MS / 1000
# The spine may be half a second ahead, and ending the process takes another half.
STOP_BEFORE_END_S = 1.0


class LeaseChecker:
    """Checks ten times per second that no process runs past its lease."""

    def __init__(self, rig: Rig) -> None:
        self._rig = rig
        self.violations: list[float] = []
        self.ended_at: float | None = None
        """When the process ended; None while it runs."""

    async def run(self) -> None:
        while True:
            await trio.sleep(0.1)
            runs = VM in self._rig.hypervisor.world.processes
            lease = self._rig.view.claims.dump(f"placement/{VM}")
            end_ms = 0 if lease is None else lease[4]
            if runs and FakeClock().now_ns() / 1e6 > end_ms - STOP_BEFORE_END_S * 1000:
                self.violations.append(trio.current_time())
            self.ended_at = None if runs else self.ended_at or trio.current_time()


@asynccontextmanager
async def watched(rig: Rig) -> AsyncIterator[LeaseChecker]:
    """Run the VM under a `LeaseChecker`."""
    checker = LeaseChecker(rig)
    async with running(rig), trio.open_nursery() as nursery:
        await trio.sleep(1)
        rig.view.vm_records.setdefault(VM, record())
        await until_phase(rig, VmPhase.RUNNING)
        nursery.start_soon(checker.run)
        yield checker
        nursery.cancel_scope.cancel()


def fail_renewals(rig: Rig) -> None:
    rig.state.has_quorum = False


def lose_answers(rig: Rig) -> None:
    """Drop responses, so that renewals extend the lease without the node knowing."""
    rig.state.loses_answers = True


@pytest.mark.parametrize("break_", [fail_renewals, lose_answers])
async def test_without_renewal_the_process_ends_before_the_lease(
    break_: Callable[[Rig], None], tmp_path: Path, autojump_clock: Clock
) -> None:
    """It is killed shortly before the deadline and keeps its disk. The status gives the reason and is not `failed`."""
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig) as checker:
        await trio.sleep(10)
        begun = trio.current_time()
        break_(rig)
        await trio.sleep(TTL_S + 60)
        assert checker.violations == []
        assert checker.ended_at is not None
        assert TTL_S - RENEW_INTERVAL_S - 3 <= checker.ended_at - begun <= TTL_S
        assert VM in rig.hypervisor.world.disks
        assert rig.service.why.expiry_reason(VM) == LAPSED_REASON
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason) == (VmPhase.FETCHING, LAPSED_REASON)
    assert "vm.failed" not in rig.state.verbs()


async def test_indispensable_voter_keeps_its_vm_until_a_larger_committee_is_decided(
    tmp_path: Path, autojump_clock: Clock
) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.state.is_indispensable = True
    async with watched(rig) as checker:
        fail_renewals(rig)
        await trio.sleep(TTL_S + 60)
        assert checker.ended_at is None
        rig.state.is_indispensable = False
        await trio.sleep(60)
        assert checker.ended_at is not None


async def test_checker_detects_a_node_that_ignores_the_deadline(
    tmp_path: Path, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Leases, "may_run", lambda *_: True)
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig) as checker:
        fail_renewals(rig)
        await trio.sleep(TTL_S + 60)
        assert checker.violations


@pytest.mark.parametrize("outage_s", sweep([30, TTL_S * 3, 4000], "faults", full=(30, TTL_S * 3)))
async def test_vm_runs_again_when_the_quorum_returns(outage_s: float, tmp_path: Path, autojump_clock: Clock) -> None:
    """A short outage changes nothing. After a long one, the VM is claimed again and boots from its disk."""
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig) as checker:
        process = rig.hypervisor.world.processes[VM]
        fail_renewals(rig)
        await trio.sleep(outage_s)
        is_long = outage_s > TTL_S
        assert (VM not in rig.hypervisor.world.processes) == is_long
        rig.state.certify()
        await trio.sleep(60)
        assert (rig.hypervisor.world.processes[VM] is process) == (not is_long)
        assert checker.violations == []
        assert rig.service.why.expiry_reason(VM) == ""
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason) == (VmPhase.RUNNING, "")
        assert rig.state.verbs().count("vm.ready") == 1 + is_long
        assert "vm.failed" not in rig.state.verbs()
        await trio.sleep(TTL_S * 2)
        assert checker.violations == []
        assert VM in rig.hypervisor.world.processes


async def test_vm_recovers_from_repeated_lease_expiry(tmp_path: Path, autojump_clock: Clock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig) as checker:
        for _ in range(3):
            fail_renewals(rig)
            await trio.sleep(TTL_S + 100)
            rig.state.certify()
            await until_phase(rig, VmPhase.RUNNING)
        assert checker.violations == []
    assert rig.state.verbs().count("vm.ready") == 4
    assert [reason for verb, _, reason in rig.state.said if verb == "vm.scheduled"] == ["", *[LAPSED_REASON, ""] * 3]


async def test_a_slow_stop_does_not_outlive_the_lease(tmp_path: Path, autojump_clock: Clock) -> None:
    """A guest that is slow to shut down is killed at the deadline, and then counts as stopped."""
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig) as checker:
        fail_renewals(rig)
        process = rig.hypervisor.world.processes[VM]
        process.minds_agent = process.minds_acpi = False
        # The claim, or at most the first renewal, was confirmed a moment ago.
        await trio.sleep(TTL_S - 20)
        set_desired(rig, Desired.STOPPED)
        await rig.service.reconcile_vm(VM)
        await trio.sleep(60)
        assert checker.violations == []
        assert VM not in rig.hypervisor.world.processes
        rig.state.certify()
        await until_phase(rig, VmPhase.STOPPED)
    assert "vm.failed" not in rig.state.verbs()


class SlowHypervisor(FakeHypervisor):
    """A hypervisor that is slow to start a process."""

    delay_s = 0.0

    async def boot_vm(self, request: BootRequest) -> FakeVm:
        await trio.sleep(self.delay_s)
        return await super().boot_vm(request)


@pytest.mark.parametrize("before_end_s", [3.0, 2.0, 1.0, 0.1])
async def test_boot_that_would_finish_after_the_deadline_is_aborted(
    before_end_s: float, tmp_path: Path, autojump_clock: Clock
) -> None:
    hypervisor = SlowHypervisor(clock=FakeClock())
    rig = make_rig(tmp_path, hypervisor)
    async with watched(rig) as checker:
        fail_renewals(rig)
        await trio.sleep(100)
        set_desired(rig, Desired.STOPPED)
        await until_phase(rig, VmPhase.STOPPED)
        lease = rig.view.claims.dump(f"placement/{VM}")
        assert lease is not None
        end_s = lease[4] / 1000 - 1_000_000
        hypervisor.delay_s = end_s - before_end_s - trio.current_time()
        set_desired(rig, Desired.RUNNING)
        await rig.service.reconcile_vm(VM)
        await trio.sleep(TTL_S)
        assert checker.violations == []
        assert VM not in hypervisor.world.processes


async def test_stopped_vm_stays_stopped_when_its_lease_expires(tmp_path: Path, autojump_clock: Clock) -> None:
    """No status is reported. The VM is claimed again when there is a quorum, and can then be started."""
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig):
        set_desired(rig, Desired.STOPPED)
        await until_phase(rig, VmPhase.STOPPED)
        fail_renewals(rig)
        await trio.sleep(TTL_S + 60)
        assert rig.service.why.expiry_reason(VM) == ""
        assert rig.state.verbs()[len(HAPPY) : len(HAPPY) + 2] == ["vm.stopping", "vm.stopped"]
        assert set(rig.state.verbs()[len(HAPPY) + 2 :]) == {"vm.claimed"}
        rig.state.certify()
        await trio.sleep(60)
        assert rig.view.vm_records[VM].status.phase is VmPhase.STOPPED
        set_desired(rig, Desired.RUNNING)
        await until_phase(rig, VmPhase.RUNNING)


async def test_one_operation_renews_all_leases(tmp_path: Path, autojump_clock: Clock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    ids = [f"vm-{letter * 16}" for letter in "abcdef"]
    for vm_id in ids:
        rig.view.vm_records[vm_id] = record(vm_id)
    async with running(rig):
        for vm_id in ids:
            await until_phase(rig, VmPhase.RUNNING, vm_id)
        before = dict(rig.hypervisor.world.processes)
        await trio.sleep(3600)
        assert rig.hypervisor.world.processes == before
    renewals = [object_id for verb, object_id, _ in rig.state.said if verb == "claim.renewed"]
    assert set(renewals) == {"placement/"}
    assert len(renewals) == pytest.approx(3600 / RENEW_INTERVAL_S, abs=2)
    assert rig.state.verbs().count("vm.ready") == len(ids)


@pytest.mark.parametrize("start_s", [0, 37])
async def test_nodes_renew_at_the_same_moments(start_s: int, tmp_path: Path, autojump_clock: Clock) -> None:
    await trio.sleep(start_s)
    rig = make_rig(tmp_path, fake_hypervisor())

    async def renewals_within(duration_s: float) -> int:
        first = len(rig.state.said)
        await trio.sleep(duration_s)
        return [verb for verb, _, _ in rig.state.said[first:]].count("claim.renewed")

    async with watched(rig):
        await trio.sleep(-FakeClock().now_ns() / 1e9 % RENEW_INTERVAL_S + 1)
        assert await renewals_within(RENEW_INTERVAL_S - 2) == 0
        assert await renewals_within(2) == 1


async def test_a_node_without_vms_renews_nothing(tmp_path: Path, autojump_clock: Clock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig):
        delete(rig)
        rig.view.claims.release("placement", VM, "n1", now_ms=rig.view.time_ms)
        await trio.sleep(10)
        count = len(rig.state.said)
        await trio.sleep(TTL_S * 4)
        assert len(rig.state.said) == count


async def test_rejected_renewals_are_retried(tmp_path: Path, autojump_clock: Clock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig) as checker:
        process = rig.hypervisor.world.processes[VM]
        for _ in range(4):
            rig.state.faults["claim.renewed"] = UnavailableError("8192 writes wait already")
            await trio.sleep(RENEW_INTERVAL_S)
        await trio.sleep(TTL_S)
        assert checker.violations == []
        assert rig.hypervisor.world.processes[VM] is process


@pytest.mark.parametrize("behind_s", [0.0, 3600.0])
async def test_claim_without_a_response_counts_from_when_it_was_sent(
    behind_s: float, tmp_path: Path, autojump_clock: Clock
) -> None:
    """The node acts on the placement in the view, and stops in time whatever its wall clock shows."""
    rig = make_rig(tmp_path, fake_hypervisor(), clock=FakeClock(behind_s))
    rig.state.loses_answers = True
    rig.view.vm_records[VM] = record()
    begun = trio.current_time()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        assert trio.current_time() - begun < CLAIM_DEADLINE_S + 1
        while rig.hypervisor.world.processes:  # noqa: ASYNC110 - mocked time
            await trio.sleep(0.1)
        assert trio.current_time() - begun <= TTL_S - STOP_BEFORE_END_S


@pytest.mark.parametrize("renewal_count", [0, 1])
async def test_slow_response_and_wrong_clock_do_not_extend_a_lease(
    renewal_count: int, tmp_path: Path, autojump_clock: Clock
) -> None:
    """A claim or renewal counts from when it was sent. The wall clock can only shorten it."""
    # This clock starts at a full minute, so the first renewal is a whole interval away.
    rig = make_rig(tmp_path, fake_hypervisor(), clock=FakeClock(3640))
    rig.state.answer_delay_s = 25
    async with watched(rig) as checker:
        await trio.sleep(25 + renewal_count * RENEW_INTERVAL_S)
        assert [verb for verb, _, _ in rig.state.said].count("claim.renewed") == renewal_count
        fail_renewals(rig)
        await trio.sleep(TTL_S + 60)
        assert checker.violations == []
        assert checker.ended_at is not None


async def test_a_host_whose_clock_is_far_ahead_runs_nothing(tmp_path: Path, autojump_clock: Clock) -> None:
    """By its clock every lease has already expired. It logs that, and retries at a limited rate."""
    rig = make_rig(tmp_path, fake_hypervisor(), clock=FakeClock(-3600))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        with structlog.testing.capture_logs() as lines:
            await trio.sleep(600)
        assert not rig.hypervisor.world.processes
    assert rig.state.verbs().count("vm.claimed") < 600 / 15
    assert "clock" in next(line["error"] for line in lines if line["event"] == "vm.step_failed")


async def test_node_restart_within_the_lease_adopts_the_vm_and_renews_at_once(tmp_path: Path, autojump_clock: Clock) -> None:
    """The deadline comes from the wall clock until the first renewal."""
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    process = world.processes[VM]
    await trio.sleep(TTL_S - 30)
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    async with watched(again) as checker:
        await trio.sleep(1)
        assert [verb for verb, _, _ in again.state.said] == ["claim.renewed"]
        await trio.sleep(TTL_S)
        assert checker.violations == []
        assert world.processes[VM] is process


async def test_node_restart_without_a_quorum_keeps_the_old_deadline(tmp_path: Path, autojump_clock: Clock) -> None:
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    await trio.sleep(100)
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    fail_renewals(again)
    async with watched(again) as checker:
        await trio.sleep(TTL_S)
        assert checker.violations == []
        assert checker.ended_at is not None
        assert "vm.failed" not in again.state.verbs()


async def test_node_restart_after_the_lease_expired_reboots_the_vm(tmp_path: Path, autojump_clock: Clock) -> None:
    """The old process is killed first. Then the VM is claimed and booted again."""
    world = FakeHost()
    rig = make_rig(tmp_path, fake_hypervisor(world))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    process = world.processes[VM]
    await trio.sleep(TTL_S + 1)
    again = make_rig(tmp_path, fake_hypervisor(world), view=rig.view)
    async with running(again):
        await trio.sleep(0.1)
        assert process.has_ended
        await trio.sleep(10)
        assert world.processes[VM] is not process
        assert again.view.vm_records[VM].status.phase is VmPhase.RUNNING
    assert "vm.failed" not in again.state.verbs()


async def test_node_that_claimed_an_expired_lease_keeps_the_vm(tmp_path: Path, autojump_clock: Clock) -> None:
    """The old holder's late claim has no effect, and it removes its copy."""
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig) as checker:
        fail_renewals(rig)
        await trio.sleep(TTL_S + 60)
        view = rig.view
        view.time_ms = FakeClock().now_ns() // 1_000_000
        assert not view.claims.claim(
            "placement", VM, "n2", ttl_ms=PLACEMENT_TTL_MS, note="it fits", fence=(view.height + 1, 0), now_ms=view.time_ms
        )
        view.height += 1
        view.show_leases()
        rig.state.certify()
        await trio.sleep(60)
        placement = view.vm_records[VM].placement
        assert placement is not None
        assert placement.node_id == "n2"
        assert checker.violations == []
        assert not rig.hypervisor.inventory()
    assert rig.state.verbs().count("vm.ready") == 1


async def test_ledger_records_the_placements_fence(tmp_path: Path, autojump_clock: Clock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    async with watched(rig):
        placement = rig.view.vm_records[VM].placement
        assert placement is not None
        held = json.loads((tmp_path / "vms" / "held.json").read_bytes())
        assert held[VM]["fence"] == list(placement.fence) == [1, 0]


def test_ledger_entry_without_a_fence_is_read() -> None:
    """Versions before leases wrote none."""
    assert msgspec.json.decode(b'{"name":"web","trace_id":"t"}', type=LedgerEntry).fence == (0, 0)
