"""The releases, removals and other workflows that this node carries out for the owners of apps."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from formation.apps.engine.turn import Turn
from formation.node.feature import Feature
from formation.node.features.workflows.api import WorkflowApi
from formation.node.features.workflows.problems import abandoned_releases, revoked_workflows, unseen_failures
from formation.node.features.workflows.runner import WorkflowRunner
from formation.node.queries.local import LocalNode
from formation.node.queries.updates import update_problems
from formation.supervision import Task

KINDS = ("clone", "drill", "expiry", "release", "removal", "restore", "update")


def workflows_feature(local: LocalNode, runner: WorkflowRunner) -> Feature:
    """Declare the feature."""
    for kind in KINDS:
        runner.register(kind, partial(_handle, kind))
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


def _handle(kind: str, turn: Turn) -> object:
    return _load_handler(kind)(turn)


def _load_handler(kind: str) -> Callable[..., object]:
    """Import a handler for its first turn, because the planner takes time and memory that many nodes never need."""
    match kind:
        case "clone":
            from formation.apps.clones.creation import run_clone

            return run_clone
        case "drill":
            from formation.apps.drills.workflow import run_drills

            return run_drills
        case "expiry":
            from formation.apps.clones.removal import run_expiry

            return run_expiry
        case "release":
            from formation.apps.engine.rollout import run_release

            return run_release
        case "removal":
            from formation.apps.engine.removal import run_removal

            return run_removal
        case "restore":
            from formation.apps.backups.workflow import run_restore

            return run_restore
        case "update":
            from formation.apps.updates.run import run_update

            return run_update
    raise AssertionError(f"no handler for {kind}")
