"""Judges whether a clone works. A failure counts against its images or its data only if its machine is not to blame."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from enum import StrEnum

import msgspec

from formation.apps.clones.ports import port_statuses, silent_ports
from formation.apps.clones.watch import await_steady, crashed_services
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import ServiceError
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

# A proxy answers with 502 until the service behind it has started.
ANSWER_WAIT_S = 60.0
POLL_S = 2.0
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
    """As from `port_statuses`."""
    details: str = ""
    """The end of the failed service's log. It may contain secrets, so it must not be stored."""


def judge(session: AppSession, *, watched: Collection[str] = (), beat: Callable[[], None] = lambda: None) -> Verdict:
    """Watch a clone that has started. Raises `ServiceError` if a service does not stay up, or a `watched` one crashes."""
    await_steady(session, watched=set(watched) - crashed_services(session.observe()), beat=beat)
    deadline_s = time.monotonic() + ANSWER_WAIT_S
    while silent_ports(statuses := port_statuses(session)) and time.monotonic() < deadline_s:
        beat()
        time.sleep(POLL_S)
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
