"""Carries an attempt through its stages. `machine` decides their order, and each decision is stored before it is acted on."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from formation.apps.engine.turn import Postponed
from formation.apps.updates import preparation, switch
from formation.apps.updates.context import UpdateContext
from formation.apps.updates.machine import OVERTAKEN, PASSED, Finding, Signal, advance, concluded
from formation.apps.updates.preparation import BUSY_PAUSE_MS
from formation.apps.updates.tags import MovedTag
from formation.client.intents import now_ms
from formation.core.errors import FormationError, UnavailableError
from formation.core.workflows.update_history import Attempt, Result, Stage

# A runner pauses for five seconds after each, so they outlast the restart of another node.
SETBACK_COUNT_MAX = 8
# Long enough for a crash loop or a failing health check to show.
WATCH_MS, WATCH_EVERY_MS = 5 * 60_000, 60_000


class Updater:
    """One turn's work on an app's history."""

    def __init__(self, context: UpdateContext) -> None:
        self._context, self._turn, self._session, self._watch = context, context.turn, context.session, context.watch

    def conclude(self, result: Result) -> None:
        """Record a result, which the nodes then send to the owner."""
        self._context.save(
            concluded(self._context.history, replace(result, at_ms=now_ms(), release=self._session.observe().number))
        )

    def begin(self, tags: list[MovedTag], *, after: int) -> None:
        """Record an attempt to apply these tags to the app as it is after this release."""
        self._context.journal.clear()
        self._context.journal.save("tags", tags)
        result = Result(digests={tag.image: tag.digest for tag in tags})
        attempt = Attempt(result=result, workflow_id=self._turn.workflow.workflow_id, after=after, since_ms=now_ms())
        self._context.save(replace(self._context.history, attempt=attempt))

    def proceed(self) -> Postponed | None:
        """Go on with the attempt until it has ended, or must wait."""
        while self._context.attempt.stage is not Stage.DONE:
            if isinstance(finding := self._try_stage(), Postponed):
                return finding
            allows = self._watch.policy.allows_unrehearsed
            if (attempt := advance(self._context.attempt, finding, allows_unrehearsed=allows, now_ms=now_ms())) is None:
                is_replaced = self._context.is_replaced
                self._context.clean_up()
                self._context.save(replace(self._context.history, attempt=None))
                return None if is_replaced else Postponed(now_ms() + BUSY_PAUSE_MS)
            self._context.save(replace(self._context.history, attempt=attempt))
        self._context.clean_up()
        self.conclude(self._context.attempt.result)
        self._context.journal.clear()
        return None

    def _try_stage(self) -> Finding | Postponed:
        stage = self._context.attempt.stage
        if stage is Stage.RESUME and not self._context.attempt.is_offline:
            return switch.resume(self._context)
        if self._context.is_overtaken():
            return OVERTAKEN
        try:
            finding = _STEPS[stage](self._context)
        except FormationError as exc:
            # Giving up on the way back leaves the app down, so any error there deserves another turn.
            is_repeated = exc.retryable or stage in (Stage.RESTORE, Stage.RESTART, Stage.HALT)
            if is_repeated and self._context.attempt.setback_count < SETBACK_COUNT_MAX:
                self._context.note(setback_count=self._context.attempt.setback_count + 1)
                raise UnavailableError(exc.message, hint=exc.hint) from exc
            finding = Finding(Signal.FAULT, exc.message.partition("\n")[0], exc.hint)
        return OVERTAKEN if (stage.is_gated or finding != PASSED) and self._context.is_overtaken() else finding


def _observe_traffic(context: UpdateContext) -> Finding | Postponed:
    """A failure counts once it has been seen twice in a row."""
    attempt = context.attempt
    is_over = abs(now_ms() - attempt.since_ms) >= WATCH_MS or context.is_replaced
    if is_over or now_ms() - attempt.since_ms >= WATCH_EVERY_MS:
        finding = context.checks.of_app(context.session)
        has_failed = finding.signal is Signal.FAILED
        if (has_failed and attempt.setback_count) or (is_over and not has_failed):
            return finding
        context.note(setback_count=int(has_failed))
    return Postponed(now_ms() + WATCH_EVERY_MS)


_STEPS: dict[Stage, Callable[[UpdateContext], Finding | Postponed]] = {
    Stage.INSPECT: preparation.inspect,
    Stage.REHEARSE: preparation.rehearse,
    Stage.COMPARE: preparation.compare,
    Stage.PREPARE: preparation.prepare,
    Stage.BACK_UP: switch.back_up,
    Stage.APPLY: switch.apply,
    Stage.RESTORE: switch.restore,
    Stage.RESTART: switch.restart,
    Stage.HALT: switch.halt,
    Stage.RESUME: switch.reconnect,
    Stage.WATCH: _observe_traffic,
}
