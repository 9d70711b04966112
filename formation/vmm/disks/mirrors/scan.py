"""Lists the mirrored parts of a folder. No link is followed."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field

from formation.core.files.extents import may_have_holes, next_data
from formation.core.linux.syscalls import OwnedFd
from formation.core.trees.entries import TIME_MAX_NS, Entry, ancestors, join, outermost, tops
from formation.core.units import MIB
from formation.vmm.devices.folders.hidden import NOT_DATA, REPLACED, STAGING
from formation.vmm.disks.mirrors.remote import ENTRY_COUNT_MAX, Attributes

GONE = (FileNotFoundError, NotADirectoryError)
"""What a running service causes by removing or replacing a path."""
# A smaller file is not worth opening to look for its holes.
SPARSE_SIZE_MIN_BYTES = 16 * MIB
# A hole before a file's last data takes no space in the mirror, but the index has digests for it.
HOLE_COST_DIVISOR = 64
_KINDS = frozenset({stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO})
_AT_TOP = frozenset(map(os.fsencode, NOT_DATA))
# A folder inside this one has its own.
_ANYWHERE = frozenset(map(os.fsencode, (STAGING, REPLACED)))
_KEPT_ATTRIBUTES = (b"user.", b"system.posix_acl_")


class TooLargeError(Exception):
    """A folder exceeds the limits of its scan."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How much a scan may find."""

    entry_count: int = ENTRY_COUNT_MAX
    size_bytes: float = float("inf")


@dataclass(slots=True)
class Scan:
    """What a folder has."""

    found: dict[bytes, os.stat_result] = field(default_factory=dict)
    """It includes the directories above each path, and no sockets or devices."""
    unread: set[bytes] = field(default_factory=set)
    size_bytes: int = 0
    sparse: dict[bytes, int] = field(default_factory=dict)
    """The `stored_bytes` of the files that are large enough to be searched for holes."""

    def stored_bytes(self, path: bytes) -> int:
        """Return what `stored_bytes` has returned for a path."""
        return self.sparse.get(path, entry_of(self.found[path]).size_bytes)


def scan(root: bytes, paths: Collection[bytes], excluded: Collection[bytes], limits: Limits) -> Scan:
    """List what is at and below these paths. An excluded directory is listed as empty. Raises `TooLargeError` and `OSError`."""
    result = Scan()
    pending = [path for path in tops(paths) if _add_with_parents(root, path, result)]
    while pending:
        directory = pending.pop()
        if outermost(directory, excluded) is not None:
            continue
        try:
            pending += _add_entries(root, directory, result)
        except GONE:
            continue
        except PermissionError:
            result.unread.add(directory)
        if len(result.found) > limits.entry_count or result.size_bytes > limits.size_bytes:
            raise TooLargeError
    if result.size_bytes > limits.size_bytes:
        raise TooLargeError
    return result


def stored_bytes(path: bytes, status: os.stat_result) -> int:
    """Return how much a file counts towards the size of its folder's copy."""
    if not stat.S_ISREG(status.st_mode):
        return 0
    if status.st_size >= SPARSE_SIZE_MIN_BYTES and may_have_holes(status):
        with suppress(OSError), OwnedFd(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
            data_bytes = end = 0
            while end < status.st_size and (start := next_data(fd, end)) is not None:
                end = max(os.lseek(fd, start, os.SEEK_HOLE), start + 1)
                data_bytes += end - start
            return data_bytes + (end - data_bytes) // HOLE_COST_DIVISOR
    return status.st_size


def is_data(path: bytes) -> bool:
    """Whether a path is outside the directories that restores use."""
    parts = path.split(b"/")
    return parts[0] not in _AT_TOP and _ANYWHERE.isdisjoint(parts)


def entry_of(status: os.stat_result) -> Entry:
    """Describe a file for the guest."""
    size_bytes = status.st_size if stat.S_ISREG(status.st_mode) else 0
    return Entry(
        status.st_mode, status.st_uid, status.st_gid, size_bytes, max(-TIME_MAX_NS, min(status.st_mtime_ns, TIME_MAX_NS))
    )


def is_unchanged(status: os.stat_result, saved: Entry, before_ns: int) -> bool:
    """Whether a regular file has the content of one in the mirror. See `Status.unchanged_before_ns`."""
    is_alike = saved.is_file and (status.st_size, status.st_mtime_ns) == (saved.size_bytes, saved.modified_ns)
    return is_alike and stat.S_ISREG(status.st_mode) and status.st_ctime_ns < before_ns


def is_kept_attribute(name: bytes) -> bool:
    """Whether an extended attribute is data. The others belong to the host's security, as a file's capabilities do."""
    return name.startswith(_KEPT_ATTRIBUTES)


def read_attributes(path: bytes) -> Attributes:
    """Return the extended attributes of a file or directory that are data."""
    try:
        names = filter(is_kept_attribute, map(os.fsencode, os.listxattr(path, follow_symlinks=False)))
        return {name: os.getxattr(path, name, follow_symlinks=False) for name in sorted(names)}
    except OSError as exc:
        if exc.errno not in (errno.ENOTSUP, errno.ENODATA, errno.ENOENT, errno.ENOTDIR, errno.EACCES):
            raise
        return {}


def _add_with_parents(root: bytes, path: bytes, result: Scan) -> bool:
    """Return whether the path is a directory."""
    for each in reversed((path, *ancestors(path))):
        try:
            status = os.lstat(join(root, each))
        except GONE:
            return False
        if not is_data(each) or (each != path and not stat.S_ISDIR(status.st_mode)):
            return False
        _add(root, each, status, result)
    return stat.S_ISDIR(status.st_mode)


def _add_entries(root: bytes, directory: bytes, result: Scan) -> list[bytes]:
    """Return the subdirectories."""
    prefix, skipped = (directory + b"/", _ANYWHERE) if directory else (b"", _AT_TOP)
    directories = []
    with os.scandir(join(root, directory)) as entries:
        for entry in entries:
            if entry.name in skipped:
                continue
            try:
                status = entry.stat(follow_symlinks=False)
            except GONE:
                continue
            _add(root, prefix + entry.name, status, result)
            if stat.S_ISDIR(status.st_mode):
                directories.append(prefix + entry.name)
    return directories


def _add(root: bytes, path: bytes, status: os.stat_result, result: Scan) -> None:
    if stat.S_IFMT(status.st_mode) in _KINDS:
        result.found[path] = status
        size_bytes = status.st_size if stat.S_ISREG(status.st_mode) else 0
        if size_bytes >= SPARSE_SIZE_MIN_BYTES:
            size_bytes = result.sparse[path] = stored_bytes(join(root, path), status)
        result.size_bytes += size_bytes
