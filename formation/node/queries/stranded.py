"""Finds the VMs that wait for an unreachable node, and names the commands that bring them back. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from formation.api.node import Trouble
from formation.core.failover import UNKNOWN_PLACEMENT
from formation.core.spec import VmRecord
from formation.core.spec.containers import without_containers
from formation.core.units import format_count
from formation.vmm.allocator.reservations import parked_at
from formation.vmm.dependencies import StateView

# Nodes named in the warning.
NAMED_COUNT_MAX = 5


def find_stranded(view: StateView, *, is_reachable: Callable[[str], bool], name_of: Callable[[str], str]) -> dict[str, str]:
    """Map the id of each such VM to the name of its node."""
    vms = without_containers(view.vms())
    homes = {vm.vm_id: home for vm in vms if (home := _home_of(view, vm))}
    lost = {node_id: name_of(node_id) for node_id in set(homes.values()) if not is_reachable(node_id)}
    unknown = (vm.vm_id for vm in vms if vm.spec.recovery == UNKNOWN_PLACEMENT and view.claim(vm.vm_id) is None)
    return {vm_id: lost[home] for vm_id, home in homes.items() if home in lost} | dict.fromkeys(unknown, "an unknown node")


def stranded_warnings(stranded: Mapping[str, str], *, has_quorum: bool) -> list[Trouble]:
    """Return the warning for the result of `find_stranded`, if it needs one."""
    names = sorted(set(stranded.values()))
    nodes = ", ".join(names[:NAMED_COUNT_MAX]) + (" and others" if len(names) > NAMED_COUNT_MAX else "")
    commands = ("" if has_quorum else "formation cluster recover && ") + "formation vm recover --all"
    text = f"cannot reach {nodes}, with {format_count(len(stranded), 'VM')}"
    return (
        [{"text": text, "hint": f"if that is permanent, bring your apps back from their copies: {commands}"}] if names else []
    )


def _home_of(view: StateView, vm: VmRecord) -> str:
    if vm.placement is not None:
        return vm.placement.node_id
    if vm.spec.recovery is not None and view.claim(vm.vm_id) is None:
        return vm.spec.recovery.node_id
    return parked_at(view, vm)
