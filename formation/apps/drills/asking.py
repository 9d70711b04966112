"""The owner's request for drills now."""

from __future__ import annotations

import time
from collections.abc import Sequence

from formation.api.backups import ShownDrill
from formation.apps.drills.results import read_drills, shown_drills
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_workflow, list_apps
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import CancelledError, follow
from formation.backup.target.drills import gets_drills
from formation.client.backups.drills import DrillSchedule
from formation.client.backups.targets import Targets
from formation.client.intents import now_ms
from formation.core.errors import NotFoundError, UnavailableError

POLL_S = 2.0


def ask_for_drills(session: AppSession, report: Reporter, target: str, names: Sequence[str]) -> tuple[ShownDrill, ...]:
    """Have a target's node try the backups of some apps, or else of all, and return the results."""
    node_id = _node_of(session, target)
    deployed = [app.name for app in list_apps(session.api, session.owner) if gets_drills(app)]
    if unknown := set(names).difference(deployed):
        raise NotFoundError(f"no app named {min(unknown)[:64]!r} is deployed", hint="formation app list")
    asked = tuple(sorted(set(names or deployed)))
    if not asked:
        raise NotFoundError("no app is deployed", hint="to try the backup of one that is down: formation app clone --from")
    started = DrillSchedule(session, node_id, target).ask(asked)
    replaced = CancelledError(f"another command has changed the drills of {target}", hint="run the command again")
    while True:
        try:
            follow(session, report, started)
        except CancelledError:
            raise replaced from None
        workflow = get_workflow(session.api, session.owner, started.name)
        if workflow is None or workflow.workflow_id != started.workflow_id or not workflow.is_active:
            raise replaced
        request, log = read_drills(workflow)
        apps = [app for app in list_apps(session.api, session.owner) if app.name in asked and gets_drills(app)]
        if {app.name for app in apps}.isdisjoint(log.unanswered(request, workflow.workflow_id)):
            return tuple(shown_drills(workflow, apps, now_ms()))
        report("waiting", "", "the drill of another target")
        time.sleep(POLL_S)


def _node_of(session: AppSession, target: str) -> str:
    targets = Targets(session.api, lambda: session.signer)
    same = [row for row in targets.list() if row["name"] == target]
    if not same:
        raise NotFoundError(f"there is no backup target {target[:64]!r}", hint="formation backup target list")
    row = max(same, key=lambda each: (each["node_id"] == targets.node_id, each["is_node_up"]))
    if not row["is_node_up"]:
        raise UnavailableError(f"target {target} belongs to node {row['node']}, which is unreachable", hint="start that node")
    return row["node_id"]
