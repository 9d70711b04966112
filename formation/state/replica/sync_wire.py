"""The sync (anti-entropy) protocol: its messages, and the planning logic of client and server. No I/O.

A round has three phases, each skipped if there is nothing to do:

1. **Spine.** A peer with a higher final height sends the missing proposals, hash-linked to a final certificate. If it no
   longer has them, the client fetches a snapshot instead.
2. **Blocks of final heights** are requested by lane and seq, and verified by hash from the cut, without signature checks.
3. **Lanes above the cut.** A frontier lists each lane's head and certified seq. Lanes are hashed into 256 buckets. Equal roots
   end the round; otherwise the client compares the differing buckets, and pulls blocks and acks. Responses are untrusted.

Rounds are idempotent and the server is stateless, so a malicious peer can waste only one bounded response. Fingerprints are
SHA-256 of sorted rows, so nobody can craft lanes that cancel each other out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from formation.core.codec import HASH_SIZE_BYTES, decode, encode, sha256
from formation.core.errors import DecodeError
from formation.state.checkpoint.transfer import CHUNK_PIECE_COUNT_MAX
from formation.state.log.ack import ACK_SIZE_MAX_BYTES
from formation.state.log.block import BLOCK_SIZE_MAX_BYTES, LANE_ID_SIZE_BYTES, SEQ_MAX, LaneId

PROTOCOL = "/formation/sync/1"
BUCKET_COUNT = 256
# 8 bytes distinguish honest frontiers. A forged collision only delays sync with the forger's peer.
BUCKET_FINGERPRINT_SIZE_BYTES = 8
# 2,048 rows take 270 KiB. The next round brings any others.
FRONTIER_ROW_COUNT_MAX = 2048
PULL_RANGE_COUNT_MAX = 256
REQUEST_SIZE_MAX_BYTES = 64 * 1024
# Four full blocks per response, or thousands of small ones. Bounds what a malicious peer can make us read.
ANSWER_BLOCKS_SIZE_MAX_BYTES = 1024 * 1024
ANSWER_ACKS_SIZE_MAX_BYTES = 1024 * 1024
ANSWER_EVIDENCE_COUNT_MAX = 1
# Spine frames per response: a busy minute of final proposals, plus the open views.
SPINE_FRAME_COUNT_MAX = 8192
SPINE_SIZE_MAX_BYTES = 1024 * 1024
# One committee change per day for ten years.
LINK_COUNT_MAX = 4096
# An offer holds the piece hashes, the links and a few proposals.
OFFER_SIZE_MAX_BYTES = 16 * 1024 * 1024
ANSWER_SIZE_MAX_BYTES = (
    ANSWER_BLOCKS_SIZE_MAX_BYTES + ANSWER_ACKS_SIZE_MAX_BYTES + 4 * BLOCK_SIZE_MAX_BYTES + ACK_SIZE_MAX_BYTES
)


class FrontierRow(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """One lane's state in a frontier."""

    lane: bytes
    seq: int
    """The head's seq."""
    hash: bytes
    """The head's hash."""
    certified_seq: int
    is_frozen: bool
    """There is evidence that the lane forked."""


class Hello(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="hello", gc=False):
    """Starts a round with the client's frontier root. The response is `Buckets`."""

    root: bytes


class SpinePull(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="spine", gc=False):
    """Requests the spine after the client's epoch, view and final height. The response is `SpinePulled`."""

    epoch: int
    view: int
    height: int


class SnapshotRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="snapshot", gc=False):
    """Requests the newest checkpoint. The response is `SnapshotOffer`."""


class PiecePull(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="pieces", gc=False):
    """Requests checkpoint pieces, as in `SnapshotRange`. The response is `PiecesPulled`."""

    height: int
    first: int
    count: int


class FrontierRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="frontier", gc=False):
    """Requests the lanes in these buckets (one byte each, ascending). The response is `Frontier`."""

    buckets: bytes


class Range(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A lane's blocks from first to last, and its acks above `certified_seq`. An empty range requests only acks."""

    lane: bytes
    first_seq: int
    last_seq: int
    certified_seq: int
    wants_evidence: bool


class Pull(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="pull", gc=False):
    """Requests blocks and acks. The response is `Pulled`, and may be partial."""

    ranges: tuple[Range, ...]


class Buckets(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="buckets", gc=False):
    """The server's spine position and its 8-byte bucket fingerprints, which are empty if the roots match."""

    fingerprints: bytes
    epoch: int
    view: int
    height: int


class SpinePulled(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="spined", gc=False):
    """Spine frames (kind byte and value), in processing order."""

    frames: tuple[bytes, ...]
    is_forgotten: bool
    """The server no longer has the requested heights, so the client needs a snapshot."""


class SnapshotOffer(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="offer", gc=False):
    """The server's newest stored checkpoint. All fields are empty if it has none."""

    links: tuple[bytes, ...]
    """CBOR of one FinalChain per committee change since the founders."""
    proof: bytes
    """CBOR of the FinalChain whose first proposal carries the checkpoint's root."""
    head: bytes
    """CBOR of a SnapshotHead under that root."""


class PiecesPulled(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="pieced", gc=False):
    """CBOR of a SnapshotChunk; empty if the server does not have that checkpoint."""

    chunk: bytes


class Frontier(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="lanes", gc=False):
    """The rows of the requested buckets, as many as fit."""

    rows: tuple[FrontierRow, ...]


class Pulled(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="pulled", gc=False):
    """COSE_Sign1 bytes of blocks and acks, CBOR of evidence."""

    blocks: tuple[bytes, ...]
    acks: tuple[bytes, ...]
    evidence: tuple[bytes, ...]


Request = Hello | SpinePull | FrontierRequest | Pull | SnapshotRequest | PiecePull
Answer = Buckets | SpinePulled | Frontier | Pulled | SnapshotOffer | PiecesPulled
ANSWER_OF: dict[type[Request], type[Answer]] = {
    Hello: Buckets,
    SpinePull: SpinePulled,
    FrontierRequest: Frontier,
    Pull: Pulled,
    SnapshotRequest: SnapshotOffer,
    PiecePull: PiecesPulled,
}


def decode_request(data: bytes) -> Request:
    """Decode a request.

    Raises:
      DecodeError: the request is malformed or exceeds a limit.
    """
    request: Request = decode(data, Request, what="sync request")  # type: ignore[arg-type] # a union is a type to msgspec
    match request:
        case Hello(root):
            if len(root) != HASH_SIZE_BYTES:
                raise DecodeError("sync: root is not 32 bytes")
        case FrontierRequest(buckets):
            if len(buckets) > BUCKET_COUNT or sorted(set(buckets)) != list(buckets):
                raise DecodeError("sync: buckets are not ascending")
        case SpinePull(epoch, view, height):
            if not all(0 <= number <= SEQ_MAX for number in (epoch, view, height)):
                raise DecodeError("sync: a number is out of bounds")
        case PiecePull(height, first, count):
            if not (0 <= height <= SEQ_MAX and 0 <= first <= SEQ_MAX and 1 <= count <= CHUNK_PIECE_COUNT_MAX):
                raise DecodeError("sync: a number is out of bounds")
        case Pull(ranges):
            if len(ranges) > PULL_RANGE_COUNT_MAX:
                raise DecodeError("sync: too many ranges")
            for r in ranges:
                if len(r.lane) != LANE_ID_SIZE_BYTES or not all(
                    0 <= s <= SEQ_MAX for s in (r.first_seq, r.last_seq, r.certified_seq)
                ):
                    raise DecodeError("sync: range out of bounds")
    return request


def decode_response(data: bytes, as_type: type[msgspec.Struct]) -> Answer:
    """Decode a response of the expected type.

    Raises:
      DecodeError: the response is malformed or exceeds a limit.
    """
    answer: Answer = decode(data, as_type, what="sync response")  # type: ignore[assignment] # one of the three
    match answer:
        case SpinePulled(frames):
            if len(frames) > SPINE_FRAME_COUNT_MAX:
                raise DecodeError("sync: too many frames")
        case SnapshotOffer(links):
            if len(links) > LINK_COUNT_MAX:
                raise DecodeError("sync: the offer has too many links")
        case Buckets(fingerprints, epoch, view, height):
            if not all(0 <= number <= SEQ_MAX for number in (epoch, view, height)):
                raise DecodeError("sync: a number is out of bounds")
            if len(fingerprints) not in (0, BUCKET_COUNT * BUCKET_FINGERPRINT_SIZE_BYTES):
                raise DecodeError("sync: not 256 fingerprints")
        case Frontier(rows):
            if len(rows) > FRONTIER_ROW_COUNT_MAX:
                raise DecodeError("sync: too many rows")
            for row in rows:
                if len(row.lane) != LANE_ID_SIZE_BYTES or len(row.hash) != HASH_SIZE_BYTES:
                    raise DecodeError("sync: row out of bounds")
                if not 0 <= row.certified_seq <= row.seq <= SEQ_MAX:
                    raise DecodeError("sync: row out of bounds")
        case Pulled(evidence=evidence):
            if len(evidence) > ANSWER_EVIDENCE_COUNT_MAX:
                raise DecodeError("sync: too much evidence")
    return answer


def bucket_of(lane: bytes) -> int:
    """Return a lane's bucket, 0 to 255. The id is hashed so that one key's incarnations spread out."""
    return sha256(lane)[0]


class FrontierIndex:
    """Our frontier, with incrementally updated fingerprints."""

    __slots__ = ("_dirty", "_fingerprints", "_rows")

    def __init__(self) -> None:
        self._rows: list[dict[bytes, FrontierRow]] = [{} for _ in range(BUCKET_COUNT)]
        self._fingerprints: list[bytes] = [_fingerprint(())] * BUCKET_COUNT
        self._dirty: set[int] = set()

    def put(self, row: FrontierRow) -> None:
        """Update a lane's row."""
        bucket = bucket_of(row.lane)
        self._rows[bucket][row.lane] = row
        self._dirty.add(bucket)

    def remove(self, lane: bytes) -> None:
        """Remove a closed lane."""
        bucket = bucket_of(lane)
        if self._rows[bucket].pop(lane, None) is not None:
            self._dirty.add(bucket)

    def fingerprints(self) -> bytes:
        """Return the concatenated 8-byte fingerprints of all buckets."""
        for bucket in self._dirty:
            rows = self._rows[bucket]
            self._fingerprints[bucket] = _fingerprint([rows[lane] for lane in sorted(rows)])
        self._dirty.clear()
        return b"".join(self._fingerprints)

    def root(self) -> bytes:
        """Return the frontier's 32-byte hash."""
        return sha256(self.fingerprints())

    def row(self, lane: bytes) -> FrontierRow | None:
        """Return a lane's row."""
        return self._rows[bucket_of(lane)].get(lane)

    def rows(self, buckets: Iterable[int]) -> list[FrontierRow]:
        """Return the rows in these buckets."""
        return [row for bucket in buckets for row in self._rows[bucket].values()]


def _fingerprint(rows: Sequence[FrontierRow]) -> bytes:
    return sha256(encode(tuple(rows)))[:BUCKET_FINGERPRINT_SIZE_BYTES]


def differing_buckets(ours: bytes, theirs: bytes) -> bytes:
    """Return the indices of differing fingerprints; none if `theirs` is empty."""
    size = BUCKET_FINGERPRINT_SIZE_BYTES
    return bytes(
        i for i in range(BUCKET_COUNT) if theirs and ours[i * size : (i + 1) * size] != theirs[i * size : (i + 1) * size]
    )


def plan_pull(
    index: FrontierIndex,
    rows: Iterable[FrontierRow],
    *,
    is_doubtful: Callable[[LaneId], bool],
    count_max: int = PULL_RANGE_COUNT_MAX,
) -> tuple[Range, ...]:
    """Return the ranges to pull from a peer with these rows: blocks that we lack, and acks where it has certified more."""
    ranges: list[Range] = []
    for theirs in rows:
        ours = index.row(theirs.lane)
        seq, certified_seq = (0, 0) if ours is None else (ours.seq, ours.certified_seq)
        convicts = theirs.is_frozen and (ours is None or not ours.is_frozen)
        forked = ours is not None and ours.seq == theirs.seq and ours.hash != theirs.hash
        forked = forked or convicts or is_doubtful(LaneId(theirs.lane))
        # Branches can diverge anywhere above the certified block, so pull from there.
        first_seq = certified_seq + 1 if forked else seq + 1
        if convicts or theirs.seq >= first_seq or theirs.certified_seq > certified_seq:
            ranges.append(Range(theirs.lane, first_seq, theirs.seq, certified_seq, convicts))
            if len(ranges) == count_max:
                break
    return tuple(ranges)


def lanes_they_lack(
    index: FrontierIndex, rows: Sequence[FrontierRow], *, buckets: bytes
) -> tuple[tuple[LaneId, int, int], ...]:
    """Return (lane, the peer's head seq, its certified seq) for lanes in these buckets where the peer is behind us.

    Includes lanes that only we know to be forked, because voters never pull evidence from followers.
    """
    theirs = {row.lane: row for row in rows}
    behind = []
    for ours in index.rows(buckets):
        row = theirs.get(ours.lane)
        seq, certified_seq = (0, 0) if row is None else (row.seq, row.certified_seq)
        convicts = ours.is_frozen and (row is None or not row.is_frozen)
        if convicts or ours.seq > seq or ours.certified_seq > certified_seq:
            behind.append((LaneId(ours.lane), seq, certified_seq))
    # A truncated response says nothing about the lanes that it omits.
    return tuple(behind) if len(rows) < FRONTIER_ROW_COUNT_MAX else ()


def frontier_response(index: FrontierIndex, request: FrontierRequest) -> Frontier:
    """Build the response to a frontier request."""
    return Frontier(tuple(index.rows(request.buckets)[:FRONTIER_ROW_COUNT_MAX]))


def pull_response(
    request: Pull,
    *,
    acks_above: Callable[[LaneId, int], Sequence[bytes]],
    evidence_of: Callable[[LaneId], bytes | None],
    read_blocks: Callable[[bytes, int, int, int], Sequence[bytes]],
) -> Pulled:
    """Build the response to a pull, giving each range an equal share of the size limit.

    Otherwise a lane that waits for another lane's certificates could crowd that lane out of every response.

    Args:
      acks_above: returns a lane's newest acks above a seq.
      evidence_of: returns a lane's fork evidence.
      read_blocks: takes (lane, first seq, last seq, size limit in bytes).
    """
    share_bytes = ANSWER_BLOCKS_SIZE_MAX_BYTES // max(1, len(request.ranges))
    blocks: list[bytes] = []
    acks: dict[bytes, None] = {}
    evidence: list[bytes] = []
    blocks_size_bytes = acks_size_bytes = 0
    for r in request.ranges:
        if r.wants_evidence and len(evidence) < ANSWER_EVIDENCE_COUNT_MAX:
            known = evidence_of(LaneId(r.lane))
            evidence.extend(() if known is None else (known,))
        if r.first_seq <= r.last_seq and blocks_size_bytes < ANSWER_BLOCKS_SIZE_MAX_BYTES:
            found = read_blocks(r.lane, r.first_seq, r.last_seq, share_bytes)
            blocks.extend(found)
            blocks_size_bytes += sum(map(len, found))
        for raw in acks_above(LaneId(r.lane), r.certified_seq):
            if raw not in acks and acks_size_bytes < ANSWER_ACKS_SIZE_MAX_BYTES:
                acks[raw] = None
                acks_size_bytes += len(raw)
    return Pulled(tuple(blocks), tuple(acks), tuple(evidence))
