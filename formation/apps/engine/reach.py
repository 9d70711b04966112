"""Finds the services that wait for an unreachable node. Both functions return that node's name by service. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from formation.apps.planning.contents import services_of
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.core.spec import VmPhase


def unreachable_services(observed: Observed) -> dict[str, str]:
    """Return the services that run on an unreachable node, or can run only there."""
    return dict(_with_absent_volumes(observed)) | {name: vm.node for name, vm in _with_absent_vms(observed)}


def unreachable_data(observed: Observed) -> dict[str, str]:
    """Return those of them that have data there. A plan can replace the others."""
    return dict(_with_absent_volumes(observed)) | {name: vm.node for name, vm in _with_absent_vms(observed) if vm.spec.volumes}


def _with_absent_vms(observed: Observed) -> Iterator[tuple[str, ObservedVm]]:
    for vm in observed.members():
        holder = observed.enclosing(vm)
        if holder.phase is VmPhase.UNKNOWN:
            yield service_of(vm.spec), holder


def _with_absent_volumes(observed: Observed) -> Iterator[tuple[str, str]]:
    """These services of the newest release have no placed VM yet."""
    specs = {each.spec.name: each.spec for each in services_of(observed.releases[-1:])}
    placed = {name for name, vm in observed.vms.items() if vm.node_id}
    for spec in specs.values():
        holder = specs.get(spec.runs_in or "", spec)
        if holder.name in placed:
            continue
        for name in holder.named_volumes:
            volume = observed.volumes.get(name)
            if volume is not None and volume.node_id and not volume.is_node_up:
                yield service_of(spec), volume.node
