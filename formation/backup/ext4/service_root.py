"""Reduces a copy of an untrusted root disk to one service's changes to its image, where a plain guest has them.

debugfs links the service's directories at the top, and clears all other inodes. e2fsck then corrects the rest, and discards the
free blocks. Only the journal may still have the names of other files.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from tempfile import TemporaryFile

from formation.backup.ext4.check import read_superblock, rebuild
from formation.backup.ext4.files import ROOT_INODE, Entry, FileSystem
from formation.backup.ext4.lost import LostRanges
from formation.backup.ext4.tool import Poll, keep_running, run_tool
from formation.core.errors import DecodeError

CONTAINER_ROOTS = "containers"
"""The directory of an app VM's root disk that has one for each container, with the layout of a plain guest's root disk."""
# Each takes about 300 bytes of memory.
OTHER_FILE_COUNT_MAX = 2_000_000
# See `choose_root` in pack/guest/init. These names are safe in a request to debugfs.
_ROOT_NAME = re.compile(rb"upper|(upper|root)\.[a-z0-9.-]+")


def reduce_root(fd: int, container_id: str, poll: Poll = keep_running) -> bool:
    """Change an image in place, unless it lacks the service's root. Blocks, and raises `DecodeError`, `HostError` or `OSError`.

    Args:
      container_id: empty for the disk of a plain VM.
    """
    if read_superblock(fd) is None:
        return False
    files = FileSystem(fd, LostRanges(), poll=poll)
    if not files.replay():
        raise DecodeError("the journal of the root disk is damaged")
    own = top = _children(files, [Entry(name=b"", inode=ROOT_INODE)])
    for name in (CONTAINER_ROOTS, container_id) if container_id else ():
        own = _children(files, _named(own, name))
    if not (kept := [each for each in own if _ROOT_NAME.fullmatch(each.name)]):
        return False
    # Only a container has its /run on the disk.
    others = _inodes_below(files, [*top, *_named(_children(files, kept), "run")], kept)
    with TemporaryFile() as script:
        script.writelines(b"unlink %s\nlink <%d> %s\n" % (each.name, each.inode, each.name) for each in kept)
        script.writelines(b"clri <%d>\n" % inode for inode in others)
        script.seek(0)
        with run_tool(("debugfs", "-w", "-f", "-"), fd, may_write=True, stdin=script, poll=poll) as tool:
            for _ in tool.output():
                pass
    # debugfs does not report a failure by its status.
    found = _children(files, [Entry(name=b"", inode=ROOT_INODE)]) if rebuild(fd, poll) else []
    if {each for each in found if each.name != b"lost+found"} != set(kept):
        raise DecodeError("the root disk is damaged")
    os.fsync(fd)
    return True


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
