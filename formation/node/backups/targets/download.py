"""Fetches a backup's volumes and images from a target. Nothing that exists is changed."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from formation.api.backups import BackupProgress, BackupTransferLine
from formation.backup.keyring import Keyring
from formation.backup.reader import restore_disk
from formation.backup.store import ObjectStore, storage_errors
from formation.backup.target.history import BackupName
from formation.backup.target.location import Access
from formation.backup.target.pack_reader import PackReader, incomplete
from formation.backup.target.packs import Packs
from formation.backup.target.record import ImageFiles
from formation.backup.target.repository import FILE_DISK
from formation.backup.target.restore_messages import FetchBackup, WantedVolume
from formation.core.event.copies import import_set_id
from formation.core.ids import check_digest, check_label
from formation.core.units import MIB
from formation.node.backups.imports import PointImports
from formation.node.backups.targets.connection import Connection
from formation.node.http.route import SendLine
from formation.node.images.context_store import scratch_directory
from formation.node.queries.node import NodeQueries
from formation.pack.service import PackService

# One pack.
BATCH_COUNT = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """One request. It sends a line with `disk` or `receipt` for each volume, in order."""

    reads: NodeQueries
    pack: PackService
    imports: PointImports
    owner: str
    status: BackupProgress
    """Receives the progress."""
    send: SendLine[BackupTransferLine]

    async def run(self, access: Access, name: BackupName, request: FetchBackup) -> None:
        """Fetch everything. A repeated request skips the volumes and images that are complete."""
        with closing(Connection(access)) as connection:
            async with (
                scratch_directory(self.reads.settings.data_dir) as cache,
                connection.packs(name.app, name.writer, cache) as packs,
            ):
                for volume in request.volumes:
                    self._report(f"fetching volume {check_label(volume.name, what='volume')}")
                    if not await connection.run(packs.is_whole, volume.root):
                        raise incomplete()
                    await (self._write_disk if volume.keyring else self._import_point)(connection, packs, volume)
                # Images come last, because one that nothing uses yet may be collected.
                for digest, files in request.images.items():
                    self._report(f"fetching image {check_digest(digest)[:19]}")
                    async with scratch_directory(self.reads.settings.data_dir) as scratch:
                        if not self.pack.has_image(digest):
                            await connection.run(_write_layout, packs, request.image_keyring, files, scratch / "image")
                        await self.imports.add_image(digest, scratch / "image")

    async def _write_disk(self, connection: Connection, packs: Packs, volume: WantedVolume) -> None:
        copies, keyring = self.reads.vmm.copies, Keyring.decode(volume.keyring)

        def progress(done_bytes: int, total_bytes: int) -> None:
            # Compression hides how much space the file needs.
            copies.stores.check_spare(0)
            self.status.update({"done_bytes": done_bytes, "total_bytes": total_bytes})

        async def write(path: Path) -> None:
            copies.stores.check_spare(volume.size_bytes)
            await connection.run(restore_disk, PackReader(packs), keyring, volume.root, volume.name, path, progress)

        disk_id, used_bytes = await self.reads.vmm.disks.stage_volume(self.owner, volume.name, volume.root, write)
        await self.send({"disk": {"disk_id": disk_id, "used_mib": -(-used_bytes // MIB)}})

    async def _import_point(self, connection: Connection, packs: Packs, volume: WantedVolume) -> None:
        copies, set_id = self.reads.vmm.copies, import_set_id(self.owner, volume.root)

        def copy(store: ObjectStore) -> None:
            while ids := store.missing(volume.root, limit=BATCH_COUNT):
                if len(found := packs.read(ids)) < len(ids) or store.size_bytes() > volume.size_bytes:
                    raise incomplete()
                for data in found.values():
                    store.put(data)
                self.status.update({"done_bytes": store.size_bytes(), "total_bytes": volume.size_bytes})
            store.sync()

        async with copies.holder.importing(set_id, self.owner, volume.size_bytes):
            await connection.run(copy, copies.stores.open(set_id))
            await self.imports.await_record(set_id, volume.root, self.send)

    def _report(self, activity: str) -> None:
        self.status.update({"activity": activity, "done_bytes": 0, "total_bytes": 0})


def _write_layout(packs: Packs, keyring: bytes, files: ImageFiles, folder: Path) -> None:
    for name, root in files.items():
        with storage_errors("create", folder):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
        restore_disk(PackReader(packs), Keyring.decode(keyring), root, FILE_DISK, folder / name)
