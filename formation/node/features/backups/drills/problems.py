"""The problems that drills find, and those of drills that do not run. A target's own node reports them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

from formation.apps.drills.results import read_drills
from formation.backup.target.drills import AppDrills, DrillRequest, begin_ms, gets_drills, target_of
from formation.core.app import AppRecord
from formation.core.errors import NotFoundError
from formation.core.units import format_duration
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.features.backups.targets.settings import StoredTarget
from formation.node.owner.problem import Problem
from formation.node.queries.absences import with_quorum_cause
from formation.node.queries.drills import drill_workflows
from formation.node.queries.local import LocalNode
from formation.node.queries.problems import EVENT_MS

LATE_INTERVAL_COUNT = 2
# A machine that was off for weeks gets the time to make its drills.
CATCH_UP_S = 3 * 3600.0


def drill_problems(local: LocalNode, targets: BackupTargets) -> Iterator[Problem]:
    """Yield the problems of all of this node's targets."""
    for workflow in drill_workflows(local):
        node_id, name = target_of(workflow)
        if node_id != local.node_id:
            continue
        request, log = read_drills(workflow)
        with suppress(NotFoundError):
            target = targets.get(workflow.owner, name)
            for app in filter(gets_drills, targets.apps_of(workflow.owner)):
                for problem in _problems_of(target, request, app, log.of(app), local.now_ms()):
                    named = replace(problem, text=local.text_about_app(app.owner, app.name, problem.text))
                    # A drill is a change to the cluster.
                    yield with_quorum_cause(local, named) if problem.subject.endswith("/late") else named


def _problems_of(
    target: StoredTarget, request: DrillRequest, app: AppRecord, drills: AppDrills | None, now_ms: int
) -> Iterator[Problem]:
    what, subject = f"the restore drill of {app.name} from {target.name}", f"{target.id}/{app.name}"
    problem, ran = partial(Problem, kind="drill", account=target.account, app=app.name), drills.ran if drills else None
    again = f"formation app drill {app.name} --from {target.name}"
    if ran is not None and ran.outcome == "failed":
        yield problem(subject=subject, text=f"{what} failed: {ran.cause}", hint=f"{ran.hint}; to try again: {again}")
        return
    if drills is not None and ran is not None and ran.outcome == "inconclusive":
        text, is_past = f"{what} was inconclusive: {ran.cause}", now_ms - drills.same_since_ms > EVENT_MS
        yield problem(subject=f"{subject}/sealed", text=text, hint=ran.hint, is_event=True, is_past=is_past)
    age_s = (now_ms - max(begin_ms(request, app), ran.at_ms if ran else 0)) // 1000
    if not request.every_s or age_s <= LATE_INTERVAL_COUNT * request.every_s + (target.away_s or 0):
        return
    text, subject = f"{what} has not run for {format_duration(age_s)}", f"{subject}/late"
    if drills is not None and drills.last.outcome == "not run":
        hint = f"{drills.last.hint}; or add the target again with --drill-every none"
        yield problem(subject=subject, text=f"{text}: {drills.last.cause}", hint=hint)
    else:
        yield problem(subject=subject, text=text, hint=again, delay_s=CATCH_UP_S, is_expected=True)
