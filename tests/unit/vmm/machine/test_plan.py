from __future__ import annotations

from dataclasses import replace

from formation.vmm.machine.steps import Step
from formation.vmm.plan import Goal, Observed, ReportedStatus
from tests.unit.vmm.machine.forecast import plan

HELD = Observed(is_held=True)
RUNNING = Observed(
    is_held=True, is_recorded=True, has_nic=True, has_files=True, has_process=True, is_ready=True, said=ReportedStatus.READY
)


def test_from_nothing_to_running() -> None:
    steps = (Step.HOLD, Step.FETCH, Step.ATTACH, Step.BOOT, Step.WAIT)
    assert plan(Goal.RUNNING, Observed()) == steps


def test_starting_a_running_vm_only_reports_the_new_generation() -> None:
    assert plan(Goal.RUNNING, replace(RUNNING, said=ReportedStatus.NOTHING)) == (Step.REPORT_READY,)
    assert plan(Goal.RUNNING, RUNNING) == ()


def test_vm_that_returns_under_a_new_placement_is_provisioned_again() -> None:
    """The status that this node reported under the old placement does not count."""
    seen = Observed(is_held=True, has_files=True, said=ReportedStatus.READY)
    assert plan(Goal.RUNNING, seen) == (Step.HOLD, Step.FETCH, Step.ATTACH, Step.BOOT, Step.WAIT)


def test_failed_vm_is_killed_before_the_failure_is_reported() -> None:
    seen = Observed(is_held=True, has_process=True, failure="why")
    assert plan(Goal.RUNNING, seen) == (Step.KILL, Step.FAIL)


def test_stop_and_delete() -> None:
    """Stopping shuts the guest down and keeps its files. Deleting does neither."""
    assert plan(Goal.STOPPED, RUNNING) == (Step.STOP, Step.REPORT_STOPPED)
    assert plan(Goal.GONE, RUNNING) == (Step.KILL, Step.REMOVE, Step.REPORT_GONE, Step.FORGET)
    assert plan(Goal.ELSEWHERE, RUNNING) == (Step.SHUT_DOWN, Step.REMOVE, Step.FORGET)
    assert plan(Goal.ELSEWHERE, replace(RUNNING, must_retain=True, is_paused=True)) == (Step.KILL, Step.RETAIN, Step.FORGET)


def test_paused_vm_resumes_without_a_boot_unless_it_is_outdated() -> None:
    assert plan(Goal.PAUSED, replace(RUNNING, said=ReportedStatus.NOTHING)) == (Step.PAUSE, Step.REPORT_PAUSED)
    paused = replace(RUNNING, is_paused=True, said=ReportedStatus.NOTHING)
    assert plan(Goal.RUNNING, paused) == (Step.RESUME, Step.REPORT_READY)
    assert plan(Goal.RUNNING, replace(paused, is_outdated=True))[:4] == (Step.STOP, Step.FETCH, Step.ATTACH, Step.BOOT)


def test_paused_vm_whose_process_is_lost_is_not_booted() -> None:
    """Its owner wanted it idle."""
    lost = replace(RUNNING, has_process=False, is_ready=False, said=ReportedStatus.PAUSED)
    assert plan(Goal.PAUSED, lost) == (Step.REPORT_STOPPED,)
    assert plan(Goal.LAPSED, replace(lost, has_process=True, is_paused=True)) == (Step.KILL, Step.REPORT_STOPPED, Step.CLAIM)


def test_vm_that_cannot_be_paused_keeps_running() -> None:
    refused = replace(RUNNING, said=ReportedStatus.NOTHING, failure="qemu cannot pause")
    assert plan(Goal.PAUSED, refused) == (Step.REPORT_READY,)


def test_vm_with_nothing_on_this_node_needs_no_steps() -> None:
    for goal in (Goal.GONE, Goal.ELSEWHERE, Goal.UNPLACED):
        assert plan(goal, Observed()) == ()
    assert plan(Goal.CLAIM, Observed()) == (Step.CLAIM,)


def test_interrupted_removal_is_completed() -> None:
    """After a crash that follows the removal, only the report and the ledger entry are left."""
    assert plan(Goal.GONE, HELD) == (Step.REPORT_GONE, Step.FORGET)


def test_sleeping_vm_is_woken_for_traffic_and_for_steps_that_need_its_guest() -> None:
    assert plan(Goal.RUNNING, replace(RUNNING, must_sleep=True)) == (Step.SLEEP,)
    asleep = replace(RUNNING, is_asleep=True)
    assert plan(Goal.RUNNING, asleep) == ()
    assert plan(Goal.RUNNING, replace(asleep, must_wake=True)) == (Step.WAKE,)
    assert plan(Goal.RUNNING, replace(asleep, is_fitted=False)) == (Step.WAKE, Step.FIT)
    assert plan(Goal.STOPPED, asleep) == (Step.WAKE, Step.STOP, Step.REPORT_STOPPED)
    assert plan(Goal.MOVING, asleep) == (Step.WAKE, Step.MOVE)
    assert plan(Goal.GONE, replace(asleep, must_retain=True))[:3] == (Step.WAKE, Step.SHUT_DOWN, Step.RETAIN)


def test_sleeping_vm_is_not_woken_where_it_may_not_run() -> None:
    called = replace(RUNNING, is_asleep=True, must_wake=True)
    assert plan(Goal.LAPSED, called) == (Step.CLAIM,)
    assert plan(Goal.UNVERIFIED, called) == ()
    assert plan(Goal.ELSEWHERE, replace(called, must_retain=True)) == (Step.KILL, Step.RETAIN, Step.FORGET)
    assert plan(Goal.GONE, called)[:2] == (Step.KILL, Step.REMOVE)
