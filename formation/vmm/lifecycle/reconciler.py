"""The reconciliation loop of one VM: observe, run the next step, repeat.

Each VM has one worker that calls `reconcile`. A slow step is cancelled when its goal changes or its lease expires. A retryable
failure is retried with backoff. A permanent or repeated one is left to the restart policy (`Restarts`).
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
import structlog
import trio

from formation.backup.incomplete_disk import IncompleteDiskError
from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.files.formats import UnreadableFileError
from formation.core.files.reserve import is_out_of_space
from formation.core.files.space import describe_disk
from formation.core.model.workload.runs import RunOutcome
from formation.vmm.lifecycle.admission import LowMemoryError
from formation.vmm.lifecycle.app_vm import holding_containers
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.observer import GOAL_BY_DESIRED
from formation.vmm.lifecycle.provisioner import InvalidRequestError
from formation.vmm.lifecycle.reporter import ReportError
from formation.vmm.lifecycle.steps.runner import StepRunner
from formation.vmm.lifecycle.trials import Trials
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End, Ended, Failing
from formation.vmm.machine.steps import Step, Trait
from formation.vmm.machine.transition import Signal
from formation.vmm.plan import Goal, next_step
from formation.vmm.runtime_state import RETRY_COUNT_MAX, CurrentStep

log = structlog.get_logger(__name__)

# More steps than any valid plan has, so that a looping VM cannot monopolize the node.
ROUND_COUNT_MAX = 40
# Backoff after a bug in a step: long enough not to flood the log, short enough to recover from a transient cause.
FAULT_PAUSE_S = 30.0
# The VM may no longer run here.
_OVERRIDING_GOALS = frozenset({Goal.GONE, Goal.ELSEWHERE, Goal.LAPSED})


class Reconciler:
    """Runs the steps that `next_step` chooses."""

    def __init__(self, context: LifecycleContext, *, steps: StepRunner, trials: Trials) -> None:
        self._context, self._state, self._ledger = context, context.state, context.ledger
        self._admission, self._observer, self._traffic = context.admission, context.observer, context.traffic
        self._steps, self._migration, self._trials = steps, context.migration, trials

    def interrupt(self, vm_id: str) -> None:
        """React to a change without waiting for the worker: start watchers, and cancel a step that no longer applies."""
        self._context.apps.follow(vm_id)
        self._trials.follow(vm_id)
        self._steps.sleeper.follow(vm_id)
        self._traffic.update(vm_id)
        if (runtime := self._observer.runtimes.get(vm_id)) is None:
            return
        record = self._state.view.vm(vm_id)
        is_redefined = record is not None and runtime.note_request(record.spec)
        if (doing := runtime.doing) is None:
            return
        traits = Trait.NONE if doing.is_draining else doing.step.traits
        if Trait.DOWNLOADS in traits and (is_redefined or isinstance(runtime.guest, (Failing, Ended))):
            doing.scope.cancel()
        goal = self._observer.goal(vm_id)
        is_kept = Trait.ATOMIC in traits or (Trait.STUBBORN in traits and goal not in _OVERRIDING_GOALS)
        if goal not in (None, doing.goal) and not is_kept:
            doing.scope.cancel()

    def rest(self, vm_id: str) -> None:
        """Delay a VM's next step after an unexpected exception."""
        if (goal := self._observer.goal(vm_id)) is not None:
            self._context.back_off(vm_id, goal, FAULT_PAUSE_S)

    async def reconcile(self, vm_id: str) -> None:
        """Run steps until the VM has reached its goal or must wait."""
        await self._track_disks(vm_id)
        for _ in range(ROUND_COUNT_MAX):
            self._traffic.update(vm_id)
            goal = self._observer.goal(vm_id)
            if goal is None:
                await self._steps.provisioner.return_devices(vm_id)
                return
            runtime = self._observer.runtime(vm_id)
            if runtime.vm is not None:
                # Several steps pause a guest, and a process may be adopted in that state.
                runtime.post(Signal.PAUSED if runtime.vm.is_paused else Signal.RESUMED)
            if goal not in (Goal.MOVING, Goal.UNDECIDED):
                self._migration.refuse(vm_id, ConflictError("the VM is not running on its node", hint="formation vm show"))
            step = next_step(goal, self._observer.observe(vm_id))
            if (
                step is None
                or step is Step.WAIT
                or runtime.backoff.delays(step, goal)
                or self._steps.data_gate.delays(vm_id, step)
            ):
                await self._steps.provisioner.return_devices(vm_id)
                await self._follow_fence(vm_id, goal)
                self._steps.sleeper.follow(vm_id)
                self._tidy(vm_id, goal)
                return
            await self._do_guarded(vm_id, goal, step)
            self._context.apps.follow(vm_id)
            self._context.apps.schedule_containers(vm_id)
        log.error("vm.runs_in_circles", vm_id=vm_id)

    async def _follow_fence(self, vm_id: str, goal: Goal) -> None:
        """Record the new lease of a stopped VM, so that its disks still count as current."""
        record, held = self._state.view.vm(vm_id), self._ledger.get(vm_id)
        if goal is Goal.STOPPED and held and record and record.placement and self._observer.goal(vm_id) is goal:
            with suppress(HostError):
                await self._ledger.add(vm_id, msgspec.structs.replace(held, fence=record.placement.fence))

    async def _track_disks(self, vm_id: str) -> None:
        """Record every spec that this node sees, so that it notices one that has gone back in time, or a new owner."""
        record, held = self._state.view.vm(vm_id), self._ledger.get(vm_id)
        if record is None or held is None:
            return
        try:
            await self._observer.retention.track(record)
            await self._admission.check_owner(record)
            await self._steps.supervisor.remember(record)
        except HostError as exc:
            log.warning("vm.disks_not_tracked", vm_id=vm_id, error=exc.message)

    async def _do_guarded(self, vm_id: str, goal: Goal, step: Step) -> None:
        runtime = self._observer.runtime(vm_id)
        log.debug("vm.step", vm_id=vm_id, step=step, goal=goal)
        record = self._state.view.vm(vm_id)
        if record is not None:
            runtime.note_request(record.spec)
        request = runtime.backoff.request
        is_disruptive = Trait.DRAINS in step.traits and (step is not Step.FIT or self._is_snapshot_pending(vm_id))
        try:
            with trio.CancelScope() as scope:
                runtime.doing = CurrentStep(step, goal, scope)
                if not is_disruptive or await self._steps.stopper.drain(vm_id):
                    async with holding_containers(self._context, vm_id, step):
                        await self._steps.run(vm_id, step)
                    runtime.backoff.note_success(step)
        except FormationError as exc:
            if (now := self._state.view.vm(vm_id)) is not None:
                runtime.note_request(now.spec)
            # The failure of a request that has been replaced says nothing about the present one.
            if runtime.backoff.request == request:
                await self._note_failure(vm_id, goal, step, exc)
        finally:
            runtime.doing = None
            if is_disruptive:
                self._traffic.release(vm_id)

    def _is_snapshot_pending(self, vm_id: str) -> bool:
        record, fitted_revision = self._state.view.vm(vm_id), self._observer.fitted_revision(vm_id)
        if record is None or record.spec.runs_in:
            return False
        return any(snapshot.revision > fitted_revision for snapshot in record.spec.snapshots)

    async def _note_failure(self, vm_id: str, goal: Goal, step: Step, exc: FormationError) -> None:
        runtime, record = self._observer.runtime(vm_id), self._state.view.vm(vm_id)
        # A status reason has no separate hint, and the remedy for an unreadable file or a taken port is not obvious.
        needs_hint = isinstance(exc, UnreadableFileError) or (step is Step.ATTACH and not isinstance(exc, ReportError))
        reason = f"{exc.message}; {exc.hint}" if needs_hint and exc.hint else exc.message
        if exc.__cause__ is not None and is_out_of_space(exc.__cause__) and "/" not in reason:
            reason = f"{reason} ({describe_disk(self._ledger.folder)})"
        self._context.back_off(vm_id, goal, runtime.backoff.note_failure(step, goal, reason))
        count = runtime.backoff.failed_count
        log.warning("vm.step_failed", vm_id=vm_id, step=step, error=reason, attempt=count)
        if step is Step.MOVE:
            # An app VM's step can fail before its migration has begun.
            self._migration.refuse(vm_id, exc)
        if record is None:
            return
        if step is Step.BOOT and (run := record.status.job.open_run) and not (runtime.job.permitted_run or runtime.vm):
            self._steps.jobs.note_end(vm_id, run.number, RunOutcome.FAILED, reason)
        is_waiting = isinstance(exc, ReportError | LowMemoryError | IncompleteDiskError)
        if Trait.FATAL in step.traits and not is_waiting and (count > RETRY_COUNT_MAX or not exc.retryable):
            cause = Cause.INVALID_REQUEST if isinstance(exc, InvalidRequestError) else Cause.BOOT_FAILED
            await self._steps.restarts.give_up_step(record, End(cause, reason))
        # The first retry usually succeeds, so report the cause only from the second failure on.
        elif goal in GOAL_BY_DESIRED.values() and count > 1:
            await self._context.reporter.report_retry(record, step, f"{reason}; retrying")

    def _tidy(self, vm_id: str, goal: Goal) -> None:
        """Drop the in-memory state of VMs that do not concern this node, because there may be many."""
        if goal in (Goal.UNPLACED, Goal.ELSEWHERE, Goal.GONE) and not self._observer.is_held(vm_id):
            self._observer.runtimes.pop(vm_id, None)
