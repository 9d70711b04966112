"""Streams a layer's tar archive from a blob, decompressing and verifying it.

A layer has two digests: the blob's, from the manifest, and the tar's (`diff_id`), from the config. Both are computed in one
pass and checked when the context exits, so the caller must discard its output if that raises. Compression is detected from
magic bytes, because media types are often wrong.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import shutil
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, cast

import zstandard

from formation.core.errors import HostError, UsageError
from formation.core.ids import Digest
from formation.core.units import GIB, MIB, format_size
from formation.pack.oci.tar import Readable
from formation.pack.store.blobs import DISK_RESERVE_BYTES

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

# `CONTENT_SIZE_MAX_BYTES` plus tar headers.
TAR_SIZE_MAX_BYTES = 34 * GIB
# A tar ends with zero padding up to its record size, usually 10 KiB.
_TAIL_SIZE_MAX_BYTES = 1 * MIB
# The default limit of `zstd`, enough for levels 1 to 19. A frame can request up to 2 TB.
_ZSTD_WINDOW_SIZE_MAX_BYTES = 128 * MIB
_READ_SIZE_BYTES = 256 * 1024
# Free space is checked again after this many bytes.
_SPACE_STEP_BYTES = 64 * MIB
# Gives a progress line every few seconds.
REPORT_SIZE_BYTES = 512 * MIB
_GZIP, _ZSTD = b"\x1f\x8b", b"\x28\xb5\x2f\xfd"


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobFile:
    """The location of a blob: a whole file, or a range within a tar."""

    path: Path
    offset: int = 0
    size_bytes: int
    is_verified: bool = False
    """Whether a store has just compared it with its digest."""


class SpaceMeter:
    """Checks writes below `folder` against a total size limit and the free disk space. `what` names the data in errors."""

    def __init__(self, directory: Path, *, size_max_bytes: int, what: str) -> None:
        self._directory, self._size_max_bytes, self._what = directory, size_max_bytes, what
        self._size_bytes = self._known_bytes = 0

    def count(self, size_bytes: int) -> None:
        """Account for bytes that are about to be written.

        Raises:
          UsageError: the size limit is exceeded.
          HostError: the disk would become full.
        """
        self._size_bytes += size_bytes
        if self._size_bytes > self._size_max_bytes:
            raise UsageError(
                f"{self._what} unpacks to more than {format_size(self._size_max_bytes)}",
                hint="put large data into a volume instead",
            )
        if self._size_bytes <= self._known_bytes:
            return
        free_bytes = shutil.disk_usage(self._directory).free - DISK_RESERVE_BYTES - _SPACE_STEP_BYTES
        if free_bytes < size_bytes:
            raise HostError(
                f"not enough disk space for {self._what}: {self._directory} has {format_size(max(0, free_bytes))} available",
                hint="free some space, or set node.cache_dir to a directory on another disk",
            )
        self._known_bytes = self._size_bytes + _SPACE_STEP_BYTES


class ByteProgress:
    """Reports `text` with a running total, each time that the total has grown by `REPORT_SIZE_BYTES`."""

    def __init__(self, report: Callable[[str], None], text: str) -> None:
        self._report, self._text = report, text
        self._size_bytes = self._reported_bytes = 0

    def add(self, size_bytes: int) -> None:
        """Count bytes that were processed."""
        self._size_bytes += size_bytes
        if self._size_bytes >= self._reported_bytes + REPORT_SIZE_BYTES:
            self._reported_bytes = self._size_bytes
            self._report(f"{self._text} {format_size(self._size_bytes)}")


class _Hashed(io.RawIOBase):
    """A reader that counts and hashes its bytes."""

    def __init__(self, source: Readable, *, size_max_bytes: int, known_digest: str = "") -> None:
        self._source, self.left_bytes, self._known_digest = source, size_max_bytes, known_digest
        self._hash = hashlib.sha256()

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        data = self._source.read(min(size if size >= 0 else _READ_SIZE_BYTES, self.left_bytes))
        if not self._known_digest:
            self._hash.update(data)
        self.left_bytes -= len(data)
        return data

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer)
        data = self.read(len(view))
        view[: len(data)] = data
        return len(data)

    @property
    def digest(self) -> str:
        """The digest of the bytes read so far."""
        return self._known_digest or f"sha256:{self._hash.hexdigest()}"


@contextmanager
def open_layer(blob: BlobFile, *, digest: Digest, diff_id: str, what: str) -> Iterator[Readable]:
    """Open a layer's tar stream. Leaving the context reads the rest and verifies both digests. Blocks.

    Raises:
      UsageError: the layer named `what` is corrupt, too large, or does not match a digest.
      OSError: a disk error.
    """
    with blob.path.open("rb") as file:
        file.seek(blob.offset)
        raw = _Hashed(file, size_max_bytes=blob.size_bytes, known_digest=digest if blob.is_verified else "")
        head = file.read(4)
        file.seek(blob.offset)
        tar = _Hashed(_decompressed(raw, head), size_max_bytes=TAR_SIZE_MAX_BYTES)
        try:
            yield (buffered := io.BufferedReader(tar, _READ_SIZE_BYTES))
            tail_bytes = 0
            while piece := buffered.read(_READ_SIZE_BYTES):
                tail_bytes += len(piece)
                if tail_bytes > _TAIL_SIZE_MAX_BYTES:
                    raise UsageError(
                        f"{what} has more than {format_size(_TAIL_SIZE_MAX_BYTES)} of data after the end of its archive",
                        hint=_HINT,
                    )
        except (zlib.error, zstandard.ZstdError, gzip.BadGzipFile, EOFError) as exc:
            raise UsageError(f"{what} is corrupt: {str(exc)[:100]}", hint=_HINT) from exc
        if not tar.left_bytes:
            raise UsageError(f"{what} unpacks to more than {format_size(TAR_SIZE_MAX_BYTES)}", hint=_HINT)
        while raw.read(_READ_SIZE_BYTES):
            pass
        if raw.left_bytes:
            raise UsageError(f"{what} is truncated: {format_size(raw.left_bytes)} are missing", hint=_HINT)
        if raw.digest != digest or tar.digest != diff_id:
            raise UsageError(f"{what} does not match its digest", hint=_HINT)


_HINT = "fetch the image again; if that does not help, push it again"


@contextmanager
def open_compressed(path: Path, *, what: str) -> Iterator[Readable | None]:
    """Open a file's decompressed content, or yield None if it is not compressed. Blocks.

    Raises:
      UsageError: the file is corrupt.
      OSError: a disk error.
    """
    with path.open("rb") as file:
        head = file.read(4)
        file.seek(0)
        try:
            yield _decompressed(file, head) if head.startswith(_GZIP) or head == _ZSTD else None
        except (zlib.error, zstandard.ZstdError, gzip.BadGzipFile, EOFError) as exc:
            raise UsageError(f"{what} is corrupt: {str(exc)[:100]}", hint=_HINT) from exc


def plain_tar(path: Path, target: Path, *, what: str, report: Callable[[str], None] = lambda _: None) -> Path:
    """Return `path` if it is an uncompressed tar. Otherwise decompress it to `target` and return that. Blocks.

    Raises:
      UsageError: the file is corrupt or too large.
      HostError: the disk would become full.
      OSError: a disk error.
    """
    with open_compressed(path, what=what) as tar:
        if tar is None:
            return path
        meter = SpaceMeter(target.parent, size_max_bytes=TAR_SIZE_MAX_BYTES, what=what)
        progress = ByteProgress(report, "decompressed")
        with target.open("xb") as plain:
            while piece := tar.read(_READ_SIZE_BYTES):
                meter.count(len(piece))
                progress.add(plain.write(piece))
    return target


def _decompressed(raw: Readable, head: bytes) -> Readable:
    if head.startswith(_GZIP):
        return gzip.GzipFile(fileobj=cast("IO[bytes]", raw), mode="rb")
    if head == _ZSTD:
        decompressor = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_SIZE_MAX_BYTES)
        return cast(
            "Readable", decompressor.stream_reader(cast("IO[bytes]", raw), read_size=_READ_SIZE_BYTES, read_across_frames=True)
        )
    return raw
