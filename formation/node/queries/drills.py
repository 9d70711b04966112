"""The results of restore drills, which every node can read from their workflows."""

from __future__ import annotations

from functools import partial

from formation.api.backups import ShownDrill
from formation.apps.drills.results import shown_drills
from formation.backup.target.drills import target_of
from formation.backup.target.entries import target_key
from formation.core.model.workload.workflow import Purpose, Workflow
from formation.node.queries.local import LocalNode


def drill_workflows(local: LocalNode) -> list[Workflow]:
    """Return the workflows of the targets that exist."""
    view = local.state.view
    drills = (each for each in view.workflows() if each.purpose is Purpose.DRILL and not each.is_ended)
    return [
        each for each in drills if (entry := view.value(each.owner, target_key(*target_of(each)))) and entry.value is not None
    ]


def list_drills(local: LocalNode, viewer: str) -> list[ShownDrill]:
    """Describe the drills of an account, or without one those of this node's household."""
    shown = (
        each for each in drill_workflows(local) if (each.owner == viewer if viewer else local.household.includes(each.owner))
    )
    rows = list[ShownDrill]()
    for workflow in shown:
        for row in shown_drills(workflow, local.state.view.apps(), local.now_ms()):
            about_app = partial(local.text_about_app, workflow.owner, row["app"])
            rows.append(row | {"text": about_app(row["text"]), "cause": about_app(row["cause"])})
    return sorted(rows, key=lambda row: (row["app"], row["target"]))
