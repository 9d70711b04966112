"""Carries an attempt through its stages. `machine` decides their order, and each decision is stored before it is acted on."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from formation.apps.clones.removal import remove_clone
from formation.apps.clones.trial import try_clone
from formation.apps.clones.verdict import http_statuses, judge_error
from formation.apps.engine.gate import await_closed_gate, await_open_gate
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import ClaimedTurn, Postponed
from formation.apps.engine.waiting import ServiceError
from formation.apps.updates.checks import Checks, finding_of
from formation.apps.updates.live import LiveApp
from formation.apps.updates.machine import OVERTAKEN, PASSED, Finding, Signal, advance, concluded
from formation.apps.updates.readiness import check_ready, has_other_data, has_running_job, stopped_services, whole_target
from formation.apps.updates.rehearsal import cannot_start_sealed, spare_machines
from formation.apps.updates.tags import MovedTag, TagWatch
from formation.client.backups.folders import state_folders
from formation.client.intents import now_ms
from formation.core.app import AppRelease, Outcome, ServiceRelease
from formation.core.errors import ConflictError, FormationError, UnavailableError
from formation.core.model.workload.clone import rehearsal_name
from formation.core.model.workload.workflow import change_name, expiry_name
from formation.core.workflows.update_history import ENTRY_NAME, Attempt, Ending, History, Result, Stage

# A runner pauses for five seconds after each, so they outlast the restart of another node.
SETBACK_COUNT_MAX = 8
# Long enough for a crash loop or a failing health check to show.
WATCH_MS, WATCH_EVERY_MS = 5 * 60_000, 60_000
# After a manual change, or while a job runs.
BUSY_PAUSE_MS = 60_000
# The owner may want to see what a failed version has done to the data.
RETAINED_MS = 7 * 24 * 3600 * 1000
_MOVED = Finding(Signal.FAULT, "it has lost its machine meanwhile", "formation status")
_OUTCOMES = {
    Ending.UPDATED: Outcome.APPLIED,
    Ending.SKIPPED: Outcome.REVERTED,
    Ending.UNDONE: Outcome.REVERTED,
    Ending.BROKEN: Outcome.REVERTED,
}


class Updater:
    """One turn's work on an app's history."""

    def __init__(self, turn: ClaimedTurn, watch: TagWatch) -> None:
        self._turn, self._session, self._watch = turn, turn.session, watch
        self._journal = turn.journal.part("attempt")
        self._clone = turn.session_for(rehearsal_name(turn.session.name))
        self.history = turn.journal.load(ENTRY_NAME, History) or History()

    def save(self, history: History) -> None:
        """Store the history durably."""
        self._turn.journal.save(ENTRY_NAME, history)
        self.history = history

    def conclude(self, result: Result) -> None:
        """Record a result, which the nodes then send to the owner."""
        self.save(concluded(self.history, replace(result, at_ms=now_ms(), release=self._session.observe().number)))

    def begin(self, tags: list[MovedTag], *, after: int) -> None:
        """Record an attempt to apply these tags to the app as it is after this release."""
        self._journal.clear()
        self._journal.save("tags", tags)
        result = Result(digests={tag.image: tag.digest for tag in tags})
        attempt = Attempt(result=result, workflow_id=self._turn.workflow.workflow_id, after=after, since_ms=now_ms())
        self.save(replace(self.history, attempt=attempt))

    def proceed(self) -> Postponed | None:
        """Go on with the attempt until it has ended, or must wait."""
        while self._attempt.stage is not Stage.DONE:
            if isinstance(finding := self._try_stage(), Postponed):
                return finding
            allows = self._watch.policy.allows_unrehearsed
            if (attempt := advance(self._attempt, finding, allows_unrehearsed=allows, now_ms=now_ms())) is None:
                is_replaced = self._is_replaced
                self._clean_up()
                self.save(replace(self.history, attempt=None))
                return None if is_replaced else Postponed(now_ms() + BUSY_PAUSE_MS)
            self.save(replace(self.history, attempt=attempt))
        self._clean_up()
        self.conclude(self._attempt.result)
        self._journal.clear()
        return None

    def _try_stage(self) -> Finding | Postponed:
        stage = self._attempt.stage
        if stage is Stage.RESUME:
            return self._resume()
        if self._is_overtaken():
            return OVERTAKEN
        steps: dict[Stage, Callable[[], Finding | Postponed]] = {
            Stage.INSPECT: self._inspect,
            Stage.REHEARSE: self._rehearse,
            Stage.COMPARE: self._compare,
            Stage.PREPARE: self._prepare,
            Stage.BACK_UP: self._back_up,
            Stage.APPLY: self._apply,
            Stage.RESTORE: self._restore,
            Stage.RESTART: self._restart,
            Stage.HALT: self._halt,
            Stage.WATCH: self._observe_traffic,
        }
        try:
            finding = steps[stage]()
        except FormationError as exc:
            # Giving up on the way back leaves the app down, so any error there deserves another turn.
            is_repeated = exc.retryable or stage in (Stage.RESTORE, Stage.RESTART, Stage.HALT)
            if is_repeated and self._attempt.setback_count < SETBACK_COUNT_MAX:
                self._note(setback_count=self._attempt.setback_count + 1)
                raise UnavailableError(exc.message, hint=exc.hint) from exc
            finding = Finding(Signal.FAULT, exc.message.partition("\n")[0], exc.hint)
        return OVERTAKEN if (stage.is_gated or finding != PASSED) and self._is_overtaken() else finding

    def _is_overtaken(self) -> bool:
        attempt = self._attempt
        if attempt.stage.is_gated:
            return not self._live.is_gated()
        observed = self._session.observe()
        if observed.applied is None or _is_active(self._session, change_name(observed.name)):
            return True
        if attempt.stage is not Stage.INSPECT and stopped_services(observed) != set(attempt.stopped):
            return True
        if attempt.stage is Stage.WATCH:
            return observed.number != attempt.after + 1
        return self._is_replaced or observed.number != attempt.after or is_owner_busy(self._session)

    def _inspect(self) -> Finding:
        """Without a working version to compare with, no failure could be blamed on the new one."""
        finding = Checks(self._watch.policy, {}, self._turn.report).of_app(self._session)
        if finding != PASSED:
            return dataclasses.replace(finding, cause=f"it has a problem already: {finding.cause}")
        check_ready(observed := self._session.observe())
        self._note(statuses=http_statuses(self._session), stopped=tuple(sorted(stopped_services(observed))))
        return PASSED

    def _rehearse(self) -> Finding:
        self._turn.report("note", "", "rehearsing the update on a sealed clone")
        return self._try_clone(replace(self._release(), services=self._new_services()))

    def _compare(self) -> Finding:
        self._turn.report("note", "", "the rehearsal has failed; trying the present images in the same way")
        return cannot_start_sealed(self._try_clone(self._release()))

    def _try_clone(self, release: AppRelease) -> Finding:
        target = whole_target(release, self._session.observe(), self._attempt.stopped)
        nodes, journal = spare_machines(self._session, self._turn.workflow.nodes), self._journal.part(self._attempt.stage)
        verdict = try_clone(self._turn, self._clone.name, target, journal=journal, nodes=nodes)
        return self._checks.of_clone(self._clone, verdict)

    def _prepare(self) -> Finding | Postponed:
        """Do all that can be done while the app still serves. A rehearsal that has outlasted its window counts in the next."""
        self._clean_up()
        moved = {(tag.image, tag.digest) for tag in self._watch.check(self._release())}
        if not self._attempt.result.digests.items() <= moved:
            return OVERTAKEN
        if wait := self._wait():
            return wait
        self._new_services()
        if (finding := self._inspect()) != PASSED:
            return finding
        self._live.take_first_points()
        if wait := self._wait():
            return wait
        try:
            self._turn.set_changing(True, allows_egress=self._attempt.needs_egress)
        except ConflictError:
            return OVERTAKEN
        return OVERTAKEN if self._is_overtaken() else PASSED

    def _wait(self) -> Postponed | None:
        if not self._watch.may_apply():
            return Postponed(self._watch.finish())
        return Postponed(now_ms() + BUSY_PAUSE_MS) if has_running_job(self._session.observe()) else None

    def _back_up(self) -> Finding:
        live, observed = self._live, self._session.observe()
        if observed.number == live.number:
            return PASSED
        services = self._new_services()
        live.await_machines()
        await_closed_gate(self._session)
        self._turn.report("note", "", f"{observed.name} gets no traffic until it is healthy again")
        live.stop()
        homes, backup_ms = live.homes(), live.back_up()
        states = state_folders(self._session.api, self._session.owner, [vm.spec for vm in observed.members()])
        result = replace(
            self._attempt.result,
            backup_ms=backup_ms,
            has_state_folders=bool(states),
            has_other_data=has_other_data(self._release(), observed, states),
        )
        self._note(homes=homes, result=result)
        live.record(services)
        return PASSED

    def _apply(self) -> Finding:
        self._live.await_machines()
        if self._has_moved() and not self._attempt.needs_egress:
            return _MOVED
        finding = self._start(self._live.start_new)
        return _MOVED if self._has_moved() else finding

    def _has_moved(self) -> bool:
        """A failover may bring data from the middle of a migration, or from another moment than the other volumes."""
        return self._live.homes() != self._attempt.homes

    def _restore(self) -> Finding:
        self._turn.report("note", "", f"going back to the old images and the old data: {self._attempt.result.cause}")
        retained = dict.fromkeys(self._live.restore(), now_ms() + RETAINED_MS)
        self.save(replace(self.history, retained=self.history.retained | retained))
        self._note(homes=self._live.homes())
        return PASSED

    def _restart(self) -> Finding:
        result = self._attempt.result
        may_restore = result.ending is Ending.UNDONE and not result.why_unrehearsed
        self._live.await_machines()
        if may_restore and self._has_moved():
            self._restore()
        if result.why_unrehearsed:
            # Nothing has shown that it starts sealed, and its data no longer goes back.
            self._turn.set_changing(True, allows_egress=True)
        finding = self._start(self._live.start_old)
        finding = _MOVED if may_restore and self._has_moved() else finding
        if finding.signal is Signal.FAULT:
            raise UnavailableError(finding.cause, hint=finding.hint)
        return finding

    def _start(self, start: Callable[[], None]) -> Finding:
        try:
            start()
        except ServiceError as exc:
            return finding_of(judge_error(self._session, exc))
        if (finding := self._checks.of_app(self._session)) == PASSED:
            self._live.refresh_copies()
        return finding

    def _halt(self) -> Finding:
        self._live.stop()
        return PASSED

    def _resume(self) -> Finding:
        result = self._attempt.result
        reason = "a manual change interrupted it" if result.ending is Ending.INTERRUPTED else result.cause
        self._live.conclude(_OUTCOMES.get(result.ending, Outcome.FAILED), reason)
        self._open_gate()
        return PASSED

    def _observe_traffic(self) -> Finding | Postponed:
        """A failure counts once it has been seen twice in a row."""
        attempt = self._attempt
        is_over = abs(now_ms() - attempt.since_ms) >= WATCH_MS or self._is_replaced
        if is_over or now_ms() - attempt.since_ms >= WATCH_EVERY_MS:
            finding = self._checks.of_app(self._session)
            has_failed = finding.signal is Signal.FAILED
            if (has_failed and attempt.setback_count) or (is_over and not has_failed):
                return finding
            self._note(setback_count=int(has_failed))
        return Postponed(now_ms() + WATCH_EVERY_MS)

    def _clean_up(self) -> None:
        self._open_gate()
        if not _is_active(self._session, expiry_name(self._clone.name)):
            remove_clone(self._clone, Reporter(None))

    def _open_gate(self) -> None:
        if self._live.is_gated():
            self._turn.set_changing(False)
            # A node that is away opens it when it returns.
            with suppress(UnavailableError):
                await_open_gate(self._session)

    def _new_services(self) -> tuple[ServiceRelease, ...]:
        if (services := self._watch.pull(self._release(), self._journal.load("tags", list[MovedTag]) or ())) is None:
            raise FormationError("its new images cannot be pulled", hint=f"formation app updates {self._session.name}")
        return services

    def _release(self) -> AppRelease:
        if (release := self._session.observe().applied) is None:
            raise ConflictError(f"{self._session.name} was taken down meanwhile")
        return release

    def _note(self, **changes: object) -> None:
        self.save(replace(self.history, attempt=replace(self._attempt, **changes)))

    @property
    def _attempt(self) -> Attempt:
        assert self.history.attempt is not None
        return self.history.attempt

    @property
    def _is_replaced(self) -> bool:
        """Whether the owner has changed the policy or made a request since the attempt began."""
        return self._attempt.workflow_id != self._turn.workflow.workflow_id

    @property
    def _live(self) -> LiveApp:
        return LiveApp(self._turn, self._journal, self._attempt.after + 1, self._attempt.stopped)

    @property
    def _checks(self) -> Checks:
        return Checks(self._watch.policy, self._attempt.statuses, self._turn.report)


def is_owner_busy(session: AppSession) -> bool:
    """Whether the owner is changing the app, or rehearsing a change."""
    return any(_is_active(session, name) for name in (change_name(session.name), expiry_name(rehearsal_name(session.name))))


def _is_active(session: AppSession, name: str) -> bool:
    workflow = get_workflow(session.api, session.owner, name)
    return workflow is not None and workflow.is_active
