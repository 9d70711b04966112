"""Lists, exports and removes the disks on this node that no VM uses. Needs no quorum.

Besides the retained sets, two kinds of leftovers from a state import are listed in place: the directory of a VM that the state
lacks, and a volume or snapshot that the VM's spec lacks although nobody removed it. So are the disks of an evicted VM, which
uses them again once the operator permits it.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import trio

from formation.backup.incomplete_disk import IncompleteDiskError
from formation.core.errors import ConflictError, HostError, NotFoundError
from formation.core.files.os_errors import host_errors
from formation.core.linux.packages import install_hint
from formation.core.model.sharing import UnusedDisk
from formation.core.model.volume import VolumeRecord
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.core.units import MIB
from formation.vmm.dependencies import State
from formation.vmm.disks.live_restore.service import LiveRestores
from formation.vmm.disks.retained import UNKNOWN_VM, DiskSet, Origin, describe, disk_id_of, members_of
from formation.vmm.disks.retention import NOT_IN_SPEC, Retention
from formation.vmm.disks.service_export import OpenCapture, copy_service_disks
from formation.vmm.guest.exit_reason import last_line
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.hypervisor.process.disk_check import replayed_copies
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.snapshots import SNAPSHOTS_FOLDER
from formation.vmm.hypervisor.process.vm_directory import vm_ids_in, volume_names_in

# Clients and relays give up on a silent export after 600 s.
RESTORE_WAIT_S_MAX = 540.0
EVICTED = "the node's operator evicted the VM"
NAMED_VOLUME = "a detached named volume"
EXPORTING_FOLDER = "exporting"
EXPORT_CHUNK_SIZE_BYTES = 256 * 1024
# tar's last line names the cause.
_STDERR_SIZE_MAX_BYTES = 4096
FROM_BACKUP = "a named volume that was fetched from a backup"
NEW_VOLUME_ID = "new"
"""`Origin.volume_id` of a volume that does not exist yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocatedDiskSet:
    """A disk set and its location in the data directory."""

    id: str
    origin: Origin
    folder: Path
    volume: str = ""
    snapshot: str = ""
    """If either is set, only that member of the directory is meant."""
    is_evicted: bool = False
    """Whether these are the current disks of an evicted VM."""
    container: VmRecord | None = None
    """If set, only that service's part of an app VM's disks is meant."""

    def members(self) -> tuple[Path, ...]:
        """Return the set's files and directories. Blocks."""
        if self.volume:
            return (self.folder / disk_file(self.volume),)
        return (self.folder / SNAPSHOTS_FOLDER / self.snapshot,) if self.snapshot else members_of(self.folder)


@dataclass(eq=False, repr=False, kw_only=True)
class DiskSets:
    """The unused disks of this node. Callers check permissions."""

    state: State
    hypervisor: Hypervisor
    retention: Retention
    data_dir: Path
    live: LiveRestores
    is_running: Callable[[str], bool]
    """Whether a VM has, or is about to get, a process on this node."""
    open_capture: OpenCapture
    evicted: Callable[[], Collection[str]]
    """Returns the ids of the evicted VMs."""
    on_discarded: Callable[[str], Awaitable[None]]
    """Called after the disks of an evicted VM were deleted."""

    def __post_init__(self) -> None:
        self._scratch = self.data_dir / EXPORTING_FOLDER
        # A crash during an export leaves its copies behind.
        shutil.rmtree(self._scratch, ignore_errors=True)
        self._sizes: dict[str, int] = {}
        """The bytes of each retained set."""

    async def list(self) -> tuple[DiskSet, ...]:
        """List all sets on this node."""
        return await trio.to_thread.run_sync(_describe_all, tuple(self._located()))

    async def retained_bytes(self) -> int:
        """Space that the retained directories take. The originals of migrations in progress do not count."""
        origins = {disk_id: origin for disk_id, origin in self.retention.origins.items() if origin.moved_at is None}
        # A named volume's set is empty until its file arrives, and the owner can take forgotten volumes out of others.
        may_change = not all(self._sizes.values()) or any(one.reason in (UNKNOWN_VM, NOT_IN_SPEC) for one in origins.values())
        if origins.keys() != self._sizes.keys() or may_change:
            folders = self.retention.folders
            located = tuple(LocatedDiskSet(id=key, origin=one, folder=folders.path(key)) for key, one in origins.items())
            self._sizes = {one.id: one.size_bytes for one in await trio.to_thread.run_sync(_describe_all, located)}
        return sum(self._sizes.values())

    def charges(self) -> dict[str, UnusedDisk]:
        """Return the account and size of each retained set that `retained_bytes` has measured."""
        measured = ((key, one) for key, one in self.retention.origins.items() if key in self._sizes and one.owner)
        return {key: UnusedDisk(one.charged_to or one.owner, -(-self._sizes[key] // MIB)) for key, one in measured}

    async def used_bytes(self, vm_id: str) -> int:
        """Space that a VM's root disk and volumes take."""

        def measure() -> int:
            disks = (path for path in members_of(self.data_dir / vm_id) if path.parent.name != SNAPSHOTS_FOLDER)
            return describe(vm_id, Origin(), disks).size_bytes

        with host_errors("cannot measure the VM's disks", hint="check the disk with dmesg"):
            return await trio.to_thread.run_sync(measure)

    def find(self, disk_id: str) -> LocatedDiskSet:
        """Find a set by id. Raises `NotFoundError`."""
        for located in self._located():
            if located.id == disk_id:
                return located
        raise NotFoundError(f"this node has no retained disks {disk_id[:40]!r}", hint="formation disk list")

    def volume_in(self, disk_id: str) -> VolumeRecord | None:
        """Return a detached named volume whose current file a set has."""
        return self.retention.volume_in(disk_id)

    def of_vm(self, record: VmRecord) -> LocatedDiskSet:
        """Locate the disks that a VM uses. Raises `NotFoundError` if they are not on this node."""
        folder = self.data_dir / (vm_id := enclosing_vm_id(record))
        if not members_of(folder):
            raise NotFoundError(
                f"{own_name(record.spec.name)} has no disks on this node", hint=f"formation vm show {record.spec.name}"
            )
        container = record if record.spec.runs_in else None
        return LocatedDiskSet(id=record.vm_id, origin=self.retention.origin_of(vm_id, ""), folder=folder, container=container)

    def check_idle(self, located: LocatedDiskSet) -> None:
        """Raise `ConflictError` if a guest may be writing to the disks."""
        vm_id, name = located.origin.vm_id, located.origin.name
        if located.container is not None:
            vm_id, name = located.container.vm_id, located.container.spec.name
        if located.id in self.retention.origins or located.snapshot or not self.is_running(vm_id):
            return
        if located.volume not in self.retention.catalog.get(vm_id).detached:
            is_known = self.state.view.vm(vm_id) is not None
            hint = (
                f"formation vm stop {name}"
                if is_known
                else "wait until the cluster has a quorum; the node then shuts the VM down"
            )
            raise ConflictError(f"{own_name(name)} is running and may be writing to these disks", hint=hint)

    async def await_complete(self, located: LocatedDiskSet) -> None:
        """Wait until none of the disks is still being restored. Raises `HostError` if that is stuck, or takes too long."""
        with trio.move_on_after(RESTORE_WAIT_S_MAX):
            await self.live.wait(await trio.to_thread.run_sync(located.members))
            return
        raise IncompleteDiskError("the disks are still being restored")

    async def export(self, located: LocatedDiskSet, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send the disks as a sparse tar archive, with their journals replayed.

        Raises:
          ConflictError: the VM runs, or was started meanwhile.
          HostError: the files cannot be read, or changed meanwhile.
        """
        self.check_idle(located)
        await self.await_complete(located)
        if located.container is None:
            await self._export_files(located, send)
            return
        with host_errors("cannot copy the service's disks"):
            self._scratch.mkdir(mode=0o700, exist_ok=True)
            with TemporaryDirectory(dir=self._scratch) as folder:
                await copy_service_disks(located.container, self.open_capture, Path(folder))
                await self._export_files(replace(located, folder=Path(folder)), send)

    async def _export_files(self, located: LocatedDiskSet, send: Callable[[bytes], Awaitable[None]]) -> None:
        command = ["tar", "--create", "--sparse", "--owner=0", "--group=0"]
        members = await trio.to_thread.run_sync(located.members)
        async with replayed_copies(located.folder, members, self._scratch) as copies:
            for path in members:
                folder = copies.get(path, located.folder)
                command += ["--directory", str(folder.absolute()), str(path.relative_to(located.folder))]
            await self._send_archive(command, located, send)

    async def _send_archive(
        self, command: Sequence[str], located: LocatedDiskSet, send: Callable[[bytes], Awaitable[None]]
    ) -> None:
        with host_errors("cannot run tar", hint=install_hint("tar")):
            tar = await trio.lowlevel.open_process(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
        assert tar.stdout is not None
        assert tar.stderr is not None
        try:
            while data := await tar.stdout.receive_some(EXPORT_CHUNK_SIZE_BYTES):
                self.check_idle(located)
                await send(bytes(data))
            if await tar.wait():
                cause = last_line(bytes(await tar.stderr.receive_some(_STDERR_SIZE_MAX_BYTES)).decode(errors="replace"))
                raise HostError(f"cannot export the disks: {cause}", hint="keep the VM stopped, and try again")
        finally:
            with trio.CancelScope(shield=True):
                if tar.returncode is None:
                    tar.kill()
                await tar.wait()
                await tar.stdout.aclose()
                await tar.stderr.aclose()

    async def stage_volume(
        self, owner: str, name: str, root: bytes, write: Callable[[Path], Awaitable[None]]
    ) -> tuple[str, int]:
        """Let `write` restore a named volume as a retained set, unless an earlier call has. Return its id and used bytes."""
        volume = self.state.view.volume(owner, name)
        # A VM may still take these sets, which an earlier restore of the same backup has made.
        busy = [volume.vm_id and volume.disk_id, *(each.previous_disk_id for each in volume.releases)] if volume else []
        ids = (disk_id_of(owner, name, root, number) for number in range(len(busy) + 1))
        disk_id = max((each for each in ids if each not in busy), key=lambda each: each in self.retention.origins)
        origin = Origin(name=name, owner=owner, reason=FROM_BACKUP, volume_id=volume.volume_id if volume else NEW_VOLUME_ID)
        path = await self.retention.open_set(disk_id, origin) / disk_file(name)
        try:
            # No guest has used it, and this caller may need it complete, or have another source.
            await self.live.discard(path)
            if not path.exists():
                await write(path)
        except BaseException:
            await self.retention.remove(disk_id)
            raise
        return disk_id, describe(disk_id, origin, (path,)).size_bytes

    async def remove(self, located: LocatedDiskSet) -> None:
        """Delete a set. Raises `ConflictError` if a guest may be using it, and `HostError` on a disk error."""
        self.check_idle(located)
        if located.volume:
            await self.hypervisor.drop_volume(located.origin.vm_id, located.volume)
        elif located.snapshot:
            await self.hypervisor.drop_snapshot(located.origin.vm_id, located.snapshot)
        elif located.id in self.retention.origins:
            await self.retention.remove(located.id)
        elif located.is_evicted:
            await self.hypervisor.remove_vm(located.origin.vm_id)
            await self.on_discarded(located.origin.vm_id)
        else:
            raise ConflictError(
                f"cannot remove the disks: this node's state may be out of date, and {located.origin.name} may still exist",
                hint="try again when the cluster has had a quorum for a minute",
            )

    def _located(self) -> Iterator[LocatedDiskSet]:
        retention, view = self.retention, self.state.view
        for disk_id, origin in retention.origins.items():
            if not origin.vm_id and self.volume_in(disk_id):
                origin = msgspec.structs.replace(origin, reason=NAMED_VOLUME)
            yield LocatedDiskSet(id=disk_id, origin=origin, folder=retention.folders.path(disk_id))
        for vm_id in vm_ids_in(self.data_dir):
            folder, record = self.data_dir / vm_id, view.vm(vm_id)
            if record is not None and vm_id in self.evicted() and not self.is_running(vm_id):
                origin = retention.origin_of(vm_id, EVICTED)
                disk_id = retention.folders.free_id(vm_id, origin.fence)
                yield LocatedDiskSet(id=disk_id, origin=origin, folder=folder, is_evicted=True)
            elif record is not None:
                yield from self._outside_spec(record, folder)
            elif not view.vm_is_deleted(vm_id):
                origin = retention.origin_of(vm_id, UNKNOWN_VM)
                yield LocatedDiskSet(id=retention.folders.free_id(vm_id, origin.fence), origin=origin, folder=folder)

    def _outside_spec(self, record: VmRecord, folder: Path) -> Iterator[LocatedDiskSet]:
        vm_id = record.vm_id
        entry, origin = self.retention.catalog.get(vm_id).updated(record), self.retention.origin_of(vm_id, NOT_IN_SPEC)
        for name in sorted(entry.volumes.outside_spec(volume_names_in(folder)) - self.retention.unreleased(vm_id)):
            yield LocatedDiskSet(id=disk_id_of(vm_id, "volume", name), origin=origin, folder=folder, volume=name)
        snapshots = {path.name for path in members_of(folder) if path.parent.name == SNAPSHOTS_FOLDER}
        for name in sorted(entry.snapshots.outside_spec(snapshots)):
            yield LocatedDiskSet(id=disk_id_of(vm_id, "snapshot", name), origin=origin, folder=folder, snapshot=name)


def _describe_all(located: tuple[LocatedDiskSet, ...]) -> tuple[DiskSet, ...]:
    found = []
    for one in located:
        try:
            found.append(describe(one.id, one.origin, one.members()))
        except FileNotFoundError:
            continue  # The set has just been removed.
        except OSError as exc:
            found.append(describe(one.id, msgspec.structs.replace(one.origin, reason=f"unreadable: {exc.strerror}"), ()))
    return tuple(found)
