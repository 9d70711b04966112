"""Gives a requested backup its points in the cluster, which `backup export` and `backup restore` use."""

from __future__ import annotations

from collections.abc import Mapping

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.model.copies import BackupSet
from formation.core.units import MIB
from formation.node.features.backups.capture.coordinator import Assignment, node_of, run_together, takes_tasks
from formation.node.features.backups.capture.messages import Task
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets

log = structlog.get_logger(__name__)

# A backup must not put a second copy of the data on the VM's own node.
OWN_GROWTH_MAX_BYTES = 64 * MIB
# The backup does not depend on the points, so it does not wait longer for a slow copy holder.
WAIT_S_MAX = 30.0


async def try_points(local: LocalNode, copies: Copies, disk_sets: DiskSets, owner: str, sizes_bytes: Mapping[str, int]) -> None:
    """Take points at one moment, of those VMs whose points need little local space. `sizes_bytes` has their data, by VM id."""
    try:
        vm_ids = [
            vm_id
            for vm_id, size_bytes in sizes_bytes.items()
            if needs_little_space(local.state.view.backup_set(vm_id), size_bytes) and takes_tasks(local, node_of(local, vm_id))
        ]
        if vm_ids:
            tasks = [Task(kind="point", owner=owner, subject=vm_id) for vm_id in vm_ids]
            with trio.fail_after(WAIT_S_MAX):
                await run_together(local, copies, disk_sets, [Assignment(node_of(local, task.subject), task) for task in tasks])
    except (FormationError, trio.TooSlowError) as exc:
        log.info("backup.no_points", reason=str(exc) or "timed out")


def needs_little_space(backups: BackupSet | None, size_bytes: int) -> bool:
    """Whether another node holds a VM's points, or the newest one is already about as large as the data."""
    if backups is None or not backups.points:
        return size_bytes <= OWN_GROWTH_MAX_BYTES
    newest = backups.points[-1]
    return bool(newest.copy_holders) or size_bytes - newest.size_bytes <= OWN_GROWTH_MAX_BYTES
