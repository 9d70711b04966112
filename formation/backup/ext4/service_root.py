"""Reduces a copy of an untrusted root disk to one service's changes to its image, where a plain guest has them.

debugfs links the service's directories at the top, and clears all other inodes. e2fsck then corrects the rest, and discards the
free blocks. The journal still has the names of other files, unless it is cleared.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from itertools import chain
from tempfile import TemporaryFile

from formation.backup.ext4.check import read_superblock, rebuild
from formation.backup.ext4.files import JOURNAL_INODE, ROOT_INODE, Entry, FileSystem
from formation.backup.ext4.lost import LostRanges
from formation.backup.ext4.tool import Poll, keep_running, run_tool
from formation.backup.store import write_at
from formation.core.errors import DecodeError

CONTAINER_ROOTS = "containers"
"""The directory of an app VM's root disk that has one for each container, with the layout of a plain guest's root disk."""
# Each takes about 300 bytes of memory.
OTHER_FILE_COUNT_MAX = 2_000_000
# See `choose_root` in pack/guest/init. These names are safe in a request to debugfs.
_ROOT_NAME = re.compile(rb"upper|(upper|root)\.[a-z0-9.-]+")
# The starts of the journal's superblock and of a block of its extent tree. Neither has a name or content of a file.
_JOURNAL_STRUCTURES = (b"\xc0\x3b\x39\x98\0\0\0\x04", b"\x0a\xf3")


def reduce_root(fd: int, container_id: str, poll: Poll = keep_running) -> bool:
    """Change an image in place, unless it lacks the service's root. Blocks, and raises `DecodeError`, `HostError` or `OSError`.

    Args:
      container_id: empty for the disk of a plain VM.
    """
    return read_superblock(fd) is not None and _reduce(fd, container_id, poll, moves=True)


def remove_others(fd: int, container_id: str) -> bool:
    """Do as `reduce_root`, but leave the service's files at their path, and clear the journal. `fd` must be writable."""
    if (superblock := read_superblock(fd)) is None:
        raise DecodeError("the root disk is damaged")
    if not _reduce(fd, container_id, keep_running, moves=False):
        return False
    size_bytes = superblock.block_size_bytes
    zeros, (journal,) = bytes(size_bytes), FileSystem(fd, LostRanges()).describe([Entry(name=b"", inode=JOURNAL_INODE)])
    for block in chain.from_iterable(journal.blocks):
        data = os.pread(fd, size_bytes, block * size_bytes)
        if data != zeros and not data.startswith(_JOURNAL_STRUCTURES):
            write_at(fd, zeros, block * size_bytes)
    return True


def _reduce(fd: int, container_id: str, poll: Poll, *, moves: bool) -> bool:
    files = FileSystem(fd, LostRanges(), poll=poll)
    if not files.replay():
        raise DecodeError("the journal of the root disk is damaged")
    path = (CONTAINER_ROOTS, container_id) if container_id else ()
    levels = _levels(files, path)
    if not (kept := [each for each in levels[-1] if _ROOT_NAME.fullmatch(each.name)]):
        return False
    # Only a container has its /run on the disk.
    others = _inodes_below(files, [*levels[0], *_named(_children(files, kept), "run")], kept)
    with TemporaryFile() as script:
        if moves:
            script.writelines(b"unlink %s\nlink <%d> %s\n" % (each.name, each.inode, each.name) for each in kept)
        else:
            others -= {each.inode for level, name in zip(levels, path, strict=False) for each in _named(level, name)}
        script.writelines(b"clri <%d>\n" % inode for inode in others)
        script.seek(0)
        with run_tool(("debugfs", "-w", "-f", "-"), fd, may_write=True, stdin=script, poll=poll) as tool:
            for _ in tool.output():
                pass
    # debugfs does not report a failure by its status.
    *parents, found = _levels(files, () if moves else path) if rebuild(fd, poll) else [[]]
    if {each for each in found if each.name != b"lost+found"} != set(kept) or any(
        len([each for each in level if each.name != b"lost+found"]) != 1 for level in parents
    ):
        raise DecodeError("the root disk is damaged")
    os.fsync(fd)
    return True


def _levels(files: FileSystem, path: Iterable[str]) -> list[list[Entry]]:
    """List the top directory, and each one along a path."""
    levels = [_children(files, [Entry(name=b"", inode=ROOT_INODE)])]
    for name in path:
        levels.append(_children(files, _named(levels[-1], name)))
    return levels


def _named(entries: Iterable[Entry], name: str) -> list[Entry]:
    return [each for each in entries if each.name == name.encode()]


def _children(files: FileSystem, entries: Iterable[Entry]) -> list[Entry]:
    children: list[Entry] = []
    for listed in files.list_directories(sorted({each.inode for each in entries if stat.S_ISDIR(each.mode)})):
        children += listed
        _check_count(len(children))
    return children


def _inodes_below(files: FileSystem, entries: list[Entry], kept: Iterable[Entry]) -> set[int]:
    """Omit character devices, because overlayfs marks all deleted files with hard links to one."""
    spared, found = {each.inode for each in kept}, set[int]()
    while entries := [each for each in entries if not (each.inode in spared or each.inode in found or stat.S_ISCHR(each.mode))]:
        found.update(each.inode for each in entries)
        _check_count(len(found))
        entries = _children(files, entries)
    return found


def _check_count(count: int) -> None:
    if count > OTHER_FILE_COUNT_MAX:
        raise DecodeError(f"the other services have more than {OTHER_FILE_COUNT_MAX} files outside their volumes")
