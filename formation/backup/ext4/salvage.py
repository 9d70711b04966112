"""Makes an image with lost ranges mountable, and finds out which files they belonged to. Everything here blocks."""

from __future__ import annotations

import stat
from collections.abc import Iterator
from itertools import islice

from formation.backup.ext4.check import find_damage, read_superblock, repair
from formation.backup.ext4.files import ROOT_INODE, Entry, FileSystem
from formation.backup.ext4.lost import LostRanges
from formation.backup.ext4.tool import Poll, keep_running
from formation.core.errors import DecodeError

# Nobody works through a longer list, and it takes about 20 MiB.
NAMED_COUNT_MAX = 100_000
# PATH_MAX. It also ends the walk of a hostile tree.
PATH_SIZE_MAX_BYTES = 4096
# After heavy damage, e2fsck finds more in what it has just rebuilt.
REPAIR_COUNT_MAX = 3
_BATCH_COUNT = 10_000

DATA_LOST = "parts of it are replaced by zeros"
FILE_LOST = "it is lost; if it was a directory, its files are in /lost+found"
NAMES_LOST = "some of its files are lost, or have moved to /lost+found"
JOURNAL_LOST = "its journal or superblock is damaged, so the last changes to any file may be missing"
UNKNOWN = "further files may be damaged"


def salvage(fd: int, lost: LostRanges, poll: Poll = keep_running) -> list[tuple[str, str]]:
    """Repair an image, and return each damaged path with its problem. Raises `DecodeError` if it cannot be repaired."""
    files = FileSystem(fd, lost, poll=poll)
    problems = set() if files.replay() else {("/", JOURNAL_LOST)}
    problems.update(islice(_damaged(files, is_repaired=False), NAMED_COUNT_MAX))
    for _ in range(REPAIR_COUNT_MAX):
        if repair(fd, poll):
            break
        # The repair has removed or moved something, so the result must not look whole.
        problems = problems or {("/", NAMES_LOST)}
    if read_superblock(fd) is None or find_damage(fd, poll):
        raise DecodeError("too much of its file system is lost")
    if problems and not any(stat.S_ISREG(entry.mode) for _, entry in _walk(files)):
        raise DecodeError("none of its files is left")
    # The repair has reconnected files that the first walk could not reach.
    problems.update(islice(_damaged(files, is_repaired=True), NAMED_COUNT_MAX))
    if len(problems) >= NAMED_COUNT_MAX:
        problems.add(("/", UNKNOWN))
    return sorted(problems)[:NAMED_COUNT_MAX]


def _damaged(files: FileSystem, *, is_repaired: bool) -> Iterator[tuple[str, str]]:
    try:
        for path, entry in _walk(files):
            is_directory = stat.S_ISDIR(entry.mode)
            # A repair may have put a new directory into a lost range.
            if files.is_damaged(entry) and not (is_repaired and is_directory):
                problem = NAMES_LOST if is_directory else DATA_LOST
                yield path.decode(errors="backslashreplace") or "/", problem if entry.mode else FILE_LOST
    except DecodeError:
        yield "/", UNKNOWN


def _walk(files: FileSystem) -> Iterator[tuple[bytes, Entry]]:
    """Yield each file with its path. Unlike `icheck` and `ncheck`, this also finds the names of lost inodes."""
    waiting, seen = [(b"", Entry(name=b"", inode=ROOT_INODE))], set[int]()
    while batch := waiting[-_BATCH_COUNT:]:
        del waiting[-_BATCH_COUNT:]
        directories = {}
        for (path, _), entry in zip(batch, files.describe([entry for _, entry in batch]), strict=True):
            if len(path) > PATH_SIZE_MAX_BYTES:
                raise DecodeError("a path is too long")
            yield path, entry
            if stat.S_ISDIR(entry.mode) and entry.inode not in seen:
                seen.add(entry.inode)
                directories[entry.inode] = path
        for path, entries in zip(directories.values(), files.list_directories(list(directories)), strict=True):
            waiting += [(path + b"/" + entry.name, entry) for entry in entries]
