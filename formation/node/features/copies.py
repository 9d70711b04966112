"""Copies of VMs' disks on other nodes, from which they continue after a failure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial

from formation.api.node import Trouble
from formation.core.clock import NS_PER_S
from formation.core.model.copies import CopyState, CopySummary
from formation.core.own_names import own_name
from formation.core.spec.containers import without_containers
from formation.node.feature import Feature, Findings
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.findings import CAUSE_COUNT_MAX, some_names
from formation.node.observability.prometheus import MetricSnapshot, counter, gauge
from formation.node.queries.local import LocalNode
from formation.node.queries.sole_backups import unknown_sets_warning
from formation.node.queries.storage import damage_problems
from formation.node.queries.vms import VmViews
from formation.supervision import Task
from formation.vmm.copies.service import Copies

# The states of copies that need attention, most urgent first. Those that an operator may have accepted only warn.
_COPY_FINDINGS = (
    (CopyState.MISSING, Mark.FAIL, "no copy"),
    (CopyState.LATE, Mark.FAIL, "no current copy"),
    (CopyState.UNSET, Mark.WARN, "no copy"),
    (CopyState.ALONE, Mark.WARN, "no copy"),
    (CopyState.STARTING, Mark.WARN, "no copy yet"),
    (CopyState.DEGRADED, Mark.WARN, "less protection than requested"),
)
# VMs of this node whose copies get series of their own. All VMs count in the totals.
COPIED_VM_COUNT_MAX = 100

VM_COPIES = gauge("formation_vm_copies", "VMs in the cluster, by the state of their copies.", "state")
COPY_BEHIND = gauge(
    "formation_vm_copy_behind_seconds", "Longest time for which any VM's writes may be missing from a late copy."
)
COPY_AGE = gauge(
    "formation_vm_copy_age_seconds",
    "Age of the newest good copy of a VM on this node, for each copy holder. An idle VM's copy is old and still current.",
    "vm_id",
    "vm",
    "holder",
)
COPY_PROGRESS = gauge(
    "formation_vm_copy_progress_ratio", "Progress of a long transfer of a VM on this node.", "vm_id", "vm", "activity"
)
COPY_POINTS = counter("formation_copy_points_total", "Points that this node recorded for its VMs.")
COPY_FAILURES = counter("formation_copy_failures_total", "Failed attempts to copy this node's VMs.")
COPY_STAGED = counter(
    "formation_copy_staged_bytes_total", "Stored size of the new objects of points, which each copy holder pulls."
)
COPY_SENT = counter("formation_copy_sent_bytes_total", "Bytes of objects that this node served to other nodes.")
COPY_CAPTURES = counter("formation_copy_captures_total", "Captures of the disks of this node's VMs.")
COPY_PAUSE = counter("formation_copy_pause_seconds_total", "Time for which captures paused this node's guests.")


def copies_feature(local: LocalNode, copies: Copies, vm_views: VmViews) -> Feature:
    """Declare the feature."""
    return Feature(
        name="copies",
        tasks=[Task("copies", copies.run)],
        problems=[partial(damage_problems, local, copies)],
        advice=[partial(_advice, copies)],
        checks=[partial(_checks, local, vm_views)],
        metrics=[partial(_put_copies, local, vm_views, copies)],
    )


def _advice(copies: Copies) -> Iterator[Trouble]:
    if unknown := copies.stores.unknown():
        yield unknown_sets_warning(unknown, copies.context.folder)


def _checks(local: LocalNode, vm_views: VmViews) -> Findings:
    return {"copies": copies_finding([(vm.spec.name, vm_views.copies(vm)) for vm in local.household_vms()])}


def copies_finding(vms: Sequence[tuple[str, CopySummary]]) -> Finding:
    """Assess the copies of all VMs, given by name. VMs with the same cause are listed together."""
    problems: list[Finding] = []
    for state, mark, text in _COPY_FINDINGS:
        by_cause: dict[str, list[tuple[str, CopySummary]]] = {}
        for name, summary in vms:
            if summary.state is state:
                by_cause.setdefault(summary.cause, []).append((name, summary))
        for cause, group in by_cause.items():
            names, (first, summary) = some_names(own_name(name) for name, _ in group), group[0]
            fix = summary.fix or f"formation vm show {first} shows the progress"
            problems.append(Finding(mark, f"{names}: {text} ({cause})", fix=fix))
    if not problems:
        count = sum(summary.state is CopyState.CURRENT for _, summary in vms)
        return ok(f"{count} VM{' has' if count == 1 else 's have'} a current copy" if count else "no VM needs a copy")
    shown = problems[:CAUSE_COUNT_MAX]
    text = "; ".join(one.text for one in shown) + ("; formation ps shows more" if len(problems) > len(shown) else "")
    return Finding(shown[0].mark, text, fix="; ".join(dict.fromkeys(one.fix for one in shown)))


def _put_copies(local: LocalNode, vm_views: VmViews, copies: Copies, snapshot: MetricSnapshot) -> None:
    copier = copies.copier.statistics
    snapshot.put(COPY_POINTS, copier.point_count)
    snapshot.put(COPY_FAILURES, copier.failure_count)
    snapshot.put(COPY_STAGED, copier.staged_bytes)
    snapshot.put(COPY_SENT, copies.transfer.served_bytes)
    snapshot.put(COPY_CAPTURES, copier.capture_count)
    snapshot.put(COPY_PAUSE, copier.pause_ms / 1000)
    now_s = local.clock.now_ns() / NS_PER_S
    vms = [(vm, vm_views.copies(vm)) for vm in without_containers(local.state.view.vms())]
    states = Counter(summary.state for _, summary in vms)
    snapshot.put_all(VM_COPIES, {state.value: states[state] for state in CopyState})
    behind_s = [now_s - summary.behind_since_ms / 1000 for _, summary in vms if summary.state is CopyState.LATE]
    snapshot.put(COPY_BEHIND, max([0.0, *behind_s]))
    here = [
        (vm, summary)
        for vm, summary in vms
        if vm.placement is not None and vm.placement.node_id == local.node_id and (summary.holders or summary.activity)
    ]
    for vm, summary in here[:COPIED_VM_COUNT_MAX]:
        # Node names are not unique.
        for holder in dict.fromkeys(summary.holders):
            snapshot.put(COPY_AGE, max(0.0, now_s - summary.taken_ms / 1000), vm.vm_id, vm.spec.name, holder)
        if summary.activity:
            ratio = summary.done_bytes / max(1, summary.total_bytes)
            snapshot.put(COPY_PROGRESS, ratio, vm.vm_id, vm.spec.name, summary.activity)
