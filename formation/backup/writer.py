"""Writes a point: compares the disks with the index of the base point, and stores the blocks and pages that differ.

Threads process one leaf page each. The pages above are then completed from left to right, so memory holds one entry for each
leaf that was read, and one path of the tree.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from formation.backup.cipher import Cipher
from formation.backup.index import Disk, Entry, Root, decrypt_root, encrypt_page, encrypt_root, find_disk, read_page
from formation.backup.keyring import Keyring
from formation.backup.masks import Masks, has_block
from formation.backup.objects import BLOCK, LEAF_LEVEL, SLOT_BITS, SLOT_COUNT, TOP, TOP_LEVEL, Position
from formation.backup.parallel import AHEAD_COUNT, map_in_threads
from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK, DiskSource
from formation.backup.tree import ObjectSink
from formation.core.errors import ConflictError, HostError

Progress = Callable[[int, int], None]
"""Takes (done_bytes, total_bytes), in the caller's thread. It may raise to cancel."""


class WrittenPoint(NamedTuple):
    """The result of `write_point`."""

    root: bytes
    size_bytes: int
    """The stored size of the whole tree. Equal blocks count each time, so a holder never needs more."""
    new_bytes: int
    """The part of `size_bytes` that differs from the base."""


class Untouched(NamedTuple):
    """Blocks of a disk that are known to be as in a disk of another point, whose index is in the store."""

    root: bytes
    name: str
    masks: Masks


class _Leaf(NamedTuple):
    number: int
    entry: Entry | None


class _LeafTask(NamedTuple):
    position: Position
    old_entry: Entry | None
    untouched_entry: Entry | None
    blocks: list[int]


def write_point(
    store: ObjectSink,
    keyring: Keyring,
    disks: Sequence[DiskSource],
    *,
    base: bytes | None,
    attachment: bytes,
    progress: Progress | None = None,
    repair: bool = False,
    untouched: Mapping[str, Untouched] | None = None,
) -> WrittenPoint:
    """Store the disks as a point, durably. The root is `base` if nothing changed, even after a key rotation.

    Args:
      base: a root whose index is in the store.
      progress: receives the position within the disks and their total size.
      repair: also store the unchanged blocks that are read and that the store lacks, under their original keys. With disks
        that are not incremental, the store then has the whole point.
      untouched: by disk, the blocks that are not read. The point gets their objects, which the store need not have.

    Raises:
      NotFoundError, DecodeError: the base's index is incomplete or unreadable. Capture the whole disks and pass no base.
      ConflictError: an incremental disk does not continue a disk of the base. The remedy is the same.
      HostError: a disk cannot be read, or the store cannot be written (`DiskFullError`).
    """
    writer = PointWriter(store, keyring, disks, base=base, attachment=attachment, repair=repair, untouched=untouched)
    with closing(writer.read_disks()) as positions:
        for done_bytes in positions:
            if progress is not None:
                progress(done_bytes, writer.total_bytes)
    return writer.finish()


class PointWriter:
    """Does the work of `write_point` in steps, for a caller that passes the objects on at its own pace.

    Args:
      earlier: disks of other points, by name, against which those that the base lacks are written. The store has their index.
      inherited: the keys that those disks and the base need beside `keyring`. The new point then needs them too.
    """

    def __init__(
        self,
        store: ObjectSink,
        keyring: Keyring,
        disks: Sequence[DiskSource],
        *,
        base: bytes | None,
        attachment: bytes,
        repair: bool,
        earlier: Mapping[str, Disk] | None = None,
        inherited: Keyring | None = None,
        untouched: Mapping[str, Untouched] | None = None,
    ) -> None:
        self.total_bytes = sum(disk.size_bytes for disk in disks)
        self.disks: list[Disk] = []
        """The disks that have been written so far."""
        self._store, self._cipher, self._attachment = store, Cipher(keyring, inherited), attachment
        # Reject invalid names and sizes before hours of reading.
        encrypt_root(self._cipher, Root(tuple(Disk(disk.name, disk.size_bytes, None) for disk in disks), attachment))
        self._base_data = b"" if base is None else store.get(base)
        self._old = decrypt_root(self._cipher, self._base_data) if self._base_data else Root((), b"")
        bases = {**(earlier or {}), **{disk.name: disk for disk in self._old.disks}}
        self._writers = [
            _DiskWriter(store, self._cipher, disk, bases.get(disk.name), (untouched or {}).get(disk.name), repair=repair)
            for disk in disks
        ]

    def read_disks(self, ahead_count: int = AHEAD_COUNT) -> Generator[int, None, None]:
        """Store all but the root, and yield the position within the disks after each leaf page. The caller must close it.

        Args:
          ahead_count: the most leaf pages that are stored between two positions.
        """
        start_bytes = 0
        for writer in self._writers:
            yield start_bytes
            disk = yield from writer.write(start_bytes, ahead_count)
            self.disks.append(disk)
            start_bytes += disk.size_bytes
        yield start_bytes

    def finish(self) -> WrittenPoint:
        """Store the root."""
        assert len(self.disks) == len(self._writers)
        new = Root(tuple(sorted(self.disks, key=lambda disk: disk.name)), self._attachment)
        is_unchanged = bool(self._base_data) and new == self._old
        data = self._base_data if is_unchanged else encrypt_root(self._cipher, new)
        root = self._store.put(data)
        self._store.sync()
        size_bytes = len(data) + sum(disk.top.size_bytes for disk in new.disks if disk.top)
        new_bytes = 0 if is_unchanged else len(data) + sum(writer.new_bytes for writer in self._writers)
        return WrittenPoint(root, size_bytes, new_bytes)


class _BaseIndex:
    """Looks up pages of the base in ascending order, keeping one page per level."""

    def __init__(self, store: ObjectSink, cipher: Cipher, top: Entry | None) -> None:
        self._store, self._cipher, self._top = store, cipher, top
        self._path: dict[int, tuple[int, dict[int, Entry]]] = {}

    def entry(self, position: Position) -> Entry | None:
        if position.level == TOP_LEVEL:
            return self._top
        return self.page(Position(position.level + 1, position.number >> SLOT_BITS)).get(position.number % SLOT_COUNT)

    def page(self, position: Position) -> dict[int, Entry]:
        cached = self._path.get(position.level)
        if cached is None or cached[0] != position.number:
            cached = (position.number, read_page(self._store, self._cipher, position, self.entry(position)))
            self._path[position.level] = cached
        return cached[1]


class _DiskWriter:
    def __init__(
        self,
        store: ObjectSink,
        cipher: Cipher,
        source: DiskSource,
        base: Disk | None,
        untouched: Untouched | None,
        *,
        repair: bool,
    ) -> None:
        if source.is_incremental and (base is None or base.size_bytes > source.size_bytes):
            raise ConflictError(f"cannot copy only the changes of disk {source.name}: the base point does not have that disk")
        self._store, self._cipher, self._source, self._repair = store, cipher, source, repair
        self._base_top = base.top if base else None
        self._untouched_top = find_disk(store, cipher, untouched.root, untouched.name).top if untouched else None
        self._untouched_masks = untouched.masks if untouched else {}
        self._lock = threading.Lock()
        self.new_bytes = 0

    def write(self, start_bytes: int, ahead_count: int) -> Generator[int, None, Disk]:
        leaves = []
        with map_in_threads(self._write_leaf, self._leaves_to_read(), ahead_count=ahead_count) as results:
            for leaf in results:
                leaves.append(leaf)
                yield start_bytes + min((leaf.number + 1) * SLOT_COUNT * BLOCK_SIZE_BYTES, self._source.size_bytes)
        top = self._write_page(TOP, iter(leaves), _BaseIndex(self._store, self._cipher, self._base_top))
        return Disk(self._source.name, self._source.size_bytes, top)

    def _leaves_to_read(self) -> Iterator[_LeafTask]:
        base = _BaseIndex(self._store, self._cipher, self._base_top)
        untouched = _BaseIndex(self._store, self._cipher, self._untouched_top)
        for number, blocks in itertools.groupby(self._checked_blocks(), lambda block: block >> SLOT_BITS):
            position = Position(LEAF_LEVEL, number)
            yield _LeafTask(position, base.entry(position), untouched.entry(position), list(blocks))

    def _checked_blocks(self) -> Iterator[int]:
        previous = -1
        for block in self._source.blocks():
            if block <= previous or block * BLOCK_SIZE_BYTES >= self._source.size_bytes:
                raise HostError(f"cannot read disk {self._source.name}: block {block} is out of order or beyond its end")
            previous = block
            yield block

    def _write_page(self, position: Position, leaves: Iterator[_Leaf], base: _BaseIndex) -> Entry | None:
        """Complete a page from the leaves below it."""
        if position.level == LEAF_LEVEL:
            return next(leaves).entry
        old_entry, old = base.entry(position), base.page(position)
        new: dict[int, Entry | None] = dict(old) if self._source.is_incremental else {}
        shift = SLOT_BITS * (position.level - 1 - LEAF_LEVEL)
        for slot, group in itertools.groupby(leaves, lambda leaf: (leaf.number >> shift) % SLOT_COUNT):
            new[slot] = self._write_page(position.child(slot), group, base)
        return self._store_page(position, new, old, old_entry)

    def _write_leaf(self, task: _LeafTask) -> _Leaf:
        position, old_entry, untouched_entry, blocks = task
        old = read_page(self._store, self._cipher, position, old_entry)
        untouched = read_page(self._store, self._cipher, position, untouched_entry)
        new: dict[int, Entry | None] = dict(old) if self._source.is_incremental else {}
        for block in blocks:
            slot = block % SLOT_COUNT
            is_untouched = has_block(self._untouched_masks, block)
            new[slot] = untouched.get(slot) if is_untouched else self._write_block(block, old.get(slot))
        return _Leaf(position.number, self._store_page(position, new, old, old_entry))

    def _write_block(self, block: int, old: Entry | None) -> Entry | None:
        content = self._source.read(block)
        if len(content) != min(BLOCK_SIZE_BYTES, self._source.size_bytes - block * BLOCK_SIZE_BYTES):
            raise HostError(f"cannot read disk {self._source.name}: block {block} has {len(content)} bytes")
        # Padding keeps the last block valid when the disk grows.
        content = content.ljust(BLOCK_SIZE_BYTES, b"\0")
        if content == ZERO_BLOCK:
            return None
        key_id = old.key_id if old else self._cipher.newest_key_id
        digest = self._cipher.digest(content, key_id)
        if old and digest == old.digest:
            if not self._repair or self._store.has(old.object_id):
                return old
        elif key_id != self._cipher.newest_key_id:
            key_id = self._cipher.newest_key_id
            digest = self._cipher.digest(content, key_id)
        data = self._cipher.encrypt(BLOCK, {}, content, key_id)
        entry = Entry(self._store.put(data), len(data), key_id, digest)
        if entry != old:
            self._count(data)
        return entry

    def _store_page(
        self, position: Position, new: dict[int, Entry | None], old: dict[int, Entry], old_entry: Entry | None
    ) -> Entry | None:
        entries = {slot: entry for slot, entry in new.items() if entry}
        if entries == old:
            return old_entry
        if not entries:
            return None
        data = encrypt_page(self._cipher, position, entries)
        self._count(data)
        return Entry(self._store.put(data), len(data) + sum(entry.size_bytes for entry in entries.values()))

    def _count(self, data: bytes) -> None:
        with self._lock:
            self.new_bytes += len(data)
