from __future__ import annotations

from dataclasses import fields, replace

from hypothesis import given
from hypothesis import strategies as st

from formation.vmm.machine.steps import Step
from formation.vmm.plan import AppVmState, Goal, Observed, ReportedStatus, next_step
from tests.unit.vmm.machine.forecast import OPEN_STEPS, apply_step, plan


def possible(seen: Observed) -> Observed:
    """Clear the facts about a guest that its state rules out."""
    is_asleep = seen.is_asleep and seen.has_process
    is_awake = seen.has_process and not is_asleep
    return replace(
        seen,
        is_held=seen.is_held or seen.is_recorded or is_asleep,
        is_asleep=is_asleep,
        must_reap=seen.must_reap and not seen.has_process,
        must_abort=seen.must_abort and is_awake,
        is_stopping=seen.is_stopping and is_awake,
    )


_values = {"app_vm": st.none(), "failure": st.sampled_from(["", "why"]), "said": st.sampled_from(ReportedStatus)}
observations = st.builds(Observed, **{each.name: _values.get(each.name, st.booleans()) for each in fields(Observed)}).map(
    possible
)
goals = st.sampled_from(Goal)


@given(goals, observations)
def test_every_plan_converges(goal: Goal, observed: Observed) -> None:
    """After applying a plan, the next plan is empty or only waits for other nodes."""
    for step in plan(goal, observed):
        observed = apply_step(observed, step)
    rest = plan(goal, observed)
    assert rest == () or (len(rest) == 1 and rest[0] in OPEN_STEPS)


@given(goals, observations)
def test_first_step_is_the_next_step(goal: Goal, observed: Observed) -> None:
    steps = plan(goal, observed)
    assert (steps[0] if steps else None) == next_step(goal, observed)


@given(observations)
def test_a_boot_needs_image_and_ports(observed: Observed) -> None:
    for step in plan(Goal.RUNNING, observed):
        if step is Step.BOOT:
            assert observed.is_held
            assert observed.has_image
            assert observed.is_attached
            assert not observed.has_process
        observed = apply_step(observed, step)


@given(observations)
def test_plan_for_a_paused_vm_never_boots_or_resumes_it(observed: Observed) -> None:
    steps = plan(Goal.PAUSED, observed)
    assert not {Step.BOOT, Step.RESUME} & set(steps)
    for step in steps:
        assert step is not Step.REPORT_PAUSED or observed.is_paused
        observed = apply_step(observed, step)


@given(observations)
def test_nothing_is_left_of_a_deleted_vm(observed: Observed) -> None:
    """`gone` is reported only after the process, the files and the NIC are removed."""
    for step in plan(Goal.GONE, observed):
        if step is Step.REPORT_GONE:
            assert not (observed.has_process)
            assert not (observed.has_files)
            assert not (observed.has_nic)
        observed = apply_step(observed, step)
    assert not observed.is_held


@given(observations)
def test_only_a_deleted_or_lost_vm_loses_its_files(observed: Observed) -> None:
    for goal in (Goal.RUNNING, Goal.PAUSED, Goal.STOPPED):
        assert Step.REMOVE not in plan(goal, observed)


@given(goals, observations)
def test_no_plan_deletes_disks_that_must_be_retained(goal: Goal, observed: Observed) -> None:
    assert Step.REMOVE not in plan(goal, replace(observed, has_files=True, must_retain=True))


@given(observations)
def test_a_failed_generation_stays_failed(observed: Observed) -> None:
    """A generation that was reported as failed is neither started nor reported again."""
    steps = plan(Goal.RUNNING, apply_step(observed, Step.FAIL))
    assert not set(steps) & {Step.HOLD, Step.FETCH, Step.ATTACH, Step.BOOT, Step.RESUME, Step.REPORT_READY, Step.FAIL}


@given(goals, observations)
def test_process_from_before_a_restart_is_adopted_first(goal: Goal, observed: Observed) -> None:
    steps = plan(goal, observed)
    assert (Step.ADOPT in steps) == observed.must_adopt
    assert Step.ADOPT not in steps[1:]


@given(goals, observations)
def test_a_container_follows_the_plan_of_a_vm_but_is_never_claimed(goal: Goal, observed: Observed) -> None:
    awake = replace(observed, is_asleep=False, must_sleep=False)
    step = next_step(goal, awake)
    assert next_step(goal, replace(awake, app_vm=AppVmState.REACHABLE)) is (None if step is Step.CLAIM else step)
    assert next_step(goal, replace(awake, app_vm=AppVmState.BUSY)) not in (Step.CLAIM, Step.STOP, Step.KILL, Step.SHUT_DOWN)
