"""Acknowledgements: verify and count those of other voters, and sign this node's own (rule 2 of `Lanes`). Pure."""

from __future__ import annotations

from formation.core.clock import NS_PER_MS
from formation.core.codec import Sign, Verify
from formation.core.errors import DecodeError
from formation.core.event import EVENT_TYPES, OpClass
from formation.core.ids import NetworkId, NodeId
from formation.state.log.ack import ACK_HEAD_COUNT_MAX, Ack, AckEntry, AckStore, ack_signature_holds, parse_ack, sign_ack
from formation.state.log.block import (
    Head,
    LaneId,
    lane_incarnation,
    lane_key,
)
from formation.state.log.chain import WINDOW_COUNT_MAX, WINDOW_SIZE_MAX_BYTES, Lane
from formation.state.log.orphan_acks import OrphanAcks
from formation.state.replica.effects import Effect, SyncWanted
from formation.state.replica.forks import Forks
from formation.state.replica.lane_table import LaneTable

# Block kinds that may hold ordered operations.
ORDERED_KINDS = frozenset(cls.topic.value for cls in EVENT_TYPES if cls.op_class is OpClass.ORDERED)
# Even a voter whose acks always come after the quorum has one verified this often, because status reports voters that have been
# silent for a few seconds.
HEARD_MS_MAX = 1_000


class Acks:
    """The acks of the current epoch, and the limits on what this node may still acknowledge."""

    def __init__(
        self, table: LaneTable, forks: Forks, out: list[Effect], *, network_id: NetworkId, sign: Sign, verify: Verify
    ) -> None:
        self._table, self._lanes, self._order = table, table.by_id, table.order
        self._forks = forks
        self._out = out
        self._network_id, self._sign, self._verify = network_id, sign, verify
        self._closing: dict[bytes, bytes] = {}
        """Key → the newest incarnation that this node voted to close."""
        self._book = AckStore()
        self._ack_n = 0
        self._own_acks: dict[LaneId, bytes] = {}
        """This node's newest ack, durable or not, of each lane in which it covers non-final blocks."""
        self._to_ack: dict[LaneId, None] = {}
        self.last_ack_ns: dict[int, int] = {}
        """Voter → the time at which its last ack was counted."""
        self.orphans = OrphanAcks(self._is_missing)
        self.verified_count = 0
        """The number of ack signatures verified."""

    def check(self, raw: bytes, now_ns: int) -> AckEntry | None:
        """Verify a peer's ack and return it if it must be counted. Raises DecodeError if it is invalid."""
        entry = parse_ack(raw)
        ack = entry.ack
        if ack.epoch != self._table.committee.epoch:
            if ack.epoch > self._table.committee.epoch:
                self._out.append(SyncWanted())
            return None
        if ack.voter >= len(self._table.committee.voters):
            raise DecodeError("ack: unknown voter index")
        # An orphan names an unknown lane. It is counted again when that lane's first block arrives.
        is_orphan = self.orphans.wants(entry)
        is_news = any(self._is_news(ack.voter, head) for head in ack.heads)
        if not is_orphan and (not is_news or self._is_late(ack, now_ns)):
            return None
        self.verified_count += 1
        if not ack_signature_holds(self._verify, self._table.committee.voters[ack.voter], entry, network_id=self._network_id):
            raise DecodeError("ack: invalid signature")
        if is_orphan:
            self.orphans.put(entry)
        return entry if is_news else None

    def _is_missing(self, lane: LaneId) -> bool:
        return lane not in self._lanes and not self._order.is_lane_closed(lane)

    def _is_news(self, voter: int, head: Head) -> bool:
        known = self._lanes.get(LaneId(head.lane))
        if known is None:
            return False
        if known.tally.is_newer(voter, head.seq):
            # Acks of final blocks are not needed.
            return head.seq > known.final_seq
        if known.evidence is not None:
            # The ack may be for another branch than the one on which this voter was counted.
            return head.seq > known.certified_seq
        return head.seq in known.chain and not known.tally.is_confirmed(voter, head.seq)

    def _is_late(self, ack: Ack, now_ns: int) -> bool:
        """Whether every head in the ack already has a quorum, and its voter was heard from recently.

        Such an ack proves nothing new, and the voter's next ack subsumes it. Skipping it saves a third of the signature checks,
        because those beyond the quorum arrive after the certificate.
        """
        heard_ns = self.last_ack_ns.get(ack.voter)
        if heard_ns is None or not 0 <= now_ns - heard_ns < HEARD_MS_MAX * NS_PER_MS:
            return False
        for head in ack.heads:
            lane = self._lanes.get(LaneId(head.lane))
            if lane is None or lane.evidence is not None or lane.tally.certified_seq() < head.seq:
                return False
        return True

    def count(self, entry: AckEntry) -> list[tuple[Lane, int]]:
        """Count a verified ack and keep it while it is the voter's newest. Return (lane, seq) for each head counted."""
        ack = entry.ack
        moved: list[tuple[Lane, int]] = []
        kept: list[LaneId] = []
        for head in ack.heads:
            lane = self._lanes.get(LaneId(head.lane))
            if lane is None or head.seq <= lane.final_seq:
                continue
            if not lane.tally.is_newer(ack.voter, head.seq):
                lane.put_old_ack(ack.voter, head, entry.raw)
                moved.append((lane, head.seq))
                continue
            if not lane.put_ack(ack.voter, head, entry.raw):
                lane.is_doubtful = True
            if ack.voter == self._table.voter:
                # A voter that lost its disk relearns its own acks when peers send them back.
                lane.acked_seq = max(lane.acked_seq, head.seq)
                self._ack_n = max(self._ack_n, ack.n)
            elif lane.acked_seq < head.seq and self._table.is_abandoned(lane.id):
                # Follow the other voters' acks in an abandoned lane (rule 2).
                self._to_ack[lane.id] = None
            moved.append((lane, head.seq))
            kept.append(lane.id)
        if kept:
            self._book.put(entry, kept)
        return moved

    def acks_above(self, lane: LaneId, seq: int) -> tuple[bytes, ...]:
        """Return the raw acks that cover the lane beyond `seq`."""
        known = self._lanes.get(lane)
        if known is None:
            return ()
        found = []
        for voter, head in enumerate(known.tally.heads):
            entry = self._book.newest(voter, lane)
            if head is not None and head.seq > seq and entry is not None:
                found.append(entry.raw)
        if known.evidence is not None and known.certified_seq > seq:
            # A voter that acknowledged both branches may have its newest ack on the wrong one, so add the acks that counted.
            found.extend(raw for _, raw in known.tally.proof(known.certified_seq))
        return tuple(found)

    @property
    def has_pending(self) -> bool:
        """Whether a scheduled lane can be acknowledged."""
        return any(self._ackable_seq(self._lanes[lane]) for lane in self._to_ack)

    def sign(self, *, is_frozen: bool) -> tuple[AckEntry, ...]:
        """Sign acks for the scheduled lanes and clear the schedule. Nothing is signed if the epoch `is_frozen`."""
        if self._table.is_tail_full:
            # Keep the schedule until the spine catches up, because nothing else would schedule these lanes again.
            return ()
        heads = []
        for lane in (self._lanes[lane_id_] for lane_id_ in self._to_ack):
            seq = 0 if is_frozen else self._ackable_seq(lane)
            if seq:
                hash_ = lane.accepted_hash_at(seq)
                assert hash_ is not None
                heads.append(Head(lane.id, seq, hash_))
                lane.acked_seq = seq
        self._to_ack = {}
        signed = []
        for start in range(0, len(heads), ACK_HEAD_COUNT_MAX):
            assert self._table.voter is not None
            self._ack_n += 1
            ack = Ack(
                epoch=self._table.committee.epoch,
                voter=self._table.voter,
                n=self._ack_n,
                heads=tuple(heads[start : start + ACK_HEAD_COUNT_MAX]),
            )
            entry = sign_ack(self._sign, ack, network_id=self._network_id)
            signed.append(entry)
            self._own_acks.update((LaneId(head.lane), entry.raw) for head in ack.heads)
        return tuple(signed)

    def _ackable_seq(self, lane: Lane) -> int:
        """Return the highest sequence number that this node may acknowledge; 0 if there is nothing new."""
        if (
            self._table.voter is None
            or lane.evidence is not None
            or lane.public_key in self._forks.banned
            or lane.head_seq <= lane.acked_seq
            or self._table.is_tail_full
            or not lane.follows_ack(self._table.voter)
        ):
            return 0
        seq = lane.head_seq
        if self._closing and lane_incarnation(lane.id) <= self._closing.get(lane.public_key, b""):
            seq = min(seq, lane.final_seq if lane.closing_seq is None else lane.closing_seq)
        if self._table.is_abandoned(lane.id):
            seq = min(seq, self._acked_by_others(lane))
        return seq if seq > max(lane.acked_seq, lane.final_seq) else 0

    def _acked_by_others(self, lane: Lane) -> int:
        return max(
            (head.seq for v, head in enumerate(lane.tally.heads) if head is not None and v != self._table.voter), default=0
        )

    def awaited_by(self, entry: AckEntry) -> frozenset[NodeId] | None:
        """Return the nodes that wait for this ack: the blocks' authors, or None (all) if a block may hold ordered
        operations.
        """
        authors: set[NodeId] = set()
        for head in entry.ack.heads:
            lane = self._lanes.get(LaneId(head.lane))
            block = None if lane is None else lane.find(head.seq, head.hash)
            if lane is None or block is None or block.block.kind in ORDERED_KINDS:
                return None
            authors.add(lane.node_id)
        return frozenset(authors)

    def stream_of(self, entry: AckEntry) -> LaneId | None:
        """Return the ack's lane if that is the only busy one, so that the next ack will probably replace this one.

        With several busy lanes, every voter needs the acks at once, because their blocks depend on each other's certificates.
        """
        head, *others = entry.ack.heads
        lane = self._lanes.get(LaneId(head.lane))
        if others or lane is None or not lane.is_streaming:
            return None
        # The other voters need certificates before their windows are full.
        if len(lane.chain) > WINDOW_COUNT_MAX // 2 or lane.chain_size_bytes > WINDOW_SIZE_MAX_BYTES // 4:
            return None
        block = lane.find(head.seq, head.hash)
        return None if block is None or block.block.deps else lane.id

    def vote_for_close(self, lane_id_: LaneId, seq: int) -> None:
        """Never acknowledge the lane above `seq`, whatever the outcome of the vote to close it.

        The key's older lanes, known or not, are no longer acknowledged above their final blocks.
        """
        key, incarnation = lane_key(lane_id_), lane_incarnation(lane_id_)
        self._closing[key] = max(self._closing.get(key, b""), incarnation)
        lane = self._lanes.get(lane_id_)
        if lane is not None:
            lane.closing_seq = seq if lane.closing_seq is None else min(seq, lane.closing_seq)

    def own_acked_heads(self) -> tuple[Head, ...]:
        """Return the newest non-final block that this node acknowledged in each lane, for its freeze message."""
        heads = []
        for lane in self._lanes.values():
            if lane.acked_seq <= lane.final_seq:
                continue
            # If a quorum chose another branch than this node acknowledged, report the certified block.
            follows = self._table.voter is None or lane.follows_ack(self._table.voter)
            seq = lane.acked_seq if follows else lane.certified_seq
            hash_ = lane.accepted_hash_at(seq)
            if hash_ is not None and seq > lane.final_seq:
                heads.append(Head(lane.id, seq, hash_))
        return tuple(sorted(heads, key=lambda head: head.lane))

    def own_newest_acks(self) -> tuple[bytes, ...]:
        """Return the raw own acks that a journal must keep, so that this node cannot contradict them after a restart."""
        return tuple(dict.fromkeys(self._own_acks.values()))

    def peers_certifying_acks(self) -> tuple[bytes, ...]:
        """Return the other voters' raw acks that certify the blocks that are not final yet."""
        lanes = map(self._lanes.__getitem__, self._table.uncovered)
        proofs = (lane.tally.proof(lane.final_seq + 1) for lane in lanes)
        return tuple(dict.fromkeys(raw for proof in proofs for voter, raw in proof if voter != self._table.voter))

    def recover_ack(self, raw: bytes) -> None:
        """Replay an ack from the journal."""
        entry = parse_ack(raw)
        if entry.ack.epoch != self._table.committee.epoch:
            return
        if entry.ack.voter == self._table.voter:
            self._ack_n = max(self._ack_n, entry.ack.n)
            for head in entry.ack.heads:
                lane = self._lanes.get(LaneId(head.lane))
                if lane is None:
                    # The lane is not in the snapshot, but the ack must still bind this node when the lane arrives.
                    if not self._order.is_lane_closed(LaneId(head.lane)):
                        self._own_acks[LaneId(head.lane)] = raw
                elif head.seq > lane.final_seq:
                    lane.acked_seq = max(lane.acked_seq, head.seq)
                    self._own_acks[lane.id] = raw
        self.count(entry)

    def schedule(self, lane: LaneId) -> None:
        """Consider the lane for the next ack."""
        self._to_ack[lane] = None

    def restore(self, lane: Lane) -> None:
        """Apply this node's earlier ack, if any, to a newly created lane."""
        raw = self._own_acks.get(lane.id)
        if raw is not None and self._table.voter is not None:
            head = next(head for head in parse_ack(raw).ack.heads if head.lane == lane.id)
            lane.acked_seq = head.seq
            lane.tally.put(self._table.voter, head, raw)

    def forget_final(self, lane: Lane) -> None:
        """Drop the lane's acks once they cover only final blocks."""
        if lane.acked_seq <= lane.final_seq:
            self._own_acks.pop(lane.id, None)
        if lane.final_seq == lane.certified_seq and not lane.chain and lane.evidence is None:
            self._book.forget(lane.id, voter_count=len(self._table.committee.voters))

    def forget_lane(self, lane: LaneId) -> None:
        """Drop all acks of a closed lane."""
        self._book.forget(lane, voter_count=len(self._table.committee.voters))
        self._to_ack.pop(lane, None)
        self._own_acks.pop(lane, None)

    def change_epoch(self) -> None:
        """Drop all acks and schedule every uncertified block to be acknowledged again."""
        self._book, self._ack_n, self._own_acks, self.last_ack_ns = AckStore(), 0, {}, {}
        self.orphans.clear()
        self._to_ack.update((lane.id, None) for lane in self._lanes.values() if lane.chain)

    def finish_recovery(self) -> None:
        """Schedule exactly the lanes with uncertified blocks."""
        self._to_ack = dict.fromkeys(self._table.uncertified)
