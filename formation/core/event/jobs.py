"""Events of jobs, and of services that end."""

from __future__ import annotations

from typing import ClassVar

from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer
from formation.core.event.vm_status import HolderEvent
from formation.core.grants import Role
from formation.core.model.workload.runs import Count, ExitStatus, Reason, RunOutcome

JOB_WRITER = "job"
"""The key of a job's history among a VM's fields. It is apart from the status, which each new lease holder starts afresh."""


class JobEvent(Event, frozen=True, kw_only=True):
    """Base class of the events that change a job's history. The object id is the VM's."""

    topic: ClassVar[Topic] = Topic.VM
    record: ClassVar[RecordKind] = RecordKind.VM
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.NODE
    since: ClassVar[str] = "0.2.0"


class JobRequested(JobEvent, frozen=True, kw_only=True):
    """A user requests one run of a scheduled job outside its schedule."""

    verb, writer, role, is_delegable = "job.requested", Writer.ACCOUNT, Role.OPERATOR, True

    number: Count
    """The number that the run will have."""


class JobSkipped(JobEvent, frozen=True, kw_only=True):
    """The owner counts a stopped job's next start as a success, because restored data already has its effects."""

    verb, writer, role, since = "job.skipped", Writer.ACCOUNT, Role.OWNER, "0.3.0"

    generation: Count
    """The spec generation of that start."""


class JobStarted(JobEvent, frozen=True, kw_only=True):
    """The lease holder opens a run. It boots the VM only once this event is final and not void."""

    verb = "job.started"

    number: Count
    generation: Count
    tick_ms: Count
    """The tick of the schedule; 0: the run was requested."""
    fence: tuple[Count, Count]
    """The fence of the node's placement."""


class JobEnded(JobEvent, frozen=True, kw_only=True):
    """The lease holder closes the open run, which may be one that a lost node has left."""

    verb = "job.ended"

    number: Count
    ended_ms: Count
    outcome: RunOutcome
    exit_status: ExitStatus | None = None
    reason: Reason = ""


class JobRemoved(JobEvent, frozen=True, kw_only=True):
    """The lease holder deletes a finished job whose owner has asked for that."""

    verb = "job.removed"


class VmExited(HolderEvent, frozen=True, kw_only=True):
    """The service of a VM that is not a job has ended, and is not restarted. The phase is unchanged."""

    verb, topic, since = "vm.exited", Topic.VM, "0.2.0"

    exit_status: ExitStatus
    exit_generation: Count


JOB_EVENT_TYPES = (JobRequested, JobStarted, JobEnded, JobRemoved, JobSkipped, VmExited)
