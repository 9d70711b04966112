"""Writing and reading points."""

from __future__ import annotations

import os
import threading
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from formation.backup.cipher import Cipher, MissingKeyError
from formation.backup.keyring import Keyring
from formation.backup.objects import is_block
from formation.backup.reader import read_manifest, restore_disk, verify_point
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import ObjectStore
from formation.backup.writer import write_point
from formation.core.errors import ConflictError, HostError, NotFoundError, UsageError
from formation.core.spec import DISK_GIB_MAX
from tests.unit.backup.points import GIB, KEYRING, ZEROS, MemoryDisk, block_of, blocks_at, file_of, pull, restored, write


@pytest.fixture
def store(tmp_path: Path) -> ObjectStore:
    return ObjectStore(tmp_path / "store")


def test_point_restores_sparsely_and_reports_its_size(store: ObjectStore) -> None:
    content = {0: os.urandom(BLOCK_SIZE_BYTES), 63: block_of(1), 64: block_of(2), 4095: block_of(3)}
    point = write(store, MemoryDisk({**content, 7: ZEROS}), MemoryDisk(name="empty"))
    assert restored(store, point.root) == (GIB, content)
    assert restored(store, point.root, "empty") == (GIB, {})
    assert point.size_bytes == point.new_bytes == store.size_bytes()
    assert read_manifest(store.get(point.root), KEYRING) == ((("empty", GIB), ("root", GIB)), b"attached", point.size_bytes)


def test_rescan_compresses_only_changed_blocks(store: ObjectStore) -> None:
    """The base's index is enough, and a block that is encrypted would be stored."""
    content = blocks_at(range(100))
    base = write(store, MemoryDisk(content))
    store.collect([], index_only_roots=[base.root])
    assert write(store, MemoryDisk(content), base=base) == (base.root, base.size_bytes, 0)
    write(store, MemoryDisk({**content, 70: block_of(700)}), base=base)
    assert sum(is_block(store.get(each)) for each in store.ids()) == 1


def test_one_changed_block_costs_a_few_kib_of_index(store: ObjectStore) -> None:
    """Its leaf and the two pages above are full."""
    numbers = {*range(64), *range(0, 64**2, 64), *range(0, 64**3, 64**2)}
    base = write(store, MemoryDisk(blocks_at(numbers), size_bytes=64 * GIB))
    point = write(store, MemoryDisk({1: block_of(1000)}, size_bytes=64 * GIB, is_incremental=True), base=base)
    assert point.new_bytes < 9 * 1024


def test_largest_disk_is_sparse(store: ObjectStore, tmp_path: Path) -> None:
    size_bytes = DISK_GIB_MAX * GIB
    point = write(store, MemoryDisk(blocks_at([0, size_bytes // BLOCK_SIZE_BYTES - 1]), size_bytes=size_bytes))
    holder = ObjectStore(tmp_path / "holder")
    assert len(pull(holder, store, point.root)) == 12
    verify_point(holder, KEYRING, point.root)


def test_grown_disk_keeps_its_short_last_block(store: ObjectStore) -> None:
    base = write(store, MemoryDisk({1: b"end"}, size_bytes=BLOCK_SIZE_BYTES + 3))
    assert restored(store, base.root) == (BLOCK_SIZE_BYTES + 3, {1: b"end"})
    point = write(store, MemoryDisk(size_bytes=100 * GIB, is_incremental=True), base=base)
    assert restored(store, point.root) == (100 * GIB, {1: b"end".ljust(BLOCK_SIZE_BYTES, b"\0")})


@pytest.mark.parametrize("disk", [MemoryDisk(name="new", is_incremental=True), MemoryDisk(size_bytes=1, is_incremental=True)])
def test_changes_without_their_base_are_rejected(store: ObjectStore, disk: MemoryDisk) -> None:
    """The point would silently lack the blocks that did not change."""
    base = write(store, MemoryDisk(blocks_at([5])))
    for each in (base, None):
        with pytest.raises(ConflictError, match="only the changes"):
            write(store, disk, base=each)


def test_base_whose_index_is_damaged_is_rejected(store: ObjectStore) -> None:
    base = write(store, MemoryDisk(blocks_at([5])))
    file_of(store, list(store.walk(base.root, index_only=True))[-1]).write_bytes(b"rot")
    with pytest.raises(NotFoundError, match="damaged"):
        write(store, MemoryDisk(blocks_at([6]), is_incremental=True), base=base)
    assert write(store, MemoryDisk(blocks_at([5]))).root == base.root


@pytest.mark.parametrize("content", [{0: b"short"}, {4096: ZEROS}, {-1: ZEROS}])
def test_source_that_breaks_its_contract_is_rejected(store: ObjectStore, content: dict[int, bytes]) -> None:
    with pytest.raises(HostError, match="cannot read disk root"):
        write(store, MemoryDisk(content))


@pytest.mark.parametrize("names", [("../a",), ("a", "a")])
def test_point_that_could_not_be_read_is_not_written(store: ObjectStore, names: tuple[str, ...]) -> None:
    with pytest.raises(UsageError):
        write(store, *(MemoryDisk(blocks_at([0]), name=name) for name in names))
    assert store.size_bytes() == 0


def test_rotation_keeps_old_blocks_and_hides_new_ones(store: ObjectStore) -> None:
    content, rotated = blocks_at(range(3)), KEYRING.rotated()
    base = write(store, MemoryDisk(content))
    before = set(store.ids())
    assert write(store, MemoryDisk(content), base=base, keyring=rotated).root == base.root
    content[1] = block_of(100)
    point = write(store, MemoryDisk(content), base=base, keyring=rotated)
    added = [store.get(each) for each in set(store.ids()) - before]
    assert sum(map(is_block, added)) == 1
    assert not any(Cipher(KEYRING).newest_key_id in data for data in added)
    assert restored(store, point.root, keyring=rotated) == (GIB, content)
    with pytest.raises(MissingKeyError):
        verify_point(store, KEYRING, point.root)
    with pytest.raises(MissingKeyError):
        write(store, MemoryDisk(content), base=base, keyring=Keyring.generate())


def test_repair_recreates_blocks_under_their_original_key(store: ObjectStore) -> None:
    disk = MemoryDisk(blocks_at(range(3)))
    base = write(store, disk)
    store.collect([], index_only_roots=[base.root])
    assert write_point(store, KEYRING.rotated(), [disk], base=base.root, attachment=b"attached", repair=True).root == base.root
    verify_point(store, KEYRING, base.root)


def test_store_contains_no_plaintext(store: ObjectStore, tmp_path: Path) -> None:
    """Random bytes pass through zstd unchanged, so only encryption can hide them. Two sets share no object."""
    secret, name = os.urandom(BLOCK_SIZE_BYTES), "payroll-database"
    disk = MemoryDisk({0: secret}, name=name)
    write_point(store, KEYRING, [disk], base=None, attachment=secret[:4096])
    stored = b"".join(path.name.encode() + path.read_bytes() for path in store.folder.rglob("*") if path.is_file())
    cipher = Cipher(KEYRING)
    needles = (secret[:16], secret[-16:], name.encode(), KEYRING.keys[0][1], cipher.digest(secret, cipher.newest_key_id))
    assert len(stored) > len(secret)
    assert not any(needle in stored for needle in needles)
    write(other := ObjectStore(tmp_path / "other"), disk, keyring=Keyring.generate())
    assert not set(other.ids()) & set(store.ids())


def test_progress_can_cancel_and_leaves_no_thread_or_file(store: ObjectStore, tmp_path: Path) -> None:
    def cancel(done_bytes: int, total_bytes: int) -> None:
        assert total_bytes == GIB
        if done_bytes:
            raise KeyboardInterrupt

    disk, target = MemoryDisk(blocks_at(range(0, 4096, 64))), tmp_path / "disks" / "root.img"
    with pytest.raises(KeyboardInterrupt):
        write_point(store, KEYRING, [disk], base=None, attachment=b"", progress=cancel)
    target.parent.mkdir()
    target.write_bytes(b"the old disk")
    with pytest.raises(KeyboardInterrupt):
        restore_disk(store, KEYRING, write(store, disk).root, "root", target, cancel)
    assert [path.read_bytes() for path in target.parent.iterdir()] == [b"the old disk"]
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("backup_")]


@pytest.mark.parametrize("is_swapped", [False, True])
def test_restore_reports_and_removes_a_damaged_block(store: ObjectStore, is_swapped: bool) -> None:
    """A swapped file is a valid block of the same disk."""
    root = write(store, MemoryDisk(blocks_at([0, 1]))).root
    *_, other, damaged = store.walk(root)
    file_of(store, damaged).write_bytes(store.get(other) if is_swapped else store.get(damaged)[:-1] + b"!?")
    with pytest.raises(NotFoundError, match="damaged"):
        restored(store, root)
    assert store.missing(root, limit=9) == [damaged]


def test_verification_skips_only_what_the_base_has(store: ObjectStore) -> None:
    base = write(store, MemoryDisk(blocks_at(range(70))))
    store.collect([], index_only_roots=[base.root])
    point = write(store, MemoryDisk({3: block_of(100)}, is_incremental=True), base=base)
    verify_point(store, KEYRING, point.root, base=base.root)
    with pytest.raises(NotFoundError):
        verify_point(store, KEYRING, point.root)
    store.collect([], index_only_roots=[base.root, point.root])
    with pytest.raises(NotFoundError):
        verify_point(store, KEYRING, point.root, base=base.root)


class _EveryLeaf(MemoryDisk):
    """One block in each leaf page."""

    def blocks(self) -> Iterator[int]:
        return iter(range(0, self.size_bytes // BLOCK_SIZE_BYTES, 64))

    def read(self, block: int) -> bytes:
        return block_of(block)


@pytest.mark.slow
def test_memory_does_not_hold_the_blocks_or_the_index(store: ObjectStore) -> None:
    """The disk has 256 MiB of data in 1,024 leaves."""
    tracemalloc.start()
    try:
        point = write(store, _EveryLeaf(size_bytes=16 * GIB))
        verify_point(store, KEYRING, point.root)
        written_peak_bytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.reset_peak()
        assert store.missing(point.root, limit=64) == []
        assert store.collect([point.root]) == 0
        assert written_peak_bytes < 8 << 20
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
