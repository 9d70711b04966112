"""One job's access to the disk that is at a target's location now."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import ParamSpec, TypeVar

from formation.backup.store import storage_errors
from formation.backup.target.history import BackupName, parse_backup_name
from formation.backup.target.ledger import RECORDS_FOLDER, Ledger
from formation.backup.target.pack_index import PackIndex
from formation.backup.target.record import SavedFolder
from formation.backup.target.repository import Repository
from formation.backup.target.storage import AbsentTargetError, Storage, read_marker
from formation.core.errors import FormationError, UnavailableError
from formation.node.features.backups.targets.connection import Connection, index_path
from formation.node.features.backups.targets.entry import AppFolders, Entry
from formation.node.features.backups.targets.settings import StoredTarget
from formation.node.features.backups.targets.transfers import Transfers
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.disks.sets import DiskSets

P = ParamSpec("P")
T = TypeVar("T")

# A disk for each day of the week, and a spare. The index of any further one is built again when it returns.
DISK_COUNT_MAX = 8
# The records and folders of one app that stay in memory. The default retention keeps 44 records.
CACHED_COUNT_MAX = 512


@dataclass(slots=True)
class Visit:
    """The caller has the entry's turn, and calls `begin` first and after an error."""

    local: LocalNode
    copies: Copies
    disk_sets: DiskSets
    host_folders: FolderOffers | None
    transfers: Transfers
    entry: Entry
    connection: Connection = field(init=False)
    listed: list[BackupName] = field(default_factory=list)
    """The records of all writers."""
    apps: list[str] = field(default_factory=list)
    """Those of which this node has, or should have, data on the disk."""
    damaged_snapshots: frozenset[str] = frozenset()

    @property
    def target(self) -> StoredTarget:
        """The target's present state."""
        return self.entry.target

    @property
    def storage(self) -> Storage:
        """The target's files."""
        return self.connection.storage

    async def run(self, work: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Call a blocking function."""
        return await self.connection.run(work, *arguments, **keywords)

    def report(self, activity: str, done_bytes: int = 0, total_bytes: int = 0) -> None:
        """Show the progress. The target's name completes `activity`."""
        self.entry.status = {"activity": f"{activity} {self.target.name}", "done_bytes": done_bytes, "total_bytes": total_bytes}

    async def begin(self) -> None:
        """Connect, and find out which disk is there and what it has."""
        self.report("connecting to")
        self.connection = self.entry.connect()
        try:
            files = await self.run(self.storage.list, RECORDS_FOLDER)
            marker = await self.run(read_marker, self.storage)
        except FormationError as exc:
            is_absent = isinstance(exc, AbsentTargetError)
            if is_absent and self.target.access.location.startswith("/"):
                exc.hint += "; add the target again with --create for a new disk, or with --away 14d if disks take turns"
            self.entry.update(is_absent=is_absent, access_error=exc.message, access_hint=exc.hint)
            raise
        if marker != self.target.disk:
            self._change_disk(marker)
        self.entry.update(seen_ms=self.local.now_ms(), is_absent=False, access_error="")
        self.listed = sorted(filter(None, map(parse_backup_name, files)))
        writer = self.target.key.writer
        own = {name.app for name in self.listed if name.writer == writer}
        self.apps = sorted(own | await self.run(self._open_cache))

    @asynccontextmanager
    async def repository(self, app: str) -> AsyncIterator[Repository]:
        """Open an app's backups."""
        self.entry.app_folders.pop(self._index_path(app), None)
        async with self.connection.packs(app, self.target.key.writer, self.entry.cache) as packs:
            repository = await self.run(Repository, self.storage, packs, app, self.target.key)
            if repository.marker != self.target.disk:
                raise UnavailableError(f"the disk at {self.storage.location} was changed meanwhile", hint="try again")
            repository.damaged_snapshots = self.damaged_snapshots
            repository.being_restored = self.transfers.needed(self.target.account, app)
            self.apps = sorted({*self.apps, app})
            is_gone = self.local.state.view.app(self.target.account, app) is None
            if is_gone and not any((name.app, name.writer) == (app, self.target.key.writer) for name in self.listed):
                await self.run(_forget_if_emptied, repository)
            yield repository

    async def saved_folders(self) -> tuple[list[SavedFolder], bool]:
        """Return the folders of all backups, and whether every record could be read. No repository may be open.

        An app's summaries are read again only if its repository has been opened, or the target lists other records for it.
        """
        by_index = await self.run(self._find_folders)
        self.entry.app_folders = {path: found for path, found in by_index.items() if _may_cache(found)}
        folders: list[SavedFolder] = []
        for found in by_index.values():
            folders += found.folders
        return folders, all(found.is_complete for found in by_index.values())

    def _find_folders(self) -> dict[Path, AppFolders]:
        listed = self.storage.list(RECORDS_FOLDER)
        return {self._index_path(app): self._folders_of(app, listed) for app in self.apps}

    def _folders_of(self, app: str, listed: Mapping[str, int]) -> AppFolders:
        path, key = self._index_path(app), self.target.key
        prefix = f"{app}.{key.writer}."
        records = frozenset((file, size_bytes) for file, size_bytes in listed.items() if file.startswith(prefix))
        cached = self.entry.app_folders.get(path)
        if cached is not None and cached.records == records:
            return cached
        with closing(PackIndex(path)) as index:
            ledger = Ledger(self.storage, index, app, key, listed)
            summaries = [ledger.summary(name) for name in ledger.names()]
        folders: list[SavedFolder] = []
        for summary in summaries:
            if summary is not None:
                folders += summary.folders
        return AppFolders(records=records, folders=tuple(folders), is_complete=None not in summaries)

    def _index_path(self, app: str) -> Path:
        return index_path(self.entry.cache, app, self.target.key.writer)

    def _change_disk(self, marker: str) -> None:
        """Make every app due, including those that are down."""
        self.entry.update(other_marker="" if marker == self.target.marker else marker, health={}, swept_ms=0)
        for app in self.target.apps:
            self.entry.update_result(app, tried_ms=0, removed_release_ms=0, is_too_large=False)

    def _open_cache(self) -> set[str]:
        """Return the apps that have an index."""
        cache = self.entry.cache
        with storage_errors("create", cache):
            cache.mkdir(mode=0o700, parents=True, exist_ok=True)
            if self.target.other_marker:
                others = sorted(set(cache.parent.iterdir()) - {cache}, key=lambda path: path.stat().st_mtime)
                for path in others[:-DISK_COUNT_MAX]:
                    shutil.rmtree(path)
            return {path.name.partition(".")[0] for path in cache.glob(index_path(cache, "*", self.target.key.writer).name)}


def _may_cache(found: AppFolders) -> bool:
    """A record that could not be read is tried again the next time."""
    return found.is_complete and len(found.records) + len(found.folders) <= CACHED_COUNT_MAX


def _forget_if_emptied(repository: Repository) -> None:
    """An owner gets rid of a deleted app's backups by deleting all their files, which is no damage."""
    if not repository.packs.index.packs():
        for name in repository.backups():
            repository.ledger.remove(name)
