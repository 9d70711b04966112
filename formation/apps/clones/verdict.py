"""Judges whether a clone works. A failure counts against its images or its data only if its machine is not to blame."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from enum import StrEnum

import msgspec

from formation.apps.clones.data import present_release
from formation.apps.clones.target import routed_ports
from formation.apps.engine.http_status import AnswerKind, probe_http
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import STEADY_S, ServiceError, Waiter
from formation.apps.planning.observed import Observed, ObservedVm
from formation.core.errors import FormationError
from formation.core.model.workload.reasons import (
    Reason,
    parse_reason,
    reports_displacement,
    reports_kill_for_memory,
    reports_missing_attachment,
    reports_unusable_disk,
)
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase

NOT_HTTP = 0
"""The status of a port that accepts connections, but speaks another protocol."""
# A proxy answers with 502 until the service behind it has started.
ANSWER_WAIT_S = 60.0
POLL_S = 2.0
_SERVER_ERROR = 500
_CAUSE_LENGTH_MAX = 300
_BEFORE_BOOT = (VmPhase.PENDING, VmPhase.PLACING, VmPhase.FETCHING, VmPhase.ATTACHING)
_MACHINE_REASONS = (Reason.CANNOT_RESTORE, Reason.BARRED, Reason.STALLED, Reason.LAPSED)


class Result(StrEnum):
    """What a clone has shown."""

    HEALTHY = "healthy"
    """Its jobs have succeeded, its services are healthy and stay up, and it answers if it has any port."""
    FAILED = "failed"
    NOT_RUN = "not run"
    """It has shown nothing, as for lack of space."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """A result with its evidence."""

    result: Result
    cause: str = ""
    """One line without any log."""
    hint: str = ""
    node: str = ""
    """The names of the clone's nodes."""
    statuses: dict[str, int | None] = {}
    """As from `http_statuses`."""
    details: str = ""
    """The end of the failed service's log. It may contain secrets, so it must not be stored."""


def judge(session: AppSession, *, beat: Callable[[], None] = lambda: None) -> Verdict:
    """Watch a clone that has started. Raises `ServiceError` if a service does not stay up."""
    await_steady(session, beat)
    deadline_s = time.monotonic() + ANSWER_WAIT_S
    statuses = http_statuses(session)
    while time.monotonic() < deadline_s and any(each is None or each >= _SERVER_ERROR for each in statuses.values()):
        beat()
        time.sleep(POLL_S)
        statuses = http_statuses(session)
    node = _node_names(session.observe())
    if statuses and all(each is None for each in statuses.values()):
        cause = f"nothing answers on {', '.join(statuses)}"[:_CAUSE_LENGTH_MAX]
        return Verdict(result=Result.FAILED, cause=cause, node=node, statuses=statuses)
    return Verdict(result=Result.HEALTHY, node=node, statuses=statuses)


def judge_error(session: AppSession, error: FormationError) -> Verdict:
    """Decide what an error during a clone's start says about it."""
    observed = session.observe()
    cause, _, details = error.message.partition("\n")
    vms = [vm for vm in observed.members() if vm.spec.desired is Desired.RUNNING]
    node = _node_names(observed)
    if fault := machine_fault(observed):
        return Verdict(result=Result.NOT_RUN, cause=fault[:_CAUSE_LENGTH_MAX], hint="formation status", node=node)
    has_broken_vm = not all(map(_works, vms))
    # An error that has come from another node or turn has lost its class.
    has_failed = has_broken_vm and error.code == ServiceError.code
    result = Result.FAILED if has_failed else Result.NOT_RUN
    return Verdict(result=result, cause=cause[:_CAUSE_LENGTH_MAX], hint=error.hint, node=node, details=details)


def _works(vm: ObservedVm) -> bool:
    is_running_service = vm.is_up and not vm.spec.job
    return is_running_service or vm.has_completed or vm.is_idle


def machine_fault(observed: Observed) -> str:
    """Return how a node keeps one of an app's VMs from running; empty if none does."""
    for vm in observed.members():
        if vm.spec.desired is Desired.RUNNING and _lacks_machine(vm):
            return f"{own_name(vm.spec.name)} could not run: {vm.reason or vm.phase}"
    return ""


def http_statuses(session: AppSession) -> dict[str, int | None]:
    """Request `/` on each port at which an app is reached. Return the statuses by `SERVICE:PORT`; None: no answer."""
    statuses: dict[str, int | None] = {}
    for service, vm, port in _entrances(session.observe()):
        statuses[f"{service}:{port}"] = _status(session, vm, port) if vm.phase is VmPhase.RUNNING else None
    return statuses


def _status(session: AppSession, vm: ObservedVm, port: int) -> int | None:
    answer = probe_http(session, vm.record.vm_id, port)
    return {AnswerKind.HTTP: answer.status, AnswerKind.NOT_HTTP: NOT_HTTP}.get(answer.kind)


def _entrances(observed: Observed) -> Iterator[tuple[str, ObservedVm, int]]:
    for service in present_release(observed).services:
        vms = [vm for vm in observed.members(service.name) if _is_lasting(vm)]
        if not vms:
            continue
        published = {each.guest_port for each in service.spec.host_ports if each.transport == "tcp"}
        for port in sorted(published.union(routed_ports(service))):
            yield service.name, vms[0], port


def _is_lasting(vm: ObservedVm) -> bool:
    return vm.spec.desired is Desired.RUNNING and vm.spec.job is None and not vm.is_standby


def await_steady(session: AppSession, beat: Callable[[], None] = lambda: None) -> None:
    """Raise `ServiceError` unless the services stay up. A database counts as started before it has read its files."""
    waiter = Waiter(session, Reporter(None), None)
    waiter.stable_s = STEADY_S
    waiter.poll()
    waits = [waiter.ready(vm.spec) for vm in session.observe().members() if _is_lasting(vm)]
    while waits := [wait for wait in waits if next(wait, None) is not None]:
        beat()
        time.sleep(POLL_S)
        waiter.poll()


def _lacks_machine(vm: ObservedVm) -> bool:
    """Whether a VM's node has kept its service from running."""
    if reports_missing_attachment(vm.reason):
        return True
    if vm.is_waiting or (vm.spec.job and vm.spec.job.schedule) or reports_unusable_disk(vm.reason):
        return False
    if vm.phase is VmPhase.UNKNOWN or parse_reason(vm.reason) in _MACHINE_REASONS:
        return True
    if reports_kill_for_memory(vm.reason) or reports_displacement(vm.reason):
        return True
    # The first part is the cause of a restart.
    cause = parse_reason(vm.reason.partition(";")[0])
    status = vm.record.status
    has_run = status.boot_ms or status.exit_status is not None or cause is not Reason.OTHER
    return not has_run and (vm.phase in (*_BEFORE_BOOT, VmPhase.FAILED) or vm.retries_first_boot)


def _node_names(observed: Observed) -> str:
    return ", ".join(sorted({vm.node for vm in observed.members() if vm.node}))
