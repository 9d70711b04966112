"""Finds the services that wait for an unreachable node. Both functions return that node's name by service. Pure."""

from __future__ import annotations

from formation.client.apps.planning.observed import Observed, ObservedVm, service_of
from formation.core.spec import VmPhase


def unreachable_services(observed: Observed) -> dict[str, str]:
    """Return the services that run on an unreachable node, or can run only there."""
    return {service_of(vm.spec): node for vm in observed.members() if (node := _absent_node(observed.enclosing(vm), observed))}


def unreachable_data(observed: Observed) -> dict[str, str]:
    """Return those of them that have data there. A plan can replace the others."""
    stateful = (vm for vm in observed.members() if observed.enclosing(vm).spec.volumes)
    return {service_of(vm.spec): node for vm in stateful if (node := _absent_node(observed.enclosing(vm), observed))}


def _absent_node(vm: ObservedVm, observed: Observed) -> str:
    if vm.node_id:
        return vm.node if vm.phase is VmPhase.UNKNOWN else ""
    volumes = (observed.volumes[name] for name in vm.spec.named_volumes if name in observed.volumes)
    return next((each.node for each in volumes if each.node_id and not each.is_node_up), "")
