"""Turns the results of unattended updates into problems and news. Each update causes one message."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache

from formation.apps.updates.messages import describe
from formation.apps.updates.tag_records import tag_problems
from formation.core.app import AppRecord, Outcome
from formation.core.model.workload.workflow import Purpose, Workflow, update_name
from formation.core.spec import VmRecord
from formation.core.units import format_duration
from formation.core.workflows.update_history import Ending, History, Result, Stage, read_history
from formation.node.owner.problem import NEWS, Problem
from formation.node.queries.local import LocalNode
from formation.node.queries.problems import EVENT_MS

# Longer than a migration job may take by default.
STAGE_MS_MAX = 90 * 60_000
# A watch whose node is gone must not hide the app's problems.
WATCH_MS_MAX = 10 * 60_000
# A command that has waited for an update makes its result obsolete at once, but the owner must still get the message.
NOTICE_MS = 60_000
COVERED_KINDS = ("service", "job", "memory")
"""The problems of a VM that the result of its update reports instead."""
# Problems are sampled every few seconds, and journals rarely change.
_history_of = lru_cache(maxsize=128)(read_history)


def update_problems(local: LocalNode) -> Iterator[Problem]:
    """Report each app's last result, and what keeps its updates from going on."""
    view, now_ms = local.state.view, local.now_ms()
    for workflow in view.workflows():
        if workflow.purpose is not Purpose.UPDATE or (app := view.app(workflow.owner, workflow.app)) is None:
            continue
        history = _history_of(workflow)
        if history.last is not None:
            for problem in _result(workflow, app, history.last, now_ms):
                yield replace(problem, text=local.text_about_app(app.owner, app.name, problem.text))
        is_on = workflow.is_active and app.releases[-1].outcome is not Outcome.REMOVED
        for text, hint in _obstacles(workflow, history, now_ms) if is_on else ():
            subject = f"{app.owner}/{text.partition(': ')[0]}"
            yield Problem(kind="update", subject=subject, text=text, hint=hint, account=app.owner, app=app.name, is_shared=True)


def is_being_updated(local: LocalNode, vm: VmRecord) -> bool:
    """Whether an update is changing or watching a VM's app."""
    workflow = local.state.view.workflow(vm.owner, update_name(vm.spec.app.app)) if vm.spec.app else None
    if workflow is None or not workflow.is_active or (attempt := _history_of(workflow).attempt) is None:
        return False
    age_ms = local.now_ms() - attempt.since_ms
    return age_ms < STAGE_MS_MAX if workflow.is_changing else attempt.stage is Stage.WATCH and age_ms < WATCH_MS_MAX


def _result(workflow: Workflow, app: AppRecord, result: Result, now_ms: int) -> Iterator[Problem]:
    """A failure is shown until the owner changes the app or turns its updates off, or until the next result."""
    message, newest, is_recent = describe(app.name, result), app.releases[-1], abs(now_ms - result.at_ms) < EVENT_MS
    is_current = workflow.is_active and newest.number == result.release and newest.outcome is not Outcome.REMOVED
    is_lasting = message.is_failure and is_current and result.ending is not Ending.INTERRUPTED
    if result.ending is not Ending.HELD and (is_lasting or is_recent):
        yield Problem(
            kind="update" if message.is_failure else NEWS,
            subject=f"{app.owner}/{app.name}/{result.at_ms}",
            text=message.text,
            hint=message.hint,
            account=app.owner,
            app=app.name,
            delay_s=0,
            is_shared=True,
            is_event=True,
            is_past=message.is_failure and not is_current and now_ms - result.at_ms > NOTICE_MS,
        )


def _obstacles(workflow: Workflow, history: History, now_ms: int) -> Iterator[tuple[str, str]]:
    yield from tag_problems(workflow, now_ms)
    if workflow.is_changing and (attempt := history.attempt) and now_ms - attempt.since_ms >= STAGE_MS_MAX:
        waited = format_duration((now_ms - attempt.since_ms) / 1000)
        text = f"{workflow.app} gets no traffic: its update has been in the stage {attempt.stage} for {waited}"
        yield text, f"start the nodes that are down, and see formation app show {workflow.app}"
