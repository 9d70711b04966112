"""All lanes of one replica: which blocks join, which this node acknowledges, and which are certified. Pure.

Rules (see docs/internals/protocol.md):
1. A block joins its lane if it decodes, its author may write, its signature is valid, it follows the head, its time increases,
   and its deps are certified and its spine reference is final here. A block that is more than 500 ms ahead or exceeds its
   author's rate is *held*, never rejected. A block at a sequence number that a quorum acknowledged skips the clock, deps, rate
   and window checks; otherwise a slow clock or a long absence would lock this node out. (If the lane forked there,
   `Lane.adopt_nowait` switches branches.) A block that a final cut covers needs no check, not even of its signature, because
   a quorum finalised its hash. From feature level 0.3.0 on, a block's time is not checked at all (see `machine.time_steps`).
2. A voter acknowledges a lane only if it has no evidence against it, the key is not banned, and it has not voted to close the
   lane at a lower block. It acknowledges a superseded lane, or a former writer's, only as far as another voter has, so all
   voters stop at the same block. It never acknowledges two hashes for one (lane, seq): the chain up to `acked_seq` changes only
   in a frozen lane. A former writer's lane is kept (`end_writer`) or accepted (`takes`) only if a voter acknowledged part of
   it, so either all nodes learn of the lane and close it, or all stop advertising it.
3. A block and this node's ack of it are one commit, and the ack is sent and counted only once that is durable. An own block is
   sent before its commit. That is safe because a restarted node opens a new lane and so cannot contradict the block.
4. Only misconduct by its author gets a block rejected. The state machine validates the block's operations.
5. Evidence against a lane is kept until the spine closes the lane, even while the lane itself is not held here. A lane that
   returns, by sync or from the journal, is frozen again.
6. Replicas that hold the same information have the same frontier. For an author that may no longer write, sync therefore
   requests what the frontier does not show: evidence (`uncertified_ranges`) and acks (`dropped_ranges`).

The cost of an input depends on the lanes that changed; idle lanes cost nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from formation.core.clock import NS_PER_MS, STEP_MS_MIN, hlc_ms, hlc_tick
from formation.core.codec import Sign, Verify
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.state.change_feed import Level
from formation.state.log.ack import AckEntry
from formation.state.log.block import (
    DEPS_COUNT_MAX,
    Block,
    Entry,
    Evidence,
    Head,
    LaneId,
    SpineRef,
    block_signature_holds,
    lane_id,
    lane_key,
    make_incarnation,
    parse_block,
    parse_evidence,
    sign_block,
)
from formation.state.log.chain import CATCH_UP_COUNT_MAX, WINDOW_COUNT_MAX, Lane
from formation.state.log.committee import Committee
from formation.state.log.frames import FRAME_ACK, FRAME_BLOCK
from formation.state.log.op import PlainOp
from formation.state.replica.acks import Acks
from formation.state.replica.block_gate import HLC_LIMIT, BlockGate, is_backdated
from formation.state.replica.effects import Effect, Send, SyncWanted, WakeAt
from formation.state.replica.forks import Forks
from formation.state.replica.lane_table import FinalOrder, LaneTable
from formation.state.replica.sync_wire import FrontierRow, Range

# Open incarnations per key, at 2 KiB each; more is a flood. The spine closes abandoned lanes within seconds of its next height,
# and makes a height for that purpose once there are CLOSE_WANTED_COUNT of them.
LANES_PER_KEY_MAX = 256
# Minimum gap between the timestamps of a key's incarnations.
LANE_OPEN_INTERVAL_MS = 100


class Lanes:
    """Routes blocks, acks and evidence to its collaborators. The caller drains the effects in `out` and `table.log`."""

    def __init__(
        self,
        *,
        network_id: NetworkId,
        public_key: bytes,
        committee: Committee,
        order: FinalOrder,
        sign: Sign,
        verify: Verify,
    ) -> None:
        self._network_id = network_id
        self._public_key = public_key
        self._order = order
        self._sign = sign
        self._verify = verify
        self.is_frozen = False
        """Whether a committee change is decided, after which no more acks are signed in this epoch."""
        self.out: list[Effect] = []
        self.table = table = LaneTable(committee, order, public_key)
        self._lanes = table.by_id
        self.forks = Forks(table, self.out)
        self.gate = BlockGate(table, self.out, network_id=network_id)
        self.acks = Acks(table, self.forks, self.out, network_id=network_id, sign=sign, verify=verify)
        # Read-only queries for sync, handover, proofs and the node's API.
        self.get, self.index, self.signers, self.proof = table.by_id.get, table.index, table.signers, table.proof
        self.is_certified, self.is_doubtful, self.is_superseded = table.is_certified, table.is_doubtful, table.is_superseded
        self.acks_above, self.own_acked_heads = self.acks.acks_above, self.acks.own_acked_heads
        self.evidence_of = self.forks.evidence_of
        self.own: Lane | None = None
        self.hlc = 0
        self._own_ref: SpineRef = SpineRef(0, network_id)
        self._dep_candidates: dict[LaneId, None] = {}
        """Lanes whose certified head advanced since this node's last block, oldest first."""

    @property
    def committee(self) -> Committee:
        """The current epoch's committee."""
        return self.table.committee

    @property
    def voter(self) -> int | None:
        """This node's index in the committee; None if it is not a voter."""
        return self.table.voter

    @property
    def has_room(self) -> bool:
        """Whether this node may submit another block. The window of uncertified blocks limits it, with or without a quorum."""
        return self.own is not None and not self.own.is_full and self.own.evidence is None and not self.table.is_tail_full

    @property
    def banned_keys(self) -> tuple[bytes, ...]:
        """Keys that forked a lane. Their blocks are no longer acknowledged."""
        return tuple(sorted(self.forks.banned))

    def __len__(self) -> int:
        return len(self._lanes)

    def __iter__(self) -> Iterator[Lane]:
        return iter(self._lanes.values())

    def takes(self, lane: LaneId) -> bool:
        """Whether the lane's blocks are accepted: its author may write, or the lane is held or has a voter's ack (rule 2)."""
        key = lane_key(lane)
        if self._order.may_write(key) or lane in self._lanes:
            return True
        return lane in self.acks.orphans and self._order.has_written(key)

    def uncertified_ranges(self, *, with_closed: bool) -> tuple[Range, ...]:
        """Return the ranges to request even from a peer with an equal frontier: acks that may complete a certificate.

        If the author may no longer write, the range also requests evidence, because a peer that has it omits the lane from its
        frontier.
        """
        ranges = [
            Range(lane.id, lane.head_seq + 1, 0, lane.certified_seq, not self._order.may_write(lane.public_key))
            for lane in map(self._lanes.__getitem__, self.table.uncertified)
            if lane.evidence is None and (with_closed or not self.is_superseded(lane.id))
        ]
        for lane_id_ in self.forks.evidence_raw if with_closed else ():
            lane = self._lanes[lane_id_]
            last_seq = lane.certified_seq + WINDOW_COUNT_MAX
            ranges.append(Range(lane.id, lane.certified_seq + 1, last_seq, lane.certified_seq, False))
        return tuple(ranges)

    def dropped_ranges(self, rows: Iterable[FrontierRow]) -> tuple[Range, ...]:
        """Requests for the acks of former writers' lanes that a peer lists and that `takes` rejects for lack of an ack."""
        lanes = (LaneId(row.lane) for row in rows)
        return tuple(
            Range(lane, 1, 0, 0, False)
            for lane in lanes
            if self._order.has_written(lane_key(lane)) and not self.takes(lane) and not self._order.is_lane_closed(lane)
        )

    def frames_for(self, lane: LaneId, *, seq: int, certified_seq: int) -> tuple[bytes, ...]:
        """Return the evidence, block and ack frames in memory that a peer at `seq` and `certified_seq` lacks."""
        known = self._lanes.get(lane)
        if known is None:
            return ()
        tail = tuple(FRAME_BLOCK + known.tail[s].raw for s in range(max(seq, known.final_seq) + 1, known.certified_seq + 1))
        chain = tuple(FRAME_BLOCK + known.chain[s].raw for s in sorted(known.chain) if s > seq)
        return self.forks.frames(lane) + tail + chain + tuple(FRAME_ACK + raw for raw in self.acks_above(lane, certified_seq))

    # ── our own lane ────────────────────────────────────────────────────────────────────────────────────────────

    def make_own_incarnation(self, now_ns: int, random_bits: int) -> bytes:
        """Return an incarnation that is newer than all known ones of this node, even if the clock went back."""
        newest = max(self.table.newest.get(self._public_key, b""), self._order.closed_incarnation(self._public_key))
        last_hlc = int.from_bytes(newest[:8], "big")
        seen_hlc = 0 if self._order.follows_clocks() else self.hlc
        self.hlc = hlc_tick(max(seen_hlc, last_hlc + (LANE_OPEN_INTERVAL_MS << 16)), now_ns)
        return make_incarnation(self.hlc, random_bits)

    def open_own(self, incarnation: bytes) -> LaneId:
        """Open this process's lane. Peers learn of it from its first block."""
        own = lane_id(self._public_key, incarnation)
        assert own not in self._lanes
        self.own = self._make_lane(own)
        return own

    def next_hlc(self, now_ns: int) -> int:
        """Return the timestamp of this node's next block. It leaves out earlier timestamps that a wrong clock has made."""
        if not self._order.follows_clocks():
            return hlc_tick(self.hlc, now_ns)
        now_ms = max(now_ns // NS_PER_MS, self._order.time_ms())
        seen = (0, self.hlc, 0 if self.own is None else self.own.head_hlc)
        return hlc_tick(max(hlc for hlc in seen if hlc_ms(hlc) <= now_ms + STEP_MS_MIN), now_ms * NS_PER_MS)

    def submit(self, kind: str, ops: tuple[PlainOp, ...], final: SpineRef, now_ns: int) -> Entry:
        """Sign, send and append this node's next block."""
        lane = self.own
        assert lane is not None
        assert self.has_room
        self.hlc = self.next_hlc(now_ns)
        if is_backdated(lane, self.hlc) and (self.hlc <= lane.head_hlc or not lane.head_seq):
            # The reference tells peers which height they need to accept the block.
            self._own_ref = final
        block = Block(
            lane=lane.id,
            seq=lane.head_seq + 1,
            prev=lane.head_hash,
            hlc=self.hlc,
            # The reference lags by one block, so voters that learn of a height slightly later need not hold this block.
            spine_ref=self._own_ref,
            deps=self._take_deps(),
            kind=str(kind),
            ops=ops,
        )
        self._own_ref = final
        entry = sign_block(self._sign, block, network_id=self._network_id)
        self.out.append(Send(FRAME_BLOCK + entry.raw, block.kind))
        self._accept(lane, entry)
        self._certify(lane)
        return entry

    def _take_deps(self) -> tuple[Head, ...]:
        deps = []
        for lane_id_ in list(self._dep_candidates)[:DEPS_COUNT_MAX]:
            del self._dep_candidates[lane_id_]
            lane = self._lanes.get(lane_id_)
            if lane is not None and lane.certified_seq > lane.final_seq:
                # Final blocks need no dep: they are already ordered before this one.
                deps.append(lane.certified)
        return tuple(deps)

    # ── blocks ──────────────────────────────────────────────────────────────────────────────────────────────────

    def take_block(self, raw: bytes, now_ns: int) -> None:
        """Process a peer's block. Raises DecodeError if it is malformed or forged, or if its author has too many lanes."""
        entry = parse_block(raw, network_id=self._network_id)
        block = entry.block
        lane_id_ = LaneId(block.lane)
        known = self._lanes.get(lane_id_)
        if known is not None and self._is_known(known, entry):
            return
        if self._order.is_lane_closed(lane_id_):
            return
        is_trusted = entry.hash in self.gate.trusted
        if not is_trusted:
            is_expected = block.seq <= self.gate.expected.get(lane_id_, 0)
            if not is_expected and not self.takes(lane_id_):
                # Not a fault: the sender may know of an admission that is not final here yet.
                return
            head_seq = 0 if known is None else known.head_seq
            is_claimed = known is not None and known.tally.is_claimed(block.seq) and block.seq <= head_seq + CATCH_UP_COUNT_MAX
            if block.seq > head_seq + WINDOW_COUNT_MAX and not is_claimed and not is_expected:
                self.out.append(SyncWanted())
                return
            if not block_signature_holds(self._verify, entry, network_id=self._network_id):
                raise DecodeError("block: invalid signature")
        lane = known or self._lane_or_new(lane_id_)
        if lane is None:
            raise DecodeError("block: its author has too many open lanes")
        self._place_block(lane, entry, now_ns)
        if known is None and lane_id_ in self.acks.orphans:
            for orphan in self.acks.orphans.take(lane_id_):
                self._count_ack(orphan, now_ns)

    def _is_known(self, lane: Lane, entry: Entry) -> bool:
        seq = entry.block.seq
        if seq <= lane.certified_seq:
            return True
        held = lane.chain.get(seq) or lane.waiting.get(seq)
        return (held is not None and held.hash == entry.hash) or entry.hash in lane.side

    def _place_block(self, lane: Lane, entry: Entry, now_ns: int) -> None:
        """Store a verified block as waiting or on a side branch, and freeze the lane if the block proves a fork."""
        seq = entry.block.seq
        rival = lane.chain.get(seq) or lane.waiting.get(seq)
        if rival is not None:
            self.forks.freeze(lane, Evidence(rival.raw, entry.raw))
        if seq <= lane.head_seq or rival is not None:
            lane.put_side(entry)
        else:
            lane.waiting[seq] = entry
        self._settle(lane, now_ns)

    def _settle(self, lane: Lane, now_ns: int) -> None:
        """Certify, switch branches and append waiting blocks after any change to the lane."""
        self._certify(lane)
        if not lane.waiting and not lane.side and not lane.is_doubtful and lane.id not in self.gate.waiting_for:
            return
        if lane.side:
            self._adopt(lane)
        self._drain(lane, now_ns)
        if lane.is_doubtful:
            self.out.append(SyncWanted())
        elif lane.waiting:
            self.out.append(SyncWanted((lane.id, max(lane.waiting))))

    def _drain(self, lane: Lane, now_ns: int) -> None:
        """Append the waiting blocks that may join now, in this lane and in the lanes that depend on it."""
        queue = [lane]
        while queue:
            at = queue.pop()
            before = at.certified_seq
            while (entry := at.waiting.get(at.head_seq + 1)) is not None and self._may_join(at, entry, now_ns):
                del at.waiting[entry.block.seq]
                self._accept(at, entry)
                self._certify(at)
            for seq in [s for s in at.waiting if s <= at.head_seq]:
                at.put_side(at.waiting.pop(seq))
            if at.waiting:
                at.confirm_behind()
                self._certify(at)
            if at.certified_seq > before or at is lane:
                queue.extend(self._lanes[waiter] for waiter in self.gate.waiting_for.pop(at.id, ()) if waiter in self._lanes)

    def _may_join(self, lane: Lane, entry: Entry, now_ns: int) -> bool:
        block = entry.block
        if block.prev != lane.head_hash:
            # The block follows a different predecessor, so the lane has forked. Request the other branch.
            lane.put_side(lane.waiting.pop(block.seq))
            lane.is_doubtful = True
            self._adopt(lane)
            return False
        return self.gate.admits(lane, entry, now_ns)

    def _accept(self, lane: Lane, entry: Entry) -> None:
        self.table.append(lane, entry)
        self._note_hlc(entry.block.hlc)
        self.acks.schedule(lane.id)

    def _note_hlc(self, hlc: int) -> None:
        # No peer may push this node's own timestamps towards the limit.
        if self.hlc < hlc < HLC_LIMIT // 2:
            self.hlc = hlc

    def _certify(self, lane: Lane) -> None:
        if lane.chain and lane.tally.certified_seq() > lane.certified_seq:
            self._note_certified(lane, lane.certify_nowait())

    def _note_certified(self, lane: Lane, done: tuple[Entry, ...]) -> None:
        if not done:
            return
        self.table.note_certified(lane, done)
        if lane is not self.own:
            self._dep_candidates[lane.id] = None

    def _adopt(self, lane: Lane) -> None:
        self._note_adopted(lane, *lane.adopt_nowait())

    def _note_adopted(self, lane: Lane, gone: tuple[Entry, ...], joined: tuple[Entry, ...]) -> None:
        if gone and joined and lane.evidence is None:
            # The first blocks of the two signed branches prove the fork.
            self.forks.freeze(lane, Evidence(gone[0].raw, joined[0].raw))
        self.table.log.extend((Level.OBSERVED, entry) for entry in joined)
        if joined:
            self.table.uncertified[lane.id] = None
        self._certify(lane)
        self.table.update_frontier(lane)

    # ── the final order ─────────────────────────────────────────────────────────────────────────────────────────

    def certify_branch(self, lane_id_: LaneId, branch: tuple[Entry, ...], now_ns: int) -> None:
        """Certify the blocks after the lane's certified head because a final cut covers them, regardless of the acks seen."""
        lane = self._lanes[lane_id_]
        self._note_adopted(lane, *lane.take_branch(branch))
        self._note_certified(lane, lane.certify_up_to(branch[-1].block.seq))
        self._settle(lane, now_ns)

    def make_final(self, lane: Lane, seq: int) -> None:
        """Mark the lane's blocks up to `seq` as final."""
        self.table.make_final(lane, seq)
        self.acks.forget_final(lane)

    def on_final_height(self, now_ns: int) -> None:
        """Retry the blocks that were waiting for a height to become final."""
        waiting, self.gate.waiting_for_spine = self.gate.waiting_for_spine, set()
        for lane_id_ in waiting:
            lane = self._lanes.get(lane_id_)
            if lane is not None:
                self._settle(lane, now_ns)

    def close(self, lane_id_: LaneId) -> None:
        """Forget a lane that the spine closed or that nobody acknowledged. Its evidence stays until `review_evidence`."""
        lane = self.table.remove(lane_id_)
        if lane is None:
            return
        self.acks.forget_lane(lane_id_)
        self.gate.forget_lane(lane_id_)
        self.forks.detach(lane)
        self._dep_candidates.pop(lane_id_, None)
        if self.own is lane:
            self.own = None

    def end_writer(self, public_key: bytes, now_ns: int) -> tuple[LaneId, ...]:
        """Drop a former writer's lanes that no voter is known to have acknowledged; return them for the caller to journal.

        No voter starts acknowledging them now (rule 2), so they are never certified. If a voter already has, sync brings back
        its ack and the blocks (`takes`).
        """
        mine = [each for each in self._lanes.values() if each.public_key == public_key]
        gone = self._drop_unacknowledged(mine, now_ns)
        for kept in [each for each in mine if each.id not in gone]:
            self.table.update_frontier(kept)
        return gone

    def drop_abandoned(self, now_ns: int) -> tuple[LaneId, ...]:
        """Drop the unacknowledged lanes of former writers that `end_writer` did not see.

        A snapshot can skip the height that ended a writer, and a restart forgets the acks for which a lane was kept. No peer
        accepts such a lane, so it would stay in this frontier alone.

        Returns:
          The dropped lanes, which the caller must journal.
        """
        lanes = map(self._lanes.__getitem__, self.table.uncertified)
        return self._drop_unacknowledged([each for each in lanes if not self._order.may_write(each.public_key)], now_ns)

    def _drop_unacknowledged(self, lanes: list[Lane], now_ns: int) -> tuple[LaneId, ...]:
        gone = tuple(each.id for each in lanes if not each.certified_seq and not each.acked_seq and not any(each.tally.heads))
        for lane in gone:
            self.close(lane)
        for lane in gone:
            self.waiters_of_closed(lane, now_ns)
        return gone

    def waiters_of_closed(self, lane_id_: LaneId, now_ns: int) -> None:
        """Retry the blocks that were waiting for a dep in a lane that is now closed."""
        for waiter in self.gate.waiting_for.pop(lane_id_, ()):
            if waiter in self._lanes:
                self._settle(self._lanes[waiter], now_ns)

    def change_committee(self, committee: Committee, now_ns: int) -> None:
        """Start a new epoch. Certified blocks stay certified; the new voters must acknowledge all others again."""
        self.is_frozen = False
        self.table.change_committee(committee, self._public_key)
        self.acks.change_epoch()
        # The new committee will never accept a former member's uncertified lane, so stop advertising it.
        for lane in [each for each in self._lanes.values() if not each.certified_seq]:
            if not self._order.may_write(lane.public_key):
                self.close(lane.id)

    def recover_lane(self, lane_id_: LaneId, *, seq: int, hash_: bytes, hlc: int) -> None:
        """Restore a lane's final head from a snapshot."""
        lane = self._lanes.get(lane_id_) or self._make_lane(lane_id_)
        lane.recover_final(seq, hash_, hlc)
        self.table.note_newest(lane)
        self._note_hlc(hlc)
        self.table.update_frontier(lane)

    # ── acks ────────────────────────────────────────────────────────────────────────────────────────────────────

    def take_ack(self, raw: bytes, now_ns: int) -> None:
        """Process a peer's ack; one from another epoch is ignored. Raises DecodeError if it is invalid."""
        entry = self.acks.check(raw, now_ns)
        if entry is not None:
            self._count_ack(entry, now_ns)

    def _count_ack(self, entry: AckEntry, now_ns: int) -> None:
        """Count a peer's verified ack and settle the lanes that it names."""
        self.acks.last_ack_ns[entry.ack.voter] = now_ns
        for lane, seq in self.acks.count(entry):
            if lane.id not in self._lanes:
                continue
            self._settle(lane, now_ns)
            if lane.head_seq < seq:
                self.out.append(SyncWanted((lane.id, seq)))

    @property
    def has_acks_to_sign(self) -> bool:
        """Whether `sign_own_acks` would return an ack."""
        return not self.is_frozen and self.acks.has_pending

    def sign_own_acks(self) -> tuple[AckEntry, ...]:
        """Sign acks for the lanes that advanced. The caller must commit them together with their blocks."""
        return self.acks.sign(is_frozen=self.is_frozen)

    def on_own_ack_stored(self, entry: AckEntry, now_ns: int) -> None:
        """Send and count an own ack, now that it is durable."""
        if entry.ack.epoch != self.committee.epoch:
            return
        self.out.append(Send(FRAME_ACK + entry.raw, "ack", self.acks.awaited_by(entry), self.acks.stream_of(entry)))
        for lane, _ in self.acks.count(entry):
            if lane.id in self._lanes:
                self._settle(lane, now_ns)
        assert self.voter is not None
        self.acks.last_ack_ns[self.voter] = now_ns

    # ── equivocation ────────────────────────────────────────────────────────────────────────────────────────────

    def take_evidence(self, raw: bytes, now_ns: int) -> None:
        """Process a peer's evidence of a forked lane. Raises DecodeError if it is invalid."""
        one, other = parse_evidence(self._verify, raw, network_id=self._network_id)
        if LaneId(one.block.lane) not in self._lanes and not self._order.may_write(lane_key(one.block.lane)):
            return
        lane_id_ = LaneId(one.block.lane)
        if self._order.is_lane_closed(lane_id_):
            return
        lane = self._lane_or_new(lane_id_)
        if lane is None:
            return
        self.forks.freeze(lane, Evidence(one.raw, other.raw), raw=raw)
        for entry in (one, other):
            if not self._is_known(lane, entry):
                lane.put_side(entry)
        self._settle(lane, now_ns)

    def recover_evidence(self, raw: bytes) -> None:
        """Replay evidence from the journal."""
        one, other = parse_evidence(self._verify, raw, network_id=self._network_id)
        lane_id_, key = LaneId(one.block.lane), lane_key(one.block.lane)
        self.forks.ban(key, raw)
        if self._order.is_lane_closed(lane_id_):
            return
        evidence = Evidence(one.raw, other.raw)
        lane = self._lane_or_new(lane_id_) if self._order.may_write(key) else self._lanes.get(lane_id_)
        if lane is None:
            self.forks.detached.setdefault(lane_id_, (evidence, raw))
        else:
            self.forks.freeze(lane, evidence, raw=raw)

    def review_evidence(self) -> None:
        """Update forked lanes after a height, which may have closed lanes or changed who may write."""
        for lane_id_ in list(self.forks.detached):
            if self._order.is_lane_closed(lane_id_):
                del self.forks.detached[lane_id_]
            elif self._order.may_write(lane_key(lane_id_)):
                self._lane_or_new(lane_id_)
        for lane in map(self._lanes.__getitem__, self.forks.evidence_raw):
            if not lane.certified_seq:
                self.table.update_frontier(lane)

    # ── lanes ───────────────────────────────────────────────────────────────────────────────────────────────────

    def tick(self, now_ns: int) -> None:
        """Retry the held blocks that are due. Those that only a rate holds are all retried, as the clock may have been set."""
        due = [lane for lane, at_ns in self.gate.held.items() if at_ns <= now_ns or self.gate.admits_future]
        for lane_id_ in due:
            del self.gate.held[lane_id_]
            self._drain(self._lanes[lane_id_], now_ns)
        if self.gate.held:
            # The I/O driver may keep only its earliest deadline, so every tick reports the next one.
            self.out.append(WakeAt(min(self.gate.held.values())))

    def _lane_or_new(self, lane: LaneId) -> Lane | None:
        known = self._lanes.get(lane)
        if known is not None:
            return known
        if self.table.counts.get(lane_key(lane), 0) >= LANES_PER_KEY_MAX:
            return None
        return self._make_lane(lane)

    def _make_lane(self, lane: LaneId) -> Lane:
        made = self.table.add(lane)
        self.acks.restore(made)
        self.forks.reattach(made)
        return made

    # ── recovery ────────────────────────────────────────────────────────────────────────────────────────────────

    def recover_block(self, raw: bytes) -> None:
        """Replay an accepted block, which follows the head or starts a branch that this node adopted.

        If the journal starts at a peer's snapshot, blocks of closed lanes and blocks that do not extend the final head are
        skipped.
        """
        entry = parse_block(raw, network_id=self._network_id)
        block = entry.block
        self._note_hlc(block.hlc)
        if self._order.is_lane_closed(LaneId(block.lane)):
            return
        lane = self._lane_or_new(LaneId(block.lane))
        assert lane is not None
        if block.seq <= lane.certified_seq or block.seq > lane.head_seq + 1:
            return
        if block.seq <= lane.head_seq:
            lane.cut_chain(block.seq)
        if block.prev == lane.head_hash:
            self.table.append(lane, entry)

    def recover_certified(self, lane_id_: LaneId, seq: int) -> None:
        """Replay that a lane was certified up to `seq`."""
        lane = self._lanes.get(lane_id_)
        if lane is not None:
            self._note_certified(lane, lane.certify_up_to(min(seq, lane.head_seq)))

    def finish_recovery(self) -> None:
        """Discard the effects of the replay. Call this after the last record."""
        self.out.clear()
        self.table.log, self.table.risen = [], {}
        self.acks.finish_recovery()
        for lane_id_ in self.forks.evidence_raw:
            self.table.update_frontier(self._lanes[lane_id_])
        # An own ack may have completed a certificate that was never journalled, as it does in a one-node cluster.
        for lane_id_ in list(self.table.uncertified):
            self._certify(self._lanes[lane_id_])
