"""Finds the VMs that wait for an unreachable node. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from formation.api.node import Trouble
from formation.core.failover import UNKNOWN_PLACEMENT
from formation.core.spec import VmRecord
from formation.core.spec.containers import without_containers
from formation.core.units import format_count
from formation.vmm.allocator.reservations import parked_at
from formation.vmm.dependencies import StateView

RECOVER_COMMAND = "formation recover"


def find_stranded(view: StateView, *, is_reachable: Callable[[str], bool], name_of: Callable[[str], str]) -> dict[str, str]:
    """Map the id of each such VM to the name of its node."""
    vms = without_containers(view.vms())
    homes = {vm.vm_id: home for vm in vms if (home := home_of(view, vm))}
    lost = {node_id: name_of(node_id) for node_id in set(homes.values()) if not is_reachable(node_id)}
    unknown = (vm.vm_id for vm in vms if _has_unknown_home(view, vm))
    return {vm_id: lost[home] for vm_id, home in homes.items() if home in lost} | dict.fromkeys(unknown, "an unknown node")


def unknown_home_warnings(view: StateView, vms: Iterable[VmRecord]) -> list[Trouble]:
    """Return a warning if some of these VMs wait for a node that has no problem of its own, because nobody knows it."""
    count = sum(_has_unknown_home(view, vm) for vm in without_containers(list(vms)))
    text = f"cannot reach an unknown machine, with {format_count(count, 'VM')}"
    return [{"text": text, "hint": f"if it is lost for good, run {RECOVER_COMMAND}"}] if count else []


def _has_unknown_home(view: StateView, vm: VmRecord) -> bool:
    return vm.spec.recovery == UNKNOWN_PLACEMENT and view.claim(vm.vm_id) is None


def home_of(view: StateView, vm: VmRecord) -> str:
    """Return the id of the node that has a VM or its disks; empty if there is none."""
    if vm.placement is not None:
        return vm.placement.node_id
    if vm.spec.recovery is not None and view.claim(vm.vm_id) is None:
        return vm.spec.recovery.node_id
    return parked_at(view, vm)
