"""The workflow of a target's drills: it makes those that are due, one at a time, and leaves no clone behind."""

from __future__ import annotations

from msgspec.structs import replace

from formation.api.accounts import LIST_VALUES
from formation.apps.clones.removal import remove_clone
from formation.apps.drills.trial import try_backup
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import list_apps, list_workflows
from formation.apps.engine.turn import ClaimedTurn, Postponed, Turn
from formation.backup.target.drills import KIND, LOG_ENTRY, Drill, DrillLog, DrillRequest, due_ms, gets_drills, target_of
from formation.backup.target.entries import target_key
from formation.client.intents import now_ms
from formation.core.app import AppRecord, is_clone
from formation.core.model.workload.clone import drill_name, original_of
from formation.core.model.workload.workflow import Purpose

# How soon it notices a new app, or that an older client has removed its target.
REVIEW_S = 8 * 3600
# While an app is being changed or updated.
BUSY_PAUSE_MS = 15 * 60_000
# Two nodes that have begun at once come back after different multiples of this.
COLLISION_PAUSE_MS = 20_000
# The drill itself may be what brings its node down.
ASKED_TRY_COUNT_MAX = 3


def run_drills(turn: Turn) -> Postponed | None:
    """Handle the workflow."""
    assert isinstance(turn, ClaimedTurn)
    return _Drills(turn).run()


class _Drills:
    def __init__(self, turn: ClaimedTurn) -> None:
        self._turn, self._session, self._workflow = turn, turn.session, turn.workflow
        self._request = turn.request(DrillRequest)
        self._log = turn.journal.load(LOG_ENTRY, DrillLog) or DrillLog()

    def run(self) -> Postponed | None:
        if pause_ms := self._collision_pause_ms():
            return Postponed(now_ms() + pause_ms)
        self._remove_clones()
        if not (self._request.every_s or self._request.asked) or not self._has_target():
            return None
        self._note_interruption()
        asked = self._asked()
        for name in asked or [app.name for app in self._apps()]:
            # The drills before it may have taken hours.
            app = next((each for each in self._apps() if each.name == name), None)
            if app is not None and (asked or self._is_due(app)):
                self._drill(app)
        if asked:
            self._turn.journal.save("answered", self._workflow.workflow_id)
        return Postponed(self._next_ms())

    def _drill(self, app: AppRecord) -> None:
        turn, before = self._turn, self._log.of(app)
        turn.journal.save("clone", drill_name(app.name))
        self._save(replace(self._log, started=app.name))
        drill = try_backup(turn, target_of(self._workflow)[1], app.name, passed=before.passed if before else None)
        self._save(self._log.with_result(app, drill, self._workflow.workflow_id))
        self._remove_clones()

    def _note_interruption(self) -> None:
        """Record an interrupted drill as not run, unless the owner has asked for it and it has tries left.

        A clone that was cut short proves nothing, and a node that has just restarted needs its memory for the live apps.
        """
        app = next((each for each in self._apps() if each.name == self._log.started), None)
        if app is None or (app.name in self._asked() and self._workflow.try_count <= ASKED_TRY_COUNT_MAX):
            return
        drill = Drill(outcome="not run", at_ms=now_ms(), cause="it was interrupted", hint="formation node logs")
        self._save(self._log.with_result(app, drill, self._workflow.workflow_id))

    def _remove_clones(self) -> None:
        """Remove the clones of all drills, including that of another target's node that was lost in a drill."""
        turn = self._turn
        apps = list_apps(self._session.api, self._session.owner)
        names = {app.name for app in apps if is_clone(app) and app.name == drill_name(original_of(app.name))}
        own = turn.journal.load("clone", str)
        if own and any(app.name == original_of(own) for app in apps):
            names.add(own)
        for name in sorted(names):
            remove_clone(turn.session_for(name), Reporter(None))
        turn.journal.save("clone", None)

    def _is_due(self, app: AppRecord) -> bool:
        return self._request.every_s > 0 and self._due_ms(app) <= now_ms() and app.name not in self._busy_apps()

    def _next_ms(self) -> int:
        """Return when the next drill is due, or the next review if that is earlier."""
        every_s = self._request.every_s
        busy = self._busy_apps()
        at_ms = now_ms()
        if not every_s:
            return at_ms + 1000 * REVIEW_S
        times_ms = [at_ms + 1000 * min(REVIEW_S, every_s)]
        for app in self._apps():
            pause_ms = min(BUSY_PAUSE_MS, 1000 * every_s) if app.name in busy else COLLISION_PAUSE_MS
            times_ms.append(max(self._due_ms(app), at_ms + pause_ms))
        return min(times_ms)

    def _due_ms(self, app: AppRecord) -> int:
        return due_ms(self._request, app, self._log.of(app))

    def _asked(self) -> list[str]:
        """Return the apps whose requested drills are still to be made.

        The request stays after its drills, and must not apply to a later app of the same name.
        """
        if self._turn.journal.load("answered", str) == self._workflow.workflow_id:
            return []
        return self._log.unanswered(self._request, self._workflow.workflow_id)

    def _apps(self) -> list[AppRecord]:
        return [app for app in list_apps(self._session.api, self._session.owner) if gets_drills(app)]

    def _busy_apps(self) -> set[str]:
        active = (each for each in list_workflows(self._session.api, self._session.owner) if each.is_active)
        return {each.app for each in active if each.key or each.is_changing or each.purpose is Purpose.CHANGE}

    def _collision_pause_ms(self) -> int:
        """Return how long to wait for the drill of another node, or 0. All targets use the same name for an app's clone."""
        drills = [each for each in list_workflows(self._session.api, self._session.owner) if each.kind == KIND]
        others = self._session.live_node_ids() - {self._workflow.runner}
        if not any(each.key and each.runner in others for each in drills):
            return 0
        return COLLISION_PAUSE_MS * sum(each.name <= self._workflow.name for each in drills)

    def _has_target(self) -> bool:
        key = target_key(*target_of(self._workflow))
        rows = self._session.api.fetch(LIST_VALUES, query={"account": self._session.owner, "prefix": key, "level": "certified"})
        return any(row["key"] == key and row["text"] is not None for row in rows)

    def _save(self, log: DrillLog) -> None:
        existing = {app.name for app in list_apps(self._session.api, self._session.owner)}
        self._log = replace(log, apps={name: each for name, each in log.apps.items() if name in existing})
        self._turn.journal.save(LOG_ENTRY, self._log)
