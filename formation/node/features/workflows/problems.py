"""The problems of changes to apps that have no command left to report them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from formation.apps.engine.heartbeat import has_runner, resume_command_from
from formation.apps.engine.turn import Conclusion
from formation.core.app import is_clone
from formation.core.errors import DecodeError
from formation.core.model.workload.workflow import Purpose, Workflow, change_name
from formation.core.own_names import clone_title, own_name
from formation.core.workflows.journal import unpack
from formation.node.features.workflows.api import ORPHAN_S_MAX, recorded_failure
from formation.node.features.workflows.runner import WorkflowRunner
from formation.node.owner.problem import Problem
from formation.node.queries.absences import with_quorum_cause
from formation.node.queries.local import LocalNode
from formation.node.queries.problems import EVENT_MS
from formation.node.queries.state import StateQueries
from formation.state.service import Level

# Nothing depends on a clone, and it expires by itself.
_OF_CLONES = ("clone", "expiry")
_REVOKED = {
    Purpose.UPDATE: ("{name} gets no updates", "check the settings with formation app updates {name}; --refresh resumes them"),
    Purpose.EXPIRY: ("{clone} no longer expires", "formation down -p {name}, or formation app keep {name}"),
    Purpose.DRILL: ("the restore drills of {name} have stopped", "resume them: formation app drill --from {name}"),
}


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
        if is_urgent and runner.unchanged_s(each) > ORPHAN_S_MAX and not runner.is_queued(each):
            text = f"the {each.kind} of {own_name(each.app)} is unfinished, and no node can carry it out now"
            hint = "start the nodes that are down, or run its command again"
            yield with_quorum_cause(local, _unfinished(each.owner, each.app, text, hint))


def unseen_failures(local: LocalNode, runner: WorkflowRunner) -> Iterator[Problem]:
    """Report the workflows that have failed while nobody followed them, until they are tried again."""
    for workflow in local.state.view.workflows():
        problem = partial(Problem, kind="workflow", subject=workflow.workflow_id, account=workflow.owner, app=workflow.app)
        reports = runner.logs.get((workflow.owner, workflow.workflow_id))
        if code := _unseen_code(workflow):
            failure = recorded_failure(local, workflow, code)
            is_past = abs(local.now_ms() - workflow.changed_ms) >= EVENT_MS
            yield problem(text=failure["message"], hint=failure["hint"], is_shared=True, is_event=True, is_past=is_past)
        elif workflow.is_active and reports and reports.error and reports.turn == workflow.turn and not workflow.key:
            # A standing workflow was postponed. The error's other lines may quote a log.
            cause = local.text_about_app(workflow.owner, workflow.app, reports.error.message.partition("\n")[0])
            yield problem(
                text=f"the {workflow.kind} of {own_name(workflow.app) or 'a backup'} failed: {cause}", hint=reports.error.hint
            )


def _unseen_code(workflow: Workflow) -> str:
    with suppress(DecodeError):
        if workflow.result and (conclusion := unpack(workflow.result, Conclusion)).is_unseen:
            return conclusion.error_code
    return ""


def revoked_workflows(local: LocalNode) -> Iterator[Problem]:
    """Report the standing workflows that a former key has started. A thief may have, so the owner must look at each."""
    for each in (one for one in local.state.view.workflows() if one.is_revoked):
        name = each.name.rpartition("/")[2]
        text, hint = (part.format(name=name, clone=clone_title(name)) for part in _REVOKED[each.purpose])
        yield Problem(
            kind="workflow-revoked",
            subject=f"{each.owner}/{each.name}",
            text=f"{text}, because the account's key was replaced",
            hint=hint,
            account=each.owner,
            app=each.app,
            is_shared=True,
        )


def _unfinished(owner: str, app: str, text: str, hint: str) -> Problem:
    return Problem(kind="release", subject=f"{owner}/{app}", text=text, hint=hint, account=owner, app=app, is_shared=True)
