"""The files of a target, and their storage in a directory."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from formation.backup.store import DiskFullError, start_writeback, storage_errors
from formation.core.errors import HostError, UnavailableError, UsageError
from formation.core.files.atomic_write import sync_directory

FORMAT = 1
MARKER_FOLDER = "formation-target"
PARTIAL_SUFFIX = ".partial"

# A failing disk takes seconds for each attempt.
_SKIPPED_BYTES = 256 * 1024
_READ_ATTEMPT_COUNT = 2
_MARKER = re.compile(r"([0-9]{1,4})-[0-9a-f]{32}")
_MARKER_TEXT = b"These are encrypted backups. To restore one: formation app restore APP --from LOCATION\n"


class TargetFullError(HostError):
    """A target has no space for a file of `size_bytes`, or its quota is used up."""

    def __init__(self, message: str, size_bytes: int = 0, *, hint: str = "free space there, or use a larger target") -> None:
        super().__init__(message, hint=hint)
        self.size_bytes = size_bytes


class DeletionDeniedError(HostError):
    """The credentials may not delete a file, or the file is locked."""


class AbsentTargetError(UnavailableError):
    """A location has no marker, as when its disk is not mounted."""


class Disk(NamedTuple):
    """The file system of a directory."""

    device: int
    free_bytes: int


class Storage(Protocol):
    """Files that are written once. Threads may share it. Its methods raise `HostError` or `UnavailableError`."""

    location: str

    def list(self, folder: str) -> dict[str, int]:
        """Return the sizes of all files below a folder, by their base names; none if the folder does not exist."""

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """Return a range of a file."""

    def read_starts(self, files: Mapping[str, int]) -> Sequence[bytes]:
        """Return this many bytes from the start of each file. For a directory, that costs far less than single calls."""

    def write(self, path: str, pieces: Sequence[bytes]) -> None:
        """Store a file. An interruption may leave a shorter one, or one with `PARTIAL_SUFFIX`. May raise `TargetFullError`."""

    def copy(self, source: str, destination: str, paths: Sequence[str]) -> bool:
        """Copy files between two folders within the target. Return False if it cannot do that by itself."""

    def delete(self, path: str) -> None:
        """Delete a file. May raise `DeletionDeniedError`."""

    def probe(self) -> Disk | None:
        """Make a small request that no cache answers. Return the file system, if the target is a directory."""

    def prepare(self, *, may_create: bool) -> tuple[str, ...]:
        """Return what the owner of a new target should know. Create a missing bucket, or raise `NotFoundError`."""

    def close(self) -> None:
        """End the transfers in progress. It does not block."""


def read_marker(storage: Storage, *, may_create: bool = False) -> str:
    """Return the name that identifies a target. Its absence is what tells an unmounted disk from an empty target."""
    markers = sorted(name for name in storage.list(MARKER_FOLDER) if _MARKER.fullmatch(name))
    if not markers and may_create:
        storage.write(f"{MARKER_FOLDER}/{FORMAT}-{os.urandom(16).hex()}", [_MARKER_TEXT])
        return read_marker(storage)
    if not markers:
        raise _not_a_target(storage.location)
    if any(not name.startswith(f"{FORMAT}-") for name in markers):
        raise UsageError(f"the backups at {storage.location} have a newer format", hint="upgrade Formation")
    return markers[0]


def read_or_nothing(storage: Storage, path: str, size_bytes: int, *, offset: int = 0) -> bytes:
    """Return a range of a file, or nothing if the target serves other files but not this one."""
    for _ in range(_READ_ATTEMPT_COUNT):
        try:
            return storage.read(path, offset, size_bytes) if size_bytes > 0 else b""
        except (HostError, UnavailableError):
            storage.read(f"{MARKER_FOLDER}/{read_marker(storage)}", 0, 1)
    return b""


def check_writable(storage: Storage) -> bool:
    """Write and read a file. Return whether it could be deleted."""
    path = f"{MARKER_FOLDER}/test-{os.urandom(8).hex()}"
    storage.write(path, [_MARKER_TEXT])
    found = storage.read(path, 0, len(_MARKER_TEXT))
    if found != _MARKER_TEXT:
        raise HostError(f"{storage.location} did not return what was written to it", hint="use another location")
    try:
        storage.delete(path)
    except DeletionDeniedError:
        return False
    return True


class Directory:
    """Implements `Storage` without depending on links or permissions, which the file systems of USB disks lack."""

    def __init__(self, location: str) -> None:
        self.location, self._path = location, Path(location)

    def list(self, folder: str) -> dict[str, int]:
        """See `Storage`."""
        sizes: dict[str, int] = {}
        with storage_errors("list", self._path / folder), suppress(FileNotFoundError):
            for entry in tuple(os.scandir(self._path / folder)):
                # Another node may be pruning its own files.
                with suppress(FileNotFoundError):
                    is_folder = entry.is_dir(follow_symlinks=False)
                    sizes |= self.list(f"{folder}/{entry.name}") if is_folder else {entry.name: entry.stat().st_size}
        return sizes

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """See `Storage`."""
        with storage_errors("read", self._path / path), (self._path / path).open("rb") as file:
            # This drops the cached pages, which would hide damage on the disk.
            start_writeback(file.fileno(), offset, size_bytes)
            return _read_around_errors(file.fileno(), offset, size_bytes)

    def read_starts(self, files: Mapping[str, int]) -> Sequence[bytes]:
        """See `Storage`."""
        return [self.read(path, 0, size_bytes) for path, size_bytes in files.items()]

    def write(self, path: str, pieces: Sequence[bytes]) -> None:
        """See `Storage`."""
        self.write_stream(path, pieces, sum(map(len, pieces)))

    def write_stream(self, path: str, pieces: Iterable[bytes], size_bytes: int) -> None:
        """Store a file whose pieces are still arriving."""
        try:
            self._write(path, pieces)
        except DiskFullError as exc:
            raise TargetFullError(exc.message, size_bytes) from exc

    def _write(self, path: str, pieces: Iterable[bytes]) -> None:
        target, partial = self._path / path, self._path / (path + PARTIAL_SUFFIX)
        with storage_errors("write to", self._path):
            is_marker = _MARKER.fullmatch(target.name) is not None
            if is_marker and not self._path.parent.is_dir():
                raise UsageError(f"the node has no directory {self._path.parent}", hint="mount its disk, or create it")
            # If the disk was unmounted meanwhile, the backup must not fill the file system below it.
            if not is_marker and not (self._path / MARKER_FOLDER).is_dir():
                raise _not_a_target(self.location)
            for folder in reversed([each for each in target.parents if not each.exists()]):
                folder.mkdir(exist_ok=True)
                sync_directory(folder.parent)
            try:
                with partial.open("wb") as file:
                    file.writelines(pieces)
                    file.flush()
                    os.fsync(file.fileno())
                    # This drops the cached pages, so that a check reads the disk.
                    start_writeback(file.fileno(), 0, 0)
                partial.replace(target)
            finally:
                partial.unlink(missing_ok=True)
            sync_directory(target.parent)

    def copy(self, source: str, destination: str, paths: Sequence[str]) -> bool:
        """See `Storage`. A file is never changed in place, so a hard link is as good as a copy."""
        try:
            for path in paths:
                # An unmounted disk has no source, and so gets no directories.
                (original := self._path / source / path).stat()
                (link := self._path / destination / path).parent.mkdir(parents=True, exist_ok=True)
                link.hardlink_to(original)
            for folder in {each for path in paths for each in Path(destination, path).parents}:
                sync_directory(self._path / folder)
        except OSError:
            return False
        return True

    def delete(self, path: str) -> None:
        """See `Storage`."""
        with storage_errors("delete", self._path / path):
            try:
                (self._path / path).unlink()
            except FileNotFoundError:
                return
            except PermissionError as exc:
                message = f"cannot delete {self._path / path}: {exc.strerror}"
                raise DeletionDeniedError(message, hint="let the node's user delete files there") from exc
            sync_directory((self._path / path).parent)

    def probe(self) -> Disk | None:
        """See `Storage`."""
        with storage_errors("read", self._path):
            space = os.statvfs(self._path)
            return Disk(self._path.stat().st_dev, space.f_bavail * space.f_frsize)

    def prepare(self, *, may_create: bool) -> tuple[str, ...]:
        """See `Storage`."""
        return ()

    def close(self) -> None:
        """See `Storage`."""


def _read_around_errors(fd: int, offset: int, size_bytes: int) -> bytes:
    """Return zeros for bad sectors. Every reader verifies what it gets, and so treats them like any other damage."""
    pieces, end, step = [], offset + size_bytes, size_bytes
    while offset < end:
        try:
            if not (piece := os.pread(fd, min(step, end - offset), offset)):
                break
        except OSError as exc:
            if exc.errno not in (errno.EIO, errno.EBADMSG):
                raise
            piece, step = b"" if step > _SKIPPED_BYTES else bytes(min(step, end - offset)), _SKIPPED_BYTES
        pieces.append(piece)
        offset += len(piece)
    return b"".join(pieces)


def _not_a_target(location: str) -> AbsentTargetError:
    hint = "mount its disk, and check the path" if location.startswith("/") else "check the location"
    return AbsentTargetError(f"there is no backup target at {location}", hint=hint)
