"""The interface through which a point is read from a VM's disks."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from typing import Protocol

# Disks do not shift, so fixed blocks find every unchanged range. Content-defined sizes would also reveal content.
BLOCK_SIZE_BYTES = 256 * 1024
ZERO_BLOCK = bytes(BLOCK_SIZE_BYTES)
"""A source that returns this very object saves the comparison with it."""


class DiskSource(Protocol):
    """One disk as it was at one moment. The methods block, and raise `HostError` if the content is no longer available."""

    @property
    def name(self) -> str:
        """`root`, or a volume's name."""

    @property
    def size_bytes(self) -> int:
        """The size of the disk."""

    @property
    def is_incremental(self) -> bool:
        """Whether a block that `blocks` omits is as in the previous point. Otherwise such a block is all zeros."""

    def blocks(self) -> Iterator[int]:
        """Yield the numbers of the blocks to read, in ascending order. They include blocks that were zeroed or discarded."""

    def read(self, block: int) -> bytes:
        """Return one block; the last one may be short. Several threads may call this at once."""


def blocks_in_use(fd: int, size_bytes: int) -> Iterator[int]:
    """Yield the numbers of a file's blocks that are not entirely holes, in ascending order. Raises `OSError`."""
    block = 0
    while block * BLOCK_SIZE_BYTES < size_bytes:
        try:
            start = os.lseek(fd, block * BLOCK_SIZE_BYTES, os.SEEK_DATA)
            end = min(os.lseek(fd, start, os.SEEK_HOLE), size_bytes)
        except OSError as exc:
            if exc.errno == errno.ENXIO:
                return
            raise
        first = start // BLOCK_SIZE_BYTES
        block = max(-(-end // BLOCK_SIZE_BYTES), first + 1)
        if start < size_bytes:
            yield from range(first, block)
