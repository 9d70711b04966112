"""Opens and closes the runs of this node's jobs, and reports the exit status of services.

`formation.state.machine.jobs` has the cluster's rules. This node adds two:

1. The permission to boot exists only in the memory of the process that saw its own `job.started` become final, and is spent
   before the hypervisor starts. An open run with neither a permission nor a process is closed, and never resumed.
2. A guest whose service has ended keeps running until its exit status is in this node's log of operations, and repeats the
   status to each new node process. So a node that is down or crashes loses no result.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import structlog
import trio

from formation.core.clock import NS_PER_MS
from formation.core.errors import ConflictError, FormationError
from formation.core.event import VmStopped, VmStopping
from formation.core.event.jobs import JobEnded, JobRemoved, JobStarted, VmExited
from formation.core.files.os_errors import host_errors
from formation.core.model.process import stop_timeout_s
from formation.core.model.workload.runs import REASON_LENGTH_MAX, RunLogChunk, RunOutcome, upcoming_tick
from formation.core.spec import Desired, VmRecord
from formation.p2p.router.handlers import run_while
from formation.state.change_feed import Level
from formation.state.machine.jobs import removal_time_ms
from formation.vmm.containers.handle import Container
from formation.vmm.dependencies import node_name
from formation.vmm.guest.run_log import RunLog, keep_runs, logged_vm_ids
from formation.vmm.hypervisor.interface import BootedVm, lacks_service
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.observer import is_outdated
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.plan import Goal, ReportedStatus
from formation.vmm.runtime_state import Failure

log = structlog.get_logger(__name__)

# The guest enforces a job's timeout from the start of its service. The node kills a guest that is this much later, which
# allows for a slow boot.
OVERDUE_S = 120.0
# An adopted guest gets at least this long to report that it has finished in time.
ADOPTED_GRACE_S = 20.0
# A scheduled job that does not fit is tried again this often.
ADMISSION_PAUSE_S = 5.0
# A removal that is void or lost is repeated after this long.
REMOVAL_PAUSE_S = 60.0
# With a quorum, the end of a run is final within a second. Without a final order, only a commutative status can show it.
RECORDING_S_MAX = 2.0
UNRECORDED_END = "its run has ended, and the cluster has not recorded the result yet"
_OUTCOMES = {Cause.SERVICE_EXITED: RunOutcome.EXITED, Cause.BOOT_FAILED: RunOutcome.FAILED}


class JobRunner:
    """Runs the steps that only jobs have."""

    def __init__(self, context: LifecycleContext) -> None:
        self._context, self._node_id, self._state = context, context.node_id, context.state
        self._observer, self._reporter, self._clock = context.observer, context.reporter, context.clock
        self._root = context.ledger.folder
        self._pruned_for: dict[str, int] = {}
        """VM id -> the newest run when its logs were last pruned."""

    async def begin(self, record: VmRecord) -> None:
        """Open the run that is due. Without a quorum this waits, because a timeout would leave the outcome unknown."""
        runtime, tick_ms = self._observer.runtime(record.vm_id), self._observer.due_tick(record)
        if tick_ms is None or record.placement is None:
            return
        number, generation = record.status.job.next_number, record.spec.generation
        event = JobStarted(number=number, generation=generation, tick_ms=tick_ms, fence=record.placement.fence)
        runtime.job.run_end = None
        await self._state.append_event(event, record.vm_id, level=Level.FINAL)
        runtime.job.permitted_run = number
        log.info("job.started", vm_id=record.vm_id, run=number, tick_ms=tick_ms)

    async def end(self, record: VmRecord) -> None:
        """Close the open run, which has no process here."""
        runtime, run = self._observer.runtime(record.vm_id), record.status.job.open_run
        if run is None:
            return
        event = self.note_end(record.vm_id, run.number, *self._explain_end(record))
        runtime.job.permitted_run, runtime.failure = 0, Failure()
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        write = partial(self._state.append_event, event, record.vm_id, level=Level.FINAL)
        try:
            await run_while(write, partial(self._show_unrecorded_end, record))
        except ConflictError:
            # `report_exit`, or an earlier process of this node, may have closed it already.
            if (now := self._state.view.vm(record.vm_id)) is not None and now.status.job.open_run == run:
                raise

    async def _show_unrecorded_end(self, record: VmRecord) -> None:
        """Correct the status if the end of a run is slow to become final, as with a wrong clock. Runs until cancelled."""
        await trio.sleep(RECORDING_S_MAX)
        with suppress(FormationError):
            self._reporter.report_nowait(VmStopping(**status_fields(record), reason=UNRECORDED_END), record.vm_id)
        await trio.sleep_forever()

    def _explain_end(self, record: VmRecord) -> tuple[RunOutcome, str]:
        runtime, run = self._observer.runtime(record.vm_id), record.status.job.runs[-1]
        if runtime.failure.generation == run.generation:
            return RunOutcome.FAILED, runtime.failure.reason
        if runtime.job.permitted_run and record.spec.generation != run.generation:
            return RunOutcome.STOPPED, ""
        if run.node_id != self._node_id:
            return RunOutcome.INTERRUPTED, f"its node {node_name(self._state.view, run.node_id)} was lost"
        return RunOutcome.INTERRUPTED, "its VM was gone when its node restarted, or was never booted"

    def _note_guest_end(self, record: VmRecord, vm: BootedVm, end: End) -> JobEnded:
        """Like `note_end`, for a run that had a guest."""
        outcome, reason = _OUTCOMES.get(end.cause, RunOutcome.INTERRUPTED), end.reason
        if end.cause is Cause.REQUESTED:
            if (ended := vm.agent.service_exit) is not None:
                return self.note_end(vm.vm_id, vm.run, RunOutcome.EXITED, ended.reason, ended.status)
            is_by_owner = record.spec.generation != vm.generation
            outcome, reason = (RunOutcome.STOPPED, "") if is_by_owner else (outcome, "its node had to stop it")
        return self.note_end(vm.vm_id, vm.run, outcome, reason, end.exit_status)

    def note_end(self, vm_id: str, number: int, outcome: RunOutcome, reason: str, exit_status: int | None = None) -> JobEnded:
        """Remember how a run has ended, unless that is known already. Returns what is known."""
        runtime = self._observer.runtime(vm_id)
        if runtime.job.run_end is None or runtime.job.run_end.number != number:
            runtime.job.run_end = JobEnded(
                number=number,
                ended_ms=self._now_ms(),
                outcome=outcome,
                exit_status=exit_status,
                reason=reason[:REASON_LENGTH_MAX],
            )
        return runtime.job.run_end

    async def fail(self, record: VmRecord) -> None:
        """Spend the tick or the request of a job that could not be started, so that its history shows the failure."""
        if record.status.job.open_run is None:
            await self.begin(record)
        self._observer.runtime(record.vm_id).job.permitted_run = 0

    async def reject(self, record: VmRecord, failure: str) -> None:
        """Handle a run for which this node has no room. A tick waits until there is room, or until the next tick."""
        runtime, shown = self._observer.runtime(record.vm_id), self._state.view.vm(record.vm_id, Level.OBSERVED)
        if record.spec.job is None or not record.spec.job.schedule:
            runtime.fail(failure, generation=record.spec.generation)
            return
        self._context.back_off(record.vm_id, Goal.RUNNING, ADMISSION_PAUSE_S)
        # Without the amounts, which change with every other VM.
        reason = "a run is due, and waits for room on its node"
        if shown is not None and shown.status.reason != reason:
            await self._reporter.report(VmStopped(**status_fields(record), reason=reason), record.vm_id)

    async def report_exit(self, vm: BootedVm, end: End) -> None:
        """Record the exit status of a service or a run once, if there is one. Raises `ReportError`."""
        record, job = self._state.view.vm(vm.vm_id), self._observer.runtime(vm.vm_id).job
        if record is None or job.reported_boot_ms == vm.started_ms:
            return
        exit_status = None if is_outdated(vm, record.spec) else end.exit_status
        if exit_status is None and isinstance(vm, Container) and record.spec.desired is Desired.STOPPED:
            exit_status = None if lacks_service(vm) else vm.stop_status
        if vm.run:
            if (ended := self._note_guest_end(record, vm, end)).outcome is RunOutcome.EXITED:
                await self._reporter.report(ended, vm.vm_id)
        elif exit_status is not None:
            event = VmExited(**status_fields(record), exit_status=exit_status, exit_generation=record.spec.generation)
            await self._reporter.report(event, vm.vm_id)
        job.reported_boot_ms = vm.started_ms

    def time_left_s(self, vm: BootedVm) -> float:
        """Return how long a guest may run before this node ends its job."""
        if (record := self._state.view.vm(vm.vm_id)) is None:
            return math.inf
        job, run = record.spec.job, record.status.job.open_run
        if job is None or not job.timeout_s or not vm.run:
            return math.inf
        # A migrated guest has a new process.
        started_ms = vm.started_ms if run is None or run.node_id == self._node_id else run.started_ms
        gone_s = max(0, self._now_ms() - started_ms) / 1000
        return max(ADOPTED_GRACE_S, job.timeout_s + stop_timeout_s(record.spec.process) + OVERDUE_S - gone_s)

    async def sweep(self, vms: Sequence[VmRecord], *, period_s: float) -> None:
        """Wake the jobs whose tick comes within `period_s`, remove finished temporary ones, and prune the logs."""
        now_ms = self._now_ms()
        for record in vms:
            if record.spec.job is None or record.placement is None or record.placement.node_id != self._node_id:
                continue
            tick_ms = upcoming_tick(record.spec.job, record.status.job, now_ms=now_ms)
            if tick_ms is not None and tick_ms - now_ms <= period_s * 1000:
                self._context.workers.schedule_at(record.vm_id, trio.current_time() + (tick_ms - now_ms + 1) / 1000)
            self._remove_if_due(record, now_ms)
        with suppress(OSError):
            await self._prune_logs()

    def _remove_if_due(self, record: VmRecord, now_ms: int) -> None:
        runtime, at_ms = self._observer.runtime(record.vm_id), removal_time_ms(record.spec, record.status.job)
        # One second later, because consensus time may lag.
        if at_ms is not None and at_ms + 1000 <= now_ms and runtime.job.remove_at_s <= trio.current_time():
            runtime.job.remove_at_s = trio.current_time() + REMOVAL_PAUSE_S
            with suppress(FormationError):
                self._state.append_event_nowait(JobRemoved(), record.vm_id)

    async def _prune_logs(self) -> None:
        vm_ids = logged_vm_ids(self._root)
        self._pruned_for = {vm_id: number for vm_id, number in self._pruned_for.items() if vm_id in vm_ids}
        for vm_id in vm_ids:
            record = self._state.view.vm(vm_id)
            numbers = [] if record is None else [run.number for run in record.status.job.runs]
            is_gone = record is None and (self._state.view.vm_is_deleted(vm_id) or self._observer.is_caught_up)
            if is_gone or (numbers and self._pruned_for.get(vm_id) != numbers[-1]):
                await trio.to_thread.run_sync(keep_runs, self._root, vm_id, numbers)
                self._pruned_for[vm_id] = max(numbers, default=0)

    async def read_log(self, vm_id: str, number: int, offset: int) -> RunLogChunk:
        """Return a part of a run's output. Raises `HostError`."""
        with host_errors(f"cannot read the log of run {number}", hint="check the node's disk"):
            return await trio.to_thread.run_sync(RunLog(self._root, vm_id, number).read, offset)

    def _now_ms(self) -> int:
        return self._clock.now_ns() // NS_PER_MS
