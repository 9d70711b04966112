"""The backups that one node has made of one app at a target.

A record is written after its objects, and deleted before them. Every record that exists is therefore whole, whenever the node
is interrupted.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from formation.backup.parallel import map_in_threads
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import storage_errors
from formation.backup.target.history import BackupName, Schedule, expendable, kept, parse_backup_name
from formation.backup.target.ledger import RECORDS_FOLDER as RECORDS_FOLDER
from formation.backup.target.ledger import Ledger
from formation.backup.target.packs import LIVE_SHARE_MIN, TIGHT_LIVE_SHARE_MIN, Packs
from formation.backup.target.record import RECORD_SIZE_MAX_BYTES, AppBackup, WriterKey, encode_record
from formation.backup.target.storage import DeletionDeniedError, Storage, read_marker
from formation.backup.target.verification import StoredFile
from formation.backup.tree import MissingCursor
from formation.backup.writer import write_point
from formation.core.app import AppRelease
from formation.core.errors import ConflictError, UnavailableError

_HELD_NOTE = "held"
OTHER_WRITER_NOTE = (
    "this machine never prunes another one's backups, and uploads all data again, except restored volumes that S3 can copy"
    " or a directory can link"
)
FILE_DISK = "file"
"""Each file of an image is the only disk of a tree."""


def list_backups(storage: Storage) -> list[BackupName]:
    """Return the backups of all apps and writers, each writer's oldest first."""
    read_marker(storage)
    names = ((parse_backup_name(name), size_bytes) for name, size_bytes in storage.list(RECORDS_FOLDER).items())
    return sorted(name for name, size_bytes in names if name and 0 < name.size_bytes == size_bytes <= RECORD_SIZE_MAX_BYTES)


def broken_records(storage: Storage) -> list[BackupName]:
    """Return the records that `list_backups` omits for their size. Each is damaged, or else an interrupted upload."""
    names = ((parse_backup_name(name), size_bytes) for name, size_bytes in storage.list(RECORDS_FOLDER).items())
    return sorted(name for name, size_bytes in names if name and name.size_bytes != size_bytes)


def read_record(storage: Storage, name: BackupName) -> bytes:
    """Return a record as it is stored."""
    return storage.read(f"{RECORDS_FOLDER}/{name}", 0, min(name.size_bytes, RECORD_SIZE_MAX_BYTES))


def packs_folder(app: str, writer: str) -> str:
    """Return the path of a repository's packs within its target."""
    return f"packs/{app}.{writer}"


class Repository:
    """Writes, checks and prunes them. `packs` must be up to date. The constructor lists the records."""

    def __init__(self, storage: Storage, packs: Packs, app: str, key: WriterKey) -> None:
        self.packs = packs
        self._storage, self._app, self._key = storage, app, key
        listed = storage.list(RECORDS_FOLDER)
        # A disk that was unmounted lists nothing, and has lost nothing.
        self.marker = read_marker(storage)
        self.ledger = Ledger(storage, packs.index, app, key, listed)
        self.damaged_snapshots: Collection[str] = ()
        """The caller sets the ids of the damaged snapshots of host folders."""
        self.being_restored: Mapping[bytes, BackupName] = {}
        """The caller sets the trees that restores are reading, each with its backup. Pruning leaves both alone."""

    def backups(self) -> list[BackupName]:
        """Return the backups that the target should have, oldest first."""
        return self.ledger.names()

    def newest(self) -> AppBackup | None:
        """Return the newest record that opens."""
        return next(filter(None, map(self.ledger.open, reversed(self.backups()))), None)

    def find_image(self, digest: str) -> dict[str, bytes] | None:
        """Return the files of an image that is known to be whole here."""
        note = self.packs.index.notes().get(digest)
        files = None if note is None else msgspec.json.decode(note, type=dict[str, bytes])
        return files if files and all(map(self.packs.is_whole, files.values())) else None

    def add_image(self, digest: str, files: Mapping[str, Path | bytes]) -> dict[str, bytes]:
        """Store an image's files, and return their roots. Layers that another image has are not sent again."""
        roots = {name: self._add_file(content) for name, content in files.items()}
        self.packs.index.set_note(digest, msgspec.json.encode(roots))
        return roots

    def _add_file(self, content: Path | bytes) -> bytes:
        def write(size_bytes: int, read_at: Callable[[int], bytes]) -> bytes:
            return write_point(self.packs, self._key.keyring, [_File(size_bytes, read_at)], base=None, attachment=b"").root

        if isinstance(content, bytes):
            return write(len(content), lambda offset: content[offset : offset + BLOCK_SIZE_BYTES])
        with storage_errors("read", content), content.open("rb") as file:
            return write(content.stat().st_size, lambda offset: os.pread(file.fileno(), BLOCK_SIZE_BYTES, offset))

    def commit(self, backup: AppBackup, recipients: Sequence[bytes], older: AppRelease | None = None) -> BackupName:
        """Write a backup's record, once the target lists all that it needs. The arguments are those of `encode_record`."""
        self.packs.flush()
        self.packs.refresh()
        if read_marker(self._storage) != self.marker:
            raise UnavailableError(f"the disk at {self._storage.location} was changed meanwhile", hint="try again")
        if not all(map(self.packs.is_whole, backup.roots)):
            raise UnavailableError(f"{self._storage.location} has not kept all that it was sent", hint="check its disk")
        data = encode_record(backup, self._key, recipients, older)
        number = max((each.number for each in self.backups()), default=0)
        if len(data) > RECORD_SIZE_MAX_BYTES:
            raise ConflictError("its secrets are too large for a backup", hint="move large files into an image or a volume")
        name = BackupName(self._app, self._key.writer, number + 1, backup.taken_ms, len(data))
        self.ledger.add(name, data, backup)
        return name

    def files(self, now_ms: int) -> list[StoredFile]:
        """Return the packs and the records."""
        return self.packs.index.track(
            self.packs.index.packs() | {str(name): name.size_bytes for name in self.backups()}, now_ms
        )

    def verify(self, files: Sequence[StoredFile], now_ms: int, on_read: Callable[[int], None] = lambda _: None) -> None:
        """Read files back, so that `damaged` knows their state. `on_read` gets the size of each."""

        def read(file: StoredFile) -> int:
            if name := parse_backup_name(file.name):
                self.ledger.verify(name)
            else:
                self.packs.verify(file.name, file.size_bytes)
            self.packs.index.set_verified(file.name, now_ms)
            return file.size_bytes

        with map_in_threads(read, files) as sizes:
            for size_bytes in sizes:
                on_read(size_bytes)
        self.packs.mark_damaged()

    def damaged(self, backups: Sequence[BackupName]) -> list[BackupName]:
        """Return those of the backups that cannot be restored whole, as far as the index knows."""

        def is_whole(name: BackupName) -> bool:
            summary = self.ledger.summary(name)
            if summary is None or not self.ledger.is_intact(name) or not summary.snapshots.isdisjoint(self.damaged_snapshots):
                return False
            return all(map(self.packs.is_whole, sorted(summary.roots)))

        return [name for name in backups if not is_whole(name)]

    def restore_record(self, name: BackupName) -> None:
        """Write a lost or damaged record again, unless none of its trees is left."""
        roots = self.roots([name])
        if not self.ledger.is_intact(name) and (not roots or any(map(self.packs.has, roots))):
            self.ledger.rewrite(name)

    def retained(self, schedule: Schedule) -> tuple[list[BackupName], list[BackupName]]:
        """Return the backups that the retention keeps, and the damaged ones among them. Those displace no whole one."""
        backups, examined, damaged = self.backups(), set[BackupName](), set[BackupName]()
        while not examined.issuperset(whole := kept([name for name in backups if name not in damaged], schedule)):
            damaged.update(self.damaged([name for name in whole if name not in examined]))
            examined.update(whole)
        staying = sorted({*kept(backups, schedule), *whole, *set(self.being_restored.values()).intersection(backups)})
        return staying, [name for name in staying if name in damaged]

    def expendable(self, schedule: Schedule) -> list[BackupName]:
        """Return the backups that a full target may give up, in that order."""
        summaries = {name: self.ledger.summary(name) for name in self.backups()}
        parts = {name: set() if summary is None else summary.parts for name, summary in summaries.items()}
        names = expendable(parts, self.damaged(self.backups()), schedule)
        return [name for name in names if name not in self.being_restored.values()]

    def roots(self, backups: Collection[BackupName]) -> set[bytes]:
        """Return the trees that backups are known to need."""
        return {root for summary in map(self.ledger.summary, backups) if summary is not None for root in summary.roots}

    def prune(self, schedule: Schedule, *, is_tight: bool = False, holds: bool = True, spared: Collection[str] = ()) -> None:
        """Delete the backups that the retention does not keep, and the data that no other needs.

        Args:
          is_tight: rewrite packs even for a small gain.
          holds: keep what the repair of a damaged backup might need.
          spared: packs that an unfinished backup needs.

        Raises:
          DeletionDeniedError: some of it remains.
        """
        staying, damaged = self.retained(schedule)
        if not damaged:
            self.packs.index.clear_rescued()
        held, expired = self._held(damaged if holds else []), sorted(set(self.backups()).difference(staying))
        if self.being_restored:
            held.update(self.packs.live_bytes(self.being_restored))
        try:
            for name in expired:
                self.ledger.remove(name)
            self.ledger.remove_leftovers()
        except DeletionDeniedError:
            # Where files are locked for a period, the oldest can go. Rewriting a locked pack would only add data.
            if expired and expired[0] not in self.backups():
                self.packs.collect(self.roots(self.backups()), held=held, spared=spared, live_share_min=0)
            raise
        live = self.roots(staying)
        self.packs.collect(live, held=held, spared=spared, live_share_min=TIGHT_LIVE_SHARE_MIN if is_tight else LIVE_SHARE_MIN)
        for key, note in self.packs.index.notes().items():
            if key != _HELD_NOTE and not live.issuperset(msgspec.json.decode(note, type=dict[str, bytes]).values()):
                self.packs.index.set_note(key, None)

    def _held(self, damaged: Sequence[BackupName]) -> set[str]:
        """Return the packs that existed when damage was found. A lost page or record hides what a repair would need of them."""
        index, note = self.packs.index, self.packs.index.notes().get(_HELD_NOTE, b"[[], []]")
        known, held = msgspec.json.decode(note, type=tuple[set[str], set[str]])
        obscured = {str(name) for name in damaged if not self._is_traceable(name)}
        if not obscured:
            held = set()
        elif not obscured <= known:
            held = set(index.packs())
        index.set_note(_HELD_NOTE, msgspec.json.encode([sorted(obscured), sorted(held)]) if obscured else None)
        # A loose cable looks like damage, so the only copy of an object stays even if it seems to be bad.
        return held | index.damaged_packs() if damaged else held

    def _is_traceable(self, name: BackupName) -> bool:
        if (summary := self.ledger.summary(name)) is None:
            return False
        return not any(MissingCursor(self.packs, root, (), index_only=True).next(1) for root in summary.roots)


@dataclass(frozen=True, slots=True)
class _File:
    """Implements `DiskSource`."""

    size_bytes: int
    read_at: Callable[[int], bytes]
    name: str = FILE_DISK
    is_incremental: bool = False

    def blocks(self) -> Iterator[int]:
        return iter(range(-(-self.size_bytes // BLOCK_SIZE_BYTES)))

    def read(self, block: int) -> bytes:
        return self.read_at(block * BLOCK_SIZE_BYTES)
