"""Compresses the content of files for `erofs_writer`, before it is known which of them a layer will have.

A file is cut into *clusters*. Each is stored as one LZ4 block if that saves a block of the file system, and otherwise as it is.
Source: Linux, fs/erofs/erofs_fs.h and zmap.c.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import IO

import lz4.block

from formation.core.units import KIB, MIB

BLOCK_SIZE_BYTES = 4 * KIB
# LZ4 looks back no further. With less, the padding of each cluster would make layers larger.
CLUSTER_SIZE_BYTES = 64 * KIB
_COPY_SIZE_BYTES = 1 * MIB

# The index has this header, which allows clusters of several blocks, and an entry for each block of the uncompressed file.
_INDEX_HEADER = struct.pack("<4xH10x", 0x2)
# type, the offset in this block at which a cluster starts, the cluster's address
_START = struct.Struct("<HHI")
# type, the distances to the start of this cluster and to that of the next
_CONTINUATION = struct.Struct("<H2xHH")
_PLAIN, _COMPRESSED, _CONTINUED = 0, 1, 2
# A cluster's second entry has its number of stored blocks in place of the first distance.
_HAS_BLOCK_COUNT = 1 << 11


def blocks_for(size_bytes: int) -> int:
    """Return the number of blocks that hold this many bytes."""
    return -(-size_bytes // BLOCK_SIZE_BYTES)


@dataclass(frozen=True, slots=True)
class Content:
    """A file's content in a `Spool`."""

    offset: int
    size_bytes: int
    stored_bytes: int
    block_counts: bytes
    """The stored blocks of each cluster."""

    @property
    def is_compressed(self) -> bool:
        """Whether any cluster is."""
        return self.stored_bytes < self.size_bytes

    @property
    def index_size_bytes(self) -> int:
        """The size of `index`."""
        return len(_INDEX_HEADER) + _START.size * blocks_for(self.size_bytes)

    def index(self, address: int) -> bytes:
        """Return the index of a compressed file that is stored from this block on."""
        entries = [_INDEX_HEADER]
        for number, count in enumerate(self.block_counts):
            size_bytes = min(CLUSTER_SIZE_BYTES, self.size_bytes - number * CLUSTER_SIZE_BYTES)
            if count == blocks_for(size_bytes):
                entries += (_START.pack(_PLAIN, 0, address + each) for each in range(count))
            else:
                whole_count, rest_bytes = divmod(size_bytes, BLOCK_SIZE_BYTES)
                entries += (_START.pack(_COMPRESSED, 0, address), _continuations(whole_count, count))
                if rest_bytes:
                    # An empty cluster marks where the last one ends.
                    entries.append(_START.pack(_PLAIN, rest_bytes, 0))
            address += count
        return b"".join(entries)


@cache
def _continuations(whole_count: int, stored_count: int) -> bytes:
    return b"".join(
        _CONTINUATION.pack(_CONTINUED, _HAS_BLOCK_COUNT | stored_count if distance == 1 else distance, whole_count - distance)
        for distance in range(1, whole_count)
    )


class Spool:
    """Keeps content in an empty temporary file, as a layer stores it. All methods block, and may raise OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._size_bytes = file, 0

    def add(self, clusters: Iterable[bytes]) -> Content:
        """Store a file. Each of its pieces but the last has `CLUSTER_SIZE_BYTES`."""
        offset, size_bytes, counts = self._size_bytes, 0, bytearray()
        for cluster in clusters:
            stored = _compressed(cluster)
            self._size_bytes += self._file.write(stored)
            size_bytes += len(cluster)
            counts.append(blocks_for(len(stored)))
        return Content(offset, size_bytes, self._size_bytes - offset, bytes(counts))

    def read(self, content: Content) -> Iterator[bytes]:
        """Yield the stored form of a file."""
        self._file.flush()
        end = content.offset + content.stored_bytes
        for offset in range(content.offset, end, _COPY_SIZE_BYTES):
            yield os.pread(self._file.fileno(), min(_COPY_SIZE_BYTES, end - offset), offset)

    def clear(self) -> None:
        """Discard all content."""
        self._size_bytes = self._file.seek(0)
        self._file.truncate()


def _compressed(cluster: bytes) -> bytes:
    if len(cluster) <= BLOCK_SIZE_BYTES:
        return cluster
    packed: bytes = lz4.block.compress(cluster, store_size=False)
    count = blocks_for(len(packed))
    # The kernel finds the start of the data by skipping zeros.
    return packed.rjust(count * BLOCK_SIZE_BYTES, b"\0") if count < blocks_for(len(cluster)) else cluster
