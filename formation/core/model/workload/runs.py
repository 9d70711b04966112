"""The runs of a job, as the replicated state records them."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Protocol

import msgspec

from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.schedule import latest_tick, next_tick

# Every node keeps them in memory, and the job's node keeps their logs.
RUN_COUNT_MAX = 10
REASON_LENGTH_MAX = 300
# As for timeout(1). A job that handles the stop signal could otherwise exit with 0.
TIMEOUT_EXIT_STATUS = 124

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
ExitStatus = Annotated[int, msgspec.Meta(ge=0, le=255)]
Reason = Annotated[str, msgspec.Meta(max_length=REASON_LENGTH_MAX)]


class RunOutcome(StrEnum):
    """How a run ended."""

    RUNNING = "running"
    """It has not ended, or its node has not reported that yet."""
    EXITED = "exited"
    """Only this outcome has an exit status."""
    STOPPED = "stopped"
    """The owner stopped, restarted or updated the VM."""
    INTERRUPTED = "interrupted"
    """The VM, its host or its lease ended first. The job may have done any part of its work."""
    FAILED = "failed"
    """The VM could not be started."""


class JobRun(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One run of a job. Times are in milliseconds since the Unix epoch."""

    number: int
    """Counts the job's runs, from 1."""
    generation: int
    """The spec generation for which it was started."""
    tick_ms: int
    """The tick of the schedule; 0: the run was requested."""
    node_id: str
    """The node that has its log; empty for a run from before a restore."""
    started_ms: int
    ended_ms: int = 0
    outcome: RunOutcome = RunOutcome.RUNNING
    exit_status: int | None = None
    """128 + n after signal n; 126 or 127 if the command could not be executed; 124 after a timeout."""
    reason: str = ""

    @property
    def result(self) -> str:
        """The outcome for people, such as `exited (137): out of memory`."""
        return describe_result(self.outcome, self.exit_status, self.reason)


class JobStatus(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job's history. Only ordered operations change it, so it outlives the job's placements."""

    runs: tuple[JobRun, ...] = ()
    """The most recent runs; the newest is last. Only the newest can be open."""
    last_tick_ms: int = 0
    """The newest tick that has had a run."""
    requested_generation: int = -1
    """The spec generation in which the owner has requested a run outside the schedule; -1: no request is pending."""
    since_ms: int = 0
    """When the job was last created, started or changed. Earlier ticks do not count."""

    @property
    def open_run(self) -> JobRun | None:
        """The run that has not ended, if any."""
        return self.runs[-1] if self.runs and self.runs[-1].outcome is RunOutcome.RUNNING else None

    @property
    def next_number(self) -> int:
        """The number of the next run."""
        return self.runs[-1].number + 1 if self.runs else 1

    def run_of(self, generation: int) -> JobRun | None:
        """Return the newest run, if it was started for this spec generation or a later one."""
        return self.runs[-1] if self.runs and self.runs[-1].generation >= generation else None


class RunLogChunk(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A part of a run's output."""

    offset: Count
    """The position of `data` in the whole output. It is beyond the requested one if that part is no longer kept."""
    data: bytes
    """Empty at the current end of the output."""


class _Status(Protocol):
    @property
    def exit_status(self) -> int | None: ...


class _Record(Protocol):
    @property
    def status(self) -> _Status: ...


def has_completed(record: _Record) -> bool:
    """Whether a VM's service has ended with status 0 since the VM was last started or redefined. Takes a `VmRecord`."""
    return record.status.exit_status == 0


def describe_result(outcome: RunOutcome, exit_status: int | None, reason: str) -> str:
    """Describe how a run or a service ended."""
    text = outcome.value if exit_status is None else f"{outcome.value} ({exit_status})"
    return f"{text}: {reason}" if reason else text


def due_tick(job: JobSpec, status: JobStatus, *, generation: int, now_ms: int, is_held: bool = False) -> int | None:
    """Return the tick for which an idle job should run now, 0 for a requested run, or None.

    Of several ticks that were missed, only the latest is due. With `is_held`, none is.
    """
    if not job.schedule:
        return 0 if status.run_of(generation) is None else None
    tick_ms = latest_tick(job.schedule, job.time_zone, after_ms=_covered_until_ms(status, now_ms), until_ms=now_ms)
    # The clock may have passed this tick before.
    if is_held or any(run.tick_ms == tick_ms for run in status.runs):
        tick_ms = None
    return 0 if tick_ms is None and status.requested_generation == generation else tick_ms


def upcoming_tick(job: JobSpec, status: JobStatus, *, now_ms: int) -> int | None:
    """Return the first tick in the future that can still get a run, if there is one."""
    if not job.schedule:
        return None
    # Ticks are whole minutes, and rounding lets calls within a minute share a cached result.
    return next_tick(job.schedule, job.time_zone, after_ms=max(_covered_until_ms(status, now_ms), now_ms - now_ms % 60_000))


def _covered_until_ms(status: JobStatus, now_ms: int) -> int:
    """Return the time up to which ticks have had a run, or are skipped because a run was in progress."""
    last = status.runs[-1] if status.runs else None
    # An interruption is recorded only after the outage, whose ticks were missed and not covered.
    busy_until_ms = 0 if last is None else last.started_ms if last.outcome is RunOutcome.INTERRUPTED else last.ended_ms
    # A run that ended in the future was dated by a clock that has been set back since.
    return max(status.since_ms, status.last_tick_ms, busy_until_ms if busy_until_ms <= now_ms + 60_000 else 0)
