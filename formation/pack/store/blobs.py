"""The content-addressed blob store: `blobs/ab/cdef…`, named by SHA-256.

1. A blob is renamed into place after fsync, so every named blob is complete.
2. A blob is verified when added, once per process before use, and again when its inode, size or mtime changes.
3. Interrupted downloads stay in `partial/`. A sequential one (`PartialBlob`) resumes at its end and is verified as a whole. A
chunked one (`ChunkedBlob`), like a corrupt blob, fetches only the missing chunks.
4. Blobs are stored unmodified, because hypervisors open them as disks and guests share their pages. Build outputs on the same
filesystem are hard-linked.

All methods block; call them in a thread. Only one task at a time may download a blob.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from formation.core.errors import HostError, RemoteFault
from formation.core.files.atomic_write import disk_errors, sync_directory
from formation.core.files.reserve import make_directory
from formation.core.ids import Digest, digest_of
from formation.core.units import MIB, format_size
from formation.pack.store.chunks import CHUNK_SIZE_MAX_BYTES, ChunkList
from formation.pack.store.disk_usage import BLOCK_SIZE_BYTES
from formation.pack.store.partial_blob import ChunkedBlob

# Always left free, because a full disk would also break the node's state store.
DISK_RESERVE_BYTES = 64 * MIB
_READ_SIZE_BYTES = 1 * MIB


def digest_of_file(path: Path) -> Digest:
    """Return the `sha256:…` digest of a file."""
    with path.open("rb") as file:
        return Digest("sha256:" + hashlib.file_digest(file, "sha256").hexdigest())


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreScan:
    """A listing of the store's files."""

    blobs: dict[Digest, int]
    """Disk usage of each blob, in bytes."""
    named_ns: dict[Digest, int]
    """When each blob was added, in nanoseconds since the Unix epoch."""
    partial: dict[str, int]
    """Disk usage of each interrupted download, in bytes."""
    partial_ns: dict[str, int]
    """When each download was last written."""
    free_bytes: int
    """Free space on the filesystem."""

    @property
    def size_bytes(self) -> int:
        """Total disk usage."""
        return sum(self.blobs.values()) + sum(self.partial.values())

    @property
    def spare_bytes(self) -> int:
        """Free space minus the reserve."""
        return self.free_bytes - DISK_RESERVE_BYTES


class BlobStore:
    """The blobs of one node."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._checked: dict[Digest, tuple[int, int, int]] = {}
        self._trusted_since_ns = time.time_ns()
        self._naming = threading.Lock()
        """Serialises removing a blob against adding it again."""

    def prepare(self) -> None:
        """Create the directories and remove temporary files left by a crash. Raises HostError on a disk error."""
        self.make_directories()
        with disk_errors(self.root):
            shutil.rmtree(self.root / "new", ignore_errors=True)
            make_directory(self.root / "new")

    def make_directories(self) -> None:
        """Create what downloads need. Raises HostError on a disk error."""
        with disk_errors(self.root):
            for name in ("blobs", "partial"):
                (self.root / name).mkdir(parents=True, exist_ok=True)

    def path_of(self, digest: Digest) -> Path:
        """Return a blob's path, whether or not the blob exists."""
        text = digest.removeprefix("sha256:")
        return self.root / "blobs" / text[:2] / text[2:]

    def partial_path_of(self, name: str) -> Path:
        """Return the path of a partial download that `scan` has listed."""
        return self.root / "partial" / name

    def has_blob(self, digest: Digest) -> bool:
        """Whether the blob's file exists."""
        return self.path_of(digest).is_file()

    def size_of(self, digest: Digest) -> int:
        """Return a blob's size in bytes, or 0 if it is missing."""
        try:
            return self.path_of(digest).stat().st_size
        except OSError:
            return 0

    def received_bytes(self, digest: Digest) -> int:
        """Return how much of a blob a sequential download has stored."""
        try:
            return self.partial_path_of(digest.removeprefix("sha256:")).stat().st_size
        except OSError:
            return self.size_of(digest)

    def read_small(self, digest: Digest) -> bytes | None:
        """Read a small blob, or return None if it is missing or corrupt."""
        try:
            data = self.path_of(digest).read_bytes()
        except OSError:
            return None
        return data if digest_of(data) == digest else None

    def add_bytes(self, data: bytes) -> Digest:
        """Store `data` and return its digest. Raises HostError on a disk error."""
        digest = digest_of(data)
        if not self._touch(digest):
            self._require_space(len(data))
            with disk_errors(self.root), self._new_file() as (file, path):
                file.write(data)
                self._keep(file, path, digest)
        return digest

    def add_file(self, source: Path, *, digest: Digest, hashed_ns: int = 0) -> bool:
        """Store a file, by hard link if possible. Return False if it does not match `digest`; raise HostError on a
        disk error.

        Args:
          hashed_ns: the file's mtime when a worker wrote it and computed `digest`. During this process, that verifies it.
        """
        if self._touch(digest):
            return True
        with disk_errors(self.root), self._new_file() as (_, path):
            linked = path.with_suffix(".link")
            try:
                os.link(source, linked)
                os.replace(linked, path)
            except OSError:  # different filesystem or owner
                self._require_space(source.stat().st_size)
                shutil.copyfile(source, path)
            is_verified = path.stat().st_mtime_ns == hashed_ns > self._trusted_since_ns
            if not is_verified and digest_of_file(path) != digest:
                return False
            with path.open("rb") as kept:
                self._keep(kept, path, digest)
        return True

    def distrust(self) -> None:
        """Make the next check of every blob read it again. Disk corruption does not change a file's metadata."""
        self._checked.clear()
        self._trusted_since_ns = time.time_ns()

    def check_blob(self, digest: Digest, *, size_bytes: int) -> bool:
        """Whether the blob is present and intact. Raises HostError on a disk error.

        A corrupt blob of several chunks becomes a partial download, so that only its bad chunks are fetched.
        """
        path = self.path_of(digest)
        with disk_errors(self.root):
            if not path.is_file():
                return False
            status = path.stat()
            mark = (status.st_ino, status.st_size, status.st_mtime_ns)
            if self._checked.get(digest) == mark and status.st_size == size_bytes:
                return True
            if status.st_size != size_bytes or digest_of_file(path) != digest:
                if size_bytes > CHUNK_SIZE_MAX_BYTES:
                    # Readers that use another hard link to the file are not interrupted.
                    path.chmod(status.st_mode & 0o777 | 0o600)
                    path.replace(self._chunked_path(digest))
                else:
                    path.unlink()
                return False
            self._checked[digest] = mark
            return True

    def scan(self) -> StoreScan:
        """List all blobs and partial downloads with their disk usage. Raises HostError on a disk error."""
        with disk_errors(self.root):
            found = {
                Digest(f"sha256:{directory.name}{path.name}"): path.stat()
                for directory in (self.root / "blobs").iterdir()
                for path in directory.iterdir()
            }
            blobs = {name: status.st_blocks * BLOCK_SIZE_BYTES for name, status in found.items()}
            # Linking or renaming updates ctime, whereas mtime can be years old.
            named_ns = {name: status.st_ctime_ns for name, status in found.items()}
            left = {path.name: path.stat() for path in (self.root / "partial").iterdir()}
            return StoreScan(
                blobs=blobs,
                named_ns=named_ns,
                partial={name: status.st_blocks * BLOCK_SIZE_BYTES for name, status in left.items()},
                partial_ns={name: status.st_mtime_ns for name, status in left.items()},
                free_bytes=shutil.disk_usage(self.root).free,
            )

    def set_aside(self, names: Iterable[Digest], partial_names: Iterable[str], *, before_ns: int) -> list[Path]:
        """Remove partial downloads, and blobs that were not added since `before_ns`. Raises HostError on a disk error.

        This only renames the files, so it is fast, and returns their new paths. `empty_aside` frees the space.
        """
        moved = []
        with disk_errors(self.root), self._naming:
            for name in names:
                path = self.path_of(name)
                if path.is_file() and path.stat().st_ctime_ns < before_ns:
                    self._checked.pop(name, None)
                    moved.append(path.rename(self.root / "new" / f"{name.removeprefix('sha256:')}.gone"))
            for partial_name in partial_names:
                path = self.partial_path_of(partial_name)
                if path.is_file():
                    moved.append(path.rename(self.root / "new" / f"{partial_name}.gone"))
        return moved

    def empty_aside(self) -> None:
        """Delete the files that `set_aside` removed. Raises HostError on a disk error."""
        with disk_errors(self.root):
            for path in (self.root / "new").glob("*.gone"):
                path.unlink(missing_ok=True)

    def open_partial(self, digest: Digest, *, size_bytes: int) -> PartialBlob:
        """Start or resume a sequential download. Raises HostError on a disk error."""
        path = self.root / "partial" / digest.removeprefix("sha256:")
        with disk_errors(self.root):
            kept = path.stat().st_size if path.is_file() else 0
            if kept > size_bytes:
                path.unlink()
                kept = 0
            self._require_space(size_bytes - kept)
            return PartialBlob(self, path, digest, size_bytes)

    def open_chunked(self, digest: Digest, chunks: ChunkList) -> ChunkedBlob:
        """Start or resume a chunked download, verifying the chunks already present. Raises HostError on a disk error."""
        path = self._chunked_path(digest)
        with disk_errors(self.root):
            here_bytes = path.stat().st_blocks * BLOCK_SIZE_BYTES if path.is_file() else 0
            self._require_space(chunks.size_bytes - here_bytes)

        def keep(path: Path) -> None:
            with disk_errors(path), path.open("rb") as file:
                self._keep(file, path, digest)

        return ChunkedBlob(path, chunks, digest, keep)

    def _chunked_path(self, digest: Digest) -> Path:
        return self.root / "partial" / f"{digest.removeprefix('sha256:')}.chunks"

    def _touch(self, digest: Digest) -> bool:
        """Whether the blob exists. If so, mark it as just added."""
        with self._naming:
            if not self.has_blob(digest):
                return False
            path = self.path_of(digest)
            # chmod updates ctime but not mtime, which `check_blob` uses to skip verification.
            path.chmod(path.stat().st_mode & 0o7777)
            return True

    def _require_space(self, size_bytes: int) -> None:
        free = shutil.disk_usage(self.root).free
        if free < size_bytes + DISK_RESERVE_BYTES:
            raise HostError(
                f"not enough disk space in {self.root}: {format_size(free)} free, the image needs "
                f"{format_size(size_bytes + DISK_RESERVE_BYTES)}",
                hint="free some space, or move the node's data directory as docs/reference/operations.md describes",
            )

    @contextmanager
    def temporary_directory(self) -> Iterator[Path]:
        """Create a temporary directory on the store's filesystem. After a crash, `prepare` removes it."""
        with disk_errors(self.root), tempfile.TemporaryDirectory(dir=self.root / "new") as name:
            yield Path(name)

    @contextmanager
    def _new_file(self) -> Iterator[tuple[IO[bytes], Path]]:
        fd, name = tempfile.mkstemp(dir=self.root / "new")
        path = Path(name)
        try:
            with os.fdopen(fd, "wb") as file:
                yield file, path
        finally:
            path.unlink(missing_ok=True)

    def _keep(self, file: IO[bytes], path: Path, digest: Digest) -> None:
        """Sync a complete file and rename it to its digest."""
        file.flush()
        # Each hypervisor runs as its own user and must be able to read the blob.
        if os.fstat(file.fileno()).st_mode & 0o444 != 0o444:
            os.fchmod(file.fileno(), 0o444)
        os.fsync(file.fileno())
        target = self.path_of(digest)
        target.parent.mkdir(exist_ok=True)
        os.replace(path, target)
        sync_directory(target.parent)
        status = target.stat()
        self._checked[digest] = (status.st_ino, status.st_size, status.st_mtime_ns)


class PartialBlob:
    """A sequential download from `BlobStore.open_partial`. Use as a context manager."""

    def __init__(self, store: BlobStore, path: Path, digest: Digest, size_bytes: int) -> None:
        self._store, self._path, self._digest, self.size_bytes = store, path, digest, size_bytes
        self._file = path.open("ab+")
        self._hash = hashlib.sha256()
        self._file.seek(0)
        self.offset = 0
        """The number of bytes received so far."""
        while piece := self._file.read(_READ_SIZE_BYTES):
            self._hash.update(piece)
            self.offset += len(piece)

    def __enter__(self) -> PartialBlob:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._file.close()
        except OSError:
            # A failed flush is harmless: the missing bytes are fetched again, and the next append reports a full disk.
            pass

    def append(self, data: bytes) -> None:
        """Append the next bytes. Raises HostError on a disk error."""
        assert self.offset + len(data) <= self.size_bytes
        with disk_errors(self._path):
            self._file.write(data)
        self._hash.update(data)
        self.offset += len(data)

    def restart(self) -> None:
        """Discard everything received. Raises HostError on a disk error."""
        with disk_errors(self._path):
            self._file.truncate(0)
        self._hash, self.offset = hashlib.sha256(), 0

    def finish(self) -> None:
        """Verify the download and add it to the store.

        Raises:
          RemoteFault: the content does not match the digest, and was discarded.
          HostError: a disk error.
        """
        assert self.offset == self.size_bytes
        if "sha256:" + self._hash.hexdigest() != self._digest:
            self.restart()
            raise RemoteFault(f"downloaded blob {self._digest[:19]} does not match its digest")
        with disk_errors(self._path):
            self._store._keep(self._file, self._path, self._digest)
