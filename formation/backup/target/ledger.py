"""The records that one node has written for one app, as the node remembers them and as the target lists them.

A record that the target has lost leaves no trace there, so the node keeps a copy of each. It notes its intent before it writes
or deletes one, so that an interruption is not mistaken for a loss.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

import msgspec

from formation.backup.keyring import seal_keyring
from formation.backup.target.history import BackupName, parse_backup_name
from formation.backup.target.pack_index import PackIndex
from formation.backup.target.record import RECORD_SIZE_MAX_BYTES, AppBackup, Envelope, SavedFolder, WriterKey
from formation.backup.target.storage import PARTIAL_SUFFIX, Storage, read_or_nothing
from formation.core.errors import DecodeError, UnavailableError, UsageError

RECORDS_FOLDER = "backups"


class State(StrEnum):
    """What the node expects of a record's file."""

    STORED = "stored"
    CHANGING = "changing"
    DAMAGED = "damaged"


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """What checks and pruning need to know of a backup."""

    roots: frozenset[bytes]
    volumes: tuple[str, ...]
    sets: dict[str, tuple[bytes, ...]]
    """The roots of its volumes, by the backup set in the cluster that they came from."""
    folders: tuple[SavedFolder, ...]

    @classmethod
    def of(cls, backup: AppBackup) -> Summary:
        """Summarize a record."""
        volumes = backup.volumes
        sets = {one.set_id: tuple(each.root for each in volumes if each.set_id == one.set_id) for one in volumes}
        return cls(roots=frozenset(backup.roots), volumes=tuple(one.name for one in volumes), sets=sets, folders=backup.folders)

    @property
    def parts(self) -> set[str]:
        """The names of its volumes, and the paths of the folders that it saved without an error."""
        return {*self.volumes, *(folder.path for folder in self.folders if folder.snapshots and not folder.error)}

    @property
    def snapshots(self) -> set[str]:
        """The ids of its folders' snapshots."""
        return {snapshot.id for folder in self.folders for snapshot in folder.snapshots}


class Ledger:
    """Compares the node's memory with `listed`, the listing of `RECORDS_FOLDER`, and keeps both up to date."""

    def __init__(self, storage: Storage, index: PackIndex, app: str, key: WriterKey, listed: Mapping[str, int]) -> None:
        self._storage, self._index, self._key = storage, index, key
        self._present: dict[BackupName, bool] = {}
        prefix = f"{app}.{key.writer}."
        self._files = {file for file in listed if file.startswith(prefix)}
        self._leftovers: list[str] = []
        # Version 0.3.0 kept a note for each record.
        for file in filter(parse_backup_name, index.notes()):
            index.set_record_state(file, State.STORED)
            index.set_note(file, None)
        states = index.record_states()
        for file in sorted({*states, *self._files}):
            name = parse_backup_name(file.removesuffix(PARTIAL_SUFFIX))
            if name is None or not file.startswith(prefix):
                continue
            is_listed, state = 0 < name.size_bytes == listed.get(file), states.get(file)
            if file.endswith(PARTIAL_SUFFIX) or (state == State.CHANGING and not is_listed):
                self._leftovers.append(file)
                continue
            self._present[name] = is_listed and state != State.DAMAGED
            if state in (None, State.CHANGING):
                index.set_record_state(file, State.STORED)

    def names(self) -> list[BackupName]:
        """Return the backups that the target should have, oldest first."""
        return sorted(self._present)

    def is_intact(self, name: BackupName) -> bool:
        """Whether the target has the record, and no damage to it is known."""
        return self.summary(name) is not None and self._present[name]

    def summary(self, name: BackupName) -> Summary | None:
        """Return None if the record cannot be read, and was never read."""
        data = self._index.record_summary(str(name))
        if not data and self._present[name]:
            self.verify(name)
            data = self._index.record_summary(str(name))
        return msgspec.json.decode(data, type=Summary) if data else None

    def open(self, name: BackupName) -> AppBackup | None:
        """Return a record from the node's copy."""
        return None if self.summary(name) is None else self._open(self._index.record_copy(str(name)))

    def verify(self, name: BackupName) -> None:
        """Read a record from the target, and note whether it is intact."""
        if str(name) not in self._files:
            return
        data = read_or_nothing(self._storage, _path(name), min(name.size_bytes + 1, RECORD_SIZE_MAX_BYTES))
        backup = self._open(data)
        if backup is None or (backup.app, backup.taken_ms, len(data)) != (name.app, name.taken_ms, name.size_bytes):
            self._set(name, State.DAMAGED)
        else:
            self._remember(name, data, backup)

    def add(self, name: BackupName, data: bytes, backup: AppBackup) -> None:
        """Write a new record."""
        self._index.set_record_state(str(name), State.CHANGING)
        self._write(name, data)
        self._remember(name, data, backup)

    def rewrite(self, name: BackupName) -> None:
        """Replace a lost or damaged record, if the node has a copy."""
        if self._open(data := self._index.record_copy(str(name))) is not None:
            self._write(name, data)
            self._set(name, State.STORED)

    def remove(self, name: BackupName) -> None:
        """Delete a record."""
        if self._present[name]:
            self._index.set_record_state(str(name), State.CHANGING)
            self._index.sync()
        self._delete(str(name))
        del self._present[name]

    def remove_leftovers(self) -> None:
        """Delete what interrupted uploads have left."""
        while self._leftovers:
            self._delete(self._leftovers.pop())

    def _write(self, name: BackupName, data: bytes) -> None:
        self._storage.write(_path(name), [data])
        self._files.add(str(name))
        self._leftovers = [file for file in self._leftovers if file != str(name)]
        if self._storage.read(_path(name), 0, len(data)) != data:
            raise UnavailableError(f"{self._storage.location} did not return what was written to it", hint="check its disk")

    def _delete(self, file: str) -> None:
        if file in self._files:
            self._storage.delete(_path(file))
            self._files.remove(file)
        self._index.drop_record(file)

    def _remember(self, name: BackupName, data: bytes, backup: AppBackup) -> None:
        self._set(name, State.STORED)
        self._index.set_record_copy(str(name), data, msgspec.json.encode(Summary.of(backup), order="sorted"))

    def _set(self, name: BackupName, state: State) -> None:
        self._index.set_record_state(str(name), state)
        self._present[name] = state is State.STORED

    def _open(self, data: bytes) -> AppBackup | None:
        try:
            envelope = Envelope.parse(data)
            is_sealed = all(seal_keyring(self._key.keyring, box.recipient) == box for box in envelope.sealed_keys)
            return envelope.open(self._key.keyring) if is_sealed else None
        except (DecodeError, UsageError):
            return None


def _path(name: BackupName | str) -> str:
    return f"{RECORDS_FOLDER}/{name}"
