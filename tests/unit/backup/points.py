"""Disks in memory, and shortcuts for writing, copying and reading points."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from unittest import mock

from formation.backup.keyring import Keyring
from formation.backup.reader import restore_disk
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import ObjectStore
from formation.backup.writer import WrittenPoint, write_point

GIB = 1 << 30
KEYRING = Keyring(((1, bytes(range(32))),))
ZEROS = bytes(BLOCK_SIZE_BYTES)


@dataclass
class MemoryDisk:
    """A `DiskSource` that lists the blocks in `content`."""

    content: dict[int, bytes] = field(default_factory=dict)
    name: str = "root"
    size_bytes: int = GIB
    is_incremental: bool = False

    def blocks(self) -> Iterator[int]:
        return iter(sorted(self.content))

    def read(self, block: int) -> bytes:
        return self.content[block]


def block_of(seed: int) -> bytes:
    """Return a block that compresses to about 100 bytes."""
    return Random(seed).randbytes(32) * (BLOCK_SIZE_BYTES // 32)


def blocks_at(numbers: Iterable[int]) -> dict[int, bytes]:
    return {number: block_of(number) for number in numbers}


def write(store: ObjectStore, *disks: MemoryDisk, base: WrittenPoint | None = None, keyring: Keyring = KEYRING) -> WrittenPoint:
    return write_point(store, keyring, disks, base=base and base.root, attachment=b"attached")


def pull(
    target: ObjectStore, source: ObjectStore, root: bytes, *, complete: Iterable[bytes] = (), limit: int = 16
) -> list[bytes]:
    """Fetch a point as a holder does, and return the ids fetched."""
    fetched: list[bytes] = []
    while ids := target.missing(root, complete=complete, limit=limit):
        assert len(ids) <= limit
        fetched += [target.put(source.get(each)) for each in ids]
    target.sync()
    return fetched


def restored(store: ObjectStore, root: bytes, name: str = "root", keyring: Keyring = KEYRING) -> tuple[int, dict[int, bytes]]:
    """Restore a disk, and return its size and its blocks that are not holes."""
    target = store.folder.with_name("restored.img")
    restore_disk(store, keyring, root, name, target)
    content = {}
    with target.open("rb", buffering=0) as file:
        size_bytes, offset = target.stat().st_size, 0
        while offset < size_bytes:
            try:
                number = os.lseek(file.fileno(), offset, os.SEEK_DATA) // BLOCK_SIZE_BYTES
            except OSError:
                break
            content[number] = os.pread(file.fileno(), BLOCK_SIZE_BYTES, number * BLOCK_SIZE_BYTES)
            offset = (number + 1) * BLOCK_SIZE_BYTES
    target.unlink()
    return size_bytes, content


@contextmanager
def unreadable(*paths: Path) -> Iterator[None]:
    """Fail reads of these files as a disk does. A file that replaces one is readable."""
    read = os.read

    def failing_read(fd: int, size_bytes: int) -> bytes:
        if any(os.path.sameopenfile(fd, file.fileno()) for file in files):
            raise OSError(errno.EIO, "Input/output error")
        return read(fd, size_bytes)

    with ExitStack() as stack:
        files = [stack.enter_context(path.open("rb")) for path in paths]
        stack.enter_context(mock.patch.object(os, "read", failing_read))
        yield


def file_of(store: ObjectStore, object_id: bytes) -> Path:
    """Return the file of a synced object."""
    return next(store.folder.rglob(object_id.hex()))
