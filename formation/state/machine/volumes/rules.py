"""The rules that change named volumes. Pure.

1. A volume is attached to at most one VM, of the same owner. Its name is then in that VM's `volumes` and `named_volumes`.
2. Until the volume is taken, only the node that has its data may hold that VM, and only once the last VM has released it.
3. Once it is taken, the data is one of the VM's disks, so the release is owed by the node that holds the VM at that time.
4. Only `volume.deleted` lets a node delete the file.
5. A growing volume stays one, in its record and in the spec of each VM, because its file is larger than its size.
6. A volume with data is attached only to VMs of the architecture that wrote it.

`check` raises errors with hints, for the node that accepts an intent. The same checks give the void reasons.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from formation.core.codec import sha256
from formation.core.errors import ConflictError, FormationError, NotFoundError, UsageError
from formation.core.event import (
    DiskReturned,
    Event,
    OwnershipTransferred,
    PointRecorded,
    RecordKind,
    VmRecovered,
    VmRecoveredFromPoint,
    VmSubmitted,
    VolumeAdded,
    VolumeRemoved,
)
from formation.core.event.volumes import (
    RestoredVolume,
    VolumeAttached,
    VolumeCreated,
    VolumeDeleted,
    VolumeDetached,
    VolumeEvent,
    VolumeKept,
    VolumePurged,
    VolumeRecovered,
    VolumeReleased,
    VolumeResized,
    VolumesRestored,
    VolumeTaken,
)
from formation.core.model.copies import BackupSet, Point, PointRef
from formation.core.model.guest_path import check_guest_path
from formation.core.model.restriction import check_only_on, is_within, permits
from formation.core.model.volume import Release, VolumeRecord, release_disk_id, volume_id_of
from formation.core.spec import Recovery, VmSpec, VolumeSpec, check_volumes
from formation.core.spec.architectures import architecture_of, running_architecture
from formation.releases import Capability
from formation.state.log.block import ValidatedOp
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.objects import ObjectState
from formation.state.machine.quota import Quotas
from formation.state.machine.specs.vm_changes import changed_spec, read_spec, write_spec
from formation.state.machine.volumes.records import Volumes
from formation.state.machine.writers import Writers

# A record with a restriction and all its releases.
CHARGE_BYTES = 4096
# Each recovery can add one. A node that lags further behind retains the file only if the VM still exists.
RELEASE_COUNT_MAX = 8


@dataclass(eq=False)
class VolumeRules:
    """Applies the events of named volumes, and follows the events of their VMs."""

    volumes: Volumes
    objects: ObjectTable
    quotas: Quotas
    writers: Writers
    time_ms: Callable[[], int]
    find_set: Callable[[str], BackupSet | None]
    """Returns a backup set by id."""
    stored_point: Callable[[PointRef], PointRef]
    """See `CopyRules.stored_point`."""
    change_vm: Callable[[ValidatedOp, VolumeAdded | VolumeRemoved], str]
    """Applies a change to the VM of an operation, and returns the void reason."""
    on_detach: Callable[[str, str], None]
    """Called with the ids of a VM and of a volume that was one of its disks."""
    has_level: Callable[[str], bool]
    discard_point: Callable[[PointRef], None]
    """See `CopyRules.discard`."""

    def point_of(self, volume: VolumeRecord) -> Point | None:
        """Return a volume's newest point, unless the owner has removed it or given its VM away."""
        backup_set = None if volume.point is None else self.find_set(volume.point.set_id)
        if volume.point is None or backup_set is None or backup_set.owner != volume.owner:
            return None
        return backup_set.point(volume.point.number)

    def pinned(self, set_id: str) -> Iterator[int]:
        """Yield the numbers of a set's points that volumes need, except the head for the volumes of the set's own VM."""
        backup_set = self.find_set(set_id)
        for volume in self.volumes.of_set(set_id):
            is_in_head = volume.vm_id == set_id and backup_set is not None and backup_set.head == volume.point
            if not is_in_head and (point := self.point_of(volume)) is not None:
                yield point.number

    # --- checks ---

    def void_reason(self, op: ValidatedOp) -> str:
        """Return why an account's operation would break these rules; empty if it would not."""
        assert op.event is not None
        try:
            self.check(op.event, op.object_id, op.account)
        except FormationError as exc:
            return exc.message
        return ""

    def check(self, event: Event, object_id: str, account: str) -> None:
        """Raise `FormationError` if an account's event would break these rules. Any event may be passed."""
        if isinstance(event, VolumeAdded):
            # Version 0.1.0 knows this event, and voids it for any other path.
            check_guest_path(event.volume.path, what=f"volume {event.volume.name}")
        match event:
            case VolumeCreated():
                check_volumes((VolumeSpec(name=event.name, size_gib=event.size_gib, path=f"/mnt/{event.name}"),))
                self._check_name_is_free(account, event.name)
            case VolumeResized():
                volume = self._find(event.volume_id, account)
                self._check_detached(volume)
                _check_size(volume, event.size_gib)
            case VolumeDeleted():
                self._check_detached(self._find(event.volume_id, account))
            case VolumeRecovered():
                self._check_recovery(self._find(event.volume_id, account), event.node_id)
            case VolumesRestored():
                for restored in event.volumes:
                    self._check_restore(restored, account)
            case VmRecoveredFromPoint(only_volumes=tuple() as names) if (found := self._vm(object_id)) is not None:
                _check_return(names, event.node_id, *found)
            case VmSubmitted() if event.named_volumes:
                self._check_attachments(event.spec, event.named_volumes, owner=account, vm_node="")
            case VolumeAttached() | VolumeDetached() | VolumeKept() if (found := self._vm(object_id)) is not None:
                self._check_vm_event(event, object_id, *found)
            case _ if volumes := self.volumes.of_vm(object_id):
                self._check_other_event(event, object_id, account, volumes)

    def _check_vm_event(
        self, event: VolumeAttached | VolumeDetached | VolumeKept, vm_id: str, cell: ObjectState, spec: VmSpec
    ) -> None:
        if isinstance(event, VolumeAttached):
            self._check_released(vm_id, spec, event.volume.name)
            name, after = event.volume.name, replace(spec, volumes=(*spec.volumes, event.volume))
            self._check_attachments(after, (name,), owner=cell.owner, vm_node=_node_of(cell, spec))
            changed_spec(spec, VolumeAdded(volume=event.volume))
            if cell.placed is not None and (release := self._find_named(cell.owner, name).release) is not None:
                raise ConflictError(self._describe_release(name, release), hint=f"formation volume show {name}")
        elif event.name not in {volume.name for volume in spec.volumes}:
            raise NotFoundError(f"{spec.name} has no volume {event.name!r}", hint=f"formation vm volume list {spec.name}")
        elif isinstance(event, VolumeKept):
            _check_not_replica(spec)
            self._check_name_is_free(cell.owner, event.name)
        elif event.name not in spec.named_volumes:
            raise ConflictError(
                f"volume {event.name} belongs to {spec.name}, and cannot exist without it",
                hint=f"make it a named volume first: formation volume keep {spec.name} {event.name}",
            )

    def _check_other_event(self, event: Event, vm_id: str, account: str, volumes: tuple[VolumeRecord, ...]) -> None:
        if (found := self._vm(vm_id)) is None:
            return
        cell, spec = found
        if isinstance(event, VolumeAdded):
            self._check_released(vm_id, spec, event.volume.name)
        elif isinstance(event, VolumeRemoved) and event.name in spec.named_volumes:
            raise ConflictError(
                f"{event.name} is a named volume, which is deleted only once it is detached",
                hint=f"formation volume detach {event.name}, then formation volume remove {event.name}",
            )
        elif isinstance(event, OwnershipTransferred) and event.to != cell.owner and event.to:
            raise ConflictError(
                f"{spec.name} uses the named volume {volumes[0].name}, which stays with its owner",
                hint=f"{'detach' if account == cell.owner else 'its owner must detach'} it first: "
                f"formation volume detach {volumes[0].name}",
            )
        elif isinstance(event, VmRecovered | VmRecoveredFromPoint) and event.node_id:
            for volume in volumes:
                if volume.vm_id == vm_id and not (volume.taken_ms or volume.is_returning):
                    self._check_same_node(volume, spec, event.node_id)

    def _check_attachments(self, spec: VmSpec, names: Collection[str], *, owner: str, vm_node: str) -> None:
        """Check that a VM with this spec may get these volumes. `vm_node` is empty if the VM may be placed anywhere."""
        _check_not_replica(spec)
        sizes = {volume.name: volume.size_gib for volume in spec.volumes}
        for volume in (self._find_named(owner, name) for name in names):
            self._check_detached(volume)
            _check_size(volume, sizes[volume.name])
            if volume.is_lost:
                raise ConflictError(
                    f"no node has the data of volume {volume.name}", hint=f"formation volume recover {volume.name}"
                )
            _check_architecture(volume, spec)
            if not is_within(spec.only_on, volume.only_on):
                flags = " ".join(f"--only-on {self._node_name(node_id)}" for node_id in volume.only_on)
                raise ConflictError(
                    f"volume {volume.name} was last used by a restricted VM, and {spec.name} may run on other nodes",
                    hint=f"restrict it to the same nodes, or to some of them: {flags}",
                )
            if volume.node_id and not permits(spec.only_on, volume.node_id):
                node = self._node_name(volume.node_id)
                raise ConflictError(
                    f"volume {volume.name} is on {node}, where {spec.name} may not run", hint=f"add --only-on {node}"
                )
            if vm_node:
                self._check_same_node(volume, spec, vm_node)
        waiting = (self.volumes.named(owner, name) for name in dict.fromkeys((*spec.named_volumes, *names)))
        stored = {one.node_id: one.name for one in waiting if one is not None and one.node_id and not one.taken_ms}
        if len(stored) > 1:
            (node_id, name), (other_id, other) = list(stored.items())[:2]
            raise ConflictError(
                f"volume {name} is on {self._node_name(node_id)}, but volume {other} is on {self._node_name(other_id)}",
                hint=f"start the VM with {name} only, run formation vm migrate {spec.name} --to "
                f"{self._node_name(other_id)}, and then attach {other}",
            )

    def _check_same_node(self, volume: VolumeRecord, spec: VmSpec, node_id: str) -> None:
        if volume.node_id not in ("", node_id):
            node = self._node_name(volume.node_id)
            raise ConflictError(
                f"volume {volume.name} is on {node}, and {spec.name} would use it on {self._node_name(node_id)}",
                hint=f"move the VM there: formation vm migrate {spec.name} --to {node}; if {node} is lost: "
                f"formation volume recover {volume.name} --to {self._node_name(node_id)}",
            )

    def _check_released(self, vm_id: str, spec: VmSpec, name: str) -> None:
        """Reject a volume whose file would take the place of one that the VM has not released."""
        for volume in self.volumes.of_vm(vm_id):
            if volume.name == name and any(release.vm_id == vm_id for release in volume.releases):
                raise ConflictError(
                    f"{spec.name} has not released the previous volume {name} yet", hint=f"formation vm show {spec.name}"
                )

    def _check_recovery(self, volume: VolumeRecord, node_id: str) -> None:
        if not node_id:
            return
        if volume.taken_ms:
            name = self._vm_name(volume.vm_id)
            raise ConflictError(f"volume {volume.name} is one of the disks of {name}", hint=f"formation vm recover {name}")
        if self.point_of(volume) is None:
            raise NotFoundError(
                f"volume {volume.name} has no copy",
                hint=f"wait for its node, or give up its data: formation volume recover {volume.name} --empty",
            )
        self._check_node(volume, node_id)

    def _check_restore(self, restored: RestoredVolume, owner: str) -> None:
        name, point = restored.name, restored.point
        check_volumes((VolumeSpec(name=name, size_gib=restored.size_gib, path=f"/mnt/{name}"),))
        check_only_on(restored.only_on)
        if (volume := self.volumes.named(owner, name)) is not None:
            self._check_detached(volume)
        if (point is None) != bool(restored.disk_id):
            raise UsageError(f"volume {name} needs either a point or a retained disk", hint="use formation app restore")
        if point is not None:
            source = self.find_set(self.stored_point(point).set_id)
            if source is None or source.owner != owner or source.point(point.number) is None:
                raise NotFoundError(f"the account has no such point for volume {name}", hint="formation backup list")
        self._check_node(restored, restored.node_id)

    def _check_node(self, volume: VolumeRecord | RestoredVolume, node_id: str) -> None:
        if self.objects.find(RecordKind.NODE.value, node_id) is None or not self.writers.may_hold(node_id):
            raise NotFoundError(f"{node_id[:64]} is not a member of the cluster", hint="formation node list")
        if not permits(volume.only_on, node_id):
            raise ConflictError(
                f"volume {volume.name} is restricted to other nodes than {self._node_name(node_id)}",
                hint=f"formation volume show {volume.name}",
            )

    def _check_detached(self, volume: VolumeRecord) -> None:
        if volume.vm_id:
            raise ConflictError(
                f"volume {volume.name} is attached to {self._vm_name(volume.vm_id)}",
                hint=f"formation volume detach {volume.name}",
            )

    def _check_name_is_free(self, owner: str, name: str) -> None:
        if self.volumes.named(owner, name) is not None:
            raise ConflictError(f"a volume named {name!r} already exists", hint=f"formation volume show {name}")

    def void_holder(self, vm_id: str, node_id: str, is_transfer: bool = False) -> str:
        """Return why a VM's volumes keep this node from getting its placement; empty if they do not."""
        for volume in self.volumes.of_vm(vm_id):
            release, is_waiting = volume.release, volume.vm_id == vm_id and not volume.taken_ms
            if is_waiting and volume.node_id not in ("", node_id) and (is_transfer or not volume.is_returning):
                return f"volume {volume.name} is on {self._node_name(volume.node_id)}"
            # A migrated guest could keep writing to a volume that it has not released.
            if release is not None and (is_waiting or (is_transfer and release.vm_id == vm_id)):
                return self._describe_release(volume.name, release)
        return ""

    # --- events of volumes ---

    def apply(self, op: ValidatedOp, event: VolumeEvent) -> str:
        """Apply an event that `void_reason` has passed, and return the void reason."""
        match event:
            case VolumeCreated():
                return self._create(op, op.account, event.name, event.size_gib, is_growing=event.is_growing)
            case VolumesRestored():
                return self._restore(op, event.volumes)
            case VolumeAttached() | VolumeDetached() | VolumeKept():
                found = self._vm(op.object_id)
                return "no such vm" if found is None else self._apply_to_vm(op, event, *found)
            case VolumeTaken() | VolumeReleased() | VolumePurged():
                volume = self.volumes.records.get(event.volume_id)
                return "no such volume" if volume is None else self._apply_report(op, event, volume)
            case VolumeResized():
                volume = self.volumes.records[event.volume_id]
                self.volumes.put(replace(volume, size_gib=event.size_gib, is_growing=event.is_growing or volume.is_growing))
            case VolumeDeleted():
                self._put_or_forget(replace(self._leave_point(self.volumes.records[event.volume_id]), is_removed=True))
            case VolumeRecovered():
                volume = replace(self.volumes.records[event.volume_id], node_id=event.node_id, used_mib=0, written_ms=0)
                if event.node_id:
                    self.volumes.put(replace(volume, disk_id=release_disk_id(volume.volume_id, op.stamp)))
                else:
                    self.volumes.put(replace(volume, disk_id="", point=None, only_on=()))
        return ""

    def _restore(self, op: ValidatedOp, volumes: tuple[RestoredVolume, ...]) -> str:
        owner, now_ms = op.account, self.time_ms()
        missing = (each.name for each in volumes if self.volumes.named(owner, each.name) is None)
        new_ids = {name: volume_id_of(sha256(op.digest + name.encode())) for name in missing}
        if len({each for each in new_ids.values() if each not in self.volumes.records}) < len(new_ids):
            return "the volume's id is in use"
        if void := self.quotas.charge(owner, objects=len(new_ids), size_bytes=len(new_ids) * CHARGE_BYTES):
            return void
        for name, volume_id in new_ids.items():
            self.volumes.put(VolumeRecord(volume_id=volume_id, owner=owner, name=name, size_gib=1, created_ms=now_ms))
        for restored in volumes:
            volume = self._find_named(owner, restored.name)
            changes = msgspec.structs.asdict(restored) | {
                "point": restored.point and self.stored_point(restored.point),
                "size_gib": max(restored.size_gib, volume.size_gib),
                "is_growing": restored.is_growing or volume.is_growing,
                "disk_id": restored.disk_id or release_disk_id(volume.volume_id, op.stamp),
                "written_ms": max(1, now_ms) if restored.disk_id else 0,
            }
            self.volumes.put(replace(volume, **changes))
        return ""

    def return_to_point(self, op: ValidatedOp, names: Collection[str], point: PointRef | None) -> None:
        """Let an app VM release the files of some volumes, which are retained, and take them again from a checked point.

        Without a point, they must be named ones, and become empty.
        """
        found = self._vm(op.object_id)
        assert found is not None
        cell, spec = found
        for name in sorted(set(names).intersection(spec.named_volumes)):
            self._detach(op, self._find_named(cell.owner, name), cell, spec)
            volume = self._find_named(cell.owner, name)
            # No file has this id, so the node uses the point.
            disk_id = release_disk_id(f"{volume.volume_id}/point", op.stamp) if point else ""
            place = {"vm_id": op.object_id, "node_id": _node_of(cell, spec), "disk_id": disk_id}
            self.volumes.put(replace(volume, **place, is_returning=True, point=point, used_mib=0, written_ms=0))
        unnamed = (spec.returning or {}) | {name: point for name in sorted(names) if point and name not in spec.named_volumes}
        write_spec(
            cell.fields[""], spec, replace(spec, revision=spec.revision + 1, returning=unnamed or msgspec.UNSET), op.stamp
        )
        self.objects.touch(VM, op.object_id, cell)

    def _create(self, op: ValidatedOp, owner: str, name: str, size_gib: int, **more: Any) -> str:
        volume_id = volume_id_of(op.digest)
        if volume_id in self.volumes.records:
            return "the volume's id is in use"
        void = self.quotas.charge(owner, objects=1, size_bytes=CHARGE_BYTES)
        if not void:
            self.volumes.put(
                VolumeRecord(volume_id=volume_id, owner=owner, name=name, size_gib=size_gib, created_ms=self.time_ms(), **more)
            )
        return void

    def _apply_to_vm(
        self, op: ValidatedOp, event: VolumeAttached | VolumeDetached | VolumeKept, cell: ObjectState, spec: VmSpec
    ) -> str:
        vm_id = op.object_id
        if isinstance(event, VolumeDetached):
            self._name_volumes(op, cell, tuple(name for name in spec.named_volumes if name != event.name))
            if void := self.change_vm(op, VolumeRemoved(name=event.name)):
                self._name_volumes(op, cell, spec.named_volumes)
                return void
            self._detach(op, self._find_named(cell.owner, event.name), cell, spec)
            return ""
        if isinstance(event, VolumeAttached):
            name, void = event.volume.name, self.change_vm(op, VolumeAdded(volume=event.volume))
        else:
            name, size_gib = event.name, next(volume.size_gib for volume in spec.volumes if volume.name == event.name)
            node_id, point = _node_of(cell, spec), self._head_with(vm_id, name)
            # Any later point of this VM that has a disk of this name has the volume.
            taken = {"vm_id": vm_id, "taken_ms": 1, "node_id": node_id, "point": point, "architecture": spec.architecture}
            void = self._create(op, cell.owner, name, size_gib, **taken)
        if not void:
            self._name_volumes(op, cell, (*spec.named_volumes, name))
            self.follow_spec(op)
        return void

    def _head_with(self, vm_id: str, name: str) -> PointRef | None:
        backup_set = self.find_set(vm_id)
        if backup_set is None or name not in backup_set.newest_disks:
            return None
        return backup_set.head if backup_set.head == PointRef(vm_id, backup_set.last_number) else None

    def _apply_report(self, op: ValidatedOp, event: VolumeTaken | VolumeReleased | VolumePurged, volume: VolumeRecord) -> str:
        if isinstance(event, VolumePurged):
            if not volume.is_removed or volume.node_id != op.node_id or volume.release is not None:
                return "the volume is not removed, or not on this node"
            self._put_or_forget(replace(volume, node_id=""))
        elif isinstance(event, VolumeTaken):
            found = self._vm(op.object_id)
            if found is None or found[0].placed is None or found[0].placed[0] != op.node_id:
                return "not the holder of the placement"
            if (volume.vm_id, volume.disk_id, volume.taken_ms) != (op.object_id, event.disk_id, 0) or volume.is_lost:
                return "the volume has changed"
            if void := self.void_holder(op.object_id, op.node_id):
                return void
            taken = replace(volume, taken_ms=event.taken_ms, node_id=op.node_id, is_returning=msgspec.UNSET)
            self.volumes.put(replace(taken, architecture=found[1].architecture))
        else:
            release = next((one for one in volume.releases if (one.node_id, one.disk_id) == (op.node_id, event.disk_id)), None)
            if release is None:
                return "this node owes no such release"
            volume = replace(volume, releases=tuple(one for one in volume.releases if one is not release))
            if release.disk_id == volume.disk_id and event.written_ms:
                volume = replace(volume, used_mib=event.used_mib, written_ms=event.written_ms)
            elif release.disk_id == volume.disk_id:
                is_blank = not release.previous_disk_id and volume.point is None
                volume = replace(volume, node_id="", disk_id="" if is_blank else volume.disk_id)
            self._put_or_forget(volume)
        return ""

    def _put_or_forget(self, volume: VolumeRecord) -> None:
        """Store a record, or drop it if it is removed and no member still has something to do for it."""
        node_ids = filter(None, (volume.node_id, *(release.node_id for release in volume.releases)))
        if volume.is_removed and not any(map(self.writers.may_hold, node_ids)):
            self.volumes.drop(volume.volume_id)
            self.quotas.refund(volume.owner, objects=1, size_bytes=CHARGE_BYTES)
        else:
            self.volumes.put(volume)

    def sweep(self) -> None:
        """Drop the removed volumes whose nodes have left the cluster."""
        for volume in [volume for volume in self.volumes.records.values() if volume.is_removed]:
            self._put_or_forget(volume)

    # --- events of VMs ---

    def follow_spec(self, op: ValidatedOp) -> None:
        """Attach the volumes that a VM's spec names, and record their sizes. Call it after a checked creation or change."""
        if (found := self._vm(vm_id := op.object_id)) is None:
            return
        cell, spec = found
        mounts = list(spec.volumes)
        for index, wanted in enumerate(spec.volumes):
            if wanted.name in spec.named_volumes:
                volume = self._find_named(cell.owner, wanted.name)
                mounts[index] = replace(wanted, is_growing=volume.is_growing or wanted.is_growing)
                if (
                    after := replace(volume, vm_id=vm_id, size_gib=wanted.size_gib, is_growing=mounts[index].is_growing)
                ) != volume:
                    self.volumes.put(after)
        if tuple(mounts) != spec.volumes:
            write_spec(cell.fields[""], spec, replace(spec, volumes=tuple(mounts)), op.stamp)
            self.objects.touch(VM, vm_id, cell)

    def follow_deletion(self, op: ValidatedOp) -> None:
        """Detach the volumes of a VM that is about to be deleted."""
        for volume in self.volumes.of_vm(op.object_id):
            cell = self.objects.find(VM, op.object_id)
            if volume.vm_id == op.object_id and cell is not None:
                self._detach(op, volume, cell, read_spec(cell.fields[""]))

    def follow_point(self, ref: PointRef, point: PointRecorded) -> None:
        """Refer to a VM's new point from the volumes that it contains."""
        for volume in self.volumes.of_vm(ref.set_id):
            is_in_use = volume.vm_id == ref.set_id and 0 < volume.taken_ms <= point.taken_ms
            is_leaving = volume.release is not None and volume.release.vm_id == ref.set_id and not volume.is_removed
            if volume.name in point.all_disks and (is_in_use or is_leaving):
                self.volumes.put(replace(self._leave_point(volume), point=ref))

    def follow_return(self, vm_id: str, event: DiskReturned) -> None:
        """Let a clone's volume that has its file leave the original's point to that VM's retention."""
        for volume in self.volumes.of_vm(vm_id):
            if volume.source_name and (volume.vm_id, volume.name, volume.point) == (vm_id, event.name, event.point):
                self._leave_point(volume)

    def _leave_point(self, volume: VolumeRecord) -> VolumeRecord:
        """Store and return a volume's record without its point."""
        after = replace(volume, point=None, source_name=msgspec.UNSET, discards_point=msgspec.UNSET)
        self.volumes.put(after)
        if volume.discards_point and volume.point is not None and self.point_of(volume) is not None:
            self.discard_point(volume.point)
        return after

    def follow_repeat(self, before: PointRef, after: PointRef) -> None:
        """Refer to a new point from the volumes that refer to an earlier one with the same content."""
        for volume in [volume for volume in self.volumes.of_set(before.set_id) if volume.point == before]:
            self.volumes.put(replace(volume, point=after))

    def _detach(self, op: ValidatedOp, volume: VolumeRecord, cell: ObjectState, spec: VmSpec) -> None:
        detached = replace(volume, vm_id="", taken_ms=0, is_returning=msgspec.UNSET)
        if volume.taken_ms:
            self.on_detach(op.object_id, volume.volume_id)
        if not volume.taken_ms or (cell.placed is None and spec.recovery is None):
            self.volumes.put(detached)
            return
        disk_id, node_id = release_disk_id(volume.volume_id, op.stamp), "" if cell.placed is None else cell.placed[0]
        releases, recovery = volume.releases, spec.recovery
        # If the VM has moved, a missing file does not mean that the volume was never written.
        previous = volume.disk_id or ("" if node_id == volume.node_id else disk_id)
        # The VM may not have carried out its recovery. Then the release or the volume's next VM does.
        is_lasting = self.has_level(Capability.LASTING_SOURCE.since)
        if is_lasting and recovery is not None and recovery.disk_id and node_id in ("", recovery.node_id):
            node_id, previous = recovery.node_id, recovery.disk_id
        if node_id:
            releases += (Release(node_id=node_id, vm_id=op.object_id, disk_id=disk_id, previous_disk_id=previous),)
        if recovery is not None and (is_lasting or not node_id) and (point := self._chosen_point(volume, recovery)):
            detached, node_id = replace(detached, point=point), node_id or recovery.node_id
        changes = {"releases": releases[-RELEASE_COUNT_MAX:], "only_on": spec.only_on, "used_mib": 0, "written_ms": 0}
        self.volumes.put(replace(detached, node_id=node_id, disk_id=disk_id, **changes))

    def _chosen_point(self, volume: VolumeRecord, recovery: Recovery) -> PointRef | None:
        """Return the point from which a volume's VM is to be recovered, if it belongs to the volume's history."""
        own = self.find_set(volume.vm_id)
        if own is None or own.head is None or not recovery.node_id or not self.has_level(Capability.LASTING_RECOVERY.since):
            return None
        source = self.find_set(own.head.set_id)
        if source is None or source.owner != volume.owner or (point := source.point(own.head.number)) is None:
            return None
        if source.set_id == own.set_id:
            return own.head if volume.taken_ms <= point.taken_ms else None
        return own.head if point.number <= (source.former_volumes or {}).get(volume.volume_id, 0) else None

    # --- lookups ---

    def _name_volumes(self, op: ValidatedOp, cell: ObjectState, names: tuple[str, ...]) -> None:
        spec = read_spec(cell.fields[""])
        write_spec(cell.fields[""], spec, replace(spec, named_volumes=names), op.stamp)
        self.objects.touch(VM, op.object_id, cell)

    def _vm(self, vm_id: str) -> tuple[ObjectState, VmSpec] | None:
        cell = self.objects.find(VM, vm_id)
        return None if cell is None or cell.is_deleted or "" not in cell.fields else (cell, read_spec(cell.fields[""]))

    def _find(self, volume_id: str, owner: str) -> VolumeRecord:
        volume = self.volumes.records.get(volume_id)
        if volume is None or volume.owner != owner or volume.is_removed:
            raise NotFoundError(f"the account has no volume {volume_id}", hint="formation volume list")
        return volume

    def _find_named(self, owner: str, name: str) -> VolumeRecord:
        if (volume := self.volumes.named(owner, name)) is None:
            raise NotFoundError(f"there is no volume named {name!r}", hint=f"formation volume create {name} 10GiB")
        return volume

    def _describe_release(self, name: str, release: Release) -> str:
        return f"{self._vm_name(release.vm_id)} on {self._node_name(release.node_id)} has not released volume {name} yet"

    def _vm_name(self, vm_id: str) -> str:
        return self._name_of(VM, vm_id)

    def _node_name(self, node_id: str) -> str:
        return self._name_of(RecordKind.NODE.value, node_id)

    def _name_of(self, record: str, object_id: str) -> str:
        cell = self.objects.find(record, object_id)
        own = None if cell is None else cell.fields.get("")
        return object_id if own is None else str(own.read()["name"])


def _node_of(cell: ObjectState, spec: VmSpec) -> str:
    """Return the node to which a VM is bound; empty if it may be placed anywhere."""
    if cell.placed is not None:
        return cell.placed[0]
    return "" if spec.recovery is None else spec.recovery.node_id


def _check_return(names: Collection[str], node_id: str, cell: ObjectState, spec: VmSpec) -> None:
    hint = f"restore all of its disks: formation backup restore {spec.name}"
    if not spec.is_app_vm or cell.placed is None or node_id not in ("", cell.placed[0]):
        raise ConflictError("single volumes can only be restored in an app VM, on its present node", hint=hint)
    if others := set(names).difference(volume.name for volume in spec.volumes):
        raise NotFoundError(f"{spec.name} has no volume {min(others)!r}", hint=f"formation vm volume list {spec.name}")


def _check_size(volume: VolumeRecord, size_gib: int) -> None:
    if size_gib < volume.size_gib:
        raise ConflictError(
            f"volume {volume.name} has {volume.size_gib}GiB, and disks do not shrink", hint="give a larger size"
        )


def _check_architecture(volume: VolumeRecord, spec: VmSpec) -> None:
    if not volume.is_given_up and (wrote := architecture_of(volume)) != (runs := running_architecture(spec)):
        raise ConflictError(
            f"volume {volume.name} was written on {wrote}, and {spec.name} is {runs}; a database's files may not be portable",
            hint=f"use an image for linux/{wrote}, or fill a new volume from a dump or with formation volume export and import",
        )


def _check_not_replica(spec: VmSpec) -> None:
    if spec.scaling is not None:
        raise UsageError(
            "a replica cannot use a named volume, because only one VM at a time can",
            hint="give each replica a volume of its own: --volume NAME=SIZE",
        )
