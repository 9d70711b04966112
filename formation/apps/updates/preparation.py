"""The stages of an update during which the app still serves. Each can be repeated."""

from __future__ import annotations

import dataclasses
from functools import partial

from msgspec.structs import replace

from formation.apps.clones.ports import port_statuses
from formation.apps.clones.trial import try_clone
from formation.apps.clones.verdict import Result as VerdictResult
from formation.apps.clones.verdict import judge_error
from formation.apps.clones.watch import failing_services
from formation.apps.engine.turn import Postponed
from formation.apps.planning.steps import Target
from formation.apps.updates.checks import finding_of
from formation.apps.updates.comparison import Comparison
from formation.apps.updates.context import UpdateContext
from formation.apps.updates.data_use import find_witnesses, mounts_without_open_files, saving_at_stop
from formation.apps.updates.machine import CRASH, OVERTAKEN, PASSED, Finding, Signal
from formation.apps.updates.readiness import (
    check_ready,
    running_jobs,
    running_services,
    stopped_services,
    whole_target,
    without_idle_dependencies,
)
from formation.apps.updates.rehearsal import spare_machines
from formation.client.intents import now_ms
from formation.core.app import AppRelease
from formation.core.errors import ConflictError
from formation.core.workflows.update_history import Ending, Stage

# After a manual change, or while a job runs.
BUSY_PAUSE_MS = 60_000
# A job that runs for longer is reported, instead of holding the update up in silence.
JOB_WAIT_MS_MAX = 30 * 60_000


def inspect(context: UpdateContext) -> Finding:
    """Note what the present version does. A service that does not work may get its fix, and holds up no other."""
    session, failures = context.session, failing_services(context.session)
    for error in failures.values():
        if (verdict := judge_error(session, error)).result is VerdictResult.NOT_RUN:
            return dataclasses.replace(finding_of(verdict), cause=f"it has a problem already: {verdict.cause}")
    ailing = set(failures)
    if (finding := context.checks.of_command(session)) != PASSED:
        if finding.signal is Signal.FAULT or context.changed.isdisjoint({context.watch.policy.check_service, *ailing}):
            return dataclasses.replace(finding, cause=f"it has a problem already: {finding.cause}")
        ailing.add(context.watch.policy.check_service)
    last = context.history.last
    has_failed_before = last is not None and last.ending is Ending.BROKEN and last.digests == context.attempt.result.digests
    if ailing and has_failed_before and not context.watch.asked:
        return Finding(Signal.FAILED, "it has a problem already, which the new images do not fix")
    check_ready(observed := session.observe(), changed=context.changed, ailing=ailing)
    # A port or a service that was there at only one of the inspections may be a temporary one.
    earlier, running = None, running_services(observed)
    if context.attempt.stage is Stage.PREPARE:
        earlier, running = context.attempt.statuses, running.intersection(context.attempt.running)
    context.note(
        statuses=port_statuses(session, like=earlier, skipped=ailing),
        stopped=tuple(sorted(stopped_services(observed))),
        ailing=tuple(sorted(ailing)),
        running=tuple(sorted(running)),
    )
    return PASSED


def rehearse(context: UpdateContext) -> Finding:
    """Try the new images on a clone."""
    context.turn.report("note", "", "rehearsing the update on a sealed clone")
    target = _clone_target(context, replace(context.release(), services=context.new_services()))
    comparison = _comparison(context)
    finding = comparison.of_new(target, excused=context.attempt.excused)
    for line in finding.details.splitlines():
        context.turn.report("output", "", line)
    if finding == PASSED or (finding.shortfalls and CRASH not in finding.shortfalls):
        used = tuple(f"{service}:{mount}" for service, mount in comparison.checks.witnesses)
        context.note(used_mounts=used, saving=tuple(sorted(saving_at_stop(context.clone, _possible_savers(context)))))
    return finding


def compare(context: UpdateContext) -> Finding:
    """Try the present images on a clone."""
    attempt = context.attempt
    if context.changed.intersection(attempt.ailing):
        return Finding(Signal.FAILED, f"it has a problem already, which the new images do not fix: {attempt.result.cause}")
    context.turn.report("note", "", "trying the present images in the same way, to see whether the new ones are to blame")
    target = _clone_target(context, context.release())
    return _comparison(context).of_present(target, shortfalls=attempt.shortfalls, is_early=attempt.has_failed_early)


def prepare(context: UpdateContext) -> Finding | Postponed:
    """Do all that can be done while the app still serves. A rehearsal that has outlasted its window counts in the next."""
    context.clean_up()
    moved = {(tag.image, tag.digest) for tag in context.watch.check(context.release())}
    if not context.attempt.result.digests.items() <= moved:
        return OVERTAKEN
    if wait := _wait(context):
        return wait
    context.new_services()
    if (finding := inspect(context)) != PASSED:
        return finding
    saving = _possible_savers(context).keys() if context.attempt.saving is None else context.attempt.saving
    context.note(saving=tuple(sorted(saving)), closed_ms=now_ms())
    context.live.take_first_points()
    if wait := _wait(context):
        return wait
    try:
        context.turn.set_changing(True, allows_egress=context.attempt.needs_egress)
    except ConflictError:
        return OVERTAKEN
    return OVERTAKEN if context.is_overtaken() else PASSED


def _clone_target(context: UpdateContext, release: AppRelease) -> Target:
    broken = context.checks.skipped
    target = whole_target(release, context.session.observe(), {*context.attempt.stopped, *broken})
    return without_idle_dependencies(target, broken=broken)


def _comparison(context: UpdateContext) -> Comparison:
    nodes = spare_machines(context.session, context.turn.workflow.nodes)
    journal = context.journal.part(
        f"{context.attempt.stage}-again" if CRASH in context.attempt.excused else context.attempt.stage
    )
    start = partial(try_clone, context.turn, context.clone.name, journal=journal, nodes=nodes, timeout_s=context.timeout_s)
    checks = dataclasses.replace(context.checks, witnesses=find_witnesses(context.session, context.changed))
    return Comparison(clone=context.clone, checks=checks, start=start)


def _possible_savers(context: UpdateContext) -> dict[str, list[str]]:
    return mounts_without_open_files(context.session, {each.name for each in context.release().services} - context.changed)


def _wait(context: UpdateContext) -> Finding | Postponed | None:
    if not context.watch.may_apply():
        return Postponed(context.watch.finish())
    if not (jobs := running_jobs(context.session.observe())):
        return None
    if now_ms() - context.attempt.since_ms < JOB_WAIT_MS_MAX:
        return Postponed(now_ms() + BUSY_PAUSE_MS)
    return Finding(Signal.FAULT, f"its job {jobs[0]} is still running", f"see formation app logs {context.session.name}")
