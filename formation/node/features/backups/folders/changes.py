"""Compares a backup's entries with a folder, and decides which paths a restore takes from the backup.

Files are compared by type, size and time. The files of a database count as one, so that two versions of it never mix.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path

from formation.backup.folders.snapshot import Entry, as_listed
from formation.core.trees.databases import database_directories, databases_among, journal_owner
from formation.core.units import MIB
from formation.vmm.devices.folders.hidden import NOT_DATA, STAGING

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


@dataclass(frozen=True, slots=True)
class _Space:
    """The space that some files take."""

    small_bytes: int = 0
    large: tuple[tuple[int, int], ...] = ()
    """The size and time of each large file."""

    @classmethod
    def of(cls, entry: Entry) -> _Space:
        return cls(entry.size) if entry.size < LARGE_SIZE_BYTES else cls(large=((entry.size, entry.mtime_ms),))

    @classmethod
    def total(cls, parts: Sequence[_Space]) -> _Space:
        large = set(chain.from_iterable(part.large for part in parts))
        return cls(sum(part.small_bytes for part in parts), tuple(large))


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """What a restore does with a part of the backup. A path includes all below it."""

    wanted: tuple[str, ...] = ()
    """The paths that become as in the backup. Some may be absent from the backup."""
    fetched: tuple[str, ...] = ()
    """Those, and the rest of their databases, which must be compared again when the app has stopped."""
    withheld: tuple[str, ...] = ()
    """The paths that the folder lacks, and that cannot be put back unless something is replaced."""
    missing_count: int = 0
    changed_count: int = 0
    """The folder's files that overwriting replaces."""
    same_count: int = 0
    saved_space: _Space = _Space()
    fetched_space: _Space = _Space()

    @property
    def size_bytes(self) -> int:
        """The size of what is fetched."""
        return self.fetched_space.small_bytes + sum(size for size, _ in self.fetched_space.large)

    def fetching_all(self, paths: tuple[str, ...]) -> Changes:
        """Return the same changes with the whole part fetched, which has these paths."""
        return replace(self, fetched=paths, fetched_space=self.saved_space)


@dataclass(slots=True)
class _Directory:
    """A directory of the backup whose entries are still arriving."""

    entry: Entry
    present: Entry | None
    children: dict[str, Changes] = field(default_factory=dict)
    subdirectories: set[str] = field(default_factory=set)

    @property
    def exists(self) -> bool:
        return self.present is not None and self.present.type == "dir"


class Comparison:
    """Takes the entries of a backup, depth first. `lost` has the paths that are not among them because they are damaged.

    What is at or below the `skipped` paths is left as it is.
    """

    def __init__(self, folder: Path, *, overwrites: bool, lost: Iterable[str] = (), skipped: Iterable[str] = ()) -> None:
        self._folder, self._overwrites = folder, overwrites
        self._skipped = tuple(f"{path}/" for path in skipped)
        self._open: list[_Directory] = []
        self._damaged: dict[str, set[str]] = {}
        """Maps each directory to the names that are lost in whole or in part."""
        for path in lost:
            directory = path
            while directory:
                directory, _, name = directory.rpartition("/")
                self._damaged.setdefault(directory, set()).add(name)

    def add(self, entry: Entry) -> None:
        """Compare the next entry. The folder's own entry starts the comparison again."""
        if not entry.path:
            self._open = [_Directory(entry, entry)]
            return
        if entry.type not in _TYPES.values() or not _is_data(entry.path) or f"{entry.path}/".startswith(self._skipped):
            return
        parent = self._return_to(posixpath.dirname(entry.path))
        present = entry_at(self._folder, entry.path) if parent.exists else None
        if entry.type == "dir":
            parent.subdirectories.add(entry.name)
            self._open.append(_Directory(entry, present))
        elif present is not None and _is_same(present, entry):
            parent.children[entry.name] = Changes(same_count=1, saved_space=_Space.of(entry))
        else:
            parent.children[entry.name] = self._differing(
                entry, present, Changes(missing_count=1, saved_space=_Space.of(entry))
            )

    def finish(self) -> Changes:
        """Return the changes to the whole folder."""
        return self._close(self._return_to("")) if self._open else Changes()

    def _return_to(self, path: str) -> _Directory:
        while len(self._open) > 1 and self._open[-1].entry.path != path:
            directory = self._open.pop()
            self._open[-1].children[directory.entry.name] = self._close(directory)
        return self._open[-1]

    def _close(self, directory: _Directory) -> Changes:
        """Only now are the names on both sides known, which tell what belongs to a database."""
        path, children = directory.entry.path, directory.children
        if not directory.exists:
            return self._differing(directory.entry, directory.present, _total(list(children.values())))
        damaged, databases = self._damaged.get(as_listed(path), set()), []
        names = {*children, *damaged, *os.listdir(self._folder / path)}
        for group in databases_among({os.fsencode(name) for name in names if _is_data(posixpath.join(path, name))}):
            members = set(map(os.fsdecode, group))
            paths = tuple(posixpath.join(path, name) for name in sorted(members))
            has_directory = members & directory.subdirectories or any(os.path.isdir(self._folder / each) for each in paths)
            if has_directory and not database_directories(group):
                # A directory such as trip-journal is not a journal, and has none.
                continue
            has_data = any(name in children and not _is_journal(name) for name in members)
            parts = _total([children.pop(name) for name in sorted(members) if name in children])
            databases.append(self._database(paths, parts, is_whole=has_data and damaged.isdisjoint(members)))
        return _total([*children.values(), *databases])

    def _differing(self, entry: Entry, present: Entry | None, saved: Changes) -> Changes:
        paths = (entry.path,)
        if present is None:
            return replace(saved, wanted=paths).fetching_all(paths)
        changes = Changes(changed_count=max(self._count_files(paths), 1), saved_space=saved.saved_space)
        if self._overwrites:
            return replace(changes, wanted=paths).fetching_all(paths)
        # A link may lead to the place to which the files have moved.
        return changes if present.type in (entry.type, "symlink") else replace(changes, withheld=paths)

    def _database(self, paths: tuple[str, ...], parts: Changes, *, is_whole: bool) -> Changes:
        """Decide for all files of a database at once. `parts` is what would happen to them one by one."""
        present_count = self._count_files(paths)
        if present_count == parts.same_count and not parts.changed_count:
            # The folder has nothing of another version, as after an interrupted restore.
            return parts.fetching_all(paths) if parts.wanted else parts
        kept = Changes(same_count=parts.same_count, saved_space=parts.saved_space)
        if not self._overwrites:
            absent = tuple(path for path in (*parts.wanted, *parts.withheld) if not _is_temporary(path))
            return replace(kept, withheld=absent, changed_count=present_count if is_whole else 0)
        if not is_whole:
            return kept
        return replace(parts, wanted=paths, changed_count=max(present_count, parts.changed_count)).fetching_all(paths)

    def _count_files(self, paths: Iterable[str]) -> int:
        entries = chain.from_iterable(entries_below(self._folder / path) for path in paths)
        return sum(1 for entry in entries if entry.type not in ("dir", "other") and _is_data(entry.path))


def _total(parts: Sequence[Changes]) -> Changes:
    wanted: list[str] = []
    fetched: list[str] = []
    withheld: list[str] = []
    missing_count = changed_count = same_count = 0
    for part in parts:
        wanted += part.wanted
        fetched += part.fetched
        withheld += part.withheld
        missing_count += part.missing_count
        changed_count += part.changed_count
        same_count += part.same_count
    return Changes(
        wanted=tuple(wanted),
        fetched=tuple(fetched),
        withheld=tuple(withheld),
        missing_count=missing_count,
        changed_count=changed_count,
        same_count=same_count,
        saved_space=_Space.total([part.saved_space for part in parts]),
        fetched_space=_Space.total([part.fetched_space for part in parts]),
    )


def _is_data(path: str) -> bool:
    """A folder inside this one has its own staging directory."""
    return path.partition("/")[0] not in NOT_DATA and f"/{STAGING}" not in f"/{path}"


def _is_journal(path: str) -> bool:
    return journal_owner(os.fsencode(path)) is not None


def _is_temporary(path: str) -> bool:
    """Whether a database deletes this file when it closes."""
    return _is_journal(path) or path.endswith(".pid")


def _is_same(one: Entry, other: Entry) -> bool:
    return (one.type, one.size, one.mtime_ms) == (other.type, other.size, other.mtime_ms)
