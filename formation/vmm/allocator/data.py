"""What the copies of a VM's disks mean for its placement. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from formation.core.failover import is_declined
from formation.core.model.copies import Point, is_automatic
from formation.core.model.restore_choice import start_points
from formation.core.model.restriction import permits
from formation.core.spec import VmRecord, VmSpec
from formation.vmm.dependencies import StateView

_HOLDS_OLDER, _HOLDS_HEAD = 1, 2


def start_points_of(view: StateView, vm_id: str) -> tuple[Point, ...] | None:
    """Return the points that a VM may start from on another node, best first; None if it starts with empty disks."""
    own = view.backup_set(vm_id)
    return None if own is None or own.head is None else start_points(own.head, view.backup_set(own.head.set_id), vm_id=vm_id)


def awaits_first_copy(view: StateView, record: VmRecord) -> bool:
    """Whether a VM without points of its own may have data that was to be copied, and is only on its node."""
    spec = record.spec
    if record.placement is None or not is_automatic(spec.copies):
        return False
    named = filter(None, (view.volume(record.owner, name) for name in spec.named_volumes))
    kept = (volume for volume in named if not is_declined(record, view.backup_set(record.vm_id), volume))
    safe = {volume.name for volume in kept if not volume.taken_ms or view.volume_point(volume)}
    return not spec.volumes or any(volume.name not in safe for volume in spec.volumes)


def copy_ranks(points: Sequence[Point]) -> dict[str, int]:
    """Rank the holders of these points. Every holder that may run a VM with failover is also a standby."""
    older = {node_id: _HOLDS_OLDER for point in points[1:] for node_id in point.holders}
    return older | {node_id: _HOLDS_HEAD for point in points[:1] for node_id in point.holders}


def data_blocker(points: Sequence[Point], spec: VmSpec, *, is_up: Callable[[str], bool], needs_standby: bool) -> str:
    """Return why none of these points can be restored now; empty if one can.

    A claim would take the VM from the node that has its newest data, and that node may return before a holder does.
    """
    live = [node_id for node_id in copy_ranks(points) if is_up(node_id)]
    if not live:
        return (
            "no reachable node has a copy of its disks; look for earlier ones with formation disk list; "
            f"to start without them: formation vm recover {spec.name} --empty"
        )
    if needs_standby and not any(permits(spec.only_on, node_id) for node_id in live):
        return f"no reachable node has the keys of its copies; send them with: formation vm recover {spec.name}"
    return ""
