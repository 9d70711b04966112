"""Events of workflows. All are ordered, so that only one runner has the turn."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec
from msgspec import UNSET, UnsetType

from formation.core.codec import encode, sha256
from formation.core.crypto.ownership import Ownership
from formation.core.event.apps import Name, Number
from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer
from formation.core.intent import TimeMs
from formation.core.model.workload.workflow import (
    JOURNAL_SIZE_MAX_BYTES,
    REQUEST_SIZE_MAX_BYTES,
    RESULT_SIZE_MAX_BYTES,
    RUNNER_COUNT_MAX,
    Scope,
)
from formation.core.spec.facts import Aspect, Fact, fact

_Id = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
_Journal = Annotated[bytes, msgspec.Meta(max_length=JOURNAL_SIZE_MAX_BYTES)]


class WorkflowEvent(Event, frozen=True, kw_only=True):
    """Base class of these events. The object id is the workflow's owner."""

    topic: ClassVar[Topic] = Topic.ACCOUNT
    record: ClassVar[RecordKind] = RecordKind.ACCOUNT
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.ACCOUNT
    since: ClassVar[str] = "0.4.0"

    name: Annotated[str, msgspec.Meta(max_length=160)]
    workflow_id: _Id


class WorkflowStarted(WorkflowEvent, frozen=True, kw_only=True):
    """The owner starts a workflow. It replaces any other of the same name."""

    verb = "workflow.started"

    app: Name
    after: Number = 0
    """The app's newest release that the owner knows. A change is void if there is another."""
    kind: Name
    request: Annotated[bytes, msgspec.Meta(max_length=REQUEST_SIZE_MAX_BYTES)]
    scope: Scope
    nodes: Annotated[tuple[_Id, ...], msgspec.Meta(max_length=RUNNER_COUNT_MAX)]
    admits_own_nodes: bool
    due_ms: TimeMs = 0
    key: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """The key with which the client takes the first turn; empty: it does not."""
    journal: _Journal = b""


class WorkflowClaimed(WorkflowEvent, frozen=True, kw_only=True):
    """A node takes a workflow's next turn. The key of the previous turn no longer counts."""

    verb, writer = "workflow.claimed", Writer.NODE

    turn: Number
    key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    ownership: Ownership | None = None


class WorkflowSaved(WorkflowEvent, frozen=True, kw_only=True):
    """A runner records its progress, or only that it is alive."""

    verb = "workflow.saved"

    journal: _Journal | UnsetType = UNSET
    is_changing: bool | UnsetType = UNSET
    """The owner may clear it, which takes the live app away from this attempt."""
    allows_egress: bool | UnsetType = UNSET
    due_ms: TimeMs | UnsetType = UNSET
    """Postpones the workflow, which ends the turn. The owner may set it while nobody has the turn."""


class WorkflowEnded(WorkflowEvent, frozen=True, kw_only=True):
    """A runner finishes a workflow, or its owner cancels it."""

    verb = "workflow.ended"

    result: Annotated[bytes, msgspec.Meta(max_length=RESULT_SIZE_MAX_BYTES)] = b""


WORKFLOW_EVENT_TYPES: tuple[type[Event], ...] = (WorkflowStarted, WorkflowClaimed, WorkflowSaved, WorkflowEnded)


def event_fact(event: Event) -> Fact:
    """Return the fact that permits exactly this event on the account's own record."""
    return fact(Aspect.EVENT, event.verb, sha256(encode(event)))
