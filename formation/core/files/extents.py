"""Allocates and frees ranges of a file. Each function returns False if the file system cannot, and raises `OSError`."""

from __future__ import annotations

import ctypes
import errno

from formation.core.linux.syscalls import call

# From linux/falloc.h.
_KEEP_SIZE, _PUNCH_HOLE = 1, 2


def allocate(fd: int, at: int, size_bytes: int) -> bool:
    """Reserve the space of a range. Unlike `os.posix_fallocate`, this never falls back to writing it."""
    return _fallocate(fd, _KEEP_SIZE, at, size_bytes)


def punch_hole(fd: int, at: int, size_bytes: int) -> bool:
    """Zero a range by freeing it."""
    return _fallocate(fd, _KEEP_SIZE | _PUNCH_HOLE, at, size_bytes)


def _fallocate(fd: int, mode: int, at: int, size_bytes: int) -> bool:
    try:
        call("fallocate", fd, mode, ctypes.c_int64(at), ctypes.c_int64(size_bytes))
    except OSError as exc:
        if exc.errno != errno.EOPNOTSUPP:
            raise
        return False
    return True
