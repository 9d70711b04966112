"""Applies the restart policy (`decide_restart`) to guests that have ended, and to boots that could not begin."""

from __future__ import annotations

from contextlib import suppress

import structlog

from formation.core.clock import NS_PER_MS
from formation.core.event import VmFailed, VmStopped
from formation.core.model.workload.reasons import WAITING_PREFIX, Reason, describe_restart, parse_reason
from formation.core.model.workload.runs import RunOutcome, describe_result
from formation.core.spec import Desired, VmRecord
from formation.core.units import format_duration
from formation.vmm.containers.handle import Container
from formation.vmm.devices.boot_request import boot_digest
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.observer import is_outdated
from formation.vmm.lifecycle.reporter import ReportError, status_fields
from formation.vmm.lifecycle.supervisor import wait_end
from formation.vmm.machine.restart import RESTART_FORGIVEN_AFTER_S, Cause, decide_restart, restart_pause_s
from formation.vmm.machine.states import End, Ended
from formation.vmm.machine.transition import Exited, Signal
from formation.vmm.plan import Goal, ReportedStatus
from formation.vmm.runtime_state import Failure, Setback

log = structlog.get_logger(__name__)


class Restarts:
    """Runs the steps REAP and FAIL."""

    def __init__(self, context: LifecycleContext, jobs: JobRunner) -> None:
        self._context, self._observer, self._jobs = context, context.observer, jobs

    async def reap(self, vm_id: str) -> None:
        """Handle the end of a guest."""
        runtime = self._observer.runtime(vm_id)
        if runtime.vm is not None:
            runtime.post(Exited(await wait_end(runtime.vm)))
        assert isinstance(runtime.guest, Ended)
        end, vm = runtime.guest.end, runtime.guest.last
        if vm is not None:
            with suppress(ReportError):
                await self._jobs.report_exit(vm, end)
        runtime.post(Signal.CLEARED)
        runtime.notices.clear()
        is_falling_back = vm is not None and self._context.kernels.note_end(vm, end)
        if (record := self._context.state.view.vm(vm_id)) is None or (vm is not None and vm.run):
            return
        if is_falling_back and record.spec.desired is Desired.RUNNING:
            return
        if vm is not None and self._context.clock.now_ns() // NS_PER_MS - vm.started_ms >= RESTART_FORGIVEN_AFTER_S * 1000:
            runtime.backoff.restart_count = 0
        if end.cause is Cause.INTERRUPTED:
            if isinstance(vm, Container) and vm.app.is_reachable:
                # Only its guest claims to be shutting down, and could otherwise cause restarts at any rate.
                self._context.back_off(vm_id, Goal.RUNNING, restart_pause_s(runtime.backoff.restart_count))
                runtime.backoff.restart_count += 1
            await self._report_interruption(record, end)
        elif vm is None:
            if end.generation == record.spec.generation:
                await self._apply_policy(record, end)
        # The end of an outdated guest is no failure of the request that replaces it.
        elif end.cause is not Cause.REQUESTED and not (record.spec.desired is Desired.RUNNING and is_outdated(vm, record.spec)):
            if self._observer.goal(vm_id) is Goal.RUNNING and end.cause is not Cause.SERVICE_EXITED:
                runtime.setback = Setback(vm.recipe, end.reason, vm.started_ms)
            await self._apply_policy(record, end)

    async def _report_interruption(self, record: VmRecord, end: End) -> None:
        is_over = self._observer.reported(record.vm_id, record.spec.generation) in (
            ReportedStatus.STOPPED,
            ReportedStatus.FAILED,
        )
        if self._observer.goal(record.vm_id) is Goal.RUNNING and not is_over:
            reason = end.reason if parse_reason(end.reason) is Reason.WAITING else f"{WAITING_PREFIX}{record.spec.runs_in}"
            await self._context.reporter.report_restart(record, reason)

    async def give_up_step(self, record: VmRecord, end: End) -> None:
        """Handle a step whose retries are exhausted."""
        if record.spec.desired is Desired.RUNNING:
            self._observer.runtime(record.vm_id).setback = Setback(boot_digest(record.spec), end.reason)
        await self._apply_policy(record, end)

    async def _apply_policy(self, record: VmRecord, end: End) -> None:
        spec, runtime, has_worked = record.spec, self._observer.runtime(record.vm_id), self._observer.is_established(record)
        reason = end.reason if end.exit_status is None else describe_result(RunOutcome.EXITED, end.exit_status, end.reason)
        if end.cause not in (Cause.SERVICE_EXITED, Cause.UNUSED):
            log.warning("vm.ended_unasked", vm_id=record.vm_id, reason=reason)
        pause_s = decide_restart(spec.restart, end.cause, has_worked=has_worked, attempts=runtime.backoff.restart_count)
        if pause_s is None or spec.desired is not Desired.RUNNING:
            is_clean = end.exit_status == 0 or end.cause is Cause.UNUSED or (end.cause is Cause.POWERED_OFF and has_worked)
            runtime.fail(reason, generation=spec.generation, is_clean=is_clean)
            return
        runtime.backoff.restart_count += 1
        self._context.back_off(record.vm_id, Goal.RUNNING, pause_s)
        text = describe_restart(reason, pause=format_duration(pause_s), count=runtime.backoff.restart_count)
        await self._context.reporter.report_restart(record, text)

    async def fail(self, record: VmRecord) -> None:
        """Report that the VM stays down. Its disks stay, and so does the console log, which explains the failure."""
        runtime = self._observer.runtime(record.vm_id)
        failure, runtime.provisions.is_attached = runtime.failure, False
        if not (failure.is_clean or self._context.net.is_gated(record.vm_id)):
            await self._context.net.detach_nic(record.vm_id)
        kind, status = (VmStopped, ReportedStatus.STOPPED) if failure.is_clean else (VmFailed, ReportedStatus.FAILED)
        await self._context.reporter.report(kind(**status_fields(record), reason=failure.reason), record.vm_id)
        runtime.note_reported(status, generation=record.spec.generation)
        runtime.failure = Failure()
