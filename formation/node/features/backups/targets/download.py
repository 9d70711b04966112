"""Fetches a backup's volumes and images from a target. Nothing that exists is changed."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import trio

from formation.api.backups import BackupProgress, BackupTransferLine
from formation.api.restores import FetchBackupLine
from formation.backup.ext4.lost import LostRanges
from formation.backup.ext4.salvage import salvage
from formation.backup.keyring import Keyring
from formation.backup.lazy_disk import ReadObjects
from formation.backup.reader import read_manifest, restore_disk
from formation.backup.store import ObjectStore, storage_errors
from formation.backup.target.history import BackupName
from formation.backup.target.key_box import BOX_SIZE_MAX_BYTES, lock_keys
from formation.backup.target.location import Access
from formation.backup.target.pack_reader import PackReader, incomplete
from formation.backup.target.record import ImageFiles
from formation.backup.target.repository import FILE_DISK, packs_folder
from formation.backup.target.restore_messages import FetchBackup, WantedVolume
from formation.backup.target.spares import Spares
from formation.backup.writer import WrittenPoint, write_point
from formation.core.errors import DecodeError, NotFoundError
from formation.core.event.copies import import_set_id
from formation.core.ids import check_digest, check_label
from formation.core.units import MIB
from formation.node.features.backups.capture.volume_keys import Restored, VolumeKeys
from formation.node.features.backups.points.imports import PointImports
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.transfers import OpenTransfer, Transfer, Transfers
from formation.node.http.route import SendLine
from formation.node.queries.local import LocalNode
from formation.node.scratch import scratch_directory
from formation.pack.service import PackService
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets
from formation.vmm.hypervisor.process.disk_files import DiskFile
from formation.vmm.hypervisor.process.layout import disk_file

# One pack.
BATCH_COUNT = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """One request. It sends a line with `disk` or `receipt` for each volume, in order."""

    local: LocalNode
    copies: Copies
    disk_sets: DiskSets
    pack: PackService
    imports: PointImports
    transfers: Transfers
    owner: str
    status: BackupProgress
    """Receives the progress."""
    send: SendLine[FetchBackupLine]

    async def run(self, access: Access, others: Sequence[Access], name: BackupName, request: FetchBackup) -> None:
        """Fetch everything. A repeated request skips the volumes and images that are complete."""
        transfer = Transfer(
            transfer_id=request.transfer_id, owner=self.owner, access=access, backup=name, uses_other_targets=True
        )
        with closing(Connection(access)) as connection:
            async with (
                scratch_directory(self.local.settings.data_dir) as cache,
                connection.packs(name.app, name.writer, cache) as packs,
            ):
                spares = Spares(others, packs_folder(name.app, name.writer), cache)
                try:
                    await self._fetch(OpenTransfer(transfer, connection, packs), PackReader(packs, spares), request)
                finally:
                    with trio.CancelScope(shield=True):
                        await trio.to_thread.run_sync(spares.close)

    async def _fetch(self, opened: OpenTransfer, reader: PackReader, request: FetchBackup) -> None:
        connection = opened.connection
        for volume in request.volumes:
            self._report(f"fetching volume {check_label(volume.name, what='volume')}")
            try:
                if volume.keyring:
                    await self._stage_disk(opened, reader, volume)
                else:
                    await self._import_point(connection, reader, volume)
            except (NotFoundError, DecodeError) as exc:
                hint = "restore the other volumes with --volume NAME" if request.salvages else exc.hint
                raise NotFoundError(f"cannot restore volume {volume.name}: {exc.message}", hint=hint) from exc
        # Images come last, because one that nothing uses yet may be collected.
        for digest, files in request.images.items():
            self._report(f"fetching image {check_digest(digest)[:19]}")
            async with scratch_directory(self.local.settings.data_dir) as scratch:
                try:
                    if not self.pack.has_image(digest):
                        await connection.run(_write_layout, reader, request.image_keyring, files, scratch / "image")
                except NotFoundError as exc:
                    if not request.salvages:
                        raise NotFoundError(f"cannot restore image {digest[:19]}: {exc.message}", hint=exc.hint) from exc
                    await self.send({"damaged_image": digest})
                else:
                    await self.imports.add_image(digest, scratch / "image")

    async def _stage_disk(self, opened: OpenTransfer, reader: PackReader, volume: WantedVolume) -> None:
        disks, name = self.disk_sets, volume.stored_as or volume.name
        is_written = is_incomplete = False

        async def write(path: Path) -> None:
            nonlocal is_written, is_incomplete
            if not (is_incomplete := await self._begin_disk(opened, volume, path)):
                await self._write_disk(opened.connection, reader, volume, path)
            is_written = True

        # A salvaged disk must never pass for a whole one, and only writing it again tells what it has lost.
        identity = volume.root + b"salvaged" if volume.salvage_keyring else volume.root
        disk_id, used_bytes = await disks.stage_volume(self.owner, name, identity, write)
        if volume.salvage_keyring and not is_written:
            await write(disks.retention.folders.path(disk_id) / disk_file(name))
        if not volume.stored_as:
            await self._remember(opened.transfer.backup, volume)
        await self.send({"disk": {"disk_id": disk_id, "used_mib": -(-used_bytes // MIB)}, "is_incomplete": is_incomplete})

    async def _remember(self, backup: BackupName, volume: WantedVolume) -> None:
        """Let the volume's next backup continue this one, unless this one may be damaged."""
        keyring = Keyring.decode(volume.keyring)
        box = lock_keys(keyring, keyring.secrets[-1], root=volume.root)
        restored = Restored(app=backup.app, writer=backup.writer, root=volume.root, key_box=box)
        is_usable = not volume.salvage_keyring and len(box) <= BOX_SIZE_MAX_BYTES
        await VolumeKeys(self.local).remember(self.owner, volume.name, keyring, restored if is_usable else None)

    async def _begin_disk(self, opened: OpenTransfer, volume: WantedVolume, path: Path) -> bool:
        """Leave the data to the background if that is possible, and return whether it is."""
        if volume.salvage_keyring or not opened.transfer.transfer_id:
            return False
        keyring = Keyring.decode(volume.keyring)
        return await self.transfers.begin(opened, path, keyring=keyring, root=volume.root, name=volume.name)

    async def _write_disk(self, connection: Connection, reader: PackReader, volume: WantedVolume, path: Path) -> None:
        stores, keyring = self.copies.stores, Keyring.decode(volume.keyring or volume.salvage_keyring)
        lost = LostRanges() if volume.salvage_keyring else None

        def progress(done_bytes: int, total_bytes: int) -> None:
            # Compression hides how much space the file needs.
            stores.check_spare(0)
            self.status.update({"done_bytes": done_bytes, "total_bytes": total_bytes})

        stores.check_spare(volume.size_bytes if volume.data_bytes is None else volume.data_bytes)
        await connection.run(restore_disk, reader, keyring, volume.root, volume.name, path, progress, lost=lost)
        if lost:
            self._report(f"repairing volume {volume.name}")
            for file, problem in await trio.to_thread.run_sync(_repair, path, lost):
                await self.send({"damaged_file": {"volume": volume.name, "path": file, "problem": problem}})

    async def _import_point(self, connection: Connection, reader: PackReader, volume: WantedVolume) -> None:
        try:
            await self._import(connection, reader.read, volume.root, volume.size_bytes)
        except NotFoundError:
            if not volume.salvage_keyring:
                raise
            # Only a whole point can be imported, so the repaired volume becomes a new one.
            async with scratch_directory(self.local.settings.data_dir) as scratch:
                store, path = ObjectStore(scratch / "objects"), scratch / disk_file(volume.name)
                await self._write_disk(connection, reader, volume, path)
                self.copies.stores.check_spare(volume.size_bytes)
                point = await connection.run(_to_point, reader, volume, path, store)
                await self._import(connection, lambda ids: {key: store.get(key) for key in ids}, point.root, point.size_bytes)

    async def _import(self, connection: Connection, read: ReadObjects, root: bytes, size_bytes: int) -> None:
        copies, set_id = self.copies, import_set_id(self.owner, root)

        def copy(store: ObjectStore) -> None:
            while ids := store.missing(root, limit=BATCH_COUNT):
                if len(found := read(ids)) < len(ids) or store.size_bytes() > size_bytes:
                    raise incomplete()
                for data in found.values():
                    store.put(data)
                self.status.update({"done_bytes": store.size_bytes(), "total_bytes": size_bytes})
            store.sync()

        async def send_receipt(line: BackupTransferLine) -> None:
            await self.send({"receipt": line["receipt"], "point": {"root": b64encode(root).decode(), "size_bytes": size_bytes}})

        async with copies.holder.importing(set_id, self.owner, size_bytes):
            await connection.run(copy, copies.stores.open(set_id))
            await self.imports.await_record(set_id, root, send_receipt)

    def _report(self, activity: str) -> None:
        self.status.update({"activity": activity, "done_bytes": 0, "total_bytes": 0})


def _repair(path: Path, lost: LostRanges) -> list[tuple[str, str]]:
    with storage_errors("repair", path), path.open("r+b") as file:
        problems = salvage(file.fileno(), lost, trio.from_thread.check_cancelled)
        os.fsync(file.fileno())
    return problems


def _to_point(reader: PackReader, volume: WantedVolume, path: Path, store: ObjectStore) -> WrittenPoint:
    """Replace a volume's file by a point that has only this disk."""
    keyring = Keyring.decode(volume.salvage_keyring)
    attachment = read_manifest(reader.get(volume.root), keyring).attachment
    with closing(DiskFile.open(path.parent, volume.name)) as disk:
        point = write_point(store, keyring, [disk], base=None, attachment=attachment)
    with storage_errors("delete", path):
        path.unlink()
    return point


def _write_layout(reader: PackReader, keyring: bytes, files: ImageFiles, folder: Path) -> None:
    for name, root in files.items():
        with storage_errors("create", folder):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
        restore_disk(reader, Keyring.decode(keyring), root, FILE_DISK, folder / name)
