"""The rules of job runs. Pure.

A node boots a job only after its `job.started` is final, and only once for it. These rules then give at most one run per tick
or request, and no overlap:

1. Only the holder of the live lease opens a run, and only under its own fence.
2. No run opens while another is open. A run stays open until the lease holder closes it. A node that takes the lease over does
   that for a lost one, whose guest has been stopped by then.
3. A tick is later than every earlier tick of the job, and not in the future. After spine time has stepped far back, the
   schedule continues from there, without the ticks that the history shows.
4. A job without a schedule has one run per spec generation.

Whether a tick matches the schedule is not checked: that needs time zone data, which differs between nodes and versions.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from formation.core.clock import hlc_ms
from formation.core.event.jobs import JOB_WRITER, JobEnded, JobEvent, JobRequested, JobSkipped, JobStarted
from formation.core.model.workload.runs import RUN_COUNT_MAX, JobRun, JobStatus, RunOutcome
from formation.core.spec import Desired, VmSpec
from formation.state.crdt import Fields
from formation.state.log.block import ValidatedOp
from formation.state.machine.claims import SPINE_BEHIND_MS_MAX, Lease
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.objects import ObjectState
from formation.state.machine.specs.vm_changes import read_spec


def read_job(cell: ObjectState) -> JobStatus:
    """Return the history of a VM that has a spec."""
    stored, own = cell.fields.get(JOB_WRITER), cell.fields[""]
    since_ms = max(hlc_ms(stamp[0]) for stamp in (own.stamp("generation"), own.stamp("job"), (0, b"")) if stamp is not None)
    return msgspec.convert(({} if stored is None else stored.read()) | {"since_ms": since_ms}, JobStatus)


def apply_job_event(objects: ObjectTable, op: ValidatedOp, event: JobEvent, *, lease: Lease | None, now_ms: int) -> str:
    """Apply an event to a job's history; return its void reason, or "". The caller deletes the VM after `job.removed`."""
    cell = objects.find(VM, op.object_id)
    if cell is None or "" not in cell.fields or cell.is_deleted:
        return "no such vm"
    if not isinstance(event, JobRequested | JobSkipped) and (cell.placed is None or cell.placed[0] != op.node_id):
        return "not the holder of the placement"
    spec, job = read_spec(cell.fields[""]), read_job(cell)
    match event:
        case JobRequested():
            changed = _requested(spec, job, event)
        case JobSkipped():
            changed = _skipped(spec, job, event, now_ms=now_ms)
        case JobStarted():
            changed = _started(spec, job, event, lease=lease, now_ms=now_ms)
        case JobEnded():
            changed = _ended(job, event, node_id=op.node_id, now_ms=now_ms)
        case _:
            return _void_removal(spec, job, now_ms=now_ms)
    if isinstance(changed, str):
        return changed
    fields = cell.fields.setdefault(JOB_WRITER, Fields())
    fields.replace("runs", list(msgspec.to_builtins(changed.runs)), op.stamp)
    fields.replace("last_tick_ms", changed.last_tick_ms, op.stamp)
    fields.replace("requested_generation", changed.requested_generation, op.stamp)
    objects.touch(VM, op.object_id, cell)
    return ""


def _void_run(spec: VmSpec, job: JobStatus, number: int) -> str:
    if spec.job is None:
        return "the vm is not a job"
    if spec.desired is not Desired.RUNNING:
        return "the job is stopped"
    if spec.is_in_maintenance:
        return "the job is in maintenance"
    if job.open_run is not None:
        return f"run {job.open_run.number} of the job has not ended"
    return "" if number == job.next_number else f"the job's next run is {job.next_number}, not {number}"


def _requested(spec: VmSpec, job: JobStatus, event: JobRequested) -> JobStatus | str:
    if spec.job is not None and not spec.job.schedule:
        return "a job without a schedule runs when it is started"
    return _void_run(spec, job, event.number) or replace(job, requested_generation=spec.generation)


def _skipped(spec: VmSpec, job: JobStatus, event: JobSkipped, *, now_ms: int) -> JobStatus | str:
    if spec.job is None or spec.job.schedule or job.runs or event.generation != spec.generation + 1:
        return "only the next start of a new job without a schedule can be skipped"
    run = JobRun(number=1, generation=event.generation, tick_ms=0, node_id="", started_ms=now_ms, ended_ms=now_ms)
    return JobStatus(runs=(replace(run, outcome=RunOutcome.EXITED, exit_status=0, reason="before the restored backup"),))


def _started(spec: VmSpec, job: JobStatus, event: JobStarted, *, lease: Lease | None, now_ms: int) -> JobStatus | str:
    if lease is None or lease.fence != event.fence:
        return "the lease of this fence has ended"
    if void := _void_run(spec, job, event.number) or _void_occasion(spec, job, event, now_ms=now_ms):
        return void
    run = JobRun(
        number=event.number, generation=event.generation, tick_ms=event.tick_ms, node_id=lease.owner, started_ms=now_ms
    )
    return JobStatus(runs=(*job.runs, run)[-RUN_COUNT_MAX:], last_tick_ms=max(job.last_tick_ms, event.tick_ms))


def _void_occasion(spec: VmSpec, job: JobStatus, event: JobStarted, *, now_ms: int) -> str:
    assert spec.job is not None
    if event.generation != spec.generation:
        return "the job has been started or changed since"
    if not spec.job.schedule:
        return "the job has already run" if event.tick_ms or job.run_of(spec.generation) is not None else ""
    if not event.tick_ms:
        return "" if job.requested_generation == spec.generation else "no run was requested"
    if event.tick_ms > now_ms + SPINE_BEHIND_MS_MAX:
        # Otherwise a node with a wrong clock would use up the ticks until then.
        return "the tick is in the future"
    is_new = event.tick_ms > job.last_tick_ms and all(run.tick_ms != event.tick_ms for run in job.runs)
    return "" if is_new else "this tick or a later one has already had a run"


def _ended(job: JobStatus, event: JobEnded, *, node_id: str, now_ms: int) -> JobStatus | str:
    run = job.open_run
    if run is None or run.number != event.number:
        return f"run {event.number} is not open"
    if event.outcome is RunOutcome.RUNNING or (event.outcome is RunOutcome.EXITED) != (event.exit_status is not None):
        return "the outcome and the exit status do not match"
    ended = replace(
        run,
        # After a live migration, the rest of the log is on the node that saw the run end.
        node_id=run.node_id if event.outcome is RunOutcome.INTERRUPTED else node_id,
        ended_ms=max(run.started_ms, min(event.ended_ms, now_ms)),
        outcome=event.outcome,
        exit_status=event.exit_status,
        reason=event.reason,
    )
    return replace(job, runs=(*job.runs[:-1], ended))


def removal_time_ms(spec: VmSpec, job: JobStatus) -> int | None:
    """Return when a finished job's node may delete it; None if it may not."""
    if spec.job is None or not spec.job.remove_after_s or not job.runs or job.open_run is not None:
        return None
    is_due = spec.desired is Desired.RUNNING and job.run_of(spec.generation) is None
    return None if is_due else job.runs[-1].ended_ms + spec.job.remove_after_s * 1000


def _void_removal(spec: VmSpec, job: JobStatus, *, now_ms: int) -> str:
    at_ms = removal_time_ms(spec, job)
    return "" if at_ms is not None and at_ms <= now_ms else "the job is not due for removal"
