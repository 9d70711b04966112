"""Divides an account's request for a container between the container and its app VM. Pure.

Scripts and older clients know a service as a VM, and sign their requests with its id. No node can change a signed request, so
the state machine passes on what only a whole VM can do. If that reaches other services, the signer needs its role on
them too, or on the app VM.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError
from formation.core.event import (
    Event,
    OwnershipTransferred,
    VmCopiesSet,
    VmDesired,
    VmFailoverSet,
    VmRecovered,
    VmRecoveredFromPoint,
    VmRedefined,
    VmResized,
    VmRestricted,
    VmSleepSet,
    VolumeAdded,
    VolumeGrown,
    VolumeRemoved,
)
from formation.core.event.volumes import VolumeAttached, VolumeDetached, VolumeKept
from formation.core.model.copies import PointRef
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.spec import Desired, VmSpec, definition_of
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.service_backups import private_volumes
from formation.state.machine.specs.redefinition import started_again

WHOLE_VM_EVENTS = (
    *(VmCopiesSet, VmFailoverSet, VmSleepSet, VmRestricted),
    *(VmRecovered, VmRecoveredFromPoint, VolumeGrown, VolumeKept),
)
OWN_DISK_EVENTS = (VolumeAdded, VolumeGrown, VolumeRemoved, VolumeDetached, VmResized)
"""These take nothing from the other services, so a role on the container suffices."""


class Parts(NamedTuple):
    """The events into which a request is divided. Both take effect, or neither."""

    for_app_vm: Event | None
    for_container: Event | None


def divide(event: Event, container: VmSpec, app_vm: VmSpec, siblings: Sequence[VmSpec]) -> Parts:
    """Divide an ordered event. Raises `ConflictError` or `NotFoundError` if it would take data from another service."""
    match event:
        case VolumeAdded(volume=volume) | VolumeAttached(volume=volume):
            is_present = isinstance(event, VolumeAttached) and volume.name in app_vm.named_volumes
            exported = replace(volume, path=f"{EXPORTS_DIRECTORY}/{volume.name}", is_read_only=False)
            return Parts(None if is_present else replace(event, volume=exported), VolumeAdded(volume=volume))
        case VolumeRemoved(name=name) | VolumeDetached(name=name):
            users = [each.name for each in siblings if name in mounted_volumes(each)]
            if users and isinstance(event, VolumeRemoved):
                raise ConflictError(f"{users[0]} also uses volume {name}", hint=f"formation vm volume list {app_vm.name}")
            return Parts(None if users else event, VolumeRemoved(name=name))
        case VolumeGrown(name=name) | VolumeKept(name=name) if name not in mounted_volumes(container):
            raise NotFoundError(f"{container.name} has no volume {name!r}", hint=f"formation vm volume list {container.name}")
        case OwnershipTransferred() if own := private_volumes(container, siblings):
            raise ConflictError(
                f"{container.name} uses volume {min(own)}, which stays with its owner",
                hint=f"detach it first: formation volume detach {min(own)}",
            )
        case OwnershipTransferred() if container.snapshots:
            raise ConflictError(
                f"the snapshots of {container.name} are part of {app_vm.name}, which stays with its owner",
                hint=f"remove them first, or transfer a clone: formation vm clone {container.name} NAME",
            )
        case VmResized() if (growth := _growth(event, app_vm)) != VmResized():
            return Parts(growth, event)
    return Parts(event, None) if isinstance(event, WHOLE_VM_EVENTS) else Parts(None, event)


def divide_emptying(
    event: VmRecovered, *, container: VmSpec, app_vm: VmSpec, siblings: Sequence[VmSpec], stays: bool, head: PointRef | None
) -> Parts:
    """Divide a recovery with empty disks. Those are the container's root and its `private_volumes`. Raises `ConflictError`.

    Args:
      stays: it is for the app VM's own node. Otherwise the other volumes come from the point `head`, as in a failover.
    """
    own, hint = private_volumes(container, siblings), f"to empty all services: formation vm recover {app_vm.name} --empty"
    others = {volume.name for volume in app_vm.volumes} - own
    if not (stays or others):
        return Parts(event, None)
    if unnamed := own.difference(app_vm.named_volumes):
        keep = f"formation volume keep {container.name} {min(unnamed)}"
        raise ConflictError(f"only a named volume can be emptied alone, and {min(unnamed)} is none", hint=f"{keep}; or {hint}")
    fresh = VmRedefined(definition=definition_of(container), has_fresh_root=True)
    if stays:
        return Parts(None, fresh)
    if head is None:
        raise ConflictError(f"{app_vm.name} has no copy, so this would also empty volume {min(others)}", hint=hint)
    return Parts(VmRecoveredFromPoint(node_id=event.node_id, point=head), fresh)


def _growth(event: VmResized, app_vm: VmSpec) -> VmResized:
    """Return what an app VM needs so that a container can use its new size."""
    sizes = {
        name: size for name in ("vcpus", "memory_mib", "disk_gib") if (size := getattr(event, name)) > getattr(app_vm, name)
    }
    return VmResized(**sizes, is_root_growing=event.is_root_growing)


def start_of_app_vm(event: VmDesired, app_vm: VmSpec, *, has_ended: bool) -> VmDesired | None:
    """Return what a container's start asks of its app VM, if that does not run already."""
    if event.desired is not Desired.RUNNING or (app_vm.desired is Desired.RUNNING and not has_ended):
        return None
    generation = started_again(replace(app_vm, desired=Desired.RUNNING)).generation
    return VmDesired(desired=Desired.RUNNING, generation=generation, boot_generation=app_vm.boot_generation)
