"""Restore drills: what an owner asks for, what they have shown, and when the next one is due. Pure.

A target's drills are one standing workflow. Its request and its log are public, so they name no location and quote no log.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.api.backups import DrillOutcome
from formation.core.app import AppRecord, AppRelease, Outcome, is_clone
from formation.core.event.volumes import RestoredVolume
from formation.core.intent import TimeMs
from formation.core.model.workload.workflow import Purpose, Workflow

KIND = "drill"
LOG_ENTRY = "log"
"""The name of the `DrillLog` in the workflow's journal."""
EVERY_S = 7 * 86_400
EVERY_S_MIN, EVERY_S_MAX = 60, 366 * 86_400
# What is set up in the evening has its drills at night.
FIRST_DELAY_S = 8 * 3600
# Keeps the log of a hundred failed apps within a journal.
CAUSE_LENGTH_MAX = 400

_Interval = Annotated[int, msgspec.Meta(ge=0, le=EVERY_S_MAX)]
_Label = Annotated[str, msgspec.Meta(max_length=63)]


class DrillRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A target's schedule, and what its owner wants to see now."""

    every_s: _Interval = 0
    """0: only on request."""
    retry_s: _Interval = 0
    """The interval after a drill that has failed or did not run."""
    since_ms: TimeMs = 0
    """When the schedule began."""
    asked: tuple[str, ...] = ()
    """The apps that get a drill at once."""


class Drill(msgspec.Struct, frozen=True, kw_only=True):
    """One drill of one app."""

    outcome: DrillOutcome
    at_ms: TimeMs
    taken_ms: TimeMs = 0
    """The time of its backup; 0: it has read none."""
    release: int = 0
    cause: str = ""
    hint: str = ""
    lacks_folders: bool = False
    """The app has shares or host folders that the drill has neither started from nor sampled as a library."""


class AppDrills(msgspec.Struct, frozen=True, kw_only=True):
    """What an app's drills at a target have shown."""

    last: Drill
    workflow_id: str
    """That of the request under which the last one was made."""
    ran: Drill | None = None
    """The last one that has run. A failure is not forgotten because the next drill lacks space."""
    same_since_ms: TimeMs = 0
    """Since when those that have run have had its outcome."""
    passed: Drill | None = None


class DrillLog(msgspec.Struct, frozen=True, kw_only=True):
    """The results at one target."""

    apps: dict[str, AppDrills] = {}
    started: str = ""
    """The app whose drill has no result yet."""

    def of(self, app: AppRecord) -> AppDrills | None:
        """Return an app's results, but not those of a deleted app of its name."""
        found, first = self.apps.get(app.name), app.releases[0]
        return None if found is None or (first.number == 1 and found.last.at_ms < first.created_ms) else found

    def with_result(self, app: AppRecord, drill: Drill, workflow_id: str) -> DrillLog:
        """Return the log after a drill."""
        before = self.of(app) or AppDrills(last=drill, workflow_id=workflow_id)
        ran = before.ran if drill.outcome == "not run" else drill
        is_same = ran is not None and before.ran is not None and ran.outcome == before.ran.outcome
        after = AppDrills(
            last=drill,
            workflow_id=workflow_id,
            ran=ran,
            same_since_ms=before.same_since_ms if is_same else drill.at_ms,
            passed=drill if drill.outcome == "passed" else before.passed,
        )
        return DrillLog(apps=self.apps | {app.name: after})

    def unanswered(self, request: DrillRequest, workflow_id: str) -> list[str]:
        """Return the apps that have yet to get the drill that a request asks for."""
        return [name for name in request.asked if name not in self.apps or self.apps[name].workflow_id != workflow_id]


class FetchForDrill(msgspec.Struct, frozen=True, kw_only=True):
    """A runner's request to its node."""

    target: _Label
    app: _Label


class Fetched(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A backup whose volumes are retained disks for the app's clone."""

    taken_ms: int
    release: AppRelease
    succeeded: tuple[str, ...]
    volumes: tuple[RestoredVolume, ...]
    transfer_id: str
    """Names the transfer of the data that has yet to arrive."""
    tested_shares: tuple[str, ...] = ()
    """The host folders that the clone gets from the backup, and the libraries whose samples were right."""


class NotFetched(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The drill has ended early."""

    drill: Drill
    details: str
    """The error, which may name a location."""


def repair_hint(target: str, app: str) -> str:
    """Return what to do about a damaged backup."""
    return f"run formation backup target check {target}, and formation app backup {app}"


def workflow_name(node_id: str, target: str) -> str:
    """Return the name of a target's workflow."""
    return f"{Purpose.DRILL}/{node_id}/{target}"


def target_of(workflow: Workflow) -> tuple[str, str]:
    """Return the node's id and the target's name in the name of such a workflow."""
    node_id, _, target = workflow.name.partition("/")[2].partition("/")
    return node_id, target


def gets_drills(app: AppRecord) -> bool:
    """Whether an app is deployed. No node need have the keys of one that is down."""
    return bool(app.releases) and app.releases[-1].outcome is not Outcome.REMOVED and not is_clone(app)


def begin_ms(request: DrillRequest, app: AppRecord) -> int:
    """Return the time since which a schedule has covered an app."""
    starts = {1, *(each.number + 1 for each in app.releases if each.outcome is Outcome.REMOVED)}
    return max([request.since_ms, *(each.created_ms for each in app.releases if each.number in starts)])


def due_ms(request: DrillRequest, app: AppRecord, drills: AppDrills | None) -> int:
    """Return the time of an app's next scheduled drill."""
    first_ms = begin_ms(request, app) + 1000 * min(FIRST_DELAY_S, request.every_s)
    if drills is None:
        return first_ms
    pause_s = request.retry_s if drills.last.outcome in ("failed", "not run") else request.every_s
    return max(first_ms, drills.last.at_ms + 1000 * pause_s)
