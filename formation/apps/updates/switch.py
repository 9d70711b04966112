"""The stages of an update during which the app's clients wait. Each can be repeated."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from formation.apps.clones.verdict import judge_error
from formation.apps.engine.gate import await_closed_gate
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import ServiceError
from formation.apps.updates.callers import started_offline, watch_callers
from formation.apps.updates.checks import finding_of
from formation.apps.updates.context import UpdateContext
from formation.apps.updates.machine import PASSED, TEXT_LENGTH_MAX, Finding, Signal
from formation.apps.updates.readiness import has_other_data
from formation.client.backups.folders import state_folders
from formation.client.intents import now_ms
from formation.core.app import Outcome
from formation.core.errors import UnavailableError
from formation.core.spec.mirrors import removes_for_good
from formation.core.workflows.update_history import Ending

# The owner may want to see what a failed version has done to the data.
RETAINED_MS = 7 * 24 * 3600 * 1000
_MOVED = Finding(Signal.FAULT, "it has lost its machine meanwhile", "formation status")
_OUTCOMES = {
    Ending.UPDATED: Outcome.APPLIED,
    Ending.SKIPPED: Outcome.REVERTED,
    Ending.UNDONE: Outcome.REVERTED,
    Ending.BROKEN: Outcome.REVERTED,
}


def back_up(context: UpdateContext) -> Finding:
    """Stop what must stop, save the data, and record the release."""
    live, observed = context.live, context.session.observe()
    if observed.number == live.number:
        return PASSED
    services = context.new_services()
    live.await_machines()
    await_closed_gate(context.session)
    context.turn.report("note", "", f"{observed.name} gets no traffic until it is healthy again")
    saving = context.attempt.saving
    stopping = None if saving is None else {*context.changed, *saving}
    live.stop(stopping)
    # A service that ends without the stopped ones starts again during the backup.
    watch_callers(context.session)
    homes, backup_ms = live.homes(), live.back_up(stopping)
    specs = [vm.spec for vm in observed.members()]
    states = state_folders(context.session.api, context.session.owner, specs)
    is_on_host = any(observed.enclosing(vm).spec.on_host for vm in observed.members())
    result = replace(
        context.attempt.result,
        backup_ms=backup_ms,
        has_state_folders=bool(states),
        has_other_data=has_other_data(context.release(), observed, states),
        removes_for_good=removes_for_good(specs, states, is_on_host=is_on_host),
    )
    context.note(homes=homes, result=result)
    live.record(services)
    return PASSED


def apply(context: UpdateContext) -> Finding:
    """Start and check the new images."""
    context.live.await_machines()
    if _has_moved(context) and not context.attempt.needs_egress:
        return _MOVED
    checks = context.checks if context.attempt.needs_egress else context.sealed_checks
    mounts = [each for each in context.attempt.used_mounts if each not in context.attempt.excused]
    checked = checks.describe(context.session.observe().releases[-1].services, mounts=mounts, stopped=context.attempt.stopped)
    context.note(result=replace(context.attempt.result, checked=checked[:TEXT_LENGTH_MAX]))
    finding = _start(context, context.live.start_new, partial(checks.of_switch, restart=context.live.restart))
    return _MOVED if _has_moved(context) else finding


def restore(context: UpdateContext) -> Finding:
    """Put the old data back."""
    context.turn.report("note", "", f"going back to the old images and the old data: {context.attempt.result.cause}")
    retained = dict.fromkeys(context.live.restore(), now_ms() + RETAINED_MS)
    if not context.attempt.result.removes_for_good:
        context.save(replace(context.history, retained=context.history.retained | retained))
    context.note(homes=context.live.homes())
    return PASSED


def restart(context: UpdateContext) -> Finding:
    """Start and check the old images."""
    result = context.attempt.result
    may_restore = result.ending is Ending.UNDONE and not result.why_unrehearsed
    context.live.await_machines()
    if may_restore and _has_moved(context):
        restore(context)
    # The data goes back again only after a failover, which loses the latest writes in any case.
    _allow_egress(context)
    checks = dataclasses.replace(context.sealed_checks, changed=frozenset(), skipped=frozenset(context.attempt.ailing))
    finding = _start(context, context.live.start_old, checks.of_start_up)
    if finding == PASSED and context.changed.intersection(context.attempt.ailing):
        finding = Finding(Signal.FAILED, result.cause)
    finding = _MOVED if may_restore and _has_moved(context) else finding
    if finding.signal is Signal.FAULT:
        raise UnavailableError(finding.cause, hint=finding.hint)
    return finding


def halt(context: UpdateContext) -> Finding:
    """Stop all services."""
    context.live.stop()
    return PASSED


def reconnect(context: UpdateContext) -> Finding:
    """Give the app its network, and another start to the services that have missed it. Clients still wait."""
    session, live = context.session, context.live
    _allow_egress(context)
    offline = started_offline(session, changed=context.changed, closed_ms=context.attempt.closed_ms) - live.skipped
    if not offline:
        return PASSED
    context.turn.report("note", "", f"starting {', '.join(sorted(offline))} again, now with the network")
    try:
        live.restart(offline)
        live.restart_fallen(offline)
        return context.sealed_checks.of_restart(session, offline, live.restart)
    except ServiceError as exc:
        return finding_of(judge_error(session, exc))


def resume(context: UpdateContext) -> Finding:
    """Conclude the release, and open the gate."""
    result = context.attempt.result
    reason = "a manual change interrupted it" if result.ending is Ending.INTERRUPTED else result.cause
    context.live.conclude(_OUTCOMES.get(result.ending, Outcome.FAILED), reason)
    context.open_gate()
    return PASSED


def _has_moved(context: UpdateContext) -> bool:
    """A failover may bring data from the middle of a migration, or from another moment than the other volumes."""
    return context.live.homes() != context.attempt.homes


def _start(context: UpdateContext, start: Callable[[], None], check: Callable[[AppSession], Finding]) -> Finding:
    try:
        start()
        finding = check(context.session)
    except ServiceError as exc:
        finding = finding_of(judge_error(context.session, exc))
    for line in finding.details.splitlines():
        context.turn.report("output", "", line)
    if finding == PASSED:
        context.live.refresh_copies()
    return finding


def _allow_egress(context: UpdateContext) -> None:
    context.turn.set_changing(True, allows_egress=True)
    await_closed_gate(context.session)
