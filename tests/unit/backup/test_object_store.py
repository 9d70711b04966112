"""The object store: damage, full disks, power cuts, fetching and garbage collection."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from formation.backup.objects import BLOCK, encode_header, object_id
from formation.backup.store import INCOMING_COUNT_MAX, DiskFullError, ObjectStore, WrongObjectError
from formation.core.errors import DecodeError, HostError, NotFoundError
from tests.unit.backup.points import MemoryDisk, block_of, blocks_at, file_of, pull, unreadable, write


@pytest.fixture
def store(tmp_path: Path) -> ObjectStore:
    return ObjectStore(tmp_path / "store")


def object_of(number: int) -> bytes:
    return encode_header(BLOCK, {}) + Random(number).randbytes(100)


def test_absent_store_is_empty_and_is_not_created(store: ObjectStore) -> None:
    store.sync()
    assert (store.has(bytes(32)), store.has(b""), store.size_bytes(), store.collect([bytes(32)])) == (False, False, 0, 0)
    with pytest.raises(DecodeError):
        store.put(b"not an object")
    with pytest.raises(WrongObjectError):
        store.put(object_of(1), expected_id=bytes(32))
    assert not store.folder.exists()


@pytest.mark.parametrize("damage", [b"", b"x" * 114, bytes(1 << 20)], ids=["empty", "altered", "huge"])
def test_damaged_object_is_removed_by_get_and_replaced_by_put(store: ObjectStore, damage: bytes) -> None:
    first, second = store.put(object_of(1)), store.put(object_of(2))
    store.sync()
    assert store.size_bytes() == 228
    for each in (first, second):
        file_of(store, each).write_bytes(damage)
    with pytest.raises(NotFoundError, match="damaged"):
        store.get(first)
    assert not store.has(first)
    assert store.get(store.put(object_of(2))) == object_of(2)
    assert store.size_bytes() == 114


def test_unreadable_object_counts_as_absent_until_it_is_readable_or_replaced(store: ObjectStore) -> None:
    ids = first, second = store.put(object_of(1)), store.put(object_of(2))
    store.sync()
    assert store.size_bytes() == 228
    with unreadable(*(file_of(store, each) for each in ids)):
        for each in ids:
            with pytest.raises(NotFoundError, match="unreadable"):
                store.get(each)
            assert not store.has(each)
        assert store.get(store.put(object_of(2))) == object_of(2)
        store.sync()
        assert (store.has(first), store.has(second)) == (False, True)
    assert (store.has(first), store.get(first)) == (True, object_of(1))
    assert (list(store.ids()), store.size_bytes()) == (sorted(ids), 228)


def test_too_many_unreadable_objects_are_a_failed_disk(store: ObjectStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("formation.backup.store.UNREADABLE_COUNT_MAX", 1)
    ids = first, second = store.put(object_of(1)), store.put(object_of(2))
    store.sync()
    with unreadable(*(file_of(store, each) for each in ids)):
        for each, error in ((first, NotFoundError), (second, HostError), (first, NotFoundError)):
            with pytest.raises(error):
                store.get(each)
    assert list(map(store.get, ids)) == [object_of(1), object_of(2)]


def test_threads_may_put_the_same_objects(store: ObjectStore) -> None:
    count = INCOMING_COUNT_MAX + 10
    assert store.size_bytes() == 0
    with ThreadPoolExecutor(4) as pool:
        ids = set(pool.map(lambda number: object_id(store.get(store.put(object_of(number // 3)))), range(3 * count)))
    assert len(list((store.folder / "incoming").iterdir())) < INCOMING_COUNT_MAX
    for each in (store, ObjectStore(store.folder)):
        assert (each.size_bytes(), each.allocated_bytes()) == (114 * count, 4096 * count)
        assert list(each.ids()) == sorted(ids)
        assert list(each.ids(after=sorted(ids)[99])) == sorted(ids)[100:]


def test_full_disk_keeps_what_was_stored(store: ObjectStore, monkeypatch: pytest.MonkeyPatch) -> None:
    kept, pwrite = store.put(object_of(1)), os.pwrite

    def fill_up(fd: int, data: bytes, offset: int) -> int:
        if offset:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(fd, data[:10], offset)

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fill_up)
        with pytest.raises(DiskFullError):
            store.put(object_of(2))
    assert list(ObjectStore(store.folder).ids()) == [kept]
    assert store.has(store.put(object_of(2)))


def test_failed_writeback_fails_the_next_sync(store: ObjectStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lost object may be another thread's."""

    def fail(_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    lost = store.put(object_of(0))
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", fail)
        with pytest.raises(HostError):
            list(map(store.put, map(object_of, range(INCOMING_COUNT_MAX))))
    with pytest.raises(HostError):
        store.sync()
    assert not store.has(lost)
    store.sync()


def test_store_works_again_after_its_directory_is_removed(store: ObjectStore) -> None:
    for remove in (store.destroy, lambda: shutil.rmtree(store.folder)):
        store.put(object_of(1))
        remove()
        stored = store.put(object_of(2))
        store.sync()
        assert (list(store.ids()), store.size_bytes()) == ([stored], 114)


class Flushes:
    """Records what has been flushed, and builds what a power cut may leave."""

    def __init__(self) -> None:
        self.files: set[int] = set()
        self.entries: set[Path] = set()

    def flush(self, fd: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            self.entries.update(path.iterdir())
        else:
            self.files.add(os.fstat(fd).st_ino)

    def cut(self, folder: Path, survivor: Path, rng: Random) -> None:
        if folder not in self.entries and rng.random() < 0.2:
            return
        if folder.is_dir():
            survivor.mkdir()
            for path in sorted(folder.iterdir()):
                self.cut(path, survivor / path.name, rng)
        else:
            data = folder.read_bytes()
            is_whole = folder.stat().st_ino in self.files or rng.random() < 0.5
            survivor.write_bytes(
                data if is_whole else data[: rng.randrange(len(data))].ljust(rng.choice((0, len(data))), b"\0")
            )


@pytest.mark.parametrize("seed", range(3))
def test_power_cut_loses_nothing_synced_and_leaves_nothing_torn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The process also restarts between putting and syncing."""
    rng, flushes, folder = Random(seed), Flushes(), tmp_path.resolve() / "store"
    monkeypatch.setattr(os, "fsync", flushes.flush)
    monkeypatch.setattr(os, "fdatasync", flushes.flush)
    objects = {object_id(data): data for data in map(object_of, range(300))}
    store, synced, stored = ObjectStore(folder), set[bytes](), set[bytes]()
    for number, data in enumerate(objects.values(), start=1):
        stored.add(store.put(data))
        if number in (140, 160):
            store = ObjectStore(folder)
        if number in (5, 140, 170, 230):
            store.sync()
            synced = set(stored)
        if number in (5, 100, 135, 140, 170, 230, 300):
            flushes.cut(folder, tmp_path / str(number), rng)
            survivor = ObjectStore(tmp_path / str(number))
            found = {each for each in objects if survivor.has(each)}
            assert found >= synced
            assert all(survivor.get(each) == objects[each] for each in found)
            survivor.collect([])
            assert not [path for path in survivor.folder.rglob("*") if path.is_file()]


class CountingStore(ObjectStore):
    read_count = 0

    def has(self, object_id: bytes) -> bool:
        self.read_count += 1
        return super().has(object_id)

    def get(self, object_id: bytes) -> bytes:
        self.read_count += 1
        return super().get(object_id)


def test_fetch_is_linear_and_an_increment_ignores_shared_subtrees(store: ObjectStore, tmp_path: Path) -> None:
    holder = CountingStore(tmp_path / "holder")
    base = write(store, MemoryDisk(blocks_at(range(0, 4096, 16))))
    fetched = pull(holder, store, base.root, limit=2)
    assert sorted(fetched) == sorted(store.walk(base.root))
    assert holder.read_count < 5 * len(fetched)
    point = write(store, MemoryDisk({17: block_of(1)}, is_incremental=True), base=base)
    holder.read_count = 0
    assert len(pull(holder, store, point.root, complete=[base.root, bytes(32)])) == 7
    assert holder.read_count < 70


def test_object_lost_during_a_fetch_is_fetched_again(store: ObjectStore, tmp_path: Path) -> None:
    holder, root = ObjectStore(tmp_path / "holder"), write(store, MemoryDisk(blocks_at(range(5)))).root
    for _ in range(9):
        last = holder.put(store.get(holder.missing(root, limit=1)[0]))
    assert holder.missing(root, limit=1) == holder.missing(root, limit=1)
    holder.sync()
    file_of(holder, last).unlink()
    assert last in pull(holder, store, root)


def test_index_can_be_fetched_without_blocks(store: ObjectStore) -> None:
    root = write(store, MemoryDisk(dict.fromkeys(range(100), block_of(1)))).root
    assert store.collect([], index_only_roots=[root]) > 0
    assert store.missing(root, limit=9, index_only=True) == []
    assert len(store.missing(root, limit=9)) == 1


def test_collection_leaves_other_files_alone(store: ObjectStore) -> None:
    point = write(store, MemoryDisk(blocks_at([1])))
    others = [store.folder / "holding.json", store.folder / "objects" / "a" / "abcd", store.folder / "objects" / "a" / "note"]
    for path in others:
        path.touch()
    assert store.collect([]) == point.size_bytes
    assert all(path.exists() for path in others)
