"""Serves a checkpoint to other nodes, and assembles one from their responses.

A node that trusts a root (from a final proposal) fetches the snapshot head, which lists all piece hashes and must match that
root. It can then fetch pieces from any peer and verify each one, so a malicious peer can only delay it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate

import msgspec

from formation.core.codec import HASH_SIZE_BYTES, decode
from formation.core.errors import DecodeError
from formation.state.checkpoint.tree import (
    BUCKET_COUNT,
    FANOUT,
    LEVEL_COUNT,
    ItemProof,
    SnapshotHead,
    bucket_of_key,
    check_hashes,
    children_of,
    hash_at,
    join_pieces,
    key_bytes,
    levels_of,
    piece_hash,
    piece_keys,
    split_bucket,
)

# 8 ms on a gigabit link, and the most that one invalid response can waste.
CHUNK_SIZE_MAX_BYTES = 1024 * 1024
# Pieces per request. Most are smaller than 32 KiB, and the server stops at the chunk size limit.
CHUNK_PIECE_COUNT_MAX = 128
# 32,000 pieces. No two adjacent pieces fit in one, so that is at least 512 MB of state, above all our memory limits.
SNAPSHOT_HEAD_SIZE_MAX_BYTES = 1024 * 1024


class SnapshotRange(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A request for pieces, which are numbered from 0 across all buckets."""

    height: int
    first: int
    count: int


class SnapshotChunk(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The response to a `SnapshotRange`: as many of the leading pieces as fit in 1 MiB."""

    height: int
    first: int
    pieces: tuple[bytes, ...]


def parse_snapshot_head(raw: bytes, *, root: bytes) -> SnapshotHead:
    """Parse a peer's snapshot head and verify it against a trusted root.

    Raises:
      DecodeError: the head is malformed or does not match the root.
    """
    if len(raw) > SNAPSHOT_HEAD_SIZE_MAX_BYTES:
        raise DecodeError(f"snapshot head of {len(raw)} bytes, the limit is {SNAPSHOT_HEAD_SIZE_MAX_BYTES}")
    head = decode(raw, SnapshotHead)
    if head.height < 0 or len(head.piece_hashes) != BUCKET_COUNT:
        raise DecodeError(f"snapshot head: invalid height, or not {BUCKET_COUNT} buckets")
    for hashes in head.piece_hashes:
        check_hashes(hashes)
    if levels_of(head.piece_hashes)[LEVEL_COUNT][0] != root:
        raise DecodeError("snapshot head: the hashes do not match the root")
    return head


def parse_snapshot_chunk(raw: bytes) -> SnapshotChunk:
    """Parse a peer's chunk. `SnapshotAssembly.take` verifies the pieces.

    Raises:
      DecodeError: the chunk is malformed or too large.
    """
    # Each piece and number has a CBOR head of at most nine bytes.
    if len(raw) > CHUNK_SIZE_MAX_BYTES + 9 * (CHUNK_PIECE_COUNT_MAX + 3):
        raise DecodeError(f"snapshot chunk of {len(raw)} bytes, the limit is {CHUNK_SIZE_MAX_BYTES}")
    return decode(raw, SnapshotChunk)


class SnapshotSource:
    """Serves chunks and item proofs of one checkpoint from the store's buckets."""

    __slots__ = ("_first_of", "_levels", "_read_bucket", "head")

    def __init__(self, head: SnapshotHead, read_bucket: Callable[[int], bytes]) -> None:
        self.head = head
        self._read_bucket = read_bucket
        self._first_of = _first_pieces(head)
        self._levels: list[list[bytes]] = []
        """Built for the first proof. It takes 5 ms, and chunks do not need it."""

    def chunk(self, wanted: SnapshotRange) -> SnapshotChunk | None:
        """Return the requested chunk; None if that height or piece is not available."""
        if wanted.height != self.head.height or wanted.first not in range(self._first_of[-1]):
            return None
        shown: list[bytes] = []
        size_bytes = 0
        number = bisect_right(self._first_of, wanted.first) - 1
        skipped = wanted.first - self._first_of[number]
        while number < BUCKET_COUNT and len(shown) < wanted.count:
            pieces = self._pieces(number)
            if pieces is None:
                return None
            for piece in pieces[skipped : skipped + wanted.count - len(shown)]:
                size_bytes += len(piece)
                if shown and size_bytes > CHUNK_SIZE_MAX_BYTES:
                    return SnapshotChunk(wanted.height, wanted.first, tuple(shown))
                shown.append(piece)
            number, skipped = number + 1, 0
        return SnapshotChunk(wanted.height, wanted.first, tuple(shown))

    def prove(self, section: str, object_id: str) -> ItemProof | None:
        """Prove an item's value or absence; None if the store now holds another checkpoint."""
        key = key_bytes(section, object_id)
        number = bucket_of_key(key)
        pieces = self._pieces(number)
        if pieces is None:
            return None
        self._levels = self._levels or levels_of(self.head.piece_hashes)
        nodes = tuple(children_of(self._levels[level], number // FANOUT ** (level + 1)) for level in range(LEVEL_COUNT))
        # Take the last piece that starts at or before the key, plus the next one if the key sorts after all its items.
        first = max(bisect_right(pieces, key, key=lambda piece: piece_keys(piece)[0]) - 1, 0)
        end = first + (2 if pieces and piece_keys(pieces[first])[-1] < key else 1)
        return ItemProof(first, pieces[first:end], self.head.piece_hashes[number], nodes)

    def _pieces(self, number: int) -> tuple[bytes, ...] | None:
        """Return a bucket's pieces; None if they no longer match the head, since a peer would blame us for serving them."""
        pieces = split_bucket(self._read_bucket(number))
        return pieces if b"".join(map(piece_hash, pieces)) == self.head.piece_hashes[number] else None


class SnapshotAssembly:
    """Assembles a snapshot from the responses of any number of peers.

    The caller requests the ranges from `wanted` and passes each response to `take`. After a restart, or when peers have moved
    to a newer checkpoint, it starts a new assembly with the buckets it already has, and fetches only those that differ.
    """

    __slots__ = ("_first_of", "_gathered", "_gathered_count", "_state", "head", "kept")

    _MISSING, _ASKED, _HELD = 0, 1, 2

    def __init__(self, head: SnapshotHead, *, held: Iterable[tuple[int, bytes]] = ()) -> None:
        """Start an assembly.

        Args:
          head: as verified by `parse_snapshot_head`.
          held: (number, content) of buckets already stored locally, from any state.
        """
        self.head = head
        self._first_of = _first_pieces(head)
        self._state = bytearray(self._first_of[-1])
        self._gathered: dict[int, bytes] = {}
        """Pieces of incomplete buckets."""
        self._gathered_count: dict[int, int] = {}
        kept = set()
        for number, content in held:
            if b"".join(map(piece_hash, split_bucket(content))) == head.piece_hashes[number]:
                kept.add(number)
                first, end = self._first_of[number], self._first_of[number + 1]
                self._state[first:end] = bytes([self._HELD]) * (end - first)
        self.kept = frozenset(kept)
        """Held buckets that match the head. All others are returned by `take`, or are empty."""

    @property
    def is_complete(self) -> bool:
        """Whether every bucket was kept or returned by `take`."""
        return self._state.count(self._HELD) == len(self._state)

    def wanted(self, count: int) -> tuple[SnapshotRange, ...]:
        """Return up to `count` ranges to request. Each stays in flight until `take` or `give_back`."""
        ranges: list[SnapshotRange] = []
        at = self._state.find(self._MISSING)
        while at >= 0 and len(ranges) < count:
            end = at
            while end < min(at + CHUNK_PIECE_COUNT_MAX, len(self._state)) and self._state[end] == self._MISSING:
                self._state[end] = self._ASKED
                end += 1
            ranges.append(SnapshotRange(self.head.height, at, end - at))
            at = self._state.find(self._MISSING, end)
        return tuple(ranges)

    def give_back(self, asked: SnapshotRange) -> None:
        """Mark an unanswered range as missing again."""
        for at in range(asked.first, asked.first + asked.count):
            if self._state[at] == self._ASKED:
                self._state[at] = self._MISSING

    def take(self, asked: SnapshotRange, chunk: SnapshotChunk) -> tuple[tuple[int, bytes], ...]:
        """Verify and store a response. Requested pieces that it lacks become missing again.

        Returns:
          (number, content) of the buckets that are now complete.

        Raises:
          DecodeError: the chunk does not match the request, or a piece is invalid. Nothing is stored.
        """
        try:
            return self._take(asked, chunk)
        finally:
            self.give_back(asked)

    def _take(self, asked: SnapshotRange, chunk: SnapshotChunk) -> tuple[tuple[int, bytes], ...]:
        if (chunk.height, chunk.first) != (asked.height, asked.first) or len(chunk.pieces) not in range(1, asked.count + 1):
            raise DecodeError("snapshot chunk: does not match the requested range")
        # Verify all pieces first, so that a rejected chunk completes no bucket.
        for at, piece in enumerate(chunk.pieces, start=chunk.first):
            number = bisect_right(self._first_of, at) - 1
            if piece_hash(piece) != hash_at(self.head.piece_hashes[number], at - self._first_of[number]):
                raise DecodeError(f"snapshot chunk: piece {at} does not match its hash")
        complete = []
        for at, piece in enumerate(chunk.pieces, start=chunk.first):
            if self._state[at] == self._HELD:
                continue
            self._state[at], self._gathered[at] = self._HELD, piece
            number = bisect_right(self._first_of, at) - 1
            self._gathered_count[number] = self._gathered_count.get(number, 0) + 1
            first, end = self._first_of[number], self._first_of[number + 1]
            if self._gathered_count[number] == end - first:
                complete.append((number, join_pieces([self._gathered.pop(n) for n in range(first, end)])))
        return tuple(complete)


def _first_pieces(head: SnapshotHead) -> list[int]:
    """Return the index of each bucket's first piece, followed by the total piece count."""
    return [0, *accumulate(len(hashes) // HASH_SIZE_BYTES for hashes in head.piece_hashes)]
