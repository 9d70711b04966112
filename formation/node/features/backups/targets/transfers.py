"""The volumes that are in use while their data is still arriving from a target.

A transfer has the location and its credentials, so it outlives the target's settings. Each of its disks has a copy of the index
of the packs in `restore-indexes/`, with which it resumes at once.
"""

from __future__ import annotations

import secrets
import shutil
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from formation.backup.keyring import Keyring
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import storage_errors
from formation.backup.target.history import BackupName
from formation.backup.target.location import Access
from formation.backup.target.packs import Packs
from formation.backup.target.repository import packs_folder
from formation.backup.target.storage import AbsentTargetError, read_marker
from formation.backup.target.transfer_reader import INDEX_FILE, TransferReader
from formation.core.errors import FormationError, NotFoundError, UnavailableError
from formation.node.features.backups.targets.connection import Connection
from formation.vmm.copies.service import Copies
from formation.vmm.disks.live_restore.blocks import Blocks, Read
from formation.vmm.disks.live_restore.service import Progress, Source

log = structlog.get_logger(__name__)

KIND = "target"
INDEXES_FOLDER = "restore-indexes"


class Transfer(msgspec.Struct, frozen=True, kw_only=True):
    """The backup that one restore, clone or drill reads."""

    transfer_id: str
    owner: str
    access: Access
    backup: BackupName
    uses_other_targets: bool


class _Disk(msgspec.Struct, frozen=True, kw_only=True):
    transfer: Transfer
    marker: str
    root: bytes
    cache_name: str


@dataclass(frozen=True, slots=True)
class OpenTransfer:
    """A transfer, with the target as its request has opened it."""

    transfer: Transfer
    connection: Connection
    packs: Packs

    async def read(self, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Implement `Read`."""

        def read() -> dict[bytes, bytes]:
            pages = self.packs.index.pages(ids)
            return pages | self.packs.read(set(ids) - pages.keys())

        return await self.connection.run(read)


class Transfers:
    """The source of such disks. `targets_of` returns an account's present targets on this node."""

    def __init__(self, data_dir: Path, copies: Copies, targets_of: Callable[[str], Sequence[Access]]) -> None:
        self._folder, self._live, self._targets_of = data_dir / INDEXES_FOLDER, copies.live, targets_of
        self._stores = copies.stores
        self._cache_names = {path.name for path in self._folder.glob("*")}
        copies.live.add_source(KIND, self._open)

    async def begin(
        self, opened: OpenTransfer, path: Path, *, keyring: Keyring, root: bytes, name: str, headroom_bytes: int = 0
    ) -> bool:
        """Make `path` an incomplete disk. Return False if the caller must fetch it, because it is small or may be damaged."""
        connection, packs, cache_name = opened.connection, opened.packs, secrets.token_hex(8)
        try:
            # The record has only the compressed size.
            masks = await Blocks(opened.read, keyring, root, name).masks()
            data_bytes = BLOCK_SIZE_BYTES * sum(mask.bit_count() for mask in masks.values())
            if not (self._live.is_worthwhile(data_bytes) and await connection.run(packs.is_whole, root)):
                return False
            self._stores.check_spare(data_bytes + headroom_bytes)
            marker = await connection.run(read_marker, connection.storage)
            disk = _Disk(transfer=opened.transfer, marker=marker, root=root, cache_name=cache_name)
            await connection.run(lambda: packs.index.copy_to(self._make_cache(disk) / INDEX_FILE))
            source = Source(KIND, msgspec.json.encode(disk))
            await self._live.begin(path, source, opened.read, keyring=keyring, root=root, name=name, masks=masks)
        except NotFoundError:
            return False
        finally:
            self._cache_names.add(cache_name)
        return True

    def progress(self, transfer_id: str) -> Progress | None:
        """Return the progress of a transfer's incomplete disks; None if it has none."""
        sources = [source for source, disk in self._disks().items() if disk.transfer.transfer_id == transfer_id]
        return self._live.progress_from(sources)

    def needed(self, owner: str, app: str) -> dict[bytes, BackupName]:
        """Return the trees of an app that are being read, each with its backup."""
        own = (disk for disk in self._disks().values() if (disk.transfer.owner, disk.transfer.backup.app) == (owner, app))
        return {disk.root: disk.transfer.backup for disk in own}

    async def remove_unused_caches(self) -> None:
        """Delete the indexes of the disks that are complete or gone."""
        for name in sorted(self._cache_names - {disk.cache_name for disk in self._disks().values()}):
            await trio.to_thread.run_sync(partial(shutil.rmtree, self._folder / name, ignore_errors=True))
            self._cache_names.remove(name)

    def _disks(self) -> dict[Source, _Disk]:
        return {Source(KIND, each): msgspec.json.decode(each, type=_Disk) for each in self._live.sources(KIND)}

    def _make_cache(self, disk: _Disk) -> Path:
        with storage_errors("create", cache := self._folder / disk.cache_name):
            cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        return cache

    @asynccontextmanager
    async def _open(self, parameters: bytes) -> AsyncIterator[Read]:
        disk = msgspec.json.decode(parameters, type=_Disk)
        transfer, folder = disk.transfer, packs_folder(disk.transfer.backup.app, disk.transfer.backup.writer)
        others = [each for each in self._targets_of(transfer.owner) if transfer.uses_other_targets and each != transfer.access]
        try:
            reader = await trio.to_thread.run_sync(
                lambda: TransferReader(transfer.access, others, marker=disk.marker, folder=folder, cache=self._make_cache(disk))
            )
        except FormationError as exc:
            raise _public_error(exc) from exc

        async def read(ids: Collection[bytes]) -> dict[bytes, bytes]:
            try:
                return await trio.to_thread.run_sync(reader.read, ids, abandon_on_cancel=True)  # type: ignore[call-arg]
            except FormationError as exc:
                raise _public_error(exc) from exc

        try:
            yield read
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(reader.close)


def _public_error(error: FormationError) -> UnavailableError:
    """Only the node's log may name the location."""
    log.info("restore.target_failed", error=error.message)
    if isinstance(error, AbsentTargetError):
        return UnavailableError("the backup's disk is not there", hint="mount it where it was")
    return UnavailableError("the backup's target cannot be read", hint="formation node logs has the cause")
