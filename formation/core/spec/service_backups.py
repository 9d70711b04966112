"""The backups of a container are the points of its app VM in which it appears. Pure.

Scripts and older clients expect each service to have a set with its own id and name, so the id of a present or deleted
container stands for these points. A name that a point gets through that id is stored as `SERVICE/NAME`, which lets every
service use the same names. A container's snapshot is such a point too, which is kept as long as the container refers to it.
While a container is alone in its app VM, that VM also takes a snapshot for it, which has the memory.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError
from formation.core.model.copies import BackupSet, PointRef, SavedContainer
from formation.core.model.workload.copied import hidden_path
from formation.core.model.workload.guest import BoundMount, GuestOptions, SharedMount
from formation.core.own_names import own_name
from formation.core.spec.containers import as_own_vm, mounted_volumes
from formation.core.spec.records import Snapshot, SnapshotWish, VmRecord, VmSpec, VolumeSpec

APP_BACKUP_NAME = re.compile(r"app-backup-([0-9]{1,14})")
"""The name that `app backup` gives a point, with the time in milliseconds. It belongs to no single service."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceBackups:
    """A container, and the set of its app VM."""

    vm_id: str
    name: str
    backups: BackupSet

    def in_point(self, number: int) -> SavedContainer | None:
        """Return the service as a point has it. Since then, its record may have been replaced or renamed."""
        saved = (each for each in reversed(self.backups.containers or ()) if each.is_in(number))
        return next((each for each in saved if each.vm_id == self.vm_id or each.name == self.name), None)

    def stored_name(self, name: str) -> str:
        """Return a point's name as the set stores it."""
        return name if not name or APP_BACKUP_NAME.fullmatch(name) else f"{self.name}/{name}"

    def shown_name(self, stored: str) -> str:
        """Return a point's name as this service knows it."""
        return stored.removeprefix(f"{self.name}/")


def naming_service(stored: str) -> str:
    """Return the service through which a point got its name; empty: the VM itself."""
    return stored.rpartition("/")[0]


def find_saved_service(sets: Iterable[BackupSet], vm_id: str) -> ServiceBackups | None:
    """Return the backups of the container with this id, if any point has it."""
    for backups in sets:
        for saved in reversed(backups.containers or ()):
            if saved.vm_id == vm_id:
                return ServiceBackups(vm_id=vm_id, name=saved.name, backups=backups)
    return None


def restored_volumes(container: VmSpec, siblings: Iterable[VmSpec]) -> frozenset[str]:
    """Return the volumes that a container's restore replaces: all but those that it only reads, and another one writes."""
    written_by_others = {name for each in siblings for name in _written_volumes(each)}
    return mounted_volumes(container) - (written_by_others - _written_volumes(container))


def private_volumes(container: VmSpec, siblings: Iterable[VmSpec]) -> frozenset[str]:
    """Return the volumes that no other container mounts. A service in a VM of its own has just these among its disks."""
    return mounted_volumes(container).difference(*map(mounted_volumes, siblings))


def has_other_data(app_vm: VmSpec, container: VmSpec, siblings: Iterable[VmSpec]) -> bool:
    """Whether an app VM has more volumes than a container's `private_volumes`, so that replacing its disks affects others."""
    return len(app_vm.volumes) > len(private_volumes(container, siblings))


def _written_volumes(spec: VmSpec) -> set[str]:
    guest = spec.guest or GuestOptions()
    return {mount.volume for mount in guest.shared if replace(guest, shared=(mount,)).writes_to_shared}


def memory_snapshot_name(container_id: str, request: SnapshotWish) -> str:
    """Return the name of the snapshot that an app VM takes for one of a container's."""
    return f"{container_id}-{request.revision}"


def saved_snapshots(container: VmRecord, app_vm: VmRecord) -> Iterator[Snapshot]:
    """Yield a container's snapshots as the status of a VM has them."""
    whole = {each.name: each for each in app_vm.status.snapshots}
    for request in sorted(container.spec.snapshots, key=lambda each: each.name):
        if request.saved:
            point = Snapshot(
                name=request.name, taken_ms=request.saved.taken_ms, size_bytes=request.saved.size_bytes, has_memory=False
            )
            yield replace(whole.get(memory_snapshot_name(container.vm_id, request), point), name=request.name)


def snapshot_point(container: VmSpec, name: str) -> PointRef:
    """Return the point that is a container's snapshot, or raise `NotFoundError`."""
    for each in container.snapshots:
        if each.name == name and each.saved:
            return PointRef(container.runs_in_id or "", each.saved.number)
    raise NotFoundError(f"{container.name} has no snapshot {name!r}", hint=f"formation vm snapshot list {container.name}")


def lone_spec(container: VmSpec, app_vm: VmSpec) -> VmSpec:
    """Return the spec of a VM that has as its own disks what a container mounts. Raises `ConflictError`."""
    spec, names = as_own_vm(container), mounted_volumes(container)
    if absent := names - {volume.name for volume in app_vm.volumes}:
        raise ConflictError(
            f"the point lacks volume {min(absent)} of {own_name(spec.name)}", hint=f"formation backup list {spec.name}"
        )
    guest, volumes, bound = spec.guest or GuestOptions(), [], []
    for volume in (each for each in app_vm.volumes if each.name in names):
        disk, further = _as_disk(volume, [each for each in guest.shared if each.volume == volume.name])
        volumes.append(disk)
        bound += further
    shared = tuple(each for each in guest.shared if each.volume not in names)
    return replace(
        spec,
        disk_gib=max(spec.disk_gib, app_vm.disk_gib),
        is_root_growing=spec.is_root_growing or app_vm.is_root_growing,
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
