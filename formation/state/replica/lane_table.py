"""The lanes that a replica holds, with indexes of how far each is observed, certified and final. Pure."""

from __future__ import annotations

from formation.state.change_feed import Level
from formation.state.log.block import (
    Entry,
    Head,
    LaneId,
    lane_incarnation,
    lane_key,
)
from formation.state.log.chain import Lane
from formation.state.log.committee import Committee
from formation.state.machine.apply import State
from formation.state.replica.sync_wire import FrontierIndex, FrontierRow

# Limits on certified blocks that await the spine, over all lanes. At either limit, acks stop until the spine catches up.
TAIL_COUNT_MAX = 65_536
TAIL_SIZE_MAX_BYTES = 512 * 1024 * 1024


class FinalOrder:
    """The queries that lanes make about the final order."""

    def __init__(self, state: State) -> None:
        self._state = state
        self.hashes = {state.height: state.hash}
        """Height → hash of its final proposal, for the last REF_COUNT_MAX heights."""

    def final_hash(self, height: int) -> bytes | None:
        """Return the hash of a final height; None if it is unknown."""
        return self.hashes.get(height)

    def is_forgotten(self, height: int) -> bool:
        """Whether the height is final but its hash is no longer kept."""
        return height <= self._state.height and height not in self.hashes

    def may_write(self, public_key: bytes) -> bool:
        """Whether the key belongs to a voter or admitted node that is not banned."""
        return self._state.may_write(public_key)

    def has_written(self, public_key: bytes) -> bool:
        """Whether the key was banned or dismissed."""
        return self._state.writers.has_written(public_key)

    def follows_clocks(self) -> bool:
        """Whether the final order copes with any date of a block, as it does from feature level 0.3.0 on."""
        return self._state.follows_clocks

    def height(self) -> int:
        """Return the last applied height."""
        return self._state.height

    def time_ms(self) -> int:
        """Return spine time."""
        return self._state.time_ms

    def closed_incarnation(self, public_key: bytes) -> bytes:
        """Return the key's newest closed incarnation; empty if there is none."""
        return self._state.closed.get(public_key, b"")

    def is_lane_closed(self, lane: LaneId) -> bool:
        """Whether the spine has closed the lane or a newer lane of its key."""
        return self._state.is_closed(lane)


class LaneTable:
    """Stores lanes and keeps the frontier and the counters up to date. `Lanes` decides what is added."""

    def __init__(self, committee: Committee, order: FinalOrder, public_key: bytes) -> None:
        self.order = order
        self.committee = committee
        self.voter = committee.index_of.get(public_key)
        """This node's index in the committee; None if it is not a voter."""
        self.by_id: dict[LaneId, Lane] = {}
        self.newest: dict[bytes, bytes] = {}
        """Newest incarnation of each key."""
        self.counts: dict[bytes, int] = {}
        self.log: list[tuple[Level, Entry]] = []
        """Blocks that reached a level, in order. The replica drains this list."""
        self.index = FrontierIndex()
        self.uncovered: dict[LaneId, None] = {}
        """Lanes with a tail, that is, with blocks that are certified but not final."""
        self.uncertified: dict[LaneId, None] = {}
        """Lanes with blocks that wait for a quorum."""
        self.tail_count = self.tail_size_bytes = 0
        self.risen: dict[LaneId, None] = {}
        """Lanes whose certified head advanced. The replica drains this set."""

    @property
    def is_tail_full(self) -> bool:
        """Whether so many certified blocks await the spine that no more may be written or acknowledged."""
        return self.tail_count >= TAIL_COUNT_MAX or self.tail_size_bytes >= TAIL_SIZE_MAX_BYTES

    def certified_seq(self, lane: LaneId) -> int:
        """Return the sequence number up to which a lane is certified; 0 if the lane is unknown."""
        known = self.by_id.get(lane)
        return 0 if known is None else known.certified_seq

    def is_certified(self, head: Head) -> bool:
        """Whether this exact block is certified here. Below the final head, only the sequence number is compared."""
        known = self.by_id.get(LaneId(head.lane))
        if known is None or head.seq > known.certified_seq:
            return False
        return head.seq < known.final_seq or known.certified_hash_at(head.seq) == head.hash

    def is_doubtful(self, lane: LaneId) -> bool:
        """Whether a pull of this lane should start at its certified block."""
        known = self.by_id.get(lane)
        return known is not None and known.is_doubtful

    def is_superseded(self, lane: LaneId) -> bool:
        """Whether a block of a newer incarnation of its key has been accepted here."""
        return self.newest.get(lane_key(lane), b"") > lane_incarnation(lane)

    def older(self, lane: LaneId) -> list[Lane]:
        """Return the lanes of older incarnations of the same key."""
        return [each for each in self.by_id.values() if each.public_key == lane_key(lane) and each.id < lane]

    def is_abandoned(self, lane: LaneId) -> bool:
        """Whether the lane is abandoned: its author has a newer one or may no longer write."""
        return self.is_superseded(lane) or not self.order.may_write(lane_key(lane))

    def superseded(self) -> list[Lane]:
        """Return the abandoned and forked lanes, which are candidates for closing."""
        return [lane for lane in self.by_id.values() if lane.evidence is not None or self.is_abandoned(lane.id)]

    @property
    def superseded_count(self) -> int:
        """The number of lanes beyond one per key."""
        return len(self.by_id) - len(self.counts)

    def is_quiet(self, lane: Lane) -> bool:
        """Whether no voter, including this node, is known to have acknowledged beyond the certified head.

        Unacknowledged blocks do not count, because no voter starts acknowledging an abandoned lane (rule 2 of `Lanes`).
        """
        return lane.acked_seq <= lane.certified_seq and all(
            head is None or head.seq <= lane.certified_seq for head in lane.tally.heads
        )

    def signers(self, lane: LaneId, seq: int) -> tuple[int, ...]:
        """Return this epoch's voters that are known to have acknowledged block `seq` of the local chain."""
        known = self.by_id.get(lane)
        if known is None:
            return ()
        return tuple(v for v in range(len(self.committee.voters)) if known.tally.is_confirmed(v, seq))

    def proof(self, lane: LaneId, seq: int) -> tuple[tuple[int, bytes], ...]:
        """Return the (voter, raw ack) pairs of this epoch that prove the local chain up to `seq`."""
        known = self.by_id.get(lane)
        return () if known is None else known.tally.proof(seq)

    def streams(self) -> list[Lane]:
        """Return the lanes in which a stream of values is being certified."""
        return [lane for lane in map(self.by_id.__getitem__, self.uncovered) if lane.is_streaming]

    def uncertified_count(self) -> int:
        """Return the number of blocks that await a quorum in lanes that are not superseded."""
        lanes = map(self.by_id.__getitem__, self.uncertified)
        return sum(len(lane.chain) for lane in lanes if not self.is_superseded(lane.id))

    def note_newest(self, lane: Lane) -> None:
        """Record the lane's incarnation if it is the newest of its key."""
        incarnation = lane_incarnation(lane.id)
        if self.newest.get(lane.public_key, b"") < incarnation:
            self.newest[lane.public_key] = incarnation

    def update_frontier(self, lane: Lane) -> None:
        """Update the lane's frontier row. A frozen lane shows only its certified head, as replicas never agree on the rest."""
        if lane.evidence is not None and not lane.certified_seq and not self.order.may_write(lane.public_key):
            # The lane will never be certified, so replicas need not compare it.
            self.index.remove(lane.id)
            return
        head = lane.certified if lane.evidence is not None else lane.head
        if head.seq > 0 or lane.evidence is not None:
            self.index.put(FrontierRow(lane.id, head.seq, head.hash, lane.certified_seq, lane.evidence is not None))

    def add(self, lane: LaneId) -> Lane:
        """Create an empty lane."""
        key = lane_key(lane)
        made = Lane(lane, voter_count=len(self.committee.voters), quorum_size=self.committee.quorum_size)
        self.by_id[lane] = made
        self.counts[key] = self.counts.get(key, 0) + 1
        return made

    def remove(self, lane_id_: LaneId) -> Lane | None:
        """Remove and return a lane; None if it is not held."""
        lane = self.by_id.pop(lane_id_, None)
        if lane is None:
            return None
        self.tail_count -= len(lane.tail)
        self.tail_size_bytes -= sum(len(e.raw) for e in lane.tail.values())
        self.counts[lane.public_key] -= 1
        if not self.counts[lane.public_key]:
            del self.counts[lane.public_key]
        for lanes in (self.uncovered, self.uncertified, self.risen):
            lanes.pop(lane_id_, None)
        self.index.remove(lane_id_)
        return lane

    def append(self, lane: Lane, entry: Entry) -> None:
        """Append a block to its lane's chain, which makes the block observed."""
        lane.append(entry)
        self.note_newest(lane)
        self.uncertified[lane.id] = None
        self.log.append((Level.OBSERVED, entry))
        self.update_frontier(lane)

    def note_certified(self, lane: Lane, done: tuple[Entry, ...]) -> None:
        """Account for blocks that have just been certified."""
        self.log.extend((Level.CERTIFIED, entry) for entry in done)
        self.tail_count += len(done)
        self.tail_size_bytes += sum(len(e.raw) for e in done)
        lane.is_doubtful = False
        self.risen[lane.id] = None
        self.uncovered[lane.id] = None
        if not lane.chain:
            self.uncertified.pop(lane.id, None)
        self.update_frontier(lane)

    def make_final(self, lane: Lane, seq: int) -> None:
        """Remove the blocks up to `seq` from the lane's tail."""
        done = lane.make_final(seq)
        self.tail_count -= len(done)
        self.tail_size_bytes -= sum(len(e.raw) for e in done)
        if lane.final_seq == lane.certified_seq:
            self.uncovered.pop(lane.id, None)

    def change_committee(self, committee: Committee, public_key: bytes) -> None:
        """Reset every lane's tally for a new epoch."""
        self.committee, self.voter = committee, committee.index_of.get(public_key)
        for lane in self.by_id.values():
            lane.change_committee(voter_count=len(committee.voters), quorum_size=committee.quorum_size)
