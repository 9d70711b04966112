"""One runner's turn at a workflow: the time from its claim until the next one."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from formation.apps.engine.records import get_workflow
from formation.client.keystore import Signer
from formation.core.errors import STATE_REFUSALS, DecodeError, FormationError, QuorumError, UnavailableError
from formation.core.event import Event
from formation.core.event.workflows import WorkflowEnded, WorkflowSaved
from formation.core.model.workload.workflow import Workflow
from formation.core.workflows.journal import Journal, pack, read_journal, unpack

if TYPE_CHECKING:
    from formation.apps.engine.progress import Reporter
    from formation.apps.engine.session import AppSession
    from formation.client.node import Client
    from formation.core.crypto.keys import KeyPair

TRANSIENT_ERRORS = (UnavailableError, QuorumError)
"""After these, a workflow gets another turn."""
# After this many turns, a handler should go back instead of trying again.
RETRY_COUNT_MAX = 10
# Well below the time after which a node takes over from a silent client.
CLIENT_RENEWAL_S = 5.0

_OBSTACLE_ENTRY = "obstacle"

T = TypeVar("T")


class TurnEnded(BaseException):
    """The workflow has ended or has another runner. Like a cancellation, it is no failure that a handler could repair."""


class Lingering(BaseException):
    """Ends the owner's command with an error, while later turns deal with what is left."""

    def __init__(self, error: FormationError) -> None:
        super().__init__()
        self.error = error


@dataclass(frozen=True, slots=True)
class Postponed:
    """The result of a standing workflow's handler."""

    due_ms: int


class Conclusion(msgspec.Struct, frozen=True, kw_only=True):
    """A workflow's result as it is stored. An error's text may quote a log or a path, so only its runner has that."""

    value: Any = None
    error_code: str = ""
    is_unseen: bool = False
    """Whether no command was left to show the error."""


class _Obstacle(msgspec.Struct, frozen=True, kw_only=True):
    turn: int
    message: str
    hint: str


class Turn:
    """What a handler works with. This base class keeps nothing, and serves a cluster that has no workflows yet."""

    def __init__(self, session: AppSession, report: Reporter, request: bytes) -> None:
        self.session, self.report, self._request = session, report, request
        self.journal = Journal()
        self.is_resumed = False
        """Whether an earlier turn may have done some of the work."""
        self.may_retry = True
        """Whether a transient error should be left to another turn."""
        self.is_durable = False
        """Whether a node goes on if this turn is cut short."""

    def request(self, kind: type[T]) -> T:
        """Return what the owner has asked for. Raises `DecodeError`."""
        return unpack(self._request, kind)

    def session_for(self, app: str) -> AppSession:
        """Return a session for another app in the workflow's scope, such as a clone."""
        return _session(self.session.api, self.session.signer, app)

    def beat(self) -> None:
        """Show that the runner is alive, if that is due."""

    def set_obstacle(self, error: UnavailableError | None) -> None:
        """Record why this turn may wait for days, so that the commands which follow it end. Every node can read the text."""

    def set_changing(self, is_changing: bool, *, allows_egress: bool = False) -> None:
        """Record whether a standing workflow is changing the live app, which gets no traffic meanwhile."""


Handler = Callable[[Turn], object]
"""Returns a small result or `Postponed`. It may be ended at any point, and called again on another node."""


class ClaimedTurn(Turn):
    """A turn whose key the replicated state accepts."""

    def __init__(self, api: Client, workflow: Workflow, key: KeyPair, report: Reporter) -> None:
        super().__init__(_session(api, Signer(workflow.owner, key), workflow.app), report, workflow.request)
        self.workflow = workflow
        """The record as of the claim."""
        self.journal = Journal(workflow.journal, lambda data: self._save(journal=data))
        self.is_resumed = workflow.try_count > 1
        self.may_retry = workflow.try_count < RETRY_COUNT_MAX
        self.is_durable = True
        self._saved_s = time.monotonic()

    def beat(self) -> None:
        """See `Turn`. A node renews its turns by itself."""
        if not self.workflow.runner and time.monotonic() - self._saved_s >= CLIENT_RENEWAL_S:
            # A brief loss of the quorum must not end a long transfer.
            with suppress(QuorumError):
                self._save()
            self._saved_s = time.monotonic()

    def set_obstacle(self, error: UnavailableError | None) -> None:
        """See `Turn`."""
        self.journal.save(_OBSTACLE_ENTRY, error and _Obstacle(turn=self.workflow.turn, message=error.message, hint=error.hint))

    def set_changing(self, is_changing: bool, *, allows_egress: bool = False) -> None:
        """See `Turn`."""
        self._save(is_changing=is_changing, allows_egress=allows_egress)

    def conclude(self, conclusion: Conclusion) -> None:
        """End the workflow."""
        self._submit(WorkflowEnded(name=self.workflow.name, workflow_id=self.workflow.workflow_id, result=pack(conclusion)))

    def _save(self, **fields: Any) -> None:
        self._submit(WorkflowSaved(name=self.workflow.name, workflow_id=self.workflow.workflow_id, **fields))
        self._saved_s = time.monotonic()

    def _submit(self, event: Event) -> None:
        try:
            self.session.submit(event, self.session.owner)
        except STATE_REFUSALS:
            now = get_workflow(self.session.api, self.session.owner, self.workflow.name)
            if now is None or now.key != self.workflow.key:
                raise TurnEnded from None
            raise


def obstacle_of(workflow: Workflow) -> UnavailableError | None:
    """Return what a workflow's present turn has passed to `Turn.set_obstacle`."""
    try:
        found = read_journal(workflow).load(_OBSTACLE_ENTRY, _Obstacle)
    except DecodeError:
        return None
    return UnavailableError(found.message, hint=found.hint) if found is not None and found.turn == workflow.turn else None


def _session(api: Client, signer: Signer, app: str) -> AppSession:
    # Every node imports this module, but only one that runs a workflow needs the planner.
    from formation.apps.engine.session import AppSession

    return AppSession(api, lambda: signer, app)
