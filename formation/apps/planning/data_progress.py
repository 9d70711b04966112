"""How much has arrived of the disks that VMs already use. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from formation.api.restores import DataProgress
from formation.apps.planning.observed import ObservedVm
from formation.core.model.copies import RESTORING
from formation.core.model.workload.reasons import reports_damaged_backup
from formation.core.units import format_size

# Time to plug a disk in again, or for a machine to restart.
STALL_S_MAX = 900.0


def reported_progress(vms: Iterable[ObservedVm]) -> DataProgress | None:
    """Return what their nodes have last reported of the VMs' incomplete disks; None if they have none."""
    statuses = [vm.record.status.copy for vm in vms if not vm.spec.runs_in and vm.record.status.copy.activity == RESTORING]
    if not statuses:
        return None
    problem = max((each.problem for each in statuses if each.problem), key=reports_damaged_backup, default="")
    return DataProgress(
        done_bytes=sum(each.done_bytes for each in statuses),
        total_bytes=sum(each.total_bytes for each in statuses),
        problem=problem,
        is_damaged=reports_damaged_backup(problem),
    )


def progress_text(progress: DataProgress) -> str:
    """Describe the amount, and why it does not grow."""
    amount = f"{format_size(progress['done_bytes'])} of {format_size(progress['total_bytes'])}"
    return f"{amount}; {progress['problem']}" if progress["problem"] else amount
