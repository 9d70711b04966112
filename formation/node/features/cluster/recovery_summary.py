"""Describes a successor's state for the operator who must confirm it. Pure."""

from __future__ import annotations

from formation.api.cluster import AffectedVm, NamedNode, SuccessorSummary
from formation.core.event import RecordKind
from formation.core.event.pins import Pin
from formation.core.spec import VmRecord
from formation.core.spec.containers import without_containers
from formation.core.spec.kept_data import keeps_data
from formation.state.replica.replica import Replica


def summarise(old: Replica, new: Replica, *, own_id: str) -> SuccessorSummary:
    """Compare the successor's state with this node's: what is kept, which nodes are lost, and which VMs are affected."""
    members, vms = frozenset(new.view.member_ids()), without_containers(new.view.vms())
    names = {node.node_id: node.name for node in (*old.view.nodes(), *new.view.nodes())}
    for replica in (old, new):
        names |= {
            node_id: seat.name
            for node_id, seat in zip(replica.view.voter_ids(), replica.state.committee.seats, strict=True)
            if node_id not in names
        }

    def nodes(node_ids: frozenset[str] | tuple[str, ...]) -> list[NamedNode]:
        return sorted((NamedNode(node_id=each, name=names.get(each, each)) for each in node_ids), key=lambda node: node["name"])

    def shown(vm: VmRecord) -> AffectedVm:
        holder, backups = _holder(vm), new.view.backup_set(vm.vm_id)
        return {
            "vm_id": vm.vm_id,
            "name": vm.spec.name,
            "node": names.get(holder, holder),
            "failover_s": vm.spec.failover_s if new.view.pin(vm.vm_id) is Pin.NONE else 0,
            "has_points": backups is not None and backups.head is not None,
            "keeps_data": keeps_data(vm.spec),
        }

    own = [vm for vm in old.view.vms() if _holder(vm) == own_id]
    changes = ((vm, _change(vm, new)) for vm in own)
    accounts = {vm.owner for vm in vms} | new.state.object_ids(RecordKind.ACCOUNT)
    lost_vms = [shown(vm) for vm in vms if _holder(vm) and _holder(vm) not in members and _holder(vm) != own_id]
    return {
        "voters": nodes(new.view.voter_ids()),
        "members": nodes(members),
        "lost": nodes(frozenset(old.view.member_ids()) - members),
        "is_member": own_id in members,
        "kept": {
            "vms": len(vms),
            "images": len(new.view.images()),
            "accounts": len(accounts),
            "values": len(new.state.object_ids(RecordKind.VALUE)),
        },
        "lost_vms": lost_vms,
        "changed_vms": [shown(vm) | {"change": change} for vm, change in changes if change],
    }


def _holder(vm: VmRecord) -> str:
    return "" if vm.placement is None else vm.placement.node_id


def _change(vm: VmRecord, new: Replica) -> str:
    """Return how the successor's record of one of this node's VMs differs; "" if it does not."""
    after = new.view.vm(vm.vm_id)
    if after is None:
        return "deleted" if new.view.vm_is_deleted(vm.vm_id) else "unknown"
    if _holder(after) != _holder(vm):
        return "moved"
    if after.owner != vm.owner:
        return "owner"
    return "spec" if after.spec != vm.spec else ""
