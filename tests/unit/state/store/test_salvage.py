"""Reading damaged stores: what is returned was written, and a loss is never passed off as none."""

import errno
import os
import random
import shutil

import pytest

from formation.state.store.disk import DiskStore
from formation.state.store.interface import DamagedStoreError, Record
from formation.state.store.salvage import Salvage, read_segment, salvage
from formation.state.store.wal_format import decode_segment_header
from tests.runner.tiers import sweep

NETWORK = b"n" * 32
BUCKETS = {number: b"bucket %d " % number * 40 for number in range(20)}
RECORDS = [Record(1, b"record %d " % seq * 30, b"l" * 42, seq) for seq in range(24)]


def opened(folder):
    store = DiskStore(folder, segment_size_bytes=4096, has_spare=True)
    store.open(NETWORK)
    return store


@pytest.fixture
def folder(tmp_path):
    store = opened(tmp_path / "state")
    store.checkpoint(b"meta", BUCKETS, RECORDS[:2])
    for at in range(2, len(RECORDS), 2):
        store.commit(RECORDS[at : at + 2])
    store.close()
    return tmp_path / "state"


def test_any_wrong_byte_of_a_segment_is_corrected(folder):
    image = max(folder.glob("journal/*")).read_bytes()
    header = decode_segment_header(image[:512])
    for at in range(512, len(image)):
        found = Salvage()
        read_segment(image[:at] + bytes([image[at] ^ (at % 255 + 1)]) + image[at + 1 :], header, found, lsn=header.first_lsn)
        assert (found.is_complete, found.records) == (True, RECORDS[2 * header.first_lsn - 2 :]), at


@pytest.mark.parametrize("seed", sweep(range(10)))
def test_random_damage_to_one_file(folder, seed):
    rng = random.Random(seed)
    for _ in range(60):
        path = rng.choice([folder / "state.db", folder.with_suffix(".spare"), *sorted(folder.glob("journal/*"))])
        image = path.read_bytes()
        at, size = rng.randrange(rng.choice((100, len(image), len(image)))), rng.choice((1, 1, 9, 700, 0))
        path.write_bytes(image[:at] + (rng.randbytes(size) + image[at + size :] if size else b""))
        found = salvage(folder, NETWORK)
        assert (found.checkpoint.meta, dict(found.checkpoint.buckets)) == (b"meta", BUCKETS)
        assert found.records == (RECORDS if found.is_complete else RECORDS[: len(found.records)])
        assert {*found.later, *found.doubtful} <= set(RECORDS)
        assert found.is_complete or (size != 1 and path.suffix == ".log")
        assert not found.has_end or RECORDS[-1] in found.records + found.later
        path.write_bytes(image)


def test_a_bucket_is_corrected_without_a_spare(folder):
    folder.with_suffix(".spare").unlink()
    (folder / "state.db").write_bytes((folder / "state.db").read_bytes().replace(BUCKETS[7], b"X" + BUCKETS[7][1:]))
    found = salvage(folder, NETWORK)
    assert (dict(found.checkpoint.buckets), found.findings) == (BUCKETS, ["state.db is damaged: bucket 7 fails its checksum"])


def test_an_old_copy_of_the_directory_is_noticed(folder):
    old = shutil.copytree(folder, folder.with_name("old"))
    store = opened(folder)
    store.checkpoint(b"newer", {}, ())
    store.close()
    shutil.rmtree(folder)
    with pytest.raises(DamagedStoreError, match="lacks a checkpoint"):
        opened(old.rename(folder))
    found = salvage(folder, NETWORK)
    assert (found.checkpoint.meta, found.records, found.has_end) == (b"newer", [], False)


def test_a_bad_sector_is_a_gap(folder, monkeypatch):
    bad, pread = sorted(folder.glob("journal/*"))[1].stat().st_ino, os.pread

    def read(fd, size, offset):
        if os.fstat(fd).st_ino == bad:
            raise OSError(errno.EIO, "Input/output error")
        return pread(fd, size, offset)

    monkeypatch.setattr(os, "pread", read)
    found = salvage(folder, NETWORK)
    assert (found.is_complete, found.records, found.later) == (False, RECORDS[:10], RECORDS[18:])
