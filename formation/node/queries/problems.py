"""Decides which states of VMs, jobs, copies and certificates are problems. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from formation.core.clock import COUNTER_BITS
from formation.core.failover import EMPTY_DISKS, failover_source, reports_empty_disks
from formation.core.model.copies import CopyState, CopySummary
from formation.core.model.workload.reasons import (
    FOLDER_FAILED,
    Reason,
    parse_reason,
    reports_block,
    reports_folder_fault,
    reports_kill_for_memory,
)
from formation.core.model.workload.runs import JobRun, RunOutcome, has_completed
from formation.core.model.workload.vpn import VPN_SYSCTL
from formation.core.own_names import own_name, with_noun
from formation.core.spec import Desired, VmPhase, VmRecord
from formation.core.units import format_duration, format_names
from formation.node.owner.problem import DELAY_S, Problem
from formation.vmm.copies.runner.progress import NO_OTHER_NODE

# Allows for an image transfer and a database's first start on a small machine.
START_DELAY_S = 900.0
# A guest reports a single restart of its service for a while, and a holder of copies may be rebooting.
MINOR_DELAY_S = 300.0
# A first copy over a home uplink takes hours.
FIRST_COPY_DELAY_S = 24 * 3600.0
# How long `status` shows something that happened once.
EVENT_MS = 24 * 3600 * 1000
# ACME clients renew when a third of the lifetime is left, so half of that time has passed in vain.
CERTIFICATE_SHARE_MIN, CERTIFICATE_WARNING_S_MAX = 1 / 6, 14 * 24 * 3600
_DOWN_REASONS = (Reason.STALLED, Reason.RESTARTING, Reason.CANNOT_RESTORE, Reason.BARRED, Reason.LAPSED)


def vm_problems(
    vm: VmRecord, phase: VmPhase, reason: str, copies: CopySummary, *, copy_problem: str = "", node_name: str, now_ms: int
) -> Iterator[Problem]:
    """Return a VM's problems, given its reported phase and reason, and the name of its node.

    Args:
      copy_problem: the problem in its status, with the owner's names.
    """
    found = (_service(vm, phase, reason), _memory(vm, reason), _job(vm, now_ms), _failover(vm, node_name, now_ms))
    copy = _copies(vm, copies, copy_problem or vm.status.copy.problem)
    for one in (*found, _folder(vm, reason), _block(vm, reason), copy):
        if one is not None:
            yield replace(one, subject=vm.vm_id + one.subject, account=vm.owner, app=vm.spec.app_name, is_shared=True)


def _service(vm: VmRecord, phase: VmPhase, reason: str) -> Problem | None:
    name, kind = vm.spec.name, parse_reason(reason)
    if vm.spec.desired is not Desired.RUNNING or phase in (VmPhase.STANDBY, VmPhase.DELETING, VmPhase.GONE):
        return None

    def problem(state: str) -> Problem:
        text = f"{own_name(name)} {state}" + (f": {reason}" if reason else "")
        return Problem(kind="service", text=text, hint=f"formation vm show {name}; formation logs {name}")

    if vm.spec.is_in_maintenance and phase is VmPhase.STOPPED:
        return replace(problem("is down"), hint=f"formation vm start {name}")
    if phase in (VmPhase.STOPPED, VmPhase.FAILED) and vm.status.generation >= vm.spec.generation and kind not in _DOWN_REASONS:
        is_done = phase is VmPhase.STOPPED and (has_completed(vm) or (kind is Reason.POWERED_OFF and not vm.status.exit_status))
        is_between_runs = vm.spec.job is not None and (phase is VmPhase.STOPPED or _last_failure(vm))
        return None if is_done or is_between_runs else problem("is down")
    if phase is VmPhase.UNKNOWN:
        return problem("is unreachable")
    if kind in _DOWN_REASONS:
        return problem("is down")
    if kind is Reason.SERVICE_ENDED:
        return replace(problem("is failing"), delay_s=MINOR_DELAY_S, is_expected=True)
    if kind.is_failing:
        return problem("is failing")
    if phase is VmPhase.RUNNING or kind is Reason.MAINTENANCE:
        return None
    return replace(problem(f"is still {phase.value}"), delay_s=START_DELAY_S, is_expected=True)


def _memory(vm: VmRecord, reason: str) -> Problem | None:
    if not reports_kill_for_memory(reason):
        return None
    return Problem(
        kind="memory",
        text=f"{own_name(vm.spec.name)} was killed because it used more memory than was left",
        hint=f"see formation vm show {vm.spec.name}; reserve more with mem_reservation, or limit other services with mem_limit",
        delay_s=0,
        is_event=True,
    )


def _folder(vm: VmRecord, reason: str) -> Problem | None:
    if not reports_folder_fault(reason):
        return None
    fix = "repair what formation folder list shows" if FOLDER_FAILED in reason else "offer both folders as the same user"
    hint = f"on its node, {fix}; then run formation vm restart {vm.spec.runs_in or vm.spec.name}"
    return Problem(kind="folder", text=f"{own_name(vm.spec.name)}: {reason}", hint=hint)


def _block(vm: VmRecord, reason: str) -> Problem | None:
    """A sealed clone is meant to have no internet."""
    if vm.spec.desired is not Desired.RUNNING or vm.spec.is_sealed or not reports_block(reason):
        return None
    hint = (
        f"see the VPN's log in formation app logs {vm.spec.app_name}; if that service is no VPN, add {VPN_SYSCTL}=0 to its "
        "sysctls, and run formation down and up"
    )
    text = f"{own_name(vm.spec.name)} has no internet, because its VPN has no tunnel"
    return Problem(kind="vpn", text=text, hint=hint, is_expected=True)


def _last_failure(vm: VmRecord) -> JobRun | None:
    """Return a job's latest result if it is a failure. A run that is open, or that the owner stopped, changes nothing."""
    runs = [run for run in vm.status.job.runs if run.outcome not in (RunOutcome.RUNNING, RunOutcome.STOPPED)]
    return runs[-1] if runs and runs[-1].exit_status != 0 else None


def _job(vm: VmRecord, now_ms: int) -> Problem | None:
    job, run, name = vm.spec.job, _last_failure(vm), vm.spec.name
    if job is None or run is None or vm.spec.desired is not Desired.RUNNING:
        return None
    problem = Problem(
        kind="job", text=f"{with_noun('job', name)} failed: {run.result}", hint=f"formation job logs {name}", delay_s=0
    )
    if job.schedule:
        return problem
    # The delay passes over a job that its owner runs in a terminal and removes at once.
    return replace(problem, is_event=True, delay_s=DELAY_S) if abs(now_ms - run.ended_ms) < EVENT_MS else None


def _failover(vm: VmRecord, node_name: str, now_ms: int) -> Problem | None:
    placement, name = vm.placement, vm.spec.name
    if placement is None or not vm.spec.failover_s or not (source := failover_source(placement)):
        return None
    disks = f", and {EMPTY_DISKS}" if reports_empty_disks(vm.status.reason) else ""
    return Problem(
        kind="failover",
        # The fence and the time change whenever the same node claims an expired lease again.
        subject=f"/{placement.node_id}",
        text=f"{own_name(name)} failed over from {source} to {node_name}{disks}",
        hint=f"its latest writes may be missing; see formation vm show {name}",
        delay_s=0,
        is_event=True,
        is_past=abs(now_ms - (placement.hlc >> COUNTER_BITS)) >= EVENT_MS,
    )


def _copies(vm: VmRecord, copies: CopySummary, cause: str) -> Problem | None:
    def problem(state: str) -> Problem:
        name = vm.spec.name
        return Problem(
            kind="copy", text=f"{own_name(name)} has {state}: {copies.cause}", hint=copies.fix or f"formation vm show {name}"
        )

    match copies.state:
        case CopyState.MISSING if vm.status.copy.is_restore_stuck:
            return problem("only a part of its data")
        case CopyState.LATE | CopyState.MISSING:
            return problem("no current copy")
        case CopyState.DEGRADED:
            return replace(problem("fewer copies than requested"), delay_s=MINOR_DELAY_S)
        case CopyState.ALONE if cause not in ("", NO_OTHER_NODE):
            text = f"{own_name(vm.spec.name)} gets no new backups: {cause}"
            return Problem(kind="copy", text=text, hint="formation doctor", delay_s=MINOR_DELAY_S)
        case CopyState.STARTING:
            return replace(problem("no copy yet"), delay_s=FIRST_COPY_DELAY_S, is_expected=True)
    return None


def certificate_problem(hosts: Sequence[str], *, begins_s: float, ends_s: float, now_s: float) -> Problem | None:
    """Return a problem if the certificate of these hostnames should have been renewed by now."""
    left_s = ends_s - now_s
    if left_s > min((ends_s - begins_s) * CERTIFICATE_SHARE_MIN, CERTIFICATE_WARNING_S_MAX):
        return None
    state = f"expires in {format_duration(left_s)}" if left_s > 0 else "has expired"
    text = f"the certificate of {format_names(hosts, count_max=3)} {state}"
    return Problem(kind="certificate", subject=hosts[0], text=text, hint="replace its file; with ACME, see formation doctor")
