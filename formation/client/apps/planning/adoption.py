"""Takes over the data of a VM that `backup restore` has made from one of the app's services. Pure."""

from __future__ import annotations

import dataclasses

from formation.client.apps.planning.observed import Observed, ObservedVm, ObservedVolume
from formation.client.apps.planning.steps import Target
from formation.core.spec import VmPhase


def adopt(target: Target, observed: Observed) -> tuple[list[ObservedVm], Target, Observed]:
    """Return the VMs to take over, and the target and the account as they are afterwards.

    Such a VM is in no app, has a service's name, and has only volumes of that service, with the same names and paths.
    """
    vms, volumes = [], {}
    for service in target.services:
        vm = observed.vms.get(service.spec.name)
        if vm is None or vm.spec.app or vm.spec.snapshots or not vm.node_id or service.name in target.untouched:
            continue
        has = {(each.name, each.path) for each in vm.spec.volumes}
        are_names_free = all(name in vm.spec.named_volumes or name not in observed.volumes for name, _ in has)
        if has and are_names_free and has <= {(each.name, each.path) for each in service.spec.volumes}:
            vms.append(vm)
            for each in vm.spec.volumes:
                is_up = vm.phase is not VmPhase.UNKNOWN
                volumes[each.name] = ObservedVolume(size_gib=each.size_gib, node_id=vm.node_id, node=vm.node, is_node_up=is_up)
    others = {name: vm for name, vm in observed.vms.items() if vm not in vms}
    after = dataclasses.replace(observed, vms=others, volumes={**observed.volumes, **volumes})
    return vms, dataclasses.replace(target, adopted=target.adopted.union(volumes)), after
