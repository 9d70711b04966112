"""The releases, removals and other workflows that this node carries out for the owners of apps."""

from __future__ import annotations

from functools import partial
from pkgutil import resolve_name

from formation.apps.engine.turn import Turn
from formation.node.feature import Feature
from formation.node.features.workflows.api import WorkflowApi
from formation.node.features.workflows.problems import abandoned_releases, revoked_workflows, unseen_failures
from formation.node.features.workflows.runner import WorkflowRunner
from formation.node.queries.local import LocalNode
from formation.node.queries.updates import update_problems
from formation.supervision import Task

# Each is imported in its first turn, because the planner takes time and memory that many nodes never need.
HANDLERS = {
    "clone": "formation.apps.clones.creation:run_clone",
    "expiry": "formation.apps.clones.removal:run_expiry",
    "release": "formation.apps.engine.rollout:run_release",
    "removal": "formation.apps.engine.removal:run_removal",
    "restore": "formation.apps.backups.workflow:run_restore",
    "drill": "formation.apps.drills.workflow:run_drills",
    "update": "formation.apps.updates.run:run_update",
}


def workflows_feature(local: LocalNode, runner: WorkflowRunner) -> Feature:
    """Declare the feature."""
    for kind, name in HANDLERS.items():
        runner.register(kind, partial(_handle, name))
    return Feature(
        name="workflows",
        tasks=[Task("workflows", runner.run)],
        routes=WorkflowApi(local, runner).routes(),
        problems=[
            partial(abandoned_releases, local, runner),
            partial(unseen_failures, local, runner),
            partial(revoked_workflows, local),
            partial(update_problems, local),
        ],
    )


def _handle(name: str, turn: Turn) -> object:
    return resolve_name(name)(turn)
