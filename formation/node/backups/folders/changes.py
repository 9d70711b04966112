"""Compares a backup's entries with a folder, and decides which paths a restore takes from the backup.

Files are compared by type, size and time. The files of a database count as one, so that two versions of it never mix.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from formation.backup.folders.snapshot import Entry
from formation.client.trees.databases import database_directories, journal_owner
from formation.core.units import MIB

STAGING = ".formation-restore"
REPLACED = ".formation-replaced"
NOT_DATA = (STAGING, REPLACED, "lost+found")
"""These entries at the top of a folder are neither backed up nor replaced."""
# A listing does not show hard links. Files of this size or more count once if they have the same size and time.
LARGE_SIZE_BYTES = 4 * MIB
_TYPES = {stat.S_IFREG: "file", stat.S_IFDIR: "dir", stat.S_IFLNK: "symlink", stat.S_IFIFO: "fifo"}


def is_empty(folder: Path) -> bool:
    """Whether a folder has no data."""
    with os.scandir(folder) as entries:
        return all(entry.name in NOT_DATA for entry in entries)


def entry_at(root: Path, path: str) -> Entry | None:
    """Describe what is at a path, if anything."""
    try:
        found = (root / path).lstat()
    except FileNotFoundError:
        return None
    kind = _TYPES.get(stat.S_IFMT(found.st_mode), "other")
    return Entry(
        path=path,
        type=kind,
        size=found.st_size if kind == "file" else 0,
        mode=stat.S_IMODE(found.st_mode),
        uid=found.st_uid,
        gid=found.st_gid,
        mtime_ms=found.st_mtime_ns // 1_000_000,
    )


def entries_below(root: Path) -> Iterator[Entry]:
    """Describe a tree in the order of a snapshot."""
    pending = [""]
    while pending:
        if (entry := entry_at(root, pending.pop())) is not None:
            yield entry
            if entry.type == "dir":
                pending += [posixpath.join(entry.path, name) for name in sorted(os.listdir(root / entry.path), reverse=True)]


@dataclass(slots=True)
class _Directory:
    """A directory of the backup."""

    path: str
    exists: bool = False
    is_missing: bool = False
    """Nothing else has its place, so it can be put back."""
    database: str | None = None
    """The directory of the folder's database that it is, or lies in."""
    journals: dict[str, list[str]] = field(default_factory=dict)
    """The journals that the folder has there, by their database's path."""


class Changes:
    """Takes the entries of a backup, depth first."""

    def __init__(self, folder: Path, *, overwrites: bool) -> None:
        self._folder, self._overwrites = folder, overwrites
        self._begin()

    def _begin(self) -> None:
        self.wanted: set[str] = set()
        """The paths that become as in the backup, each with all below it. Some may be absent from the backup."""
        self.missing_count = self.changed_count = self.size_bytes = 0
        self._parents: list[_Directory] = []
        self._large: set[tuple[int, int]] = set()

    def add(self, entry: Entry) -> None:
        """Compare the next entry. The folder's own entry starts the comparison again."""
        if not entry.path:
            self._begin()
            self._parents.append(self._existing("", None))
            return
        if entry.type not in _TYPES.values() or entry.path.partition("/")[0] in NOT_DATA:
            return
        while len(self._parents) > 1 and self._parents[-1].path != posixpath.dirname(entry.path):
            self._parents.pop()
        parent = self._parents[-1]
        present = entry_at(self._folder, entry.path) if parent.exists else None
        if present is not None and present.type == entry.type == "dir":
            self._parents.append(self._existing(entry.path, parent.database))
            return
        is_missing = parent.is_missing
        if parent.exists:
            together = self._database_of(entry.path, parent)
            if present is not None and _is_same(present, entry) and entry.path not in parent.journals:
                return
            is_missing = present is None and not together
            if is_missing or self._overwrites:
                self.wanted.update(together or [entry.path])
        self._count(entry, is_missing=is_missing)

    def _count(self, entry: Entry, *, is_missing: bool) -> None:
        if entry.type == "dir":
            self._parents.append(_Directory(entry.path, is_missing=is_missing))
        elif is_missing:
            self.missing_count += 1
        else:
            self.changed_count += 1
        if (is_missing or self._overwrites) and (entry.size, entry.mtime_ms) not in self._large:
            self.size_bytes += entry.size
            if entry.size >= LARGE_SIZE_BYTES:
                self._large.add((entry.size, entry.mtime_ms))

    def _database_of(self, path: str, parent: _Directory) -> list[str]:
        """Return the paths of the folder's database to which a file belongs; none if there is no such database."""
        if parent.database is not None:
            return [parent.database]
        owner = os.fsdecode(journal_owner(os.fsencode(path)) or path)
        if owner in parent.journals or (owner != path and os.path.isfile(self._folder / owner)):
            return [path, owner, *parent.journals.get(owner, ())]
        return []

    def _existing(self, path: str, database: str | None) -> _Directory:
        files = [os.fsencode(posixpath.join(path, name)) for name in os.listdir(self._folder / path)]
        if database is None and os.fsencode(path) in database_directories(files):
            database = path
        directory = _Directory(path, exists=True, database=database)
        for file in files:
            if (owner := journal_owner(file)) is not None and os.path.isfile(self._folder / os.fsdecode(file)):
                directory.journals.setdefault(os.fsdecode(owner), []).append(os.fsdecode(file))
        return directory


def _is_same(one: Entry, other: Entry) -> bool:
    return (one.type, one.size, one.mtime_ms) == (other.type, other.size, other.mtime_ms)
