"""Reads and words the results of drills, for `status`, the targets' listing and the dashboard. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from formation.api.backups import ShownDrill
from formation.backup.target.drills import LOG_ENTRY, Drill, DrillLog, DrillRequest, due_ms, gets_drills, target_of
from formation.core.app import AppRecord
from formation.core.errors import DecodeError
from formation.core.event.packing import unpack
from formation.core.model.workload.workflow import Workflow
from formation.core.units import format_duration
from formation.core.workflows.journal import read_journal


def read_drills(workflow: Workflow) -> tuple[DrillRequest, DrillLog]:
    """Return a workflow's request and log. Any account can store ones that are invalid, which count as empty."""
    try:
        return unpack(workflow.request, DrillRequest), read_journal(workflow).load(LOG_ENTRY, DrillLog) or DrillLog()
    except DecodeError:
        return DrillRequest(), DrillLog()


def shown_drills(workflow: Workflow, apps: Iterable[AppRecord], now_ms: int) -> list[ShownDrill]:
    """Describe each app that has had a drill at a workflow's target, or is to get one."""
    request, log = read_drills(workflow)
    rows = []
    for app in apps:
        if app.owner != workflow.owner or not gets_drills(app):
            continue
        drills = log.of(app)
        if drills is None and not request.every_s:
            continue
        last, ran, passed = (drills.last, drills.ran, drills.passed) if drills else (None, None, None)
        next_ms = due_ms(request, app, drills) if request.every_s and workflow.is_active else 0
        parts = [_describe(each, now_ms) for each in dict.fromkeys((last, ran, passed)) if each is not None]
        first = f"the first drill is in {format_duration((next_ms - now_ms) // 1000)}" if next_ms > now_ms else "no drill yet"
        rows.append(
            ShownDrill(
                app=app.name,
                owner=app.owner,
                target=target_of(workflow)[1],
                outcome=last.outcome if last else None,
                at_ms=last.at_ms if last else 0,
                taken_ms=last.taken_ms if last else 0,
                cause=last.cause if last else "",
                hint=last.hint if last else "",
                passed_ms=passed.at_ms if passed else 0,
                is_failing=ran is not None and ran.outcome == "failed",
                lacks_folders=passed is not None and passed.lacks_folders,
                next_ms=next_ms,
                text="; ".join(parts) or first,
            )
        )
    return rows


def _describe(drill: Drill, now_ms: int) -> str:
    age = f"{format_duration(max(1, (now_ms - drill.at_ms) // 1000))} ago"
    match drill.outcome:
        case "passed":
            return f"a restore worked {age}" + (", without its host folders" if drill.lacks_folders else "")
        case "failed":
            return f"a drill failed {age}"
        case "inconclusive":
            return f"a drill was inconclusive {age}, because the app does not work sealed"
        case "not run":
            return f"a drill did not run {age} ({drill.cause})"
