"""Reads, verifies and restores points. Their writer may have been hostile, even though it had the keys."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from formation.backup.cipher import Cipher
from formation.backup.ext4.lost import LostRanges
from formation.backup.index import Disk, Entry, decrypt_root, find_disk, read_page
from formation.backup.keyring import Keyring
from formation.backup.objects import BLOCK, LEAF_LEVEL, SLOT_BITS, SLOT_COUNT, TOP, Position, decode_header
from formation.backup.parallel import map_in_threads
from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK
from formation.backup.store import start_writeback, storage_errors, write_at
from formation.backup.tree import ObjectSource
from formation.backup.writer import Progress
from formation.core.errors import DecodeError, NotFoundError
from formation.core.files.atomic_write import sync_directory
from formation.core.files.extents import punch_hole

_LEAF_SIZE_BYTES = SLOT_COUNT * BLOCK_SIZE_BYTES


class PointDisk(NamedTuple):
    """A disk of a point."""

    name: str
    """Letters, digits, `-` and `_`, so it is safe in a file name."""
    size_bytes: int


class PointManifest(NamedTuple):
    """What a point's root says."""

    disks: tuple[PointDisk, ...]
    """Sorted by name."""
    attachment: bytes
    size_bytes: int
    """The stored size of the whole tree, as in `WrittenPoint.size_bytes`. `verify_point` confirms it."""


class _Leaf(NamedTuple):
    position: Position
    entry: Entry
    base: Entry | None


def read_manifest(root_data: bytes, keyring: Keyring) -> PointManifest:
    """Decrypt a root object. Raises `DecodeError`, which is a `MissingKeyError` if the keyring lacks its key."""
    root = decrypt_root(Cipher(keyring), root_data)
    size_bytes = len(root_data) + sum(disk.top.size_bytes for disk in root.disks if disk.top)
    return PointManifest(tuple(PointDisk(disk.name, disk.size_bytes) for disk in root.disks), root.attachment, size_bytes)


def count_data(store: ObjectSource, keyring: Keyring, root: bytes, name: str) -> int:
    """Return the bytes that `restore_disk` writes. It needs only the index. Raises `NotFoundError` or `DecodeError`."""
    cipher = Cipher(keyring)
    disk = decrypt_root(cipher, store.get(root)).disk(name)
    leaves = () if disk is None else _DiskReader(store, cipher, disk).leaves(TOP, disk.top, None)
    # A leaf's id proves its header, so it need not be decrypted.
    return BLOCK_SIZE_BYTES * sum(
        len(decode_header(store.get(leaf.entry.object_id), leaf.position).children) for leaf in leaves
    )


def verify_object(data: bytes, cipher: Cipher) -> None:
    """Check that the cipher authenticates and decrypts one object of any kind, or raise `DecodeError`."""
    cipher.decrypt(data, decode_header(data).position)


def decrypt_block(cipher: Cipher, data: bytes, entry: Entry) -> bytes:
    """Return the content of the block that an entry describes, or raise `DecodeError`."""
    _, content = cipher.decrypt(data, BLOCK)
    # A false digest would make a later point skip a changed block.
    if (len(data), len(content), cipher.digest(content, entry.key_id)) != (entry.size_bytes, BLOCK_SIZE_BYTES, entry.digest):
        raise DecodeError("a block of the backup does not match the index")
    return content


def restore_disk(
    store: ObjectSource,
    keyring: Keyring,
    root: bytes,
    name: str,
    target: Path,
    progress: Progress | None = None,
    *,
    lost: LostRanges | None = None,
) -> None:
    """Write one disk of a point as a sparse file. `target` is replaced only when the file is complete and durable.

    Args:
      lost: if given, it receives the ranges whose objects the store lacks, and those become zeros.

    Raises:
      NotFoundError: the point has no such disk, or the store lacks an object.
      DecodeError: the point is invalid.
      HostError: the file cannot be written (`DiskFullError`).
    """
    cipher = Cipher(keyring)
    disk = find_disk(store, cipher, root, name)
    partial = target.with_name(f".{target.name}.partial")
    with storage_errors("restore a disk to", target):
        partial.unlink(missing_ok=True)
        fd = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            _DiskReader(store, cipher, disk, lost).copy_to(fd, progress or (lambda _done, _total: None))
            partial.replace(target)
        finally:
            os.close(fd)
            partial.unlink(missing_ok=True)
        sync_directory(target.parent)


def update_disk(
    store: ObjectSource, keyring: Keyring, root: bytes, name: str, path: Path, progress: Progress, *, base: bytes | None
) -> None:
    """Change a file from a disk of the point `base` to that of another, and sync it. Raises like `restore_disk`.

    After an interruption, only the same call makes the file usable again.
    """
    cipher = Cipher(keyring)
    disk = find_disk(store, cipher, root, name)
    old = None if base is None else decrypt_root(cipher, store.get(base)).disk(name)
    # What was within a larger disk may be beyond the end of this one.
    old_top = old.top if old and old.size_bytes <= disk.size_bytes else None
    with storage_errors("restore a disk to", path):
        fd = os.open(path, os.O_WRONLY if old_top else os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            reader = _DiskReader(store, cipher, disk)
            for offset in reader.removed(TOP, disk.top, old_top):
                if not punch_hole(fd, offset, BLOCK_SIZE_BYTES):
                    write_at(fd, ZERO_BLOCK, offset)
            reader.copy_to(fd, progress, base=old_top)
        finally:
            os.close(fd)


def verify_point(
    store: ObjectSource, keyring: Keyring, root: bytes, *, base: bytes | None = None, progress: Progress | None = None
) -> None:
    """Check that a point can be restored, by decrypting everything that it does not share with the verified point `base`.

    Raises:
      NotFoundError: the store lacks an object.
      DecodeError: the point is invalid, or the keyring is out of date (`MissingKeyError`).
    """
    cipher = Cipher(keyring)
    disks = decrypt_root(cipher, store.get(root)).disks
    old = None if base is None else decrypt_root(cipher, store.get(base))
    start_bytes, total_bytes = 0, sum(disk.size_bytes for disk in disks)
    for disk in disks:
        old_disk = old.disk(disk.name) if old else None
        # What was within a larger disk may be beyond the end of this one.
        old_top = old_disk.top if old_disk and old_disk.size_bytes <= disk.size_bytes else None
        reader = _DiskReader(store, cipher, disk)
        with map_in_threads(reader.verify_leaf, reader.leaves(TOP, disk.top, old_top)) as offsets:
            for offset in offsets:
                if progress is not None:
                    progress(start_bytes + offset, total_bytes)
        start_bytes += disk.size_bytes


class _DiskReader:
    def __init__(self, store: ObjectSource, cipher: Cipher, disk: Disk, lost: LostRanges | None = None) -> None:
        self._store, self._cipher, self._disk = store, cipher, disk
        self._lost, self._lock = lost, threading.Lock()

    def leaves(self, position: Position, entry: Entry | None, base: Entry | None) -> Iterator[_Leaf]:
        """Yield the leaves below a page that differ from the base."""
        if entry is None or entry == base:
            return
        if position.level == LEAF_LEVEL:
            yield _Leaf(position, entry, base)
            return
        old = read_page(self._store, self._cipher, position, base)
        for slot, child in self._page(position, entry).items():
            yield from self.leaves(position.child(slot), child, old.get(slot))

    def removed(self, position: Position, entry: Entry | None, base: Entry | None) -> Iterator[int]:
        """Yield the offsets of the blocks below a page that only the base has."""
        if base is None or entry == base:
            return
        new = read_page(self._store, self._cipher, position, entry)
        for slot, child in self._page(position, base).items():
            if position.level != LEAF_LEVEL:
                yield from self.removed(position.child(slot), new.get(slot), child)
            elif slot not in new:
                yield (position.number << SLOT_BITS | slot) * BLOCK_SIZE_BYTES

    def verify_leaf(self, leaf: _Leaf) -> int:
        for _ in self._blocks(leaf, self._store.get):
            pass
        return self._end_of(leaf)

    def copy_to(self, fd: int, progress: Progress, *, base: Entry | None = None) -> None:
        def copy_leaf(leaf: _Leaf) -> int:
            # The tag and the digest prove the content, and checking the id too would double the CPU time.
            for offset, content in self._blocks(leaf, self._store.get_unverified):
                write_at(fd, content, offset)
            start_writeback(fd, leaf.position.number * _LEAF_SIZE_BYTES, _LEAF_SIZE_BYTES)
            return self._end_of(leaf)

        size_bytes = self._disk.size_bytes
        os.ftruncate(fd, size_bytes)
        with map_in_threads(copy_leaf, self.leaves(TOP, self._disk.top, base)) as offsets:
            for offset in offsets:
                progress(offset, size_bytes)
        os.fsync(fd)
        progress(size_bytes, size_bytes)

    def _end_of(self, leaf: _Leaf) -> int:
        return min((leaf.position.number + 1) * _LEAF_SIZE_BYTES, self._disk.size_bytes)

    def _blocks(self, leaf: _Leaf, read: Callable[[bytes], bytes]) -> Iterator[tuple[int, bytes]]:
        """Yield the offset and the verified content of each block that differs from the base."""
        old = read_page(self._store, self._cipher, leaf.position, leaf.base)
        for slot, entry in self._page(leaf.position, leaf.entry).items():
            if entry == old.get(slot):
                continue
            offset = (leaf.position.number << SLOT_BITS | slot) * BLOCK_SIZE_BYTES
            try:
                content = self._block(entry, read)
            except NotFoundError as exc:
                self._lose(offset, BLOCK_SIZE_BYTES, exc)
                continue
            rest_bytes = self._disk.size_bytes - offset
            if rest_bytes <= 0 or any(content[rest_bytes:]):
                raise DecodeError(f"backup of disk {self._disk.name}: there is data beyond the end of the disk")
            yield offset, content[:rest_bytes]

    def _block(self, entry: Entry, read: Callable[[bytes], bytes]) -> bytes:
        try:
            return decrypt_block(self._cipher, read(entry.object_id), entry)
        except DecodeError:
            # Distinguish a damaged file, which another holder can replace, from an invalid point.
            return decrypt_block(self._cipher, self._store.get(entry.object_id), entry)

    def _page(self, position: Position, entry: Entry) -> dict[int, Entry]:
        try:
            return read_page(self._store, self._cipher, position, entry)
        except NotFoundError as exc:
            size_bytes = BLOCK_SIZE_BYTES * SLOT_COUNT**position.level
            self._lose(position.number * size_bytes, size_bytes, exc)
            return {}

    def _lose(self, offset: int, size_bytes: int, error: NotFoundError) -> None:
        if self._lost is None:
            raise error
        with self._lock:
            self._lost.add(offset, offset + size_bytes)
