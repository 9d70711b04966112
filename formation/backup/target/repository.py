"""The backups that one node has made of one app at a target.

A record is written after its objects, and deleted before them. Every record that exists is therefore whole, whenever the node
is interrupted.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from formation.backup.keyring import seal_keyring
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import storage_errors
from formation.backup.target.history import BackupName, Schedule, kept, parse_backup_name
from formation.backup.target.packs import Packs
from formation.backup.target.record import RECORD_SIZE_MAX_BYTES, AppBackup, Envelope, WriterKey, encode_record
from formation.backup.target.storage import PARTIAL_SUFFIX, Storage, read_marker
from formation.backup.writer import write_point
from formation.core.errors import ConflictError, DecodeError, UnavailableError, UsageError

RECORDS_FOLDER = "backups"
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
    """Writes, checks and prunes them. `packs` must be up to date."""

    def __init__(self, storage: Storage, packs: Packs, app: str, key: WriterKey) -> None:
        self.packs = packs
        self._storage, self._app, self._key = storage, app, key

    def backups(self) -> list[BackupName]:
        """Return the backups, oldest first."""
        return [name for name in list_backups(self._storage) if (name.app, name.writer) == (self._app, self._key.writer)]

    def newest(self) -> AppBackup | None:
        """Return the newest record that opens."""
        for name in reversed(self.backups()):
            try:
                return Envelope.parse(read_record(self._storage, name)).open(self._key.keyring)
            except DecodeError:
                continue
        return None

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

    def commit(self, backup: AppBackup, recipients: Sequence[bytes]) -> BackupName:
        """Write a backup's record, once the target lists all that it needs."""
        self.packs.flush()
        self.packs.refresh()
        if not all(map(self.packs.is_whole, backup.roots)):
            raise UnavailableError(f"{self._storage.location} has not kept all that it was sent", hint="check its disk")
        data, number = encode_record(backup, self._key, recipients), max((each.number for each in self.backups()), default=0)
        if len(data) > RECORD_SIZE_MAX_BYTES:
            raise ConflictError("its secrets are too large for a backup", hint="move large files into an image or a volume")
        name = BackupName(self._app, self._key.writer, number + 1, backup.taken_ms, len(data))
        self._storage.write(f"{RECORDS_FOLDER}/{name}", [data])
        if read_record(self._storage, name) != data:
            raise UnavailableError(f"{self._storage.location} did not return what was written to it", hint="check its disk")
        self.packs.index.set_note(str(name), msgspec.json.encode(sorted(backup.roots)))
        return name

    def damaged(self, backups: Sequence[BackupName], *, rereads_records: bool = False) -> list[BackupName]:
        """Return those of the backups that cannot be restored, as far as the index knows."""
        trees = self._roots(backups, {} if rereads_records else self.packs.index.notes())
        return [name for name, roots in trees if roots is None or not all(map(self.packs.is_whole, roots))]

    def remove(self, name: BackupName | str) -> None:
        """Delete a backup's record. The next `prune` deletes its data."""
        self._storage.delete(f"{RECORDS_FOLDER}/{name}")

    def prune(self, newest: BackupName, schedule: Schedule) -> list[BackupName]:
        """Apply the retention rule after a backup. If any that stay are damaged, delete nothing and return those."""
        backups = self.backups()
        if backups[-1:] != [newest]:
            raise UnavailableError(f"{self._storage.location} does not list the new backup", hint="check its disk")
        staying = kept(backups, schedule)
        if damaged := self.damaged(staying):
            return damaged
        notes, names = self.packs.index.notes(), set(map(str, staying))
        for file in sorted(self._storage.list(RECORDS_FOLDER).keys() - names):
            name = parse_backup_name(file.removesuffix(PARTIAL_SUFFIX))
            if name is not None and (name.app, name.writer) == (self._app, self._key.writer):
                self.remove(file)
        live = {root for _, roots in self._roots(staying, notes) for root in roots or ()}
        self.packs.collect(live)
        for key in notes.keys() - names:
            if parse_backup_name(key) or not live.issuperset(msgspec.json.decode(notes[key], type=dict[str, bytes]).values()):
                self.packs.index.set_note(key, None)
        return []

    def _roots(
        self, backups: Sequence[BackupName], notes: Mapping[str, bytes]
    ) -> Iterator[tuple[BackupName, set[bytes] | None]]:
        """Yield each backup's trees; None if its record is damaged."""
        for name in backups:
            if str(name) in notes:
                yield name, msgspec.json.decode(notes[str(name)], type=set[bytes])
                continue
            try:
                envelope = Envelope.parse(read_record(self._storage, name))
                is_sealed = all(seal_keyring(self._key.keyring, box.recipient) == box for box in envelope.sealed_keys)
                roots = envelope.open(self._key.keyring).roots if is_sealed else None
            except (DecodeError, UsageError):
                roots = None
            self.packs.index.set_note(str(name), None if roots is None else msgspec.json.encode(sorted(roots)))
            yield name, roots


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
