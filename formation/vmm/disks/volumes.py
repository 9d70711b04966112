"""Moves the files of named volumes between the VMs on this node and its retained sets.

A detached volume is a retained set with one file, so it is measured, charged and exported like any other. The replicated state
says what is owed: a release, a take or a deletion. Each is one rename, and is repeated after a crash until the state has
its report. A file that is in the way is retained, never overwritten and never taken for the volume.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, FormationError, NotFoundError, QuorumError, UnavailableError
from formation.core.event import DiskReturned, Event
from formation.core.event.volumes import VolumePurged, VolumeReleased, VolumeTaken
from formation.core.failover import is_declined
from formation.core.files.atomic_write import disk_errors
from formation.core.ids import NodeId
from formation.core.intent import TIME_MS_MAX
from formation.core.model.copies import PointRef
from formation.core.model.restriction import is_within
from formation.core.model.volume import Release, VolumeRecord
from formation.core.spec import DISK_GIB_MAX, VmRecord
from formation.core.units import MIB
from formation.state.change_feed import Level
from formation.vmm.dependencies import State
from formation.vmm.devices.hotplug import unmount_volume
from formation.vmm.disks.live_restore.service import LiveRestores
from formation.vmm.disks.mirrors.notes import MirrorNotes
from formation.vmm.disks.retained import UNKNOWN_VM, Origin, describe, disk_id_of
from formation.vmm.disks.retention import NOT_IN_SPEC, Retention
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import remove_tree

log = structlog.get_logger(__name__)

RESTORING_FOLDER = "restoring-volumes"
LEFT_BY_VOLUME = "an earlier file of a named volume"
IN_THE_WAY = "a named volume of the same name was attached"
RESTORED = "its service was restored"
# The loop is also woken by each release, so this only paces retries and removals.
SWEEP_S = 2.0
# With a quorum a report is final within a second.
REPORT_TIMEOUT_S = 15.0
# The volume is unmounted meanwhile, and the next VM waits for it. The changes of one copy interval take seconds.
LAST_POINT_TIMEOUT_S = 45.0


@dataclass(eq=False, repr=False, kw_only=True)
class NamedVolumes:
    """The files of named volumes on this node."""

    node_id: NodeId
    state: State
    hypervisor: Hypervisor
    retention: Retention
    data_dir: Path
    clock: Clock
    live: LiveRestores
    mirror_notes: MirrorNotes
    uses_disks: Callable[[str], bool]
    """Whether a VM has, or is about to get, a process on this node."""
    restore: Callable[[VmRecord, PointRef, Path, str], Awaitable[None]]
    """Writes one disk of a point into a directory, for a VM."""
    copy_now: Callable[[str], Awaitable[None]]
    """Takes a point of a VM, if it has copies."""
    copy_restored: Callable[[str], Awaitable[None]]
    """See `Copier.copy_restored`."""
    on_changed: Callable[[], Awaitable[None]]
    """Called after a retained set was added or removed."""

    def __post_init__(self) -> None:
        self._restoring = self.data_dir / RESTORING_FOLDER
        self._lock = trio.Lock()
        self._woken = trio.Event()
        self._released: dict[str, bool] = {}
        """By disk id, the releases that are done but not reported, and whether the file was still to be restored here."""

    async def run(self) -> None:
        """Release the volumes of VMs without a process, report releases and delete removed volumes, until cancelled."""
        while True:
            self._woken = trio.Event()
            volumes = self.state.view.volumes()
            owed = {release.disk_id for volume in volumes for release in volume.releases}
            self._released = {disk_id: is_unrestored for disk_id, is_unrestored in self._released.items() if disk_id in owed}
            for volume in volumes:
                try:
                    await self._settle(volume)
                except FormationError as exc:
                    log.warning("volume.not_settled", volume_id=volume.volume_id, error=exc.message)
            with trio.move_on_after(SWEEP_S):
                await self._woken.wait()

    async def _settle(self, volume: VolumeRecord) -> None:
        for release in (release for release in volume.releases if release.node_id == self.node_id):
            if not self.uses_disks(release.vm_id):
                await self._release(volume, release)
            if release.disk_id in self._released:
                await self._report(await trio.to_thread.run_sync(self._describe, volume, release), volume.owner)
        placement = self.state.view.claim(volume.vm_id) if volume.source_name and volume.taken_ms else None
        if placement is not None and placement.node_id == self.node_id and volume.name in self.hypervisor.volumes(volume.vm_id):
            await self._give_back_point(volume)
        if volume.is_removed and volume.node_id == self.node_id and volume.release is None:
            if self._is_own(volume.disk_id, volume):
                await self._vacate(volume.disk_id, volume)
                await self.on_changed()
                log.info("volume.deleted", volume_id=volume.volume_id)
            await self._report(VolumePurged(volume_id=volume.volume_id), volume.owner)

    # --- releasing ---

    async def release(self, vm_id: str, vm: BootedVm | None = None) -> str:
        """Release the volumes that a VM no longer has, and return why some remain in use; empty if none does.

        Raises:
          HostError: the VM has no process, and a file cannot be moved.
        """
        rest = []
        for volume, release in self.retention.releases_of(vm_id):
            try:
                if vm is not None and volume.name in self.hypervisor.volumes(vm_id):
                    await unmount_volume(vm, volume.name)
                    # A failover must not bring back the data that a restore is replacing.
                    if not volume.is_removed and volume.vm_id != vm_id:
                        await self._take_last_point(vm_id)
                    await vm.remove_disk(volume.name)
                await self._release(volume, release)
            except FormationError as exc:
                if vm is None:
                    raise
                rest.append(f"volume {volume.name} will be detached ({exc.message})")
        return "; ".join(rest)

    async def _take_last_point(self, vm_id: str) -> None:
        with trio.move_on_after(LAST_POINT_TIMEOUT_S):
            try:
                await self.copy_now(vm_id)
            except FormationError as exc:
                log.warning("volume.last_point_failed", vm_id=vm_id, error=exc.message)

    async def _release(self, volume: VolumeRecord, release: Release) -> None:
        async with self._lock:
            if release.disk_id in self._released:
                return
            # The caller's record may be old, and the file may since have become another volume's.
            if all(release != owed for _, owed in self.retention.releases_of(release.vm_id)):
                return
            origin = Origin(
                name=volume.name, owner=volume.owner, only_on=volume.only_on, reason=LEFT_BY_VOLUME, volume_id=volume.volume_id
            )
            await self.mirror_notes.note(volume, "released", release.disk_id)
            is_unrestored = self._awaits_restore(volume, release.vm_id)
            if not self._has_file(release.disk_id, volume):
                if volume.name in self.hypervisor.volumes(release.vm_id):
                    await self._move_out(release.vm_id, volume.name, release.disk_id, origin)
                elif self._has_file(release.previous_disk_id, volume):
                    target = await self.retention.open_set(release.disk_id, origin) / disk_file(volume.name)
                    await trio.to_thread.run_sync(self.retention.folders.move_file, release.previous_disk_id, target)
                    await self._vacate(release.previous_disk_id, volume)
                elif volume.point is None and volume.name in self.retention.catalog.get(release.vm_id).created:
                    # The file is lost. The empty set records that, and is where the operator can put it back.
                    await self.retention.open_set(release.disk_id, origin)
            await self.retention.forget_disk(release.vm_id, volume.name)
            self._released[release.disk_id] = is_unrestored
        await self.on_changed()
        self._woken.set()

    def _awaits_restore(self, volume: VolumeRecord, vm_id: str) -> bool:
        """Whether a VM has no disks here, and would have got the volume from the point that its next VM can use too."""
        backup_set = self.state.view.backup_set(vm_id)
        is_head = backup_set is not None and volume.point is not None and backup_set.head == volume.point
        return is_head and not self.retention.has_disks(vm_id)

    async def _move_out(self, vm_id: str, name: str, disk_id: str, origin: Origin) -> None:
        with trio.CancelScope(shield=True):
            folder = await self.retention.open_set(disk_id, origin)
            await self.hypervisor.move_volume_out(vm_id, name, folder / disk_file(name))
        log.info("volume.moved_out", vm_id=vm_id, volume=name, disk_id=disk_id)

    def _describe(self, volume: VolumeRecord, release: Release) -> VolumeReleased:
        report = partial(VolumeReleased, volume_id=volume.volume_id, disk_id=release.disk_id)
        if not self._has_file(release.disk_id, volume):
            # Without a write, the state would take the volume for a lost one, or for a new one if it has no point either.
            has_lost_file = volume.point is None and release.disk_id in self.retention.origins
            return report(used_mib=0, written_ms=int(has_lost_file or self._released.get(release.disk_id, False)))
        path = self._path(release.disk_id, volume.name)
        with disk_errors(path):
            found = describe(release.disk_id, Origin(), (path,))
        used_mib = min(-(-found.size_bytes // MIB), DISK_GIB_MAX * 1024)
        return report(used_mib=used_mib, written_ms=min(max(1, found.written_ms), TIME_MS_MAX))

    # --- taking ---

    async def take(self, record: VmRecord, name: str, vm: BootedVm | None = None) -> None:
        """Make a named volume one of the VM's disks. Afterwards its file exists, unless it is to be created empty.

        Raises:
          FormationError: the volume's data is not available, so the guest must not get a disk of this name.
        """
        vm_id, volume = record.vm_id, self._attached(record, name)
        if not volume.taken_ms:
            await self._finish_release(vm_id, name)
            self._check_takable(record, volume)
            # A recovered cluster may not know that the VM has taken the volume.
            was_taken = self.retention.catalog.get(vm_id).created.get(name) == volume.volume_id
            if not was_taken or self._has_file(volume.disk_id, volume):
                await self._note_if_restored(volume)
                await self.retention.forget_disk(vm_id, name)
                if name in self.hypervisor.volumes(vm_id):
                    await self._set_aside(record, name, vm, reason=IN_THE_WAY)
            taken_ms = max(1, self.clock.now_ns() // NS_PER_MS)
            await self._report(VolumeTaken(volume_id=volume.volume_id, disk_id=volume.disk_id, taken_ms=taken_ms), vm_id)
            volume = self._attached(record, name)
        if name not in self.hypervisor.volumes(vm_id):
            await self._bring_file(record, volume)
        await self._give_back_point(volume)

    async def _note_if_restored(self, volume: VolumeRecord) -> None:
        """The disk of a VM that the cluster has forgotten is no restore: a mirror there is not newer than its folders."""
        origin = self.retention.origins.get(volume.disk_id)
        if self.mirror_notes.is_other_content(volume) and not (origin is not None and origin.vm_id):
            await self.mirror_notes.note(volume, "restored")

    async def _give_back_point(self, volume: VolumeRecord) -> None:
        """Let the original's point expire once a clone's volume has all of its data."""
        path = self.data_dir / volume.vm_id / disk_file(volume.name)
        if volume.source_name and volume.point is not None and self.live.progress((path,)) is None:
            await self._report(DiskReturned(name=volume.name, point=volume.point), volume.vm_id)

    async def _bring_file(self, record: VmRecord, volume: VolumeRecord) -> None:
        vm_id, name = record.vm_id, volume.name
        if self._has_file(volume.disk_id, volume):
            with trio.CancelScope(shield=True):
                await self.hypervisor.move_volume_in(vm_id, name, self._path(volume.disk_id, name))
                await self._vacate(volume.disk_id, volume)
            await self.on_changed()
            log.info("volume.moved_in", vm_id=vm_id, volume=name, disk_id=volume.disk_id)
        elif volume.point is not None and self._is_point_wanted(record, volume):
            await self._bring_point(record, volume, volume.point)
        elif volume.disk_id and not self.retention.has_started_empty(record):
            raise NotFoundError(
                f"the data of volume {name} is not on this node, and it has no copy; see formation disk list, or give it up "
                f"with formation volume recover {name} --empty"
            )

    async def _bring_point(self, record: VmRecord, volume: VolumeRecord, point: PointRef) -> None:
        """The point's only holder may be lost for good, while this node still has the file that the point was to replace."""
        name = volume.name
        try:
            async with self._restored(record, volume.source_name or name, point) as path:
                await self.hypervisor.move_volume_in(record.vm_id, name, path)
        except UnavailableError as exc:
            former = [
                disk_id
                for disk_id, origin in self.retention.origins.items()
                if origin.volume_id == volume.volume_id and self._has_file(disk_id, volume)
            ]
            if not former:
                raise
            choice = former[0] if len(former) == 1 else "ID, with an id from formation disk list"
            fix = f"for older data instead, take its app down, and run formation volume recover {name} --disk {choice}"
            raise UnavailableError(f"volume {name} waits for its data: {exc.message}; {fix}", hint=exc.hint) from exc

    async def take_back(self, record: VmRecord, name: str, point: PointRef, vm: BootedVm | None = None) -> None:
        """Restore one of an app VM's unnamed volumes, and retain its present file. Raises `FormationError`."""
        async with self._restored(record, name, point) as path:
            if name in self.hypervisor.volumes(record.vm_id):
                await self._set_aside(record, name, vm, reason=RESTORED)
            await self.hypervisor.move_volume_in(record.vm_id, name, path)
        await self.copy_restored(record.vm_id)
        await self._report(DiskReturned(name=name, point=point), record.vm_id)

    async def _finish_release(self, vm_id: str, name: str) -> None:
        """A restored volume returns to the VM that releases it. An open release would mistake the new file for the old one."""
        for volume, release in self.retention.releases_of(vm_id):
            if volume.name == name and release.disk_id in self._released:
                # The loop may report it first.
                with suppress(_ChangedError):
                    await self._report(await trio.to_thread.run_sync(self._describe, volume, release), volume.owner)
        if name in self.retention.unreleased(vm_id):
            raise _ChangedError(f"the VM has not released the previous file of volume {name} yet")

    def _is_point_wanted(self, record: VmRecord, volume: VolumeRecord) -> bool:
        view = self.state.view
        return view.volume_point(volume) is not None and not is_declined(record, view.backup_set(record.vm_id), volume)

    def _attached(self, record: VmRecord, name: str) -> VolumeRecord:
        volume = self.state.view.volume(record.owner, name)
        if volume is None or volume.vm_id != record.vm_id:
            raise _ChangedError(f"volume {name} has been detached")
        return volume

    async def _set_aside(self, record: VmRecord, name: str, vm: BootedVm | None, *, reason: str) -> None:
        if vm is not None:
            await unmount_volume(vm, name)
            await vm.remove_disk(name)
        origin = Origin(name=name, owner=record.owner, only_on=record.spec.only_on, reason=reason)
        # The owner may have chosen this very file, by the id under which `DiskSets` lists it.
        disk_id, volume = disk_id_of(record.vm_id, "volume", name), self.retention.named_volume(record, name)
        if volume is None or volume.disk_id != disk_id or self._has_file(disk_id, volume):
            disk_id = disk_id_of(record.vm_id, name, self.clock.now_ns())
        await self._move_out(record.vm_id, name, disk_id, origin)
        await self.on_changed()

    @asynccontextmanager
    async def _restored(self, record: VmRecord, name: str, point: PointRef) -> AsyncIterator[Path]:
        folder = self._restoring / record.vm_id
        try:
            await trio.to_thread.run_sync(_clear, folder, True)
            await self.restore(record, point, folder, name)
            yield folder / disk_file(name)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(_clear, folder, False)
        if not record.spec.clone_of:
            await self.retention.add_notice(record, f"volume {name} continues from its copy, point {point.number}")
        log.info("volume.restored", vm_id=record.vm_id, volume=name, set_id=point.set_id, number=point.number)

    async def _report(self, event: Event, object_id: str) -> None:
        # Without a quorum, each attempt would only queue another operation.
        with trio.move_on_after(REPORT_TIMEOUT_S):
            while not self.state.status().has_quorum:  # noqa: ASYNC110 - no event announces a quorum
                await trio.sleep(SWEEP_S)
            try:
                await self.state.append_event(event, object_id, level=Level.FINAL)
            except ConflictError as exc:
                raise _ChangedError(exc.message) from exc
            return
        raise QuorumError("a named volume needs a quorum to change its VM", hint="formation status")

    def _path(self, disk_id: str, name: str) -> Path:
        return self.retention.folders.path(disk_id) / disk_file(name)

    def _has_file(self, disk_id: str, volume: VolumeRecord) -> bool:
        return self._is_own(disk_id, volume) and self._path(disk_id, volume.name).exists()

    def _is_own(self, disk_id: str, volume: VolumeRecord) -> bool:
        """A restore can name any retained set. One whose description was lost has no owner."""
        origin = self.retention.origins.get(disk_id)
        if origin is not None and origin.vm_id:
            is_forgotten = origin.reason in (UNKNOWN_VM, NOT_IN_SPEC) and self.state.view.vm(origin.vm_id) is None
            is_chosen = any(each.previous_disk_id == disk_id for each in volume.releases)
            may_take = is_forgotten or (is_chosen and is_within(volume.only_on, origin.only_on))
            return may_take and origin.owner == volume.owner
        return origin is not None and origin.owner in ("", volume.owner)

    async def _vacate(self, disk_id: str, volume: VolumeRecord) -> None:
        """Delete a volume's set. In that of a VM, the other disks stay."""
        if (origin := self.retention.origins.get(disk_id)) is not None and origin.vm_id:
            await trio.to_thread.run_sync(self.retention.folders.drop_file, disk_id, volume.name)
        else:
            await self.retention.remove(disk_id)

    def _check_takable(self, record: VmRecord, volume: VolumeRecord) -> None:
        """Check a file that the owner has chosen among the retained disks."""
        view, origin = self.state.view, self.retention.origins.get(volume.disk_id)
        if origin is not None and not is_within(record.spec.only_on, origin.only_on) and not volume.only_on:
            raise ConflictError(
                f"volume {volume.name} was last used by a restricted VM",
                hint=f"restrict this one to the same nodes: formation vm update {record.spec.name} --only-on NODE",
            )
        for vm_id in self.hypervisor.inventory() if volume.disk_id and origin is None else ():
            entry = self.retention.catalog.get(vm_id)
            is_unknown = view.vm(vm_id) is None and not view.vm_is_deleted(vm_id)
            if is_unknown and entry.owner == volume.owner and volume.name in entry.volumes.wanted:
                raise _ChangedError(f"volume {volume.name} waits for the shutdown of a VM that the cluster has forgotten")


class _ChangedError(ConflictError):
    """The volume's record changed during a step, which is repeated with the new one."""

    retryable = True


def _clear(folder: Path, is_needed: bool) -> None:
    """Remove a directory, and create it again if it is needed. Blocks."""
    with disk_errors(folder):
        remove_tree(folder)
        if is_needed:
            folder.mkdir(mode=0o700, parents=True)
