"""Watches services that have started, for longer than a deployment would.

A database opens its port before it recovers, so without a health check it counts as started, and as recovered after each crash.
Only time shows that it has read its files: it has stopped working on them, and has not ended.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator

from formation.apps.clones.ports import is_lasting
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import STEADY_S, ServiceError, Waiter
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.spec import Desired

WATCH_S_MIN = 60.0
# Some services are always busy.
WATCH_S_MAX = 600.0
BUSY_CPU_PERCENT = 10
# A service may end until a busy one is ready. Its guest restarts it within 30 s, and reports that for another minute.
LOOP_S_MAX = 90.0
POLL_S = 5.0
# The live app may be without traffic meanwhile.
STEADY_POLL_S = 0.5


def crashed_services(observed: Observed) -> set[str]:
    """Return the services that have crashed within the last minute."""
    return {service_of(vm.spec) for vm in observed.members() if vm.has_crashed}


def await_steady(
    session: AppSession,
    *,
    services: Collection[str] | None = None,
    steady_s: float = STEADY_S,
    watched: Collection[str] = (),
    beat: Callable[[], None] = lambda: None,
) -> None:
    """Raise `ServiceError` unless these services, by default all, stay up. The `watched` ones must not crash even once."""
    vms = [vm for vm in session.observe().members() if services is None or service_of(vm.spec) in services]
    for _, error in _failures(session, vms, steady_s=steady_s, watched=watched, beat=beat):
        raise error


def failing_services(
    session: AppSession, *, skipped: Collection[str] = (), watched: Collection[str] = ()
) -> dict[str, ServiceError]:
    """Return the services of a running app that do not work. One that is starting gets its time."""
    vms = [vm for vm in session.observe().members() if not vm.is_up and service_of(vm.spec) not in skipped]
    failures = dict(_failures(session, vms, steady_s=STEADY_S, watched=watched, beat=lambda: None))
    for vm in session.observe().members() if vms else ():
        if parse_reason(vm.reason) is Reason.CRASH_LOOP and service_of(vm.spec) not in skipped:
            failures.setdefault(service_of(vm.spec), ServiceError(f"service {service_of(vm.spec)} is in a {vm.reason}"))
    return failures


def _failures(
    session: AppSession, vms: list[ObservedVm], *, steady_s: float, watched: Collection[str], beat: Callable[[], None]
) -> Iterator[tuple[str, ServiceError]]:
    waiter = Waiter(session, Reporter(None), None)
    waiter.stable_s = steady_s
    waiter.watched.update(watched)
    waits = {waiter.ready(vm.spec): service_of(vm.spec) for vm in vms if is_lasting(vm)}
    while waits:
        waiter.poll()
        for wait, service in list(waits.items()):
            try:
                if next(wait, None) is None:
                    del waits[wait]
            except ServiceError as exc:
                del waits[wait]
                yield service, exc
        if waits:
            beat()
            time.sleep(STEADY_POLL_S)


def watch_unchecked(session: AppSession, report: Reporter, *, watched: Collection[str] = ()) -> None:
    """Raise `ServiceError` unless the services without a health check come to rest, and stay up."""
    waiter = Waiter(session, report, None)
    started_s = busy_s = time.monotonic()
    watched = set(watched) - crashed_services(session.observe())
    while True:
        members = Observed(name=session.name, vms=session.vms()).members()
        for vm in members:
            if vm.has_crashed and service_of(vm.spec) in watched:
                raise waiter.failure(vm, f"has crashed: {vm.reason}")
        vms = [vm for vm in members if _is_unchecked_service(vm)]
        if not vms:
            return
        now_s = time.monotonic()
        broken = [vm for vm in vms if not vm.is_up]
        is_busy = any(vm.is_up and vm.load.cpu_percent >= BUSY_CPU_PERCENT for vm in vms)
        if is_busy:
            busy_s = now_s
        is_over = now_s - started_s >= WATCH_S_MAX
        for vm in broken:
            is_looping = parse_reason(vm.reason) is Reason.CRASH_LOOP and now_s - busy_s > LOOP_S_MAX
            if vm.has_ended or is_looping or is_over:
                raise waiter.failure(vm, f"does not stay up: {vm.reason or vm.phase}")
        if is_over or not (broken or is_busy or now_s - started_s < WATCH_S_MIN):
            return
        report("waiting", "", "the services without a health check to show that they stay up", since_s=started_s)
        time.sleep(POLL_S)


def _is_unchecked_service(vm: ObservedVm) -> bool:
    """Whether a VM is meant to stay up, and has no health check."""
    if vm.spec.is_app_vm or vm.spec.job or vm.is_standby or vm.has_completed:
        return False
    return vm.spec.health is None and vm.spec.desired is Desired.RUNNING
