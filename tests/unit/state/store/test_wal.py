"""The journal distinguishes a torn write from damage, never returns corrupted records, and detects missing files."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from random import Random
from zlib import crc32

import pytest

from formation.core.errors import HostError
from formation.state.store import wal, wal_format
from formation.state.store.disk import DiskStore
from formation.state.store.disk_files import Files
from formation.state.store.interface import Record
from formation.state.store.wal import Generation, SegmentLog
from formation.state.store.wal_format import (
    SECTOR_SIZE_BYTES,
    End,
    FrameError,
    SegmentHeader,
    Tail,
    classify_tail,
    decode_record,
    decode_segment_header,
    encode_frame,
    encode_record,
    next_offset,
    read_frame,
    records_offset,
)
from formation.state.store.wal_index import LaneIndex

NETWORK = b"n" * 32
LANE = b"l" * 42
SIZE_BYTES = 8192
HEADER = SegmentHeader(network_id=NETWORK, generation=3, number=7, first_lsn=1, size_bytes=SIZE_BYTES, salt=b"s" * 8 + b"t" * 8)
MARK = HEADER.mark
EVERY_RUN = b"".join(bytes([value]) * 1100 for value in range(256))


def reader(image: bytes | bytearray) -> Callable[[int, int], bytes]:
    return lambda offset, size: bytes(image[offset : offset + size])


def build(commits: list[list[Record]], size_bytes: int = SIZE_BYTES) -> tuple[bytes, list[int]]:
    """Return a segment's bytes and the offset of each frame, followed by the end offset."""
    image = bytearray(size_bytes)
    image[:SECTOR_SIZE_BYTES] = HEADER.encode()
    offsets = [SECTOR_SIZE_BYTES]
    for lsn, records in enumerate(commits, 1):
        encoded = [encode_record(record) for record in records]
        frame = encode_frame(encoded, lsn=lsn, mark=MARK)
        image[offsets[-1] : offsets[-1] + len(frame)] = frame
        offsets.append(next_offset(offsets[-1], sum(map(len, encoded))))
    assert len(image) == size_bytes
    return bytes(image), offsets


def scan(image: bytes | bytearray) -> tuple[list[list[Record]], Tail]:
    """Return a segment's commits and the classification of its tail."""
    read, offset = reader(image), SECTOR_SIZE_BYTES
    commits: list[list[Record]] = []
    while (frame := read_frame(read, offset, mark=MARK)) is not None:
        assert frame.lsn == len(commits) + 1
        commits.append([record for _, _, record in frame.records()])
        offset = frame.next_offset
    return commits, classify_tail(read, offset, len(image), mark=MARK)


def some_commits(rng: Random, count: int) -> list[list[Record]]:
    bodies = (
        lambda: rng.randbytes(rng.randint(0, 900)),
        lambda: bytes(rng.randint(0, 1800)),
        lambda: bytes(rng.randint(300, 700)) + b"\1" * rng.randint(300, 700),
    )
    return [
        [
            Record(rng.randint(1, 255), rng.choice(bodies)(), rng.choice((b"", LANE, bytes(42))), i)
            for _ in range(rng.randint(1, 2))
        ]
        for i in range(count)
    ]


# ── frames ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_frames_round_trip() -> None:
    for seed in range(200):
        commits = some_commits(Random(seed), 3)
        image, _ = build(commits, 16384)
        assert scan(image) == (commits, Tail(End.CLEAN, scan(image)[1].dirty_end))


def test_frame_header_never_spans_two_sectors() -> None:
    """A header is therefore written completely or not at all."""
    for size_bytes in range(2000):
        offset = next_offset(SECTOR_SIZE_BYTES, size_bytes)
        assert offset % SECTOR_SIZE_BYTES <= SECTOR_SIZE_BYTES - 32
        assert 0 <= offset - (records_offset(SECTOR_SIZE_BYTES) + size_bytes + 1) < 32


def test_no_written_sector_is_all_zero() -> None:
    """Recovery relies on this to recognise unwritten sectors."""
    for seed in range(300):
        image, offsets = build(some_commits(Random(seed), 3), 16384)
        last_byte = len(image.rstrip(b"\0"))
        for start, end in pairwise(offsets):
            frame_end = min(end, last_byte)
            cuts = [
                start,
                *range(start + SECTOR_SIZE_BYTES - start % SECTOR_SIZE_BYTES, frame_end, SECTOR_SIZE_BYTES),
                frame_end,
            ]
            for low, high in pairwise(cuts):
                # Up to 31 unused bytes may separate two frames.
                assert any(image[low:high]) or high - low < 32


def test_only_a_body_with_runs_of_every_byte_leaves_a_zero_sector() -> None:
    """The mask prevents zero sectors, unless every possible mask would produce one."""
    assert wal_format._mask_of(bytes(2000)) == 1
    assert wal_format._mask_of(bytes(2000) + b"\1" * 2000) == 2
    assert wal_format._mask_of(os.urandom(2000)) == 0
    assert wal_format._mask_of(EVERY_RUN) == 0
    image, _ = build([[Record(1, EVERY_RUN)]], 1 << 19)
    assert any(not any(image[at : at + SECTOR_SIZE_BYTES]) for at in range(1024, 3072, SECTOR_SIZE_BYTES))


def test_every_torn_write_is_classified_as_torn() -> None:
    """Whichever sectors of the last frame are lost, the earlier frames are recovered and the last is not."""
    for seed in range(400):
        rng = Random(seed)
        commits = some_commits(rng, rng.randint(1, 4))
        image, offsets = build(commits, 16384)
        before, _ = build(commits[:-1], 16384)
        first, end = offsets[-2] // SECTOR_SIZE_BYTES, -(-offsets[-1] // SECTOR_SIZE_BYTES)
        torn = bytearray(image)
        lost = [sector for sector in range(first, end) if rng.random() < 0.5] or [rng.randrange(first, end)]
        for sector in lost:
            at = slice(sector * SECTOR_SIZE_BYTES, (sector + 1) * SECTOR_SIZE_BYTES)
            torn[at] = before[at]
        found, tail = scan(torn)
        if torn == image:
            continue
        assert found == commits[:-1]
        assert tail.end is (End.CLEAN if torn == before else End.TORN)


@pytest.mark.parametrize("damage", ["bit", "invert", "zero"])
def test_every_flipped_byte_is_detected_or_harmless(damage: str) -> None:
    """A flip never yields different records, and is never mistaken for a torn write."""
    commits = [[Record(1, b"one" * 40, LANE, 1)], [Record(2, bytes(900))], [Record(3, os.urandom(300)), Record(4, b"last")]]
    image, offsets = build(commits, 4096)
    seen = 0
    for at in range(SECTOR_SIZE_BYTES, len(image)):
        flipped = bytearray(image)
        flipped[at] ^= {"bit": 1 << at % 8, "invert": 0xFF, "zero": image[at]}[damage]
        if flipped == image:
            continue
        found, tail = scan(flipped)
        if tail.end is End.DAMAGED:
            seen += 1
            continue
        assert found == commits, at
        assert at >= offsets[-1] or at + 32 > offsets[1]
    assert seen > 1300


def test_a_flip_in_the_last_frame_can_hide_in_a_sector_of_zeros() -> None:
    """This known limit needs a body with long runs of every byte. It shows that the previous test can fail."""
    image, offsets = build([[Record(1, EVERY_RUN)]], 1 << 19)
    flipped = bytearray(image)
    flipped[offsets[-1] - 100] ^= 1
    assert scan(flipped)[1].end is End.TORN


def test_a_hole_before_a_whole_frame_is_damage() -> None:
    """The missing commit was acknowledged, so the disk ignored a sync or lost a sector later."""
    commits = [[Record(1, os.urandom(2000))], [Record(2, os.urandom(2000))], [Record(3, b"x")]]
    image, offsets = build(commits)
    for start, end in ((offsets[0], offsets[1]), (offsets[1], offsets[1] + 700), (offsets[0] + 700, offsets[0] + 1500)):
        holed = image[:start] + bytes(end - start) + image[end:]
        found, tail = scan(holed)
        assert found == commits[: offsets.index(start) if start in offsets else 0]
        assert tail.end is End.DAMAGED
        assert "later commit" in tail.why


def test_record_body_cannot_impersonate_a_frame() -> None:
    """A block's author does not know the salt, so it cannot make a torn write look like damage."""
    other = SegmentHeader(
        network_id=NETWORK, generation=3, number=7, first_lsn=1, size_bytes=SIZE_BYTES, salt=b"guessed salt ..."
    )
    forged = encode_frame([encode_record(Record(1, b"forged"))], lsn=2, mark=other.mark)
    image, offsets = build([[Record(1, b"x" * 700 + forged + b"y" * 1000)]])
    torn = image[: offsets[0]] + bytes(SECTOR_SIZE_BYTES) + image[offsets[0] + SECTOR_SIZE_BYTES :]
    assert forged in torn
    assert scan(torn)[1].end is End.TORN
    real = encode_frame([encode_record(Record(1, b"forged"))], lsn=2, mark=MARK)
    image, offsets = build([[Record(1, b"x" * 700 + real + b"y" * 1000)]])
    torn = image[: offsets[0]] + bytes(SECTOR_SIZE_BYTES) + image[offsets[0] + SECTOR_SIZE_BYTES :]
    assert scan(torn)[1].end is End.DAMAGED


def test_bytes_after_the_last_frame_are_classified() -> None:
    """Stray bytes in unused space count as torn. Bytes adjacent to the frame's end count as damage."""
    image, offsets = build([[Record(1, b"x" * 100)]])
    far = bytearray(image)
    far[5000] = 1
    assert scan(far)[1] == Tail(End.TORN, 5001)
    near = bytearray(image)
    near[offsets[-1] + 5] = 1
    assert scan(near)[1].end is End.DAMAGED
    # A corrupted last frame, without and with stray bytes after it.
    head = bytearray(image)
    head[records_offset(offsets[0]) + 30] ^= 1
    assert scan(head)[1].why.startswith("the frame was written completely")
    head[3000] = 1
    assert scan(head)[1].why.startswith("the frame is not followed")


def test_damaged_segment_header_is_rejected() -> None:
    sector = HEADER.encode()
    assert decode_segment_header(sector) == HEADER
    for at in range(SECTOR_SIZE_BYTES):
        flipped = bytearray(sector)
        flipped[at] ^= 4
        with pytest.raises(FrameError):
            decode_segment_header(bytes(flipped))
    newer = bytearray(sector[:-4])
    newer[8] = 9
    with pytest.raises(FrameError, match="version"):
        decode_segment_header(bytes(newer) + crc32(newer).to_bytes(4, "little"))
    with pytest.raises(FrameError):
        decode_segment_header(sector[:100])


def test_modified_or_truncated_record_is_rejected() -> None:
    raw = encode_record(Record(1, b"body" * 10, LANE, 5))
    assert decode_record(raw) == (Record(1, b"body" * 10, LANE, 5), len(raw))
    for at in range(len(raw)):
        flipped = bytearray(raw)
        flipped[at] ^= 1
        # The checksum also covers byte 3, which is unused.
        with pytest.raises(FrameError):
            decode_record(bytes(flipped))
        with pytest.raises(FrameError):
            decode_record(raw[:at])


# ── the index ───────────────────────────────────────────────────────────────────────────────────────────────────────


def test_lane_index_behaves_like_a_dict() -> None:
    for seed in range(50):
        rng = Random(seed)
        index, oracle = LaneIndex(), {}
        span = rng.choice((10, 100, 1 << 63))
        for turn in range(300):
            lane, seq = bytes([rng.randrange(3)]) * 42, rng.randrange(span)
            for step in range(rng.randrange(4)):
                place = (turn, rng.randrange(1 << 32), rng.randrange(1 << 32))
                index.put(lane, min(seq + step, span - 1), segment=place[0], offset=place[1], size_bytes=place[2])
                oracle[lane, min(seq + step, span - 1)] = place
        for lane in (bytes([i]) * 42 for i in range(4)):
            seqs = [*range(10), *(seq for _, seq in oracle)]
            assert all(index.get(lane, seq) == oracle.get((lane, seq)) for seq in seqs)


# ── files ───────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return the directory of a closed store with commits 0 to 9 in three segments."""
    store = DiskStore(tmp_path / "state", segment_size_bytes=SIZE_BYTES)
    store.open(NETWORK)
    for i in range(10):
        store.commit([Record(1, bytes([65 + i]) * 1800, LANE, i)])
    store.close()
    return tmp_path / "state"


def reopened(folder: Path) -> list[Record]:
    store = DiskStore(folder, segment_size_bytes=SIZE_BYTES)
    store.open(NETWORK)
    try:
        return list(store.load().records)
    finally:
        store.close()


def test_fixture_spans_three_segments(folder: Path) -> None:
    """The following tests depend on this."""
    assert sorted(path.name for path in (folder / "journal").iterdir()) == [f"{i:010}.log" for i in (1, 2, 3)]
    assert [record.seq for record in reopened(folder)] == list(range(10))


def damage_of(folder: Path) -> str:
    with pytest.raises(HostError, match="damaged") as caught:
        reopened(folder)
    assert "formation state repair" in caught.value.hint
    return str(caught.value)


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def test_damage_names_file_and_offset(folder: Path) -> None:
    path = folder / "journal" / "0000000001.log"
    original = path.read_bytes()
    overwrite(path, 600, b"!")
    assert f"{path} is damaged: at offset 512: an intact later commit" in damage_of(folder)
    # Zero the last frame of the first file. Only the next file shows that it is missing.
    path.write_bytes(original)
    fourth = original.index(b"D" * 1800) - 32 - 62
    overwrite(path, fourth, bytes(SIZE_BYTES - fourth))
    assert f"at offset {SECTOR_SIZE_BYTES}: the segment begins with commit 5, not 4" in damage_of(folder)
    overwrite(path, fourth + 700, b"!")
    assert "commits follow in the next segment" in damage_of(folder)


def test_torn_tail_is_wiped_and_reported_once(folder: Path) -> None:
    path = folder / "journal" / "0000000003.log"
    image = path.read_bytes()
    end = len(image.rstrip(b"\0"))
    overwrite(path, end - 900, bytes(SECTOR_SIZE_BYTES * 2 - (end - 900) % SECTOR_SIZE_BYTES))
    store = DiskStore(folder, segment_size_bytes=SIZE_BYTES)
    store.open(NETWORK)
    (note,) = store.load().notes
    assert str(path) in note
    assert "cut off by a crash" in note
    assert [record.seq for record in store.load().records] == list(range(9))
    store.commit([Record(1, b"again", LANE, 9)])
    store.close()
    store.open(NETWORK)
    assert store.load().notes == ()
    assert store.read_blocks(LANE, first_seq=8, last_seq=99, size_max_bytes=10**6) == (b"I" * 1800, b"again")
    store.close()


def test_a_truncated_segment_opens_only_if_it_provably_lost_nothing(folder: Path) -> None:
    path = folder / "journal" / "0000000003.log"
    image, before = path.read_bytes(), reopened(folder)
    end = len(image.rstrip(b"\0"))
    path.write_bytes(image[: end + 100])
    assert reopened(folder) == before
    assert path.read_bytes() == image
    for size_bytes in (end, end - 100, SECTOR_SIZE_BYTES):
        path.write_bytes(image[:size_bytes])
        assert f"the file has {size_bytes} bytes" in damage_of(folder)


def test_missing_and_foreign_segments_are_detected(folder: Path) -> None:
    journal = folder / "journal"
    first, second = journal / "0000000001.log", journal / "0000000002.log"
    aside = folder / "aside"
    second.rename(aside)
    assert "a segment between 1 and 3 is missing" in damage_of(folder)
    image = aside.read_bytes()
    second.write_bytes(image[:1000])
    assert f"the file has 1000 bytes, not {SIZE_BYTES}" in damage_of(folder)
    second.write_bytes(first.read_bytes())
    assert "it is segment 1" in damage_of(folder)
    second.write_bytes(image)
    first.rename(aside)
    assert "the segment begins with commit 5, not 1" in damage_of(folder)
    other = SegmentHeader(network_id=b"o" * 32, generation=1, number=1, first_lsn=1, size_bytes=SIZE_BYTES, salt=b"s" * 16)
    first.write_bytes(other.encode().ljust(SIZE_BYTES, b"\0"))
    assert "another cluster" in damage_of(folder)
    first.write_bytes(b"")
    assert "header is damaged" in damage_of(folder)
    for path in journal.iterdir():
        path.unlink()
    assert "no segment of generation 1" in damage_of(folder)


def test_data_corrupted_after_opening_is_not_served(folder: Path) -> None:
    store = DiskStore(folder, segment_size_bytes=SIZE_BYTES)
    store.open(NETWORK)
    path = folder / "journal" / "0000000001.log"
    overwrite(path, path.read_bytes().index(b"BBB") + 5, b"!")
    assert len(store.read_blocks(LANE, first_seq=0, last_seq=0, size_max_bytes=1)) == 1
    with pytest.raises(HostError, match=r"damaged: at offset"):
        store.read_blocks(LANE, first_seq=0, last_seq=1, size_max_bytes=10**6)
    with pytest.raises(HostError, match=r"damaged: at offset"):
        list(store.load().records)
    overwrite(path, 512, bytes(SIZE_BYTES - 512))
    with pytest.raises(HostError, match="damaged"):
        list(store.load().records)
    store.close()


def test_commits_that_vanish_after_opening_are_detected(folder: Path) -> None:
    store = DiskStore(folder, segment_size_bytes=SIZE_BYTES)
    store.open(NETWORK)
    path = folder / "journal" / "0000000003.log"
    overwrite(path, 512, bytes(SIZE_BYTES - 512))
    with pytest.raises(HostError, match="2 commits are gone"):
        list(store.load().records)
    store.close()


def test_small_commits_rarely_reach_a_block_that_was_never_written(tmp_path: Path) -> None:
    ends: list[int] = []

    class Noting(Files):
        def write(self, fd: int, data: bytes, offset: int) -> None:
            ends.append(max([offset + len(data), *ends]))
            super().write(fd, data, offset)

    size_bytes = wal.ZEROS_AHEAD_SIZE_BYTES + SIZE_BYTES
    records = [Record(9, bytes([number]) * 4000) for number in range(1, 18)]
    log = SegmentLog(tmp_path, Noting(), segment_size_bytes=size_bytes)
    journal = log.create(NETWORK)
    for record in records:
        journal.write([record])
    log.close()
    assert set(ends) == {SECTOR_SIZE_BYTES, wal.ZEROS_AHEAD_SIZE_BYTES, size_bytes}
    assert log.open(NETWORK, 1, 0) == []
    assert list(log.current.records()) == records
    log.close()


def test_stale_generations_are_removed(folder: Path) -> None:
    """Removing an unfinished checkpoint's files is reported. Removing an older generation is not."""
    files = Files()
    log = SegmentLog(folder / "journal", files, segment_size_bytes=SIZE_BYTES)
    assert log.open(NETWORK, 1, 0) == []
    following = log.begin([Record(9, b"kept")])
    following.close()
    log.close()
    assert [record.seq for record in reopened(folder)] == list(range(10))
    assert len(list((folder / "journal").iterdir())) == 3

    log.open(NETWORK, 1, 0)
    log.begin([Record(9, b"kept")]).close()
    log.close()
    assert log.open(NETWORK, 2, 0) == []
    assert list(log.current.records()) == [Record(9, b"kept")]
    assert len(list((folder / "journal").iterdir())) == 1
    log.close()
    log = SegmentLog(folder / "journal", files, segment_size_bytes=SIZE_BYTES)
    log.open(NETWORK, 2, 0)
    log.begin([]).close()
    log.close()
    (note,) = log.open(NETWORK, 2, 0)
    assert "a checkpoint that a crash cut off" in note
    log.close()


def test_checkpoint_that_lost_its_records_is_detected(folder: Path) -> None:
    """The database stores a generation's initial frame count, in case the disk ignored the sync."""
    store = DiskStore(folder, segment_size_bytes=SIZE_BYTES)
    store.open(NETWORK)
    store.checkpoint(b"", {}, [Record(1, b"x" * 5000, LANE, 9), Record(2, b"y")])
    store.close()
    (path,) = (folder / "journal").iterdir()
    image = path.read_bytes()
    overwrite(path, 512, bytes(SIZE_BYTES - 512))
    assert "1 frames of the checkpoint are gone" in damage_of(folder)
    path.write_bytes(image)
    assert len(reopened(folder)) == 2


def test_misplaced_frame_is_damage(folder: Path) -> None:
    """The LSN reveals a duplicated or misdirected write."""
    path = folder / "journal" / "0000000003.log"
    mark = decode_segment_header(path.read_bytes()[:SECTOR_SIZE_BYTES]).mark
    frame = encode_frame([encode_record(Record(1, b"E" * 1800, LANE, 8))], lsn=10, mark=mark)
    overwrite(path, SECTOR_SIZE_BYTES, frame)
    assert "at offset 512: found commit 10, not 9" in damage_of(folder)


def test_failed_open_leaks_no_descriptor(folder: Path) -> None:
    path = folder / "journal" / "0000000003.log"
    overwrite(path, 100, b"!")
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(3):
        damage_of(folder)
    assert len(os.listdir("/proc/self/fd")) == before


class Unreadable(wal._Segment):
    """A segment whose sectors cannot be read."""

    def read(self, offset: int, size: int) -> bytes:
        raise OSError(5, "Input/output error")


def test_read_error_is_a_host_error_that_names_the_file(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal, "_Segment", Unreadable)
    with pytest.raises(HostError, match=r"0000000001\.log failed: Input/output") as caught:
        reopened(folder)
    assert "dmesg" in caught.value.hint
    generation = Generation(folder, Files(), 1, NETWORK, SIZE_BYTES)
    segment = Unreadable(folder / "x.log", -1, HEADER, MARK)
    generation.segments[7] = segment
    with pytest.raises(HostError, match="Input/output"):
        generation.read_record(7, 512, 100)
    with pytest.raises(HostError, match="Input/output"):
        generation.is_unused(segment)
    with pytest.raises(HostError, match="Input/output"):
        generation._recover_tail(segment, is_newest=True)
