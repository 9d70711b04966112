"""Crash-safe file writes, and reads that do not follow symbolic links."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.files.reserve import RECORD_SIZE_MAX_BYTES, ROUTINE_KEPT_COUNT, Reserve, is_out_of_space

# O_PATH, which only Linux has, needs no permission to read the directory.
_SEARCH_FLAGS = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_CLOEXEC


def replace_durably(path: Path, data: bytes, *, mode: int = 0o666, kept_count: int = ROUTINE_KEPT_COUNT) -> None:
    """Replace a file atomically and sync it and its directory, which must exist. `mode` is masked by the umask.

    In a node's data directory, a full disk is no obstacle while the reserve has more than `kept_count` files.

    Raises:
      OSError: the write failed and the old file is intact. If only the directory sync failed, the new file is in place but may
        not survive a power loss; `holds` shows which happened.
    """
    try:
        _replace(path, data, mode, None)
    except OSError as exc:
        may_use = is_out_of_space(exc) and len(data) <= RECORD_SIZE_MAX_BYTES
        if not may_use or (reserve := Reserve.above(path)) is None or reserve.file_count <= kept_count:
            raise
        # A step that is retried must not use up the reserve.
        if not holds(path, data):
            reserve.retry(lambda: _replace(path, data, mode, reserve), is_full=is_out_of_space, kept_count=kept_count)
    sync_directory(path.parent)


def _replace(path: Path, data: bytes, mode: int, reserve: Reserve | None) -> None:
    temporary = path.with_suffix(".tmp")
    flags = os.O_WRONLY | os.O_CREAT | (os.O_EXCL if reserve is None else os.O_NOFOLLOW)
    try:
        temporary.unlink(missing_ok=True)
        if reserve is not None:
            reserve.take("file", temporary)
        with os.fdopen(os.open(temporary, flags, mode), "wb") as file:
            file.write(data)
            if reserve is not None:
                file.truncate()
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def write_stream(chunks: Iterable[bytes], file: Path) -> int:
    """Write a private file atomically, and return its size in bytes. Raises HostError, or the error of `chunks`."""
    import tempfile

    size_bytes = 0
    try:
        with tempfile.NamedTemporaryFile("wb", dir=file.absolute().parent, prefix=f".{file.name}.", delete=False) as part:
            try:
                for chunk in chunks:
                    part.write(chunk)
                    size_bytes += len(chunk)
                part.flush()
                os.fsync(part.fileno())
                os.replace(part.name, file)
            except BaseException:
                os.unlink(part.name)
                raise
        # A user may write to a directory that they cannot read.
        with suppress(PermissionError):
            sync_directory(file.absolute().parent)
    except OSError as exc:
        raise HostError(f"cannot write {file}: {exc.strerror or exc}", hint="check the directory and its free space") from exc
    return size_bytes


def holds(path: Path, data: bytes) -> bool:
    """Whether the file is readable and contains exactly `data`."""
    try:
        return path.read_bytes() == data
    except OSError:
        return False


def publish_directory(partial: Path, directory: Path) -> None:
    """Sync the files in `partial`, then rename the directory atomically. Raises OSError on failure."""
    for path in partial.iterdir():
        sync_file(path)
    partial.rename(directory)
    sync_directory(directory.parent)


def sync_file(path: Path) -> None:
    """Flush a file's content to disk. Raises OSError on failure."""
    _sync(path, os.O_RDONLY)


def sync_directory(directory: Path) -> None:
    """Flush a directory's entries to disk. Raises OSError on failure."""
    _sync(directory, os.O_RDONLY | os.O_DIRECTORY)


def _sync(path: Path, flags: int) -> None:
    fd = os.open(path, flags | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def disk_errors(place: Path) -> AbstractContextManager[None]:
    """Convert OSError to a HostError that names the path."""
    return host_errors(f"disk error at {place}", hint="check that the disk is writable and not full")


@contextmanager
def open_parent_directory(path: str, *, below: Path) -> Iterator[int]:
    """Open the parent directory of `path`, relative to `below`, without following symbolic links.

    A process that can write there cannot redirect us by swapping in a link.

    Raises:
      OSError: a component is missing or is a link.
    """
    folder_fd = os.open(below, _SEARCH_FLAGS)
    try:
        for name in path.split("/")[:-1]:
            inner_fd = os.open(name, _SEARCH_FLAGS | os.O_NOFOLLOW, dir_fd=folder_fd)
            os.close(folder_fd)
            folder_fd = inner_fd
        yield folder_fd
    finally:
        os.close(folder_fd)


def open_plain(name: str, *, folder_fd: int) -> BinaryIO:
    """Open a file in a directory for reading. Raises OSError on failure, or if it is a symbolic link."""
    # Without O_NONBLOCK, opening a FIFO would block.
    return os.fdopen(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=folder_fd), "rb")
