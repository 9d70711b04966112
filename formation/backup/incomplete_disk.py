"""A raw disk file that is in use while its blocks are still arriving.

A trailer after the disk's end lists the missing blocks, so the list follows the file through renames and copies. Cutting it off
leaves an ordinary disk. It makes the file's size odd, which no guest can do.

| bytes | content, big-endian, from the next multiple of 4096 |
|---|---|
| 8 each | a mask for every 64 blocks; a set bit is a missing block, and the lowest bit is the first block |
| 17 | `formation-missing` |
| 16 | the id of the restore that has the source and the keys |
| 8 | the disk's size |

Two rules make a crash harmless. A block's bit is cleared only after its data is durable, so a hole is never taken for data. A
guest writes to a block only after its bit is cleared, so no fetch can replace a write that the guest has flushed.

Everything here blocks, and raises `OSError`.
"""

from __future__ import annotations

import os
import struct
import threading
import weakref
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from formation.backup.masks import Masks, blocks_in, has_block
from formation.backup.objects import SLOT_COUNT
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import write_at
from formation.core.errors import HostError
from formation.core.files.extents import allocate

RECORDS_FOLDER = "live-restores"
"""Subdirectory of the VM manager's data directory, with a record for each incomplete disk."""
ID_SIZE_BYTES = 16
_MAGIC = b"formation-missing"
_FOOTER = struct.Struct(f">{len(_MAGIC)}s{ID_SIZE_BYTES}sQ")
_MASK = struct.Struct(">Q")
_PAGE_SIZE_BYTES = 4096
_OPEN_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class IncompleteDiskError(HostError):
    """An operation needs all of a disk."""

    retryable = True

    def __init__(self, message: str, *, hint: str = "try again when formation ps no longer shows the restore") -> None:
        super().__init__(message, hint=hint)


class Trailer(NamedTuple):
    """What the end of an incomplete disk says."""

    restore_id: bytes
    size_bytes: int

    @property
    def masks_at(self) -> int:
        """The offset of the first mask."""
        return -(-self.size_bytes // _PAGE_SIZE_BYTES) * _PAGE_SIZE_BYTES

    @property
    def footer_at(self) -> int:
        """The offset after the last mask."""
        return self.masks_at + _MASK.size * -(-self.size_bytes // (SLOT_COUNT * BLOCK_SIZE_BYTES))


@dataclass(frozen=True, slots=True, kw_only=True)
class UnreadDisk:
    """In a capture, the `DiskSource` of an incomplete disk that no guest has. Only its restore knows which blocks to read."""

    name: str
    size_bytes: int
    is_incremental: bool = False

    def blocks(self) -> Iterator[int]:
        """Raise `IncompleteDiskError`."""
        raise still_restoring(self.name)

    def read(self, block: int) -> bytes:
        """Raise `IncompleteDiskError`."""
        raise still_restoring(self.name)


def read_trailer(fd: int) -> Trailer | None:
    """Return the trailer of an open disk; None if the disk is complete."""
    file_size_bytes = os.fstat(fd).st_size
    if file_size_bytes % 2 == 0 or file_size_bytes < _FOOTER.size:
        return None
    footer = os.pread(fd, _FOOTER.size, file_size_bytes - _FOOTER.size)
    if len(footer) != _FOOTER.size or not footer.startswith(_MAGIC):
        return None
    _, restore_id, size_bytes = _FOOTER.unpack(footer)
    # The hypervisor can write to the file. A disk with a wrong size still counts as incomplete.
    return Trailer(restore_id, min(size_bytes, file_size_bytes))


def trailer_of(path: Path) -> Trailer | None:
    """Return the trailer of a file; None if it is complete or absent."""
    try:
        if path.lstat().st_size % 2 == 0 or path.is_symlink() or path.is_dir():
            return None
        fd = os.open(path, os.O_RDONLY | _OPEN_FLAGS)
    except FileNotFoundError:
        return None
    try:
        return read_trailer(fd)
    finally:
        os.close(fd)


def still_restoring(name: str) -> IncompleteDiskError:
    """Return the error for an operation that cannot wait for a disk."""
    return IncompleteDiskError(f"disk {name} is still being restored")


def blocks_of(offset: int, size_bytes: int) -> range:
    """Return the numbers of the blocks that a range touches."""
    return range(offset // BLOCK_SIZE_BYTES, -(-(offset + size_bytes) // BLOCK_SIZE_BYTES))


def create_incomplete(path: Path, trailer: Trailer, masks: Mapping[int, int]) -> None:
    """Create a disk that lacks these blocks, and reserve their space. `masks` is by leaf, in ascending order."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        table = bytearray(trailer.footer_at - trailer.masks_at)
        for leaf, mask in masks.items():
            _MASK.pack_into(table, leaf * _MASK.size, mask)
        write_at(fd, bytes(table) + _FOOTER.pack(_MAGIC, *trailer), trailer.masks_at)
        for run in _runs(masks):
            allocate(fd, run.start * BLOCK_SIZE_BYTES, len(run) * BLOCK_SIZE_BYTES)
        os.fsync(fd)
    finally:
        os.close(fd)


class IncompleteDisk:
    """An open incomplete disk. Any thread may call `put`, but only one at a time `commit` or `finish`."""

    def __init__(self, path: Path, trailer: Trailer) -> None:
        self.trailer = trailer
        self.fd = os.open(path, os.O_RDWR | _OPEN_FLAGS)
        self._close_once = weakref.finalize(self, os.close, self.fd)
        try:
            table = os.pread(self.fd, trailer.footer_at - trailer.masks_at, trailer.masks_at)
            if os.fstat(self.fd).st_size != trailer.footer_at + _FOOTER.size:
                raise OSError(0, "its list of missing blocks has the wrong size")
        except OSError:
            self.close()
            raise
        self._listed = {leaf: mask for leaf, (mask,) in enumerate(_MASK.iter_unpack(table)) if mask}
        """The masks in the file, by leaf."""
        self._changed: set[int] = set()
        """The leaves with blocks that are not committed."""
        self._lock = threading.Lock()
        self._forget_uncommitted()

    def close(self) -> None:
        """Close the file, which otherwise stays open as long as this object exists. Idempotent."""
        self.fd = -1
        self._close_once()

    def listed(self) -> Masks:
        """Return the blocks that the trailer lists. No guest has written to them. Does no I/O."""
        return dict(self._listed)

    def missing_leaves(self) -> list[int]:
        """Return the leaves that lack a block. Does no I/O."""
        return [leaf for leaf, mask in self._missing.items() if mask]

    def missing(self, blocks: Iterable[int]) -> list[int]:
        """Return those of the blocks that may not be read yet. Does no I/O."""
        return _among(self._missing, blocks)

    def is_writable(self, blocks: Iterable[int]) -> bool:
        """Whether all of the blocks have arrived and are committed. Does no I/O."""
        return not _among(self._listed, blocks)

    def put(self, block: int, content: bytes) -> None:
        """Write a block, unless it has arrived before."""
        leaf, slot = divmod(block, SLOT_COUNT)
        offset = block * BLOCK_SIZE_BYTES
        with self._lock:
            if self.missing([block]):
                write_at(self.fd, content[: self.trailer.size_bytes - offset], offset)
                self._missing[leaf] &= ~(1 << slot)
                self._changed.add(leaf)
                self.missing_count -= 1

    def commit(self) -> None:
        """Make the blocks that have arrived durable, and clear their bits. If that fails, they are missing again."""
        with self._lock:
            masks, self._changed = {leaf: self._missing[leaf] for leaf in self._changed}, set()
        try:
            if masks:
                getattr(os, "fdatasync", os.fsync)(self.fd)
            for leaf, mask in masks.items():
                write_at(self.fd, _MASK.pack(mask), self.trailer.masks_at + leaf * _MASK.size)
                self._listed[leaf] = mask
        except OSError:
            self._forget_uncommitted()
            raise

    def finish(self) -> bool:
        """Cut the trailer off if no block is missing, and return whether the disk is complete."""
        self.commit()
        if any(self._listed.values()):
            return False
        if read_trailer(self.fd) is not None:
            os.ftruncate(self.fd, self.trailer.size_bytes)
        os.fsync(self.fd)
        return True

    def _forget_uncommitted(self) -> None:
        with self._lock:
            self._missing: dict[int, int] = dict(self._listed)
            self._changed.clear()
            self.missing_count: int = sum(mask.bit_count() for mask in self._listed.values())


def _among(masks: Mapping[int, int], blocks: Iterable[int]) -> list[int]:
    return [block for block in blocks if has_block(masks, block)]


def _runs(masks: Mapping[int, int]) -> Iterator[range]:
    """Yield the ranges of consecutive blocks whose bits are set."""
    start = stop = 0
    for block in blocks_in(masks):
        if block != stop:
            if start < stop:
                yield range(start, stop)
            start = block
        stop = block + 1
    if start < stop:
        yield range(start, stop)
