from __future__ import annotations

import hashlib
import random
import struct
import tempfile
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from formation.core.codec import Hash, encode, sha256
from formation.core.errors import DecodeError, RemoteFault
from formation.core.ids import NodeId, digest_of
from formation.pack.pull.scheduler import LATE_S, RUN_SIZE_MAX_BYTES, Schedule
from formation.pack.store.blobs import BlobStore
from formation.pack.store.chunks import (
    CHUNK_SIZE_MAX_BYTES,
    CHUNK_SIZE_MIN_BYTES,
    ChunkList,
    Run,
    chunk_list_bytes,
    parse_chunk_list,
    whole_blob,
)

_sizes = st.lists(st.integers(CHUNK_SIZE_MIN_BYTES, CHUNK_SIZE_MAX_BYTES), max_size=40).flatmap(
    lambda sizes: st.integers(1, CHUNK_SIZE_MAX_BYTES).map(lambda last: (*sizes, last))
)


def list_of(sizes: tuple[int, ...]) -> ChunkList:
    return ChunkList(sizes, tuple(sha256(b"%d" % index) for index in range(len(sizes))))


def blob_of(sizes: tuple[int, ...], seed: int = 0) -> tuple[bytes, ChunkList]:
    data = random.Random(seed).randbytes(sum(sizes))
    offsets = list_of(sizes).offsets
    pieces = (data[begin:end] for begin, end in pairwise(offsets))
    return data, ChunkList(sizes, tuple(Hash(hashlib.sha256(piece).digest()) for piece in pieces))


# ---- lists


@given(_sizes)
@pytest.mark.slow
def test_chunk_list_round_trips_only_for_its_blob_size(sizes: tuple[int, ...]) -> None:
    chunks = list_of(sizes)
    data = chunk_list_bytes(chunks)
    assert parse_chunk_list(data, size_bytes=sum(sizes)) == chunks
    for size_bytes in (sum(sizes) - 1, sum(sizes) + 1):
        with pytest.raises(DecodeError):
            parse_chunk_list(data, size_bytes=size_bytes)


@given(st.lists(st.integers(0, 2**32 - 1), max_size=8), st.integers(0, 2**33))
def test_invalid_chunk_list_is_rejected(sizes: list[int], size_bytes: int) -> None:
    """Chunk sizes must be within the chunker's limits and add up to the blob size, which also bounds their number."""
    data = encode([1, b"".join(struct.pack(">I32s", size, bytes(32)) for size in sizes)])
    may = (
        bool(sizes)
        and sum(sizes) == size_bytes
        and all(CHUNK_SIZE_MIN_BYTES <= size <= CHUNK_SIZE_MAX_BYTES for size in sizes[:-1])
        and 0 < sizes[-1] <= CHUNK_SIZE_MAX_BYTES
    )
    if may:
        parse_chunk_list(data, size_bytes=size_bytes)
    else:
        with pytest.raises(DecodeError):
            parse_chunk_list(data, size_bytes=size_bytes)


@given(st.binary(max_size=200) | st.binary(max_size=120).map(lambda entries: encode([1, entries])), st.integers(0, 2**20))
def test_any_bytes_are_a_list_or_a_decode_error(data: bytes, size_bytes: int) -> None:
    try:
        parse_chunk_list(data, size_bytes=size_bytes)
    except DecodeError:
        pass


def test_list_too_large_for_its_blob_is_rejected_before_decoding() -> None:
    with pytest.raises(DecodeError, match="bytes is too large for a blob of"):
        parse_chunk_list(bytes(10_000), size_bytes=100_000)


# ---- contents


@settings(max_examples=40, deadline=None)
@given(st.data())
def test_every_flipped_bit_truncation_and_reordering_is_rejected(data: st.DataObject) -> None:
    """A corrupted chunk is reported and discarded. The other chunks of its run are kept."""
    sizes = (20_000, 17_000, 30_000, 5)
    content, chunks = blob_of(sizes)
    with tempfile.TemporaryDirectory() as name:
        store = BlobStore(Path(name))
        store.prepare()
        digest = digest_of(content)
        run = Run(data.draw(st.integers(0, 1)), data.draw(st.integers(2, 4)))
        sent = bytearray(content[chunks.offsets[run.first] : chunks.offsets[run.end]])
        at = data.draw(st.integers(0, len(sent) - 1))
        how = data.draw(st.sampled_from(["flip", "cut", "swap"] if run.end - run.first > 1 else ["flip", "cut"]))
        if how == "flip":
            sent[at] ^= 1 << data.draw(st.integers(0, 7))
        elif how == "cut":
            del sent[at:]
        else:
            first = chunks.sizes[run.first]
            sent = sent[first:] + sent[:first]
        with store.open_chunked(digest, chunks) as blob:
            wrong = blob.write(run, bytes(sent))
            assert wrong
            if how == "flip":
                assert wrong == [next(i for i in range(4) if chunks.offsets[i + 1] > chunks.offsets[run.first] + at)]
            assert blob.missing == set(range(4)) - (set(range(run.first, run.end)) - set(wrong))
        # Reopen, as after a kill. Exactly the valid chunks are found again.
        with store.open_chunked(digest, chunks) as blob:
            assert blob.missing == set(range(4)) - (set(range(run.first, run.end)) - set(wrong))
            assert blob.write(Run(0, 4), content) == []
            blob.finish()
        assert store.path_of(digest).read_bytes() == content


@settings(max_examples=40, deadline=None)
@given(st.binary(max_size=80_000), st.integers(0, 80_000))
def test_only_verified_chunks_of_an_interrupted_pull_are_kept(left: bytes, at: int) -> None:
    content, chunks = blob_of((20_000, 17_000, 30_000))
    mixed = content[:at] + left
    with tempfile.TemporaryDirectory() as name:
        store = BlobStore(Path(name))
        store.prepare()
        digest = digest_of(content)
        store._chunked_path(digest).write_bytes(mixed)
        with store.open_chunked(digest, chunks) as blob:
            right = {
                i
                for i in range(3)
                if mixed[chunks.offsets[i] : chunks.offsets[i + 1]].ljust(chunks.sizes[i], b"\0")
                == content[chunks.offsets[i] : chunks.offsets[i + 1]]
            }
            assert blob.missing == set(range(3)) - right


def test_chunk_list_of_another_blob_is_rejected_at_the_end(tmp_path: Path) -> None:
    """Each chunk matches its hash, but the blob does not match its digest. The partial file is removed."""
    content, chunks = blob_of((20_000, 17_000))
    store = BlobStore(tmp_path)
    store.prepare()
    with store.open_chunked(digest_of(b"other"), chunks) as blob:
        assert blob.write(Run(0, 2), content) == []
        with pytest.raises(RemoteFault, match="does not match its blob's digest"):
            blob.finish()
    assert not list((tmp_path / "partial").iterdir())
    assert not store.has_blob(digest_of(b"other"))
    assert whole_blob(digest_of(content), size_bytes=len(content)).hashes[0] == hashlib.sha256(content).digest()


# ---- scheduling


@settings(max_examples=200, deadline=None)
@given(_sizes, st.integers(1, 4), st.integers())
def test_schedule_completes_with_few_duplicates_despite_failing_providers(
    sizes: tuple[int, ...], count: int, seed: int
) -> None:
    """A chunk is requested again only if it was corrupted, given back or late."""
    chunks, rng = list_of(sizes), random.Random(seed)
    missing = {index for index in range(len(sizes)) if rng.random() < 0.8}
    schedule = Schedule(chunks, missing)
    nodes = [NodeId(f"n{index}") for index in range(count)]
    asked: dict[NodeId, list[Run]] = {node: [] for node in nodes}
    repeated = given_count = 0
    now_s = 0.0
    while not schedule.is_done:
        now_s += 0.1
        node = rng.choice(nodes)
        if len(asked[node]) < 2 and (run := schedule.take(node, now_s=now_s)) is not None:
            size_bytes = chunks.offsets[run.end] - chunks.offsets[run.first]
            assert 0 < size_bytes <= RUN_SIZE_MAX_BYTES
            assert set(range(run.first, run.end)) <= missing
            asked[node].append(run)
        elif asked[node] and rng.random() < 0.1:
            repeated += sum(run.end - run.first for run in asked[node])
            asked[node].clear()
            schedule.give_back(node)
        elif asked[node]:
            run = asked[node].pop(0)
            schedule.received(node, run, now_s=now_s)
            for index in range(run.first, run.end):
                if rng.random() < 0.05:
                    repeated += 1
                    schedule.release([index])
                else:
                    given_count += not schedule.have(index)
        assert now_s < 10_000
    assert schedule.missing_bytes == 0
    # Only late runs are received twice, and few runs are late at a time.
    assert given_count <= repeated + now_s / LATE_S * RUN_SIZE_MAX_BYTES / CHUNK_SIZE_MIN_BYTES


@pytest.mark.parametrize(("round_trip_s", "bytes_per_s"), [(0.001, 1e8), (0.1, 1e8), (0.56, 1e7), (0.02, 1e6), (0.3, 2e5)])
def test_requests_in_flight_match_the_bandwidth_delay_product(round_trip_s: float, bytes_per_s: float) -> None:
    """The link is nearly always busy, and the queue stays short."""
    chunks, holder = list_of((60_000,) * 10_000), NodeId("holder")
    schedule = Schedule(chunks, range(len(chunks.sizes)))
    coming: list[tuple[float, Run]] = []
    now_s = last_s = 0.0
    while True:
        while schedule.has_room(holder) and (run := schedule.take(holder, now_s=now_s)):
            last_s = max(last_s, now_s + round_trip_s) + sum(chunks.sizes[run.first : run.end]) / bytes_per_s
            coming.append((last_s, run))
        if not coming:
            break
        assert last_s - now_s < LATE_S
        now_s, run = coming.pop(0)
        schedule.received(holder, run, now_s=now_s)
    assert now_s < 1.25 * chunks.size_bytes / bytes_per_s


def test_pending_run_is_requested_from_a_second_provider_only_when_late() -> None:
    schedule = Schedule(list_of((20_000, 20_000)), {0, 1})
    slow, quick, third = NodeId("slow"), NodeId("quick"), NodeId("third")
    run = schedule.take(slow, now_s=0)
    assert run == Run(0, 2)
    assert schedule.take(quick, now_s=LATE_S / 2) is None
    schedule.have(0)
    assert schedule.take(quick, now_s=LATE_S) == Run(1, 2)
    assert schedule.take(third, now_s=LATE_S) is None
    assert schedule.take(slow, now_s=LATE_S) is None
    schedule.have(1)
    assert schedule.is_done
    assert schedule.take(third, now_s=9 * LATE_S) is None
