"""The store's file operations, and the mapping of their errors to user-facing ones."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from formation.core.errors import HostError
from formation.core.files.atomic_write import sync_directory
from formation.core.files.space import describe_disk
from formation.state.store.interface import DiskFullError

HINT_DISK_ERROR = "check the disk for errors (dmesg), then restart the node; if it fails again: formation state repair"
_FILE_MODE = 0o600


def disk_full(path: Path) -> DiskFullError:
    """Return the error for a store that lacks space."""
    return DiskFullError(f"state store {path} cannot grow: the disk is full", hint=f"free some space on {describe_disk(path)}")


def host_error(path: Path, exc: OSError) -> HostError:
    """Convert an OSError to a user-facing error."""
    match exc.errno:
        case errno.ENOSPC | errno.EDQUOT:
            return disk_full(path)
        case errno.EACCES | errno.EPERM | errno.EROFS:
            what, hint = (
                "cannot be written",
                "check the directory's owner and mode, and that its file system is mounted read-write",
            )
        case errno.ENOENT | errno.ENOTDIR:
            what, hint = "cannot be opened", "check that the data directory exists and that you own it"
        case _:
            what, hint = "failed", HINT_DISK_ERROR
    return HostError(f"state store {path} {what}: {exc.strerror}", hint=hint)


class Files:
    """Every file operation of the journal, in one class so that tests can record, drop and tear writes."""

    def create(self, path: Path, size_bytes: int) -> int:
        """Create or replace a preallocated file of zeros, and return its descriptor."""
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, _FILE_MODE)
        try:
            os.posix_fallocate(fd, 0, size_bytes)
        except OSError:
            os.close(fd)
            path.unlink(missing_ok=True)
            raise
        return fd

    def write(self, fd: int, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`."""
        view = memoryview(data)
        while view:
            count = os.pwrite(fd, view, offset)
            view, offset = view[count:], offset + count

    def sync(self, fd: int) -> None:
        """Flush written data to disk."""
        os.fdatasync(fd)

    def rename(self, source: Path, target: Path) -> None:
        """Becomes durable with the next `sync_folder`."""
        source.rename(target)

    def remove(self, path: Path) -> None:
        """Becomes durable with the next `sync_folder`."""
        path.unlink(missing_ok=True)

    def sync_folder(self, folder: Path) -> None:
        """Flush a directory's entries to disk."""
        sync_directory(folder)
