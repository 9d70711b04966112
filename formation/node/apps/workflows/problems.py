"""The problems of changes to apps that have no command left to report them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import trio

from formation.client.apps.engine.heartbeat import has_runner, resume_command_from
from formation.core.app import is_clone
from formation.core.model.workload.workflow import change_name
from formation.node.apps.workflows.api import ORPHAN_S_MAX
from formation.node.apps.workflows.runner import WorkflowRunner
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode
from formation.node.queries.problems import EVENT_MS
from formation.node.queries.state import StateQueries
from formation.state.service import Level

# Nothing depends on a clone, and it expires by itself.
_OF_CLONES = ("clone", "expiry")


def abandoned_releases(local: LocalNode, runner: WorkflowRunner) -> Iterator[Problem]:
    """Report what Ctrl-C or the death of an older client has left unfinished, and the changes that no node can take over."""
    workflows = local.state.view.workflows()
    for app in (each for each in local.state.view.apps() if not is_clone(each)):
        read_value = partial(StateQueries(local).value, app.owner, level=Level.CERTIFIED)
        if (command := resume_command_from(read_value, app, local.now_ms())) and not has_runner(app, workflows):
            text = f"release {app.releases[-1].number} of {app.name} was interrupted, so its services may be stopped or mixed"
            yield _unfinished(app.owner, app.name, text, f"resume it: {command}")
    for each in (one for one in workflows if one.kind not in _OF_CLONES):
        is_urgent = each.is_changing or each.name == change_name(each.app)
        if is_urgent and runner.still_s(each) > ORPHAN_S_MAX and not runner.is_queued(each):
            text = f"the {each.kind} of {each.app} is unfinished, and no node can carry it out now"
            yield _unfinished(each.owner, each.app, text, "start the nodes that are down, or run its command again")


def unseen_failures(local: LocalNode, runner: WorkflowRunner) -> Iterator[Problem]:
    """Report the workflows that have failed on this node while nobody followed them, until they are tried again."""
    for (owner, workflow_id), reports in runner.logs.items():
        if reports.error is None or reports.ended_s is None or reports.is_end_seen or reports.kind in _OF_CLONES:
            continue
        current = local.state.view.workflow(owner, reports.name)
        if current is not None and (current.workflow_id, current.turn) != (workflow_id, reports.turn):
            continue
        # The other lines may quote a log.
        cause = reports.error.message.partition("\n")[0]
        yield Problem(
            kind="workflow",
            subject=workflow_id,
            text=f"the {reports.kind} of {reports.app or 'a backup'} failed: {cause}",
            hint=f"formation app history {reports.app} shows what runs now" if reports.app else reports.error.hint,
            account=owner,
            is_event=True,
            is_past=(trio.current_time() - reports.ended_s) * 1000 > EVENT_MS,
        )


def _unfinished(owner: str, app: str, text: str, hint: str) -> Problem:
    return Problem(kind="release", subject=f"{owner}/{app}", text=text, hint=hint, account=owner, is_shared=True)
