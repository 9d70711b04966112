"""Watches a clone for longer than a deployment would.

A database opens its port before it recovers, so without a health check it counts as started, and as recovered after each crash.
Only time shows that it has read its files: it has stopped working on them, and has not ended.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from formation.api.vms import LIST_VMS
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import Waiter
from formation.apps.planning.observed import Observed, ObservedVm
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.spec import Desired

WATCH_S_MIN = 60.0
# Some services are always busy.
WATCH_S_MAX = 600.0
BUSY_CPU_PERCENT = 10
# A service may end until a busy one is ready. Its guest restarts it within 30 s, and reports that for another minute.
LOOP_S_MAX = 90.0
POLL_S = 5.0


def watch_unchecked(session: AppSession, report: Reporter, beat: Callable[[], None] = lambda: None) -> None:
    """Raise `ServiceError` unless the services without a health check come to rest, and stay up."""
    waiter = Waiter(session, report, None)
    started_s = busy_s = time.monotonic()
    while True:
        members = Observed(name=session.name, vms=session.vms()).members()
        vms = [vm for vm in members if _is_unchecked_service(vm)]
        if not vms:
            return
        now_s = time.monotonic()
        broken = [vm for vm in vms if not vm.is_up]
        is_busy = not _busy_ids(session).isdisjoint(vm.record.vm_id for vm in vms if vm.is_up)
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
        beat()
        time.sleep(POLL_S)


def _is_unchecked_service(vm: ObservedVm) -> bool:
    """Whether a VM is meant to stay up, and has no health check."""
    if vm.spec.is_app_vm or vm.spec.job or vm.is_standby or vm.has_completed:
        return False
    return vm.spec.health is None and vm.spec.desired is Desired.RUNNING


def _busy_ids(session: AppSession) -> set[str]:
    busy = set()
    for row in session.api.fetch(LIST_VMS):
        use = row.get("use")
        if use and use.get("cpu_percent", 0) >= BUSY_CPU_PERCENT:
            busy.add(row["vm_id"])
    return busy
