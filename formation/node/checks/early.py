"""Rejects at once what a VM's node would reject later. These checks are a courtesy: only that node's decision counts."""

from __future__ import annotations

from formation.core.errors import ConflictError
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.node.queries.local import LocalNode
from formation.vmm.allocator.limits import NO_USAGE, eviction_reason, usage_of
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.service.explanations import Explanations


def check_start(local: LocalNode, why: Explanations, reservations: Reservations, vm: VmRecord) -> None:
    """Raise `ConflictError` if a stopped VM's node would not start it."""
    if vm.placement is None or not (shortfall := why.start_shortfall(vm)):
        return
    name, node = vm.spec.name, local.node_name(vm.placement.node_id)
    if vm.vm_id in reservations.sharing(vm.placement.node_id).policy.evicted:
        cause, _, hint = eviction_reason(vm.vm_id, node, vm_name=name).partition("; ")
        raise ConflictError(f"cannot start {own_name(name)}: it was {cause}", hint=hint)
    raise ConflictError(
        f"cannot start {own_name(name)} on {node}, which has its disks: {shortfall}",
        hint=f"stop another VM there (formation account usage), or make this one smaller: formation vm resize {name}",
    )


def check_transfer(local: LocalNode, reservations: Reservations, vm: VmRecord, new_owner: str) -> None:
    """Raise `ConflictError` if a VM exceeds the limits that its node has for its new owner."""
    node = None if vm.placement is None else local.state.view.node(vm.placement.node_id)
    if node is None or new_owner == vm.owner or vm.vm_id in reservations.sharing(node.node_id).policy.evicted:
        return
    needs = usage_of(reservations.held(vm), snapshot_mib=reservations.snapshot_mib(vm))
    if violation := reservations.violation(node, vm.vm_id, new_owner, had=NO_USAGE, needs=needs):
        raise ConflictError(
            f"cannot take over {own_name(vm.spec.name)} on {node.name}: {violation}",
            hint=f"or its owner can move it to another node first: formation vm migrate {vm.spec.name}",
        )
