"""What the stages of an update share."""

from __future__ import annotations

import dataclasses
from contextlib import suppress

from msgspec.structs import replace

from formation.apps.clones.ports import is_http
from formation.apps.clones.removal import remove_clone
from formation.apps.engine.gate import await_open_gate
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import ClaimedTurn
from formation.apps.updates.checks import Checks, end_of
from formation.apps.updates.live import LiveApp
from formation.apps.updates.readiness import stopped_services
from formation.apps.updates.tags import MovedTag, TagWatch
from formation.core.app import AppRelease, ServiceRelease
from formation.core.errors import ConflictError, FormationError, UnavailableError
from formation.core.model.workload.clone import rehearsal_name
from formation.core.model.workload.workflow import change_name, expiry_name
from formation.core.workflows.update_history import ENTRY_NAME, Attempt, History, Stage


class UpdateContext:
    """One turn's view of an app's history, and of the attempt in it."""

    def __init__(self, turn: ClaimedTurn, watch: TagWatch) -> None:
        self.turn, self.session, self.watch = turn, turn.session, watch
        self.journal = turn.journal.part("attempt")
        self.clone = turn.session_for(rehearsal_name(turn.session.name))
        self.history = turn.journal.load(ENTRY_NAME, History) or History()

    def save(self, history: History) -> None:
        """Store the history durably."""
        self.turn.journal.save(ENTRY_NAME, history)
        self.history = history

    def note(self, **changes: object) -> None:
        """Store changes to the attempt."""
        self.save(replace(self.history, attempt=replace(self.attempt, **changes)))

    def new_services(self) -> tuple[ServiceRelease, ...]:
        """Return all of the app's services, with the new images."""
        if (services := self.watch.pull(self.release(), self.journal.load("tags", list[MovedTag]) or ())) is None:
            raise FormationError("its new images cannot be pulled", hint=f"formation app updates {self.session.name}")
        return services

    def release(self) -> AppRelease:
        """Return the release that the update starts from."""
        if (release := self.session.observe().applied) is None:
            raise ConflictError(f"{self.session.name} was taken down meanwhile")
        return release

    def clean_up(self) -> None:
        """Open the gate, and remove the clone."""
        self.open_gate()
        if not _is_active(self.session, expiry_name(self.clone.name)):
            remove_clone(self.clone, Reporter(None))

    def open_gate(self) -> None:
        """Let traffic reach the app again."""
        if self.live.is_gated():
            self.turn.set_changing(False)
            # A node that is away opens it when it returns.
            with suppress(UnavailableError):
                await_open_gate(self.session)

    def is_overtaken(self) -> bool:
        """Whether the owner has changed the app or its workflow in a way that ends the attempt."""
        attempt = self.attempt
        if attempt.stage.is_gated or attempt.is_offline:
            return not self.live.is_gated()
        observed = self.session.observe()
        if observed.applied is None or _is_active(self.session, change_name(observed.name)):
            return True
        if attempt.stage is not Stage.INSPECT and stopped_services(observed) != set(attempt.stopped):
            return True
        if attempt.stage is Stage.WATCH:
            return observed.number != attempt.after + 1
        return self.is_replaced or observed.number != attempt.after or is_owner_busy(self.session)

    @property
    def attempt(self) -> Attempt:
        """The attempt as it is stored."""
        assert self.history.attempt is not None
        return self.history.attempt

    @property
    def is_replaced(self) -> bool:
        """Whether the owner has changed the policy or made a request since the attempt began."""
        return self.attempt.workflow_id != self.turn.workflow.workflow_id

    @property
    def live(self) -> LiveApp:
        """The live app."""
        attempt = self.attempt
        return LiveApp(
            self.turn,
            self.journal,
            attempt.after + 1,
            attempt.stopped,
            changed=self.changed,
            ailing=frozenset(attempt.ailing),
            skipped=self.checks.skipped,
            running=frozenset(attempt.running),
            timeout_s=self.timeout_s,
        )

    @property
    def timeout_s(self) -> int | None:
        """The policy's limit for a start."""
        return self.watch.policy.start_timeout_s or None

    @property
    def changed(self) -> frozenset[str]:
        """The services that get new images."""
        tags = self.journal.load("tags", list[MovedTag]) or ()
        return frozenset(service for tag in tags for service in tag.services)

    @property
    def checks(self) -> Checks:
        """A port that the present version does not open in a clone may be a temporary one, unless it speaks HTTP."""
        attempt = self.attempt
        before = {port: each for port, each in attempt.statuses.items() if port not in attempt.excused or is_http(each)}
        skipped = frozenset(attempt.ailing) - self.changed - {self.watch.policy.check_service}
        return Checks(
            policy=self.watch.policy,
            report=self.turn.report,
            before=before,
            changed=self.changed,
            skipped=skipped,
            lasting=frozenset(
                each for each in self.changed.intersection(attempt.running) if end_of(each) not in attempt.excused
            ),
        )

    @property
    def sealed_checks(self) -> Checks:
        """Those that the present version has passed without its network."""
        before = {port: each for port, each in self.attempt.statuses.items() if port not in self.attempt.excused}
        return dataclasses.replace(self.checks, before=before)


def is_owner_busy(session: AppSession) -> bool:
    """Whether the owner is changing the app, or rehearsing a change."""
    return any(_is_active(session, name) for name in (change_name(session.name), expiry_name(rehearsal_name(session.name))))


def _is_active(session: AppSession, name: str) -> bool:
    workflow = get_workflow(session.api, session.owner, name)
    return workflow is not None and workflow.is_active
