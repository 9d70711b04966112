"""Finds the services that have started behind a closed gate, and may have missed their network.

Such a service often tries only once, as for its login provider. One that has tried nothing cannot have noticed.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from formation.apps.clones.ports import is_lasting
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import service_of
from formation.apps.updates.data_use import take_sample
from formation.client.intents import now_ms
from formation.client.session import run_program
from formation.core.app import is_auxiliary
from formation.core.errors import FormationError
from formation.core.model.guest_exec import AGENT, Program

# See pack/guest/net/callers.c. A guest before version 0.5.0 fails on both.
WATCH_PROGRAM = (AGENT, "router", "watch")
CALLERS_PROGRAM = (AGENT, "router", "callers")
# A guest's times are in whole seconds, so an age may be too high by this much.
AGE_ERROR_MS_MAX = 1000


def watch_callers(session: AppSession) -> None:
    """Have the app VM note the containers that try to reach the outside, until `started_offline`."""
    _run_in_app_vm(session, WATCH_PROGRAM)


def started_offline(session: AppSession, *, changed: Collection[str], closed_ms: int) -> set[str]:
    """End the watch, and return the services that have started since the gate closed and may have tried the outside."""
    output = _run_in_app_vm(session, CALLERS_PROGRAM)
    callers = None if output is None else set(output.decode(errors="replace").split())
    offline = set()
    for vm in session.observe().members():
        if not (is_lasting(vm) and vm.has_booted) or is_auxiliary(vm.spec):
            continue
        known_callers = callers if vm.spec.runs_in else None
        if known_callers == set():
            continue
        sample = take_sample(session, vm)
        has_called = known_callers is None or not known_callers.isdisjoint(sample.addresses)
        age_ms_max = now_ms() - closed_ms + AGE_ERROR_MS_MAX
        is_young = sample.started_s is not None and (sample.now_s - sample.started_s) * 1000 <= age_ms_max
        if has_called and (is_young or service_of(vm.spec) in changed):
            offline.add(service_of(vm.spec))
    return offline


def _run_in_app_vm(session: AppSession, arguments: tuple[str, ...]) -> bytes | None:
    app_vm = session.observe().app_vm
    if app_vm is not None and app_vm.is_up:
        vm_id = app_vm.record.vm_id
        with suppress(FormationError):
            done = run_program(session.api, vm_id, Program(arguments=arguments), permit=session.permit("vm.exec", vm_id))
            return done.output if done.status == 0 else None
    return None
