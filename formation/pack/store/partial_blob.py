"""A partly downloaded blob: a sparse file that is filled with chunks in any order.

1. A chunk is present if and only if its bytes match its hash. After a crash, the non-hole parts of the file are hashed again,
so there is no separate progress record that could be out of date.
2. A corrupt blob is therefore just a blob with missing chunks.
3. Chunks found in other blobs are copied. Reflinks would need block alignment, which content-defined chunks lack.
4. A complete blob must also match its own digest, which `hash_next` computes while later chunks arrive. Neither check
replaces the other: only both show that the chunk list is right, and peers penalise a node that serves a blob with a wrong list.

All methods block; call them in a thread, one at a time. Only `hash_next` may run beside `write`.
"""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from formation.core.codec import Hash
from formation.core.errors import HostError, RemoteFault
from formation.core.files.atomic_write import disk_errors
from formation.core.ids import Digest
from formation.core.linux.syscalls import start_writeback
from formation.core.units import MIB
from formation.pack.store.chunks import ChunkList, Run

# The disk writes during the download, so that the final sync has only about this much left to do.
WRITEBACK_SIZE_BYTES = 4 * MIB
# Each step costs a switch to a thread, and holds this much in memory.
HASH_STEP_BYTES = 4 * MIB


class ChunkedBlob:
    """A chunked download from `BlobStore.open_chunked`. Use as a context manager.

    Args:
      path: the partial file, which may already exist.
      keep: moves the finished file into the store.
    """

    def __init__(self, path: Path, chunks: ChunkList, digest: Digest, keep: Callable[[Path], None]) -> None:
        self._path, self._chunks, self._digest, self._keep = path, chunks, digest, keep
        with disk_errors(path):
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.ftruncate(self._fd, chunks.size_bytes)
        self.missing = {index for index in range(len(chunks)) if not self._has(index)}
        """Indices of the missing chunks."""
        self._hash, self._hashed_count = hashlib.sha256(), 0
        self._dirty_bytes = 0

    def __enter__(self) -> ChunkedBlob:
        return self

    def __exit__(self, *_: object) -> None:
        # Write errors were already reported, and missing chunks are fetched again.
        with suppress(OSError):
            os.close(self._fd)

    def _has(self, index: int) -> bool:
        offset, end = self._chunks.offsets[index : index + 2]
        try:
            if os.lseek(self._fd, offset, os.SEEK_DATA) >= end:
                return False
            data = os.pread(self._fd, end - offset, offset)
        except OSError as exc:
            # ENXIO: the rest of the file is a hole. EIO: the data is lost.
            if exc.errno in (errno.ENXIO, errno.EIO):
                return False
            raise HostError(f"cannot read {self._path}: {exc.strerror}", hint="check the disk for errors") from exc
        return hashlib.sha256(data).digest() == self._chunks.hashes[index]

    def copy_from(self, places: Mapping[Hash, tuple[Path, int]]) -> int:
        """Copy missing chunks from other files and return the number of bytes copied. Raises HostError on a disk error.

        `places` maps a chunk's hash to a file and offset.
        """
        copied_bytes = 0
        for index in sorted(self.missing):
            place = places.get(self._chunks.hashes[index])
            if place is None:
                continue
            try:
                with place[0].open("rb", buffering=0) as file:
                    data = os.pread(file.fileno(), self._chunks.sizes[index], place[1])
            except OSError:
                continue
            if not self.write(Run(index, index + 1), data):
                copied_bytes += len(data)
        return copied_bytes

    def write(self, run: Run, data: bytes) -> list[int]:
        """Write a run's valid chunks and return the indices of the corrupt ones. Raises HostError on a disk error."""
        offsets, begin = self._chunks.offsets, self._chunks.offsets[run.first]
        view = memoryview(data)
        wrong = [
            index
            for index in range(run.first, run.end)
            if hashlib.sha256(view[offsets[index] - begin : offsets[index + 1] - begin]).digest() != self._chunks.hashes[index]
        ]
        # Write adjacent valid chunks in one call, because this thread competes with the event loop for the GIL.
        first = run.first
        for end in (*wrong, run.end):
            if first < end:
                self._write(Run(first, end), view[offsets[first] - begin : offsets[end] - begin])
            first = end + 1
        return wrong

    def _write(self, run: Run, data: memoryview) -> None:
        """Write verified chunks."""
        offset, written = self._chunks.offsets[run.first], 0
        with disk_errors(self._path):
            while written < len(data):
                written += os.pwrite(self._fd, data[written:], offset + written)
        self._dirty_bytes += written
        if self._dirty_bytes >= WRITEBACK_SIZE_BYTES:
            self._dirty_bytes = 0
            start_writeback(self._fd)
        self.missing.difference_update(range(run.first, run.end))

    def hash_next(self) -> int:
        """Add about `HASH_STEP_BYTES` to the blob's digest, and return their number. Raises HostError on a disk error.

        It stops at the first missing chunk.
        """
        offsets, end = self._chunks.offsets, self._hashed_count
        offset = offsets[end]
        while end < len(self._chunks) and end not in self.missing and offsets[end] - offset < HASH_STEP_BYTES:
            end += 1
        with disk_errors(self._path):
            self._hash.update(os.pread(self._fd, offsets[end] - offset, offset))
        self._hashed_count = end
        return offsets[end] - offset

    def finish(self) -> None:
        """Verify the whole blob and add it to the store.

        Raises:
          RemoteFault: the chunks match their list but not the blob's digest, so the image is invalid. The file is discarded.
          HostError: a disk error.
        """
        assert not self.missing
        while self.hash_next():
            pass
        if "sha256:" + self._hash.hexdigest() != self._digest:
            self._path.unlink(missing_ok=True)
            raise RemoteFault("the image is invalid: a chunk list does not match its blob's digest")
        self._keep(self._path)
