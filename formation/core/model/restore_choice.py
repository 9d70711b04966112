"""Which points a VM may start from on a node that lacks its disks. Pure."""

from __future__ import annotations

from formation.core.model.copies import BackupSet, Point, PointRef


def start_points(head: PointRef, source: BackupSet | None, *, vm_id: str) -> tuple[Point, ...]:
    """Return the VM's head and its substitutes, best first; empty if the head is no longer kept.

    Only the VM's own newest point has substitutes. The owner chose any other head, and would not expect different data.

    Args:
      source: the set that `head` refers to.
    """
    point = None if source is None else source.point(head.number)
    if source is None or point is None:
        return ()
    return source.points[::-1] if source.set_id == vm_id and point == source.points[-1] else (point,)


def is_lost_with(backups: BackupSet | None, node_id: str) -> bool:
    """Whether a VM has no automatic copies, and only this node holds its points, as after the move of a stopped VM.

    Such a VM fails over from that node with empty disks, like one that has no points.
    """
    if backups is None or backups.policy.count or backups.head is None or backups.head.set_id != backups.set_id:
        return False
    return all(set(point.holders) <= {node_id} for point in start_points(backups.head, backups, vm_id=backups.set_id))
