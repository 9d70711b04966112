"""Gives a requested backup its points in the cluster, which `backup export` and `backup restore` use."""

from __future__ import annotations

from collections.abc import Mapping

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.model.copies import BackupSet
from formation.core.own_names import own_name
from formation.core.units import MIB
from formation.node.features.backups.capture.coordinator import Assignment, node_of, run_together, takes_tasks
from formation.node.features.backups.capture.messages import Task
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets

log = structlog.get_logger(__name__)

# A backup puts a second copy of the data on the VM's own node only if that is small, or this small a part of its free space.
OWN_GROWTH_MAX_BYTES = 64 * MIB
ROOM_FACTOR_MIN = 10
# The backup does not depend on the points, so it does not wait longer for a slow copy holder.
WAIT_S_MAX = 30.0
# A point on this node gets further time, at the pace of a slow disk.
OWN_BYTES_PER_S_MIN = 10 * MIB


async def try_points(
    local: LocalNode, copies: Copies, disk_sets: DiskSets, owner: str, sizes_bytes: Mapping[str, int]
) -> list[str]:
    """Take points at one moment, of those VMs whose points need little local space. `sizes_bytes` has their data, by VM id.

    Returns:
      A warning for each VM that was left out for its size.
    """
    skipped: list[str] = []
    try:
        vm_ids = [vm_id for vm_id in sizes_bytes if takes_tasks(local, node_of(local, vm_id))]
        large = [each for each in vm_ids if not needs_little_space(local.state.view.backup_set(each), sizes_bytes[each])]
        own = [vm_id for vm_id in large if node_of(local, vm_id) == local.node_id]
        if not has_ample_room(copies, owner, own_bytes := sum(sizes_bytes[vm_id] for vm_id in own)):
            own, own_bytes = [], 0
        skipped = [vm_id for vm_id in large if vm_id not in own]
        if tasks := [Task(kind="point", owner=owner, subject=each) for each in vm_ids if each not in skipped]:
            with trio.fail_after(WAIT_S_MAX + own_bytes / OWN_BYTES_PER_S_MIN):
                await run_together(local, copies, disk_sets, [Assignment(node_of(local, task.subject), task) for task in tasks])
    except (FormationError, trio.TooSlowError) as exc:
        log.info("backup.no_points", reason=str(exc) or "timed out")
    names = (vm.spec.name for vm in map(local.state.view.vm, skipped) if vm is not None)
    return [
        f"{own_name(name)} got no point in the cluster, to save its node's space; for one, run formation backup create {name}"
        for name in names
    ]


def has_ample_room(copies: Copies, owner: str, size_bytes: int) -> bool:
    """Whether points of this size would take only a small part of this node's free space."""
    try:
        copies.holder.check_room(owner, size_bytes * ROOM_FACTOR_MIN)
    except FormationError:
        return False
    return True


def needs_little_space(backups: BackupSet | None, size_bytes: int) -> bool:
    """Whether another node holds a VM's points, or the newest one is already about as large as the data."""
    if backups is None or not backups.points:
        return size_bytes <= OWN_GROWTH_MAX_BYTES
    newest = backups.points[-1]
    return bool(newest.copy_holders) or size_bytes - newest.size_bytes <= OWN_GROWTH_MAX_BYTES
