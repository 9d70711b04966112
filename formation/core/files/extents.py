"""Allocates, frees and finds ranges of a file. Each raises `OSError`; False means that the file system cannot."""

from __future__ import annotations

import ctypes
import errno
import os

from formation.core.linux.syscalls import call

# From linux/falloc.h.
_KEEP_SIZE, _PUNCH_HOLE = 1, 2
_STAT_BLOCK_SIZE_BYTES = 512


def allocate(fd: int, at: int, size_bytes: int) -> bool:
    """Reserve the space of a range. Unlike `os.posix_fallocate`, this never falls back to writing it."""
    return _fallocate(fd, _KEEP_SIZE, at, size_bytes)


def punch_hole(fd: int, at: int, size_bytes: int) -> bool:
    """Zero a range by freeing it."""
    return _fallocate(fd, _KEEP_SIZE | _PUNCH_HOLE, at, size_bytes)


def may_have_holes(status: os.stat_result) -> bool:
    """Whether a file takes less space than its size. A compressed one does too."""
    return status.st_blocks * _STAT_BLOCK_SIZE_BYTES < status.st_size


def next_data(fd: int, at: int) -> int | None:
    """Return the first offset from `at` on that is in no hole, if there is one. This moves the file's position."""
    try:
        return os.lseek(fd, at, os.SEEK_DATA)
    except OSError as exc:
        if exc.errno not in (errno.ENXIO, errno.EINVAL):
            raise
        return None if exc.errno == errno.ENXIO else at


def _fallocate(fd: int, mode: int, at: int, size_bytes: int) -> bool:
    try:
        call("fallocate", fd, mode, ctypes.c_int64(at), ctypes.c_int64(size_bytes))
    except OSError as exc:
        if exc.errno != errno.EOPNOTSUPP:
            raise
        return False
    return True
