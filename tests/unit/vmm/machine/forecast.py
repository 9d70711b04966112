"""A model of what each step does, with which tests follow `next_step` to its end."""

from dataclasses import replace

from formation.vmm.machine.steps import Step
from formation.vmm.plan import Goal, Observed, ReportedStatus, next_step

# Longer than any valid plan.
STEP_COUNT_MAX = 20
# The outcome of these steps depends on others, so a plan ends with them.
OPEN_STEPS = frozenset({Step.WAIT, Step.CLAIM, Step.RELEASE, Step.PARK, Step.MOVE, Step.SETTLE, Step.TAKE, Step.CONFIRM_POLICY})


def plan(goal: Goal, observed: Observed) -> tuple[Step, ...]:
    """Return the steps from `observed` to `goal`; empty if there is nothing to do."""
    steps: list[Step] = []
    while (step := next_step(goal, observed)) is not None:
        assert len(steps) < STEP_COUNT_MAX, steps
        steps.append(step)
        if step in OPEN_STEPS:
            break
        observed = apply_step(observed, step)
    return tuple(steps)


def apply_step(observed: Observed, step: Step) -> Observed:
    """Predict the observed state after a successful step."""
    match step:
        case Step.ADOPT:
            return replace(observed, must_adopt=False)
        case Step.REAP:
            return replace(observed, must_reap=False)
        case Step.REPORT_STARTING:
            return replace(observed, said=ReportedStatus.UNDER_WAY, is_status_stale=False)
        case Step.ADMIT:
            return replace(observed, is_admitted=True)
        case Step.REPORT_BARRED:
            return replace(observed, said=ReportedStatus.STOPPED, is_bar_reported=True, is_bar_outdated=False)
        case Step.HOLD:
            return replace(observed, is_held=True, is_recorded=True, said=ReportedStatus.UNDER_WAY)
        case Step.RESTORE:
            return replace(observed, is_held=True, has_files=True, must_restore=False)
        case Step.PREPARE:
            return replace(observed, is_prepared=True)
        case Step.FETCH:
            return replace(observed, has_image=True)
        case Step.ATTACH:
            return replace(observed, has_nic=True, is_attached=True)
        case Step.BEGIN_RUN:
            return replace(observed, must_begin_run=False)
        case Step.END_RUN:
            return replace(observed, must_end_run=False)
        case Step.BOOT:
            return replace(observed, has_process=True, has_files=True, is_attached=False, is_fitted=True)
        case Step.FIT:
            return replace(observed, is_fitted=True)
        case Step.REPORT_READY:
            return replace(observed, said=ReportedStatus.READY, failure="", is_status_stale=False)
        case Step.PAUSE:
            return replace(observed, is_paused=True)
        case Step.RESUME:
            return replace(observed, is_paused=False)
        case Step.SLEEP:
            return replace(observed, is_asleep=True, must_sleep=False, must_wake=False)
        case Step.WAKE:
            return replace(observed, is_asleep=False, must_sleep=False, must_wake=False)
        case Step.REPORT_PAUSED:
            return replace(observed, said=ReportedStatus.PAUSED)
        case Step.FAIL:
            return replace(observed, failure="", said=ReportedStatus.FAILED, has_nic=False, is_attached=False)
        case Step.STOP | Step.KILL | Step.SHUT_DOWN | Step.ABORT:
            ended = replace(observed, has_process=False, is_ready=False, is_paused=False, is_asleep=False)
            return replace(ended, is_outdated=False, is_attached=False, must_abort=False, is_stopping=False)
        case Step.REPORT_LAPSED:
            return replace(observed, said=ReportedStatus.UNDER_WAY, is_lapse_reported=True)
        case Step.REPORT_STOPPED:
            return replace(observed, said=ReportedStatus.STOPPED)
        case Step.REMOVE | Step.RETAIN:
            return replace(observed, has_nic=False, has_files=False, is_attached=False)
        case Step.REPORT_GONE:
            return replace(observed, is_gone_reported=True)
        case Step.FORGET:
            return Observed(has_image=observed.has_image)
        case Step.WAIT | Step.CLAIM | Step.RELEASE | Step.PARK | Step.MOVE | Step.SETTLE | Step.TAKE | Step.CONFIRM_POLICY:
            return observed
    raise AssertionError(f"the model lacks {step}")
