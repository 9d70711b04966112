"""Sends the disks of a stopped VM to its next node as a point.

The target fetches only the objects that it lacks, and gets the keys. `Migration` then transfers the lease as for a running VM,
and the target restores the head like any node that lacks a VM's disks. The original is retained until it has confirmed that.
"""

from __future__ import annotations

from formation.core.event import PointRecorded, VmStopped
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.spec import NodeRecord, VmRecord
from formation.vmm.copies.service import Copies
from formation.vmm.dependencies import StateView
from formation.vmm.eviction import migration_blocker
from formation.vmm.migration.wire import MOVING_TO


def stopped_move_blocker(record: VmRecord, view: StateView) -> tuple[str, str]:
    """Return what prevents the move of a stopped VM, and a hint; both are empty if nothing does."""
    if not view.has_level(PointRecorded.since):
        return "it is not running, and some members are too old to move a stopped VM", "start the VM, or upgrade all members"
    if record.spec.restore and record.status.generation < record.spec.boot_generation:
        return "it is about to restore a snapshot", "try again once it runs"
    return migration_blocker(record.spec) if record.spec.snapshots else ("", "")


async def send_disks(copies: Copies, record: VmRecord, to: NodeRecord) -> PointRef | None:
    """Report the move of a stopped VM, send its disks, and return their point. Raises `FormationError`."""
    vm_id, context = record.vm_id, copies.context
    await context.check_disks(record)
    # This is durable on return, as a lease transfer requires.
    event = VmStopped(trace_id=record.trace_id, generation=record.spec.generation, reason=MOVING_TO + to.name)
    await context.state.append_event(event, vm_id)
    return await send_point(copies, vm_id, NodeId(to.node_id))


async def send_point(copies: Copies, vm_id: str, to: NodeId) -> PointRef | None:
    """Give a node a point of a VM's present disks, if it has any, and the keys. Raises `FormationError`."""
    has_files = vm_id in copies.context.hypervisor.inventory()
    point = await copies.copier.copy_now(vm_id, also_to=to) if has_files else None
    await copies.keys.hand_over(vm_id, to)
    return point
