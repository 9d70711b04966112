"""Locks for the entries of a cache, between tasks, workers and the nodes of a host.

A key locks one byte of an empty file, so no files accumulate, and the lock ends with its process.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# struct flock: type, whence, start, length, pid
_RANGE = struct.Struct("hhqqi4x")
# A Python that was built for an old C library lacks these.
_F_OFD_SETLK, _F_OFD_SETLKW = 37, 38


@contextmanager
def key_lock(directory: Path, key: str, *, waits: bool) -> Iterator[bool]:
    """Lock a key for the block. Without `waits`, yield False if it is locked already. May raise OSError."""
    offset = int.from_bytes(hashlib.sha256(key.encode()).digest()[:7])
    with (directory / "keys.lock").open("ab") as file:
        try:
            fcntl.fcntl(file, _F_OFD_SETLKW if waits else _F_OFD_SETLK, _RANGE.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0))
            is_locked = True
        except BlockingIOError:
            is_locked = False
        yield is_locked
