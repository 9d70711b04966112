"""Client and server logic of catch-up, without I/O.

A sync round is a generator. It yields steps (a request for the peer, an input for the replica, or frames to push) and receives
the peer's responses. The node and the simulator drive the same generator.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from dataclasses import dataclass
from enum import Enum, auto

from formation.core.codec import encode
from formation.core.ids import NodeId
from formation.state.checkpoint.transfer import SnapshotRange, SnapshotSource
from formation.state.checkpoint.tree import SnapshotHead
from formation.state.consensus.votes import Frame
from formation.state.log.block import LaneId
from formation.state.replica import sync_wire
from formation.state.replica.effects import RangeReceived, SpineReceived
from formation.state.replica.replica import Replica
from formation.state.store.interface import Store

# Responses (of 1 MiB) per round, before another peer gets a turn.
PULL_COUNT_MAX = 256
# Frames pushed to a peer that is behind. It pulls the rest itself.
PUSH_FRAME_COUNT_MAX = 64


class Outcome(Enum):
    """Result of a sync round."""

    LEVEL = auto()
    """Nothing was missing."""
    MOVED = auto()
    """Progress was made; another round may bring more."""
    KEPT_UP = auto()
    """Progress was made, and nothing that the peer listed is missing. Frames that arrive during a round cause this too."""
    WAITING = auto()
    """Something is missing that this peer could not supply, which is normal under load."""
    STUCK = auto()
    """Blocks of a final height are missing, and this peer did not have them."""
    SNAPSHOT = auto()
    """The missing data is older than the peer's history, so a snapshot is needed."""


@dataclass(frozen=True, slots=True)
class Push:
    """Frames that the peer lacks."""

    frames: tuple[bytes, ...]


Step = sync_wire.Request | RangeReceived | SpineReceived | Push
Round = Generator[Step, sync_wire.Answer | None, Outcome]


def sync_round(replica: Replica, peer: NodeId, *, with_closed: bool) -> Round:
    """Run one sync round with a peer."""
    hello = yield sync_wire.Hello(replica.lanes.index.root())
    assert isinstance(hello, sync_wire.Buckets)
    before = progress_of(replica)
    is_forgotten = yield from _pull_spine(replica, peer, hello)
    if is_forgotten:
        return Outcome.SNAPSHOT
    yield from _pull_missing(replica, peer)
    is_stuck = bool(replica.missing_ranges())
    buckets = sync_wire.differing_buckets(replica.lanes.index.fingerprints(), hello.fingerprints)
    rows: tuple[sync_wire.FrontierRow, ...] = ()
    dropped: tuple[sync_wire.Range, ...] = ()
    if buckets:
        frontier = yield sync_wire.FrontierRequest(buckets)
        assert isinstance(frontier, sync_wire.Frontier)
        rows = tuple(
            row
            for row in frontier.rows
            if not replica.is_lane_closed(LaneId(row.lane)) and replica.lanes.takes(LaneId(row.lane))
        )
        dropped = replica.lanes.dropped_ranges(frontier.rows)
    yield Push(replica.equivocation_frames() + _frames_they_lack(replica, rows, buckets))
    wanted = sync_wire.plan_pull(replica.lanes.index, rows, is_doubtful=replica.lanes.is_doubtful)
    own = replica.lanes.uncertified_ranges(with_closed=with_closed)
    named = {r.lane for r in wanted}
    ranges = (*wanted, *(r for r in own if r.lane not in named), *dropped)[: sync_wire.PULL_RANGE_COUNT_MAX]
    for _ in range(PULL_COUNT_MAX):
        if not ranges:
            break
        counts = replica.counts
        yield from _pull(peer, ranges)
        if replica.counts == counts:
            break
        ranges = sync_wire.plan_pull(replica.lanes.index, rows, is_doubtful=replica.lanes.is_doubtful)
    if progress_of(replica) != before:
        is_behind = replica.missing_ranges() or replica.spine.final_height < hello.height
        is_missing = is_behind or sync_wire.plan_pull(replica.lanes.index, rows, is_doubtful=replica.lanes.is_doubtful)
        return Outcome.MOVED if is_missing else Outcome.KEPT_UP
    if is_stuck:
        return Outcome.STUCK
    return Outcome.WAITING if wanted else Outcome.LEVEL


def progress_of(replica: Replica) -> tuple[int, ...]:
    """Return a value that changes when the replica gains a block, a certificate, a height or a view."""
    return (*replica.counts, *history_of(replica))


def history_of(replica: Replica) -> tuple[int, ...]:
    """Return a value that changes when the replica gains a block, a height or a view."""
    observed_count, _ = replica.counts
    return (observed_count, replica.state.height, replica.spine.final_height, replica.spine.view)


def _pull_spine(replica: Replica, peer: NodeId, hello: sync_wire.Buckets) -> Generator[Step, sync_wire.Answer | None, bool]:
    spine = replica.spine
    theirs, ours = (hello.epoch, hello.height, hello.view), (spine.epoch, spine.final_height, spine.view)
    # Freezes are sent only once, so some may be missing while a committee change is in progress.
    is_changing = replica.state.committee.decision is not None
    if hello.height <= ours[1] and hello.view <= ours[2] and not is_changing:
        return False
    if theirs[0] < ours[0]:
        return False
    answer = yield sync_wire.SpinePull(*(spine.epoch, spine.view, spine.final_height))
    assert isinstance(answer, sync_wire.SpinePulled)
    if answer.is_forgotten:
        return True
    yield SpineReceived(peer, answer.frames)
    return False


def _pull_missing(replica: Replica, peer: NodeId) -> Generator[Step, sync_wire.Answer | None, None]:
    """Pull the missing blocks of final heights, one height at a time."""
    for _ in range(PULL_COUNT_MAX):
        ranges = replica.missing_ranges()
        if not ranges:
            return
        before = (replica.counts, replica.state.height, ranges)
        yield from _pull(peer, ranges[: sync_wire.PULL_RANGE_COUNT_MAX])
        if before == (replica.counts, replica.state.height, replica.missing_ranges()):
            return


def _pull(peer: NodeId, ranges: tuple[sync_wire.Range, ...]) -> Generator[Step, sync_wire.Answer | None, None]:
    answer = yield sync_wire.Pull(ranges)
    assert isinstance(answer, sync_wire.Pulled)
    yield RangeReceived(peer, answer.blocks, answer.acks, answer.evidence)


def _frames_they_lack(replica: Replica, rows: tuple[sync_wire.FrontierRow, ...], buckets: bytes) -> tuple[bytes, ...]:
    frames: dict[bytes, None] = {}
    for lane, seq, certified_seq in sync_wire.lanes_they_lack(replica.lanes.index, rows, buckets=buckets):
        frames.update(dict.fromkeys(replica.lanes.frames_for(lane, seq=seq, certified_seq=certified_seq)))
        if len(frames) >= PUSH_FRAME_COUNT_MAX:
            break
    return tuple(frames)[:PUSH_FRAME_COUNT_MAX]


# ── the server ──────────────────────────────────────────────────────────────────────────────────────────────────────


def respond_from_memory(replica: Replica, request: sync_wire.Request) -> sync_wire.Answer | None:
    """Return the response to a request, or None if it needs the store (see `respond_from_store`)."""
    spine = replica.spine
    match request:
        case sync_wire.Hello(root):
            index = replica.lanes.index
            fingerprints = b"" if root == index.root() else index.fingerprints()
            return sync_wire.Buckets(fingerprints, spine.epoch, spine.view, spine.final_height)
        case sync_wire.SpinePull(epoch, view, height):
            if epoch != spine.epoch:
                former = replica.previous_epoch(epoch)
                if former is None:
                    return sync_wire.SpinePulled((), epoch < spine.epoch)
                frames = former.final_frames(height=height, size_max_bytes=sync_wire.SPINE_SIZE_MAX_BYTES)
                return sync_wire.SpinePulled(_packed(frames), not former.reaches(height))
            frames = spine.frames_since(view=view, height=height, size_max_bytes=sync_wire.SPINE_SIZE_MAX_BYTES)
            return sync_wire.SpinePulled(_packed(frames) + replica.freeze_frames(), not spine.reaches(height))
        case sync_wire.FrontierRequest():
            return sync_wire.frontier_response(replica.lanes.index, request)
        case sync_wire.SnapshotRequest():
            return replica.snapshot_offer()
    return None


def _packed(frames: Iterable[Frame]) -> tuple[bytes, ...]:
    return tuple(bytes((kind,)) + raw for kind, raw in frames)[: sync_wire.SPINE_FRAME_COUNT_MAX]


@dataclass(frozen=True, slots=True)
class FromMemory:
    """The replica's part of a pull response, collected in the replica's thread."""

    acks: dict[bytes, tuple[bytes, ...]]
    evidence: dict[bytes, bytes | None]
    head: SnapshotHead | None


def gather(replica: Replica, request: sync_wire.Pull | sync_wire.PiecePull) -> FromMemory:
    """Collect the replica data that `respond_from_store` needs."""
    if isinstance(request, sync_wire.PiecePull):
        return FromMemory({}, {}, replica.checkpoint_head)
    lanes = {r.lane: r for r in request.ranges}.values()
    return FromMemory(
        {r.lane: replica.lanes.acks_above(LaneId(r.lane), r.certified_seq) for r in lanes},
        {r.lane: replica.lanes.evidence_of(LaneId(r.lane)) for r in lanes},
        None,
    )


def respond_from_store(store: Store, request: sync_wire.Pull | sync_wire.PiecePull, known: FromMemory) -> sync_wire.Answer:
    """Build a response that reads the store. May run outside the replica's thread."""
    if isinstance(request, sync_wire.PiecePull):
        if known.head is None:
            return sync_wire.PiecesPulled(b"")
        source = SnapshotSource(known.head, store.read_bucket)
        chunk = source.chunk(SnapshotRange(request.height, request.first, request.count))
        return sync_wire.PiecesPulled(b"" if chunk is None else encode(chunk))
    return sync_wire.pull_response(
        request,
        acks_above=lambda lane, _seq: known.acks[lane],
        evidence_of=lambda lane: known.evidence[lane],
        read_blocks=lambda lane, first, last, size: store.read_blocks(
            lane, first_seq=first, last_seq=last, size_max_bytes=size
        ),
    )
