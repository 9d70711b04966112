"""Plans how an app takes over the volumes of restored VMs. Pure.

`backup restore` makes such a VM from one of the app's services. It is in no app, has a service's name, and has only volumes of
that service, with the same names and paths. A shared volume comes from the first VM that can write to it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator

from formation.apps.planning.contents import container_volumes_of
from formation.apps.planning.observed import Observed, ObservedVm, ObservedVolume
from formation.apps.planning.steps import AdoptVolumes, Target
from formation.core.model.workload.copied import hidden_path
from formation.core.spec import VmPhase, VmSpec
from formation.core.spec.containers import mounted_volumes


def adopt_restored_vms(target: Target, observed: Observed) -> tuple[list[AdoptVolumes], Target, Observed]:
    """Return the steps that take VMs over, and the target and the account as they are afterwards."""
    restored = list(_restored_vms(target, observed))
    written: set[str] = set()
    for _, vm in restored:
        written.update(volume.name for volume in vm.spec.volumes if not volume.is_read_only)

    steps: list[AdoptVolumes] = []
    volumes: dict[str, ObservedVolume] = {}
    for spec, vm in restored:
        duplicates = tuple(_duplicates(vm.spec, taken={*observed.volumes, *volumes}, written=written))
        other_specs = [service.spec for service in target.services if service.spec is not spec]
        shared = container_volumes_of(other_specs) & mounted_volumes(spec)
        if not shared.issuperset(duplicates):
            continue
        steps.append(AdoptVolumes(spec.name, vm.record.vm_id, duplicates))
        is_up = vm.phase is not VmPhase.UNKNOWN
        for each in vm.spec.volumes:
            if each.name not in duplicates:
                volumes[each.name] = ObservedVolume(size_gib=each.size_gib, node_id=vm.node_id, node=vm.node, is_node_up=is_up)

    adopted_vms = {step.name for step in steps}
    remaining_vms = {name: vm for name, vm in observed.vms.items() if name not in adopted_vms}
    after = dataclasses.replace(observed, vms=remaining_vms, volumes={**observed.volumes, **volumes})
    return steps, dataclasses.replace(target, adopted=target.adopted.union(volumes)), after


def _restored_vms(target: Target, observed: Observed) -> Iterator[tuple[VmSpec, ObservedVm]]:
    """Yield each restored VM with the spec of its service."""
    for service in target.active_services:
        vm = observed.vms.get(service.spec.name)
        if vm is not None and _is_restored(vm, service.spec):
            yield service.spec, vm


def _is_restored(vm: ObservedVm, service: VmSpec) -> bool:
    if vm.spec.app or vm.spec.snapshots or not vm.node_id or not vm.spec.volumes:
        return False
    mounts = _mounts_of(service)
    return all((volume.name, volume.path) in mounts for volume in vm.spec.volumes)


def _mounts_of(service: VmSpec) -> set[tuple[str, str]]:
    """Return the names and paths that the volumes of a VM may have if it was restored from this service."""
    if not (service.runs_in and service.guest):
        return {(volume.name, volume.path) for volume in service.volumes}
    mounts = set()
    for mount in service.guest.shared:
        mounts.add((mount.volume, mount.path))
        mounts.add((mount.volume, hidden_path(mount.volume)))
    return mounts


def _duplicates(restored: VmSpec, *, taken: Collection[str], written: Collection[str]) -> Iterator[str]:
    """Yield the VM's own volumes that the app has already, or gets from a VM that can write to them."""
    for volume in restored.volumes:
        if volume.name in restored.named_volumes:
            continue
        if volume.name in taken or (volume.is_read_only and volume.name in written):
            yield volume.name
