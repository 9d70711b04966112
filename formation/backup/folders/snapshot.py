"""Lists and extracts the files of a snapshot. Paths are relative to the folder, whose own path is empty."""

from __future__ import annotations

import os
import posixpath
import re
import shutil
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

import msgspec

from formation.backup.folders.restic import ROOT, Outcome, Restic, is_damage
from formation.core.errors import DecodeError

# restic compares each file with each pattern, and the patterns must fit a command line.
PATTERN_COUNT_MAX = 400
# Each attempt to narrow down damage takes about a second. What is left afterwards counts as lost.
SALVAGE_RUN_COUNT_MAX = 1000
UNKNOWN_BYTE = "\ufffd"
"""In a listing, this replaces each byte of a name that is not UTF-8."""
_GO_MODE_BITS = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}
_FILE_ERROR = re.compile(rf"ignoring error for {ROOT}/?(.*?): ")
# The file system or the user may be unable to have a file's owner, mode or attributes, and nobody may create devices.
_METADATA_ERROR = re.compile(
    r"ignoring error for .*\b(lchown|chmod|xattr|mknod|utimesnano)\b.*: (operation not (permitted|supported)|invalid argument)",
    re.IGNORECASE,
)
_ERROR_COUNT = re.compile(r"Fatal: There were ([0-9]+) errors")


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A file, a directory or another node."""

    path: str
    type: str
    """restic's word for it, such as `file`, `dir` or `symlink`."""
    size: int
    mode: int
    """The permission bits, without the file type."""
    uid: int
    gid: int
    mtime_ms: int

    @property
    def name(self) -> str:
        """The last part of its path."""
        return posixpath.basename(self.path)


class _Node(msgspec.Struct):
    path: str = ""
    type: str = ""
    size: int = 0
    mode: int = 0
    uid: int = 0
    gid: int = 0
    mtime: str = ""


def parse_entry(line: bytes) -> Entry | None:
    """Parse a line of `restic ls --json`, or raise `DecodeError`. None: the line describes the snapshot itself."""
    try:
        node = msgspec.json.decode(line, type=_Node)
        if not node.path:
            return None
        time = datetime.fromisoformat(node.mtime)
        mtime_ms = int(time.replace(microsecond=0).timestamp()) * 1000 + time.microsecond // 1000
    except (msgspec.DecodeError, ValueError, OverflowError, RecursionError) as exc:
        raise DecodeError(f"its backup has an invalid entry: {exc}") from exc
    if not f"{node.path}/".startswith(f"{ROOT}/") or posixpath.normpath(node.path) != node.path or "\0" in node.path:
        raise DecodeError("its backup has an entry outside the folder")
    mode = node.mode & 0o777 | sum(bit for go_bit, bit in _GO_MODE_BITS.items() if node.mode & go_bit)
    path = node.path[len(ROOT) + 1 :]
    return Entry(path=path, type=node.type, size=node.size, mode=mode, uid=node.uid, gid=node.gid, mtime_ms=mtime_ms)


def remove(path: Path) -> None:
    """Delete a file or a tree, if it exists."""
    with suppress(FileNotFoundError, NotADirectoryError):
        if stat.S_ISDIR(path.lstat().st_mode):
            shutil.rmtree(path)
        else:
            path.unlink()


class Snapshot:
    """Reads one snapshot. A damaged index is rebuilt in memory, and other damage raises `DecodeError`."""

    def __init__(self, restic: Restic, snapshot_id: str) -> None:
        if f"snapshots/{snapshot_id}" not in restic.files.sizes:
            raise DecodeError("the target has lost its snapshot", hint="choose another backup with --at TIME")
        self._restic, self._id = restic, snapshot_id
        self._is_reindexed, self._runs_left = False, SALVAGE_RUN_COUNT_MAX

    def walk(self, visit: Callable[[Entry], None], *, only: str | None = None) -> None:
        """Visit all entries, or `only` one and its children. Parents come first. After a repair, the walk starts again."""

        def on_line(line: bytes) -> None:
            if (entry := parse_entry(line)) is not None:
                visit(entry)

        paths = () if only is None else (posixpath.join(ROOT, only).rstrip("/"),)
        while True:
            outcome = self._restic.run("ls", "--json", self._id, *paths, on_line=on_line)
            # Version 0.14 only warns of a snapshot that it cannot read.
            outcome = replace(outcome, status=1) if any(map(is_damage, outcome.errors)) else outcome
            if not (outcome.status and self._reindex()):
                return outcome.check()

    def list(self, path: str) -> Sequence[Entry]:
        """Return an entry, followed by its children; nothing if it does not exist."""
        found: dict[str, Entry] = {}
        self.walk(lambda entry: found.update({entry.path: entry}), only=path)
        return [entry for entry in found.values() if path in (entry.path, posixpath.dirname(entry.path))]

    def extract(self, paths: Sequence[str], target: Path, *, salvages: bool) -> Sequence[str]:
        """Write files and trees below `extracted(target)`. With `salvages`, leave out the damaged ones and return them."""
        lost: list[str] = []
        for start in range(0, len(paths), PATTERN_COUNT_MAX):
            lost += self._extract(paths[start : start + PATTERN_COUNT_MAX], target, salvages=salvages)
        return sorted(set(lost))

    def _extract(self, paths: Sequence[str], target: Path, *, salvages: bool) -> Sequence[str]:
        _clear(target, paths)
        patterns = (f"--include={path_pattern(path)}" for path in paths)
        outcome = self._restic.run("restore", self._id, f"--target={target}", *patterns, ignored=_METADATA_ERROR)
        failed = _failed_files(outcome, extracted(target))
        if failed is not None and not failed:
            return ()
        if failed is None and self._reindex():
            return self._extract(paths, target, salvages=salvages)
        if not (salvages and any(map(is_damage, outcome.errors))):
            outcome.check()
        _clear(target, failed or paths)
        return failed or self._extract_parts(paths, target)

    def _extract_parts(self, paths: Sequence[str], target: Path) -> Sequence[str]:
        """Halve the work, because restic restores nothing if its index lacks a part of one file."""
        self._runs_left -= 1
        if self._runs_left <= 0:
            return paths
        if len(paths) > 1:
            halves = paths[: len(paths) // 2], paths[len(paths) // 2 :]
            return [path for half in halves for path in self._extract(half, target, salvages=True)]
        try:
            children = [entry.path for entry in self.list(paths[0])[1:]]
        except DecodeError:
            return paths
        return self.extract(children, target, salvages=True) if children else paths

    def _reindex(self) -> bool:
        if self._is_reindexed:
            return False
        self._restic, self._is_reindexed = replace(self._restic, files=self._restic.reindexed(), cache=None), True
        return True


def extracted(target: Path) -> Path:
    """Return where `Snapshot.extract` puts the folder."""
    return target / ROOT.lstrip("/")


def _clear(target: Path, paths: Sequence[str]) -> None:
    for path in paths:
        found = [extracted(target)]
        for name in filter(None, path.split("/")):
            parents = [each for each in found if not each.is_symlink() and each.is_dir()]
            if UNKNOWN_BYTE in name:
                found = [each for parent in parents for each in parent.iterdir() if as_listed(each.name) == name]
            else:
                found = [parent / name for parent in parents]
        for each in found:
            remove(each)


def as_listed(text: str) -> str:
    """Return a path, or a text that has one, as a listing would show it."""
    return re.sub("[\udc80-\udcff]", UNKNOWN_BYTE, text)


def path_pattern(path: str) -> str:
    """Return the pattern by which restic finds a path."""
    return posixpath.join(ROOT, re.sub(r"[\\*?\[\]]", r"\\\g<0>", path).replace(UNKNOWN_BYTE, "?")).rstrip("/")


def _failed_files(outcome: Outcome, root: Path) -> list[str] | None:
    """Return the files that a restore has left with wrong content; None if its errors do not tell that for certain."""
    if outcome.status == 0:
        return []
    lines = [line for line in outcome.errors if line.startswith("ignoring error for ")]
    counts = [int(found[1]) for line in outcome.errors if (found := _ERROR_COUNT.match(line))]
    if counts != [len(lines) + outcome.ignored_count]:
        return None
    failed = set[str]()
    for line in lines:
        if (found := _FILE_ERROR.match(line)) is None or ".." in found[1].split("/") or found[1].startswith("/"):
            return None
        path = root / found[1]
        # The name may go on after the colon.
        names = os.listdir(path.parent) if path.parent.is_dir() else ()
        if any(name.startswith(f"{path.name}: ") for name in names):
            return None
        if not (is_damage(line) or found[1] in failed):
            return None
        failed.add(found[1])
    return sorted(failed)
