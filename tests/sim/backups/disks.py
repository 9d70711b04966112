"""Directory targets that fill up, lose data, and see their node die between two requests."""

import errno
import math
import os
from pathlib import Path

import trio

from formation.backup.store import storage_errors
from formation.backup.target.storage import Directory


def files_in(folder):
    return sorted(path for path in Path(folder).rglob("*") if path.is_file())


def used_bytes(folder):
    return sum(path.stat().st_size for path in files_in(folder))


class Disks:
    def __init__(self, patch):
        self.capacity_bytes = {}
        """By location."""
        self.changes_left = math.inf
        """After this many writes and deletions, `is_due` is set and nothing reaches any disk."""
        self.is_due = trio.Event()
        self.after_deletion = lambda: None

        method = "_write" if hasattr(Directory, "_write") else "write"  # Release 0.3.0 has only the latter.
        write_file = getattr(Directory, method)

        def write(storage, path, pieces):
            self._admit(storage.location, sum(map(len, pieces)))
            write_file(storage, path, pieces)

        def delete(storage, path, delete=Directory.delete):
            self._admit(storage.location, 0)
            delete(storage, path)
            self.after_deletion()

        patch.setattr(Directory, method, write)
        patch.setattr(Directory, "delete", delete)

    def _admit(self, location, size_bytes):
        self.changes_left -= 1
        with storage_errors("write to", Path(location)):
            if self.changes_left < 0:
                self.is_due.set()
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            if (
                size_bytes
                and location in self.capacity_bytes
                and used_bytes(location) + size_bytes > self.capacity_bytes[location]
            ):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def damage(path, rng):
    """Damage a file, and return how."""
    data, kind = bytearray(path.read_bytes()), rng.choice(("flipped", "flipped", "truncated", "deleted"))
    if kind == "deleted" or not data:
        path.unlink()
    elif kind == "truncated":
        path.write_bytes(data[: rng.choice((0, rng.randrange(len(data))))])
    else:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        path.write_bytes(data)
    return kind
