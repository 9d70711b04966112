"""Turns one service in a point of an app VM into a VM of its own. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.api.backups import ShownBackups, ShownPoint
from formation.backup.attachment import Attachment, StoredContainer
from formation.client.backups.new_vm import TAKEN_OVER, NewVm
from formation.core.errors import ConflictError, NotFoundError
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.copied import hidden_path
from formation.core.model.workload.guest import BoundMount, GuestOptions, SharedMount
from formation.core.spec import VmSpec, VolumeSpec
from formation.core.spec.containers import as_own_vm, mounted_volumes


def find_service(attachment: Attachment, backups: ShownBackups, point: ShownPoint, wanted: str) -> StoredContainer | None:
    """Return the service that a restore means; None: the point's VM itself. Raises `NotFoundError`."""
    if named := attachment.container(wanted or backups["name"]):
        return named
    if not wanted and (not attachment.spec.is_app_vm or point["image"] == attachment.spec.image):
        return None
    # The service was renamed, or its file was imported under another name.
    alike = [
        each
        for each in attachment.containers
        if each.vm_id == backups["set_id"] or (backups["state"] == "imported" and each.spec.image == point["image"])
    ]
    if len(alike) == 1 and not wanted:
        return alike[0]
    names = ", ".join(each.spec.name for each in attachment.containers)
    raise NotFoundError(
        f"point {point['number']} has no definition of a service {(wanted or backups['name'])[:64]}",
        hint=f"choose another point, or one of these with --service: {names}" if names else "choose another point",
    )


def plan_lone_service(container: StoredContainer, attachment: Attachment, plan: Callable[[VmSpec, bytes], NewVm]) -> NewVm:
    """Plan a VM with a container's definition and volumes. `plan` does that for a VM's definition and secrets."""
    planned = plan(lone_spec(container.spec, attachment.spec), container.secrets)
    others = {name for each in attachment.containers if each is not container for name in mounted_volumes(each.spec)}
    changes = planned.changes
    if shared := others & mounted_volumes(container.spec):
        obstacle = f"it is in the way of the app's next formation up, because other services also used volume {min(shared)}"
        changes = tuple(obstacle if each == TAKEN_OVER else each for each in changes)
    return dataclasses.replace(planned, changes=(*_differences(container.spec), *changes))


def lone_spec(container: VmSpec, app_vm: VmSpec) -> VmSpec:
    """Return the spec of a VM that has as its own disks what a container mounts. Raises `ConflictError`."""
    spec, names = as_own_vm(container), mounted_volumes(container)
    if absent := names - {volume.name for volume in app_vm.volumes}:
        raise ConflictError(f"the point lacks volume {min(absent)} of {spec.name}", hint=f"formation backup list {spec.name}")
    guest, volumes, bound = spec.guest or GuestOptions(), [], []
    for volume in (each for each in app_vm.volumes if each.name in names):
        disk, further = _as_disk(volume, [each for each in guest.shared if each.volume == volume.name])
        volumes.append(disk)
        bound += further
    shared = tuple(each for each in guest.shared if each.volume not in names)
    return replace(
        spec,
        volumes=tuple(volumes),
        named_volumes=tuple(name for name in app_vm.named_volumes if name in names),
        guest=replace(guest, shared=shared, bound=(*bound, *(guest.bound or ())) or UNSET),
        copies=app_vm.copies if volumes else None,
        only_on=app_vm.only_on,
    )


def _as_disk(volume: VolumeSpec, mounts: Sequence[SharedMount]) -> tuple[VolumeSpec, list[BoundMount]]:
    """A disk is mounted once and whole, so any other mount of it becomes a bind mount."""
    hidden, is_read_only = hidden_path(volume.name), all(each.is_read_only for each in mounts)
    whole = [each.path for each in mounts if not each.subpath and each.is_read_only == is_read_only]
    path = whole[0] if whole and all(each.path != hidden for each in mounts) else hidden
    bound = [
        BoundMount(source=path, subpath=each.subpath, path=each.path, is_read_only=each.is_read_only)
        for each in mounts
        if each.path != path
    ]
    return replace(volume, path=path, is_read_only=is_read_only), bound


def _differences(container: VmSpec) -> Iterator[str]:
    yield f"it ran in {container.runs_in}, so it gets its volumes, but not its changes to the image's files"
    options = (container.guest and container.guest.container) or ContainerOptions()
    for other in sorted({options.network_of, options.pid_of, options.ipc_of} - {""}):
        yield f"it no longer shares a namespace with {other}"
