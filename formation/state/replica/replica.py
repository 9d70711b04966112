"""The replica: the deterministic machine behind a node's replicated state. It has no I/O, clock or randomness.

    effects = replica.handle(event, now_ns)

It connects `Lanes` (blocks, acks, certificates), `Spine` (Simplex consensus over cuts), `Applier` (cuts to blocks), `State`
(blocks to state), `Checkpoints` and the committee handover. It adds these rules (see docs/internals/protocol.md):

1. **Levels.** A block is *observed* when it joins its chain, *certified* when a quorum has acknowledged it, and *final*
   when a cut that covers it is applied. The change feed reports the levels.
2. **Write ahead** (invariant I9). Everything that must survive a crash is journalled in order. Acks, votes, proposals, freezes
   and feed rows are released only by the `Stored` that confirms their `Commit`. Recovery replays the records through the same
   code.
3. **Consensus on demand.** A height is needed while a certified ordered operation is not final, certified data has waited
   COVER_MS or amounts to COVER_OP_COUNT operations, a checkpoint's root is not agreed, or the committee is changing. Otherwise
   the spine sends nothing.
4. **Checkpoints.** All replicas capture the state's buckets and root at the same heights. Once a quorum has finalised that
   root, the journal restarts there. If it finalises another root, this replica is corrupt: it emits `Diverged` and must stop.
5. **Closing lanes.** A leader proposes to close an abandoned or forked lane once no voter is known to have acknowledged beyond
   its certified head. A voter accepts only if it has not done so either, and then acknowledges nothing higher. Two quorums
   share a correct voter, so no certified block is cut off.

Only voters and admitted nodes write. Any other node is a follower, which verifies, applies and serves everything.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from formation.core.codec import Sign, Verify, decode, encode, verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError
from formation.core.event.state import Seat
from formation.core.ids import NetworkId, NodeId
from formation.core.manifest import Manifest
from formation.state.change_feed import Row
from formation.state.checkpoint.tree import SnapshotHead, StateTree
from formation.state.consensus import effects as spine_effects
from formation.state.consensus.effects import ChainWanted, Promise, VoterEvidence
from formation.state.consensus.equivocation import Equivocations, make_equivocation
from formation.state.consensus.finality_proof import epoch_of
from formation.state.consensus.handover import parse_freeze
from formation.state.consensus.membership import CommitteeState
from formation.state.consensus.messages import (
    Kind,
    Proposal,
    ProposalEntry,
    VoteEntry,
    parse_proposal,
    parse_vote,
)
from formation.state.consensus.previous_epoch import PreviousEpoch
from formation.state.consensus.simplex import Spine
from formation.state.consensus.votes import SpineBase
from formation.state.log.block import LaneId, SpineRef
from formation.state.log.frames import FRAME_ACK, FRAME_BLOCK, FRAME_EQUIVOCATION, FRAME_EVIDENCE, FRAME_FREEZE
from formation.state.log.validate import IntentVerifier
from formation.state.machine.apply import State
from formation.state.replica.abstention import Abstention
from formation.state.replica.applier import Applier, FinalHeight
from formation.state.replica.checkpoints import Checkpoints, lane_records
from formation.state.replica.effects import (
    Certified,
    CommitReady,
    Effect,
    Fault,
    FrameReceived,
    Input,
    Notify,
    RangeReceived,
    Send,
    SendTo,
    SpineReceived,
    Staged,
    Stored,
    Submit,
    SyncWanted,
    Tick,
    WakeAt,
)
from formation.state.replica.epochs import Epochs
from formation.state.replica.handover import CommitteeChange
from formation.state.replica.journal import KEPT_RECORDS, Journal, JournalKind, stagger_ns
from formation.state.replica.lane_table import FinalOrder
from formation.state.replica.lanes import Lanes
from formation.state.replica.levels import Levels
from formation.state.replica.order import Covered, Missing
from formation.state.replica.proposals import CutOracle
from formation.state.store.interface import Record


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConfig:
    """The identity of the cluster and of this node."""

    network_id: NetworkId
    founders: tuple[Seat, ...]
    """The committee of epoch 0."""
    public_key: bytes


REPLAY_ERRORS = (DecodeError, AssertionError, KeyError, ValueError)
"""What the recovery methods raise for contents that do not fit together."""
_SPINE_FRAMES = frozenset(map(int, Kind))


class Replica:
    """One node's copy of the replicated state. Call the recovery methods, then `open_lane`, then `handle` for each input."""

    def __init__(self, config: ReplicaConfig, *, sign: Sign, verify: Verify) -> None:
        self._config = config
        self._sign = sign
        self._verify = verify
        self.abstention: Abstention | None = None
        self.tree = StateTree()
        self.state = State(
            CommitteeState(config.founders), genesis_hash=config.network_id, read_item=self.tree.get, verify=verify
        )
        self._order = FinalOrder(self.state)
        self.lanes = Lanes(
            network_id=config.network_id,
            public_key=config.public_key,
            committee=self.state.committee.committee,
            order=self._order,
            sign=sign,
            verify=verify,
        )
        self.journal = Journal()
        self.oracle = CutOracle(self)
        self.spine = self._make_spine(SpineBase(height=0, hash=config.network_id, time_ms=0, cut={}, closed=()))
        self.handing = self._make_handing()
        self.equivocations = Equivocations(self.state, network_id=config.network_id, verify=verify)
        self.durable_own_seq = 0
        self.now_ns = 0
        """The time of the current input."""
        self._is_recovering = True
        parts = self.state, self.lanes, self.journal, self.oracle
        self.intent_holds = IntentVerifier(verify, network_id=config.network_id)
        self._levels = levels = Levels(*parts, self.intent_holds)
        self._applier = applier = Applier(*parts, levels, self._order)
        self._epochs = epochs = Epochs(self.state, config.founders)
        self._checkpoints = Checkpoints(
            self.state, self.tree, self.lanes, self.journal, levels, epochs.links, self._base_records
        )
        # Read-only queries for the service, sync, proofs and the node's API.
        self.view, self.judged, self.expand, self.void_now = levels.view, levels.judged, levels.expand, levels.void_now
        self.positions, self.missing_ranges, self.is_lane_closed = (
            applier.positions,
            applier.missing_ranges,
            self.state.is_closed,
        )
        self.links, self.previous_epoch, self.committee_of = epochs.links, epochs.previous_epoch, epochs.committee_of
        self.snapshot_offer, self.install_plan = self._checkpoints.snapshot_offer, self._checkpoints.install_plan

    def _make_spine(self, base: SpineBase) -> Spine:
        committee = self.state.committee.committee
        spine = Spine(
            committee,
            network_id=self._config.network_id,
            voter=committee.index_of.get(self._config.public_key),
            base=base,
            oracle=self.oracle,
            sign=self._sign,
            verify=self._verify,
        )
        if self.abstention is not None:
            spine.voter = None
        return spine

    def _set_abstention(self, abstention: Abstention | None) -> None:
        """An abstaining spine acts as a follower's, but still recognises its own votes when peers return them."""
        self.abstention = abstention
        self.spine.voter = self.voter if abstention is None else None

    def end_abstention(self) -> None:
        """Sign again, bound by the own proposals and votes that peers have returned. Follow this with a `Tick`."""
        spine = self.spine
        for kind, raw in spine.frames_since(view=0, height=spine.final_height, size_max_bytes=sys.maxsize):
            if kind is Kind.PROPOSAL:
                spine.recover(kind, raw)
        for kind, raw in spine.journal_rows():
            self.journal.record(Record(int(kind), raw))
            if kind is Kind.NOTARIZE:
                self._lock_closes(raw)
        self.journal.record(Record(JournalKind.ABSTENTION, b""))
        self._set_abstention(None)
        for raw in self.handing.freezes():
            if parse_freeze(raw).freeze.voter == self.voter:
                self.handing.recover(raw)
                self.journal.record(Record(JournalKind.FREEZE, raw))
        self._freeze()

    def _make_handing(self) -> CommitteeChange:
        return CommitteeChange(self.state, self.lanes, network_id=self._config.network_id, sign=self._sign, verify=self._verify)

    def handle(self, event: Input, now_ns: int) -> tuple[Effect, ...]:
        """Process one input; return the effects that the I/O driver must carry out, in order."""
        self.now_ns = now_ns
        lanes = self.lanes
        match event:
            case FrameReceived(node_id, frame):
                self._guarded(node_id, lambda: self._on_frame(frame))
            case RangeReceived():
                self._guarded(event.node_id, lambda: self._on_range(event))
            case SpineReceived():
                self._guarded(event.node_id, lambda: self._on_spine(event))
            case Submit(kind, ops):
                lanes.submit(str(kind), ops, SpineRef(self.state.height, self.state.hash), now_ns)
            case CommitReady():
                self._on_commit_ready()
            case Stored(number):
                self._on_stored(number)
            case Staged(height):
                self.journal.staged(height)
            case Tick():
                lanes.tick(now_ns)
                self.spine.tick(now_ns)
                self.oracle.wake_to_cover(now_ns)
                lanes.out += self.journal.wakes(now_ns, stagger_ns=stagger_ns(lanes.voter))
        self._settle()
        out = tuple(lanes.out)
        lanes.out.clear()
        return out

    def _guarded(self, node_id: NodeId, take: Callable[[], None]) -> None:
        try:
            take()
        except DecodeError as exc:
            self.lanes.out.append(Fault(node_id, exc.message))

    def _on_frame(self, frame: bytes) -> None:
        kind, value = frame[:1], frame[1:]
        if kind == FRAME_BLOCK:
            self.lanes.take_block(value, self.now_ns)
        elif kind == FRAME_ACK:
            self.lanes.take_ack(value, self.now_ns)
        elif kind == FRAME_EVIDENCE:
            self.lanes.take_evidence(value, self.now_ns)
        elif kind == FRAME_FREEZE:
            if self.handing.take(value):
                self.lanes.out.append(Send(frame, "spine"))
                self.spine.poke(self.now_ns)
        elif kind == FRAME_EQUIVOCATION:
            self._learn_equivocation(value)
        elif kind and kind[0] in _SPINE_FRAMES:
            self.spine.on_frame(Kind(kind[0]), value, self.now_ns)
        else:
            raise DecodeError(f"frame of unknown kind {kind.hex()}")

    def _learn_equivocation(self, raw: bytes) -> None:
        if self.equivocations.take(raw):
            self.journal.record(Record(JournalKind.EQUIVOCATION, raw))
            self.lanes.out.append(Send(FRAME_EQUIVOCATION + raw, "evidence"))
            self.spine.poke(self.now_ns)

    def _on_range(self, event: RangeReceived) -> None:
        lanes, now_ns = self.lanes, self.now_ns
        try:
            for raw in event.acks:
                lanes.take_ack(raw, now_ns)
            for raw in event.evidence:
                lanes.take_evidence(raw, now_ns)
            lanes.gate.trust_backwards(event.blocks)
            for raw in event.blocks:
                lanes.take_block(raw, now_ns)
            # Acks for older history count only now that their blocks are here.
            for raw in event.acks:
                lanes.take_ack(raw, now_ns)
        finally:
            # Old acks count only with the blocks of the same response; otherwise malicious peers could accumulate them.
            lanes.forks.clear_extra()
        # Every sync round requests the acks of uncertified lanes. Blocks that a queued height covers need no ack.
        if not self._applier.queue:
            self._levels.record(self.now_ns)
            for lane_id_ in lanes.drop_abandoned(now_ns):
                self._levels.forget_observed()
                self.journal.record(Record(JournalKind.LET_GO, lane_id_))

    def _on_spine(self, event: SpineReceived) -> None:
        frames = []
        for frame in event.frames:
            if frame[:1] == FRAME_FREEZE:
                self._on_frame(frame)
            elif frame and frame[0] in _SPINE_FRAMES:
                frames.append((Kind(frame[0]), frame[1:]))
        self.spine.take_frames(frames, self.now_ns)

    def _settle(self) -> None:
        """Record new levels, run the spine and apply final heights until nothing changes."""
        while True:
            if self.lanes.table.log or self.lanes.forks.new_evidence:
                self._levels.record(self.now_ns)
            has_risen = bool(self.lanes.table.risen)
            if has_risen:
                self.lanes.out.append(Certified(tuple(self.lanes.table.risen)))
                self.lanes.table.risen = {}
                self.spine.poke(self.now_ns)
            effects = self.spine.drain()
            for effect in effects:
                self._take_spine_effect(effect)
            has_applied = bool(self._applier.queue) and self._apply_queue()
            if not has_applied and not effects and not has_risen:
                break
        self._applier.report()

    # ── the spine's effects ─────────────────────────────────────────────────────────────────────────────────────

    def _take_spine_effect(self, effect: spine_effects.Effect) -> None:
        out = self.lanes.out
        match effect:
            case spine_effects.Journal(kind, raw):
                self.journal.record(Record(int(kind), raw))
            case Promise():
                self.journal.record(Record(int(effect.kind), effect.raw))
                self.journal.promise(effect)
                if isinstance(effect.entry, ProposalEntry):
                    # The spine learns of its own proposal only once it is stored, but the vote for it follows immediately.
                    self._lock(effect.entry.proposal)
                elif effect.kind is Kind.NOTARIZE:
                    self._lock_closes(effect.raw)
            case spine_effects.Send(kind, raw):
                out.append(Send(bytes((kind,)) + raw, "spine"))
            case spine_effects.SendTo(voter, frames):
                node_id = self.state.committee.committee.node_ids[voter]
                out.append(SendTo(node_id, tuple(bytes((kind,)) + raw for kind, raw in frames)))
            case spine_effects.WakeAt(at_ns):
                out.append(WakeAt(at_ns))
            case spine_effects.Finalised():
                self._note_final(effect)
            case ChainWanted():
                out.append(SyncWanted())
            case VoterEvidence(voter):
                committee = self.state.committee.committee
                out.append(Fault(committee.node_ids[voter], f"signed conflicting messages in view {effect.view}"))
                self._learn_equivocation(make_equivocation(committee.voters[voter], effect.one, effect.other))

    def _note_final(self, effect: spine_effects.Finalised) -> None:
        self.journal.record(Record(JournalKind.FINAL, effect.certificate.raw))
        self._applier.enqueue(effect, self.now_ns)

    def _lock_closes(self, vote: bytes) -> None:
        """Stop acknowledging above the closures in the proposal that this notarize vote is for."""
        entry = self.spine.proposal(parse_vote(Kind.NOTARIZE, vote).vote.hash)
        if entry is not None:
            self._lock(entry.proposal)

    def _lock(self, proposal: Proposal) -> None:
        for head in proposal.closes:
            self.lanes.acks.vote_for_close(LaneId(head.lane), head.seq)

    # ── the final order ─────────────────────────────────────────────────────────────────────────────────────────

    def _apply_queue(self) -> bool:
        """Apply the queued heights whose blocks have arrived; return whether there were any."""
        has_applied = False
        while (ready := self._applier.take_ready(self.now_ns)) is not None:
            final, found = ready
            self._apply(final.entry, found, final)
            has_applied = True
        if has_applied:
            self.lanes.gate.clear_trust()
            self.lanes.on_final_height(self.now_ns)
            self.oracle.note_height(self.now_ns)
            self.spine.poke(self.now_ns)
        return has_applied

    def _apply(self, entry: ProposalEntry, covered: Covered, final: FinalHeight | None) -> None:
        proposal = entry.proposal
        self._applier.apply(entry, covered, self.now_ns, is_recovering=self._is_recovering)
        if proposal.closes:
            self.spine.forget_lanes(self.state.is_closed)
        if proposal.checkpoint is not None:
            self._checkpoints.on_agreed(proposal.checkpoint, final, self.now_ns)
        if proposal.handover is not None:
            self._hand_over(final)
        self.lanes.review_evidence()
        self._checkpoints.capture_if_due(is_handover=proposal.handover is not None)
        self._checkpoints.flush_cold_cells()
        self._freeze()

    # ── the committee ───────────────────────────────────────────────────────────────────────────────────────────

    def _freeze(self) -> None:
        frozen = None if self._is_recovering or self.abstention else self.handing.freeze()
        if frozen is not None:
            for record in self._freeze_records(frozen.raw):
                self.journal.record(record)
            self.journal.freeze(frozen)

    def _freeze_records(self, freeze: bytes) -> list[Record]:
        """Return the records of our freeze.

        Voters need the certificates of the dependencies of the blocks that it lists. Frozen voters cannot form them again, so
        they must survive a restart while the voters that signed them may be down.
        """
        acks = self.lanes.acks.peers_certifying_acks()
        return [*(Record(JournalKind.ACK, raw) for raw in acks), Record(JournalKind.FREEZE, freeze)]

    def _hand_over(self, final: FinalHeight | None) -> None:
        """Switch to the next committee after the epoch's last height was applied."""
        state = self.state
        if final is not None:
            self.links.append(encode(final.proof))
            self.journal.record(Record(JournalKind.LINK, self.links[-1]))
        state.committee.hand_over()
        self.lanes.change_committee(state.committee.committee, self.now_ns)
        self._epochs.add(self.spine.retire())
        self.spine = self._make_spine(self._base())
        self.handing = self._make_handing()

    def _base(self) -> SpineBase:
        state = self.state
        return SpineBase(
            height=state.height,
            hash=state.hash,
            time_ms=state.time_ms,
            cut={lane: ended.seq for lane, ended in state.lanes.items()},
            closed=(),
            view=state.view if state.epoch == state.committee.committee.epoch else 0,
        )

    @property
    def previous_epochs(self) -> tuple[PreviousEpoch, ...]:
        """The ended epochs that are still kept, oldest first."""
        return tuple(self._epochs.ended.values())

    def equivocation_frames(self) -> tuple[bytes, ...]:
        """Return the equivocation proofs that are not final yet. Sync resends them, because they are broadcast only once."""
        return tuple(FRAME_EQUIVOCATION + raw for raw in self.equivocations.pending())

    def freeze_frames(self) -> tuple[bytes, ...]:
        """Return the known freezes as frames."""
        return tuple(FRAME_FREEZE + raw for raw in self.handing.freezes())

    def _base_records(self) -> list[Record]:
        """Return the records with which a new journal must begin: non-final blocks, this node's promises, and proofs."""
        records = lane_records(self.lanes)
        records.extend(Record(JournalKind.EQUIVOCATION, raw) for raw in self.equivocations.pending())
        if self.handing.own is not None:
            records.extend(self._freeze_records(self.handing.own.raw))
        records.extend(Record(JournalKind.PROPOSAL, final.entry.raw) for final in self._applier.queue)
        records.extend(Record(int(kind), raw) for kind, raw in self.spine.journal_rows())
        records.extend(Record(JournalKind.FORMER, former.dump()) for former in self._epochs.ended.values())
        return records if self.abstention is None else [*records, self.abstention.record()]

    # ── commits ─────────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def needs_commit(self) -> bool:
        """Whether `CommitReady` would produce work for the store."""
        return (self.abstention is None and self.lanes.has_acks_to_sign) or self.journal.is_due(self.now_ns)

    def _on_commit_ready(self) -> None:
        acks = self.lanes.sign_own_acks() if self.abstention is None else ()
        for ack in acks:
            self.journal.record(Record(JournalKind.ACK, ack.raw))
        own_seq = 0 if self.lanes.own is None else self.lanes.own.head_seq
        self.lanes.out += self.journal.begin_commit(acks, own_seq=own_seq, now_ns=self.now_ns)

    def _on_stored(self, number: int) -> None:
        done = self.journal.stored(number)
        self.durable_own_seq = max(self.durable_own_seq, done.own_seq)
        if done.rows:
            self.lanes.out.append(Notify(done.rows))
        for ack in done.acks:
            self.lanes.on_own_ack_stored(ack, self.now_ns)
        for promise in done.promises:
            if _epoch_of(promise.entry) == self.spine.epoch:
                self.spine.stored(promise, self.now_ns)
        for frozen in done.freezes:
            self.handing.count_own(frozen)
            self.lanes.out.append(Send(FRAME_FREEZE + frozen.raw, "spine"))
        if done.capture is not None:
            self._checkpoints.head, self._checkpoints.proof = done.capture.head, done.capture.proof
            self._epochs.trim(done.capture.height)
        if done.freezes:
            self.spine.poke(self.now_ns)

    # ── queries ─────────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def network_id(self) -> NetworkId:
        """The cluster id."""
        return self._config.network_id

    @property
    def voter(self) -> int | None:
        """This node's index in the committee; None if it is not a voter."""
        return self.lanes.voter

    @property
    def has_room(self) -> bool:
        """Whether this node may submit another block now."""
        return self.lanes.has_room

    @property
    def own_lane(self) -> LaneId | None:
        """The lane of this process; None before `open_lane`, and for nodes that may not write."""
        return None if self.lanes.own is None else self.lanes.own.id

    @property
    def own_head_seq(self) -> int:
        """The sequence number of the newest block in this process's lane."""
        return 0 if self.lanes.own is None else self.lanes.own.head_seq

    @property
    def counts(self) -> tuple[int, int]:
        """The numbers of operations observed and certified since genesis."""
        return self._levels.counts[0], self._levels.counts[1]

    @property
    def has_unapplied(self) -> bool:
        """Whether a final height has not been applied yet."""
        return bool(self._applier.queue)

    @property
    def is_settled(self) -> bool:
        """Whether everything that this replica knows of is final, so that it waits for no frame."""
        table = self.lanes.table
        is_changing = self.state.committee.decision is not None or self.journal.capture is not None
        return not (table.uncertified or table.uncovered or self.has_unapplied or self.spine.is_waiting or is_changing)

    @property
    def next_position(self) -> int:
        """The feed position of the next change."""
        return self.journal.next_position

    def certified_seq(self, lane: LaneId) -> int:
        """Return the sequence number up to which a lane is certified; 0 if the lane is unknown or closed."""
        return self.lanes.table.certified_seq(lane)

    def final_seq(self, lane: LaneId) -> int:
        """Return the sequence number up to which a lane is final; 0 if the lane is unknown or closed."""
        known = self.lanes.get(lane)
        return 0 if known is None else known.final_seq

    @property
    def checkpoint_head(self) -> SnapshotHead | None:
        """The head of the stored checkpoint, which joining nodes are offered."""
        return self._checkpoints.head

    @property
    def checkpoint_proof(self) -> bytes:
        """CBOR of the FinalChain that proves the stored checkpoint; empty if there is no checkpoint or no proof."""
        return self._checkpoints.proof

    @property
    def due_checkpoint_height(self) -> int:
        """The height of the newest checkpoint captured by this process, stored or not; 0 if there is none."""
        return max(self.journal.roots, default=0)

    def open_lane(self, now_ns: int, random_bits: int) -> LaneId | None:
        """Open this process's lane; return None if this node may not write."""
        if not self.state.may_write(self._config.public_key):
            return None
        return self.lanes.open_own(self.lanes.make_own_incarnation(now_ns, random_bits))

    # ── recovery: trusted records of our own store ──────────────────────────────────────────────────────────────

    def recover_checkpoint(self, meta: bytes, buckets: Iterable[tuple[int, bytes]]) -> int:
        """Load the stored checkpoint, before any journal record. Raises DecodeError if it is corrupt.

        Returns:
          How many of the following records are repeats, which the feed has already reported.
        """
        if not meta:
            return 0
        base_count = self._checkpoints.load(meta, buckets)
        state, height = self.state, self.state.height
        self._order.hashes = {height: state.hash}
        self.positions.forgotten_height = height
        self.lanes.change_committee(state.committee.committee, 0)
        for lane_id_, ended in state.lanes.items():
            self.lanes.recover_lane(lane_id_, seq=ended.seq, hash_=ended.hash, hlc=ended.hlc)
        self.spine = self._make_spine(self._base())
        self.handing = self._make_handing()
        return base_count

    def recover(self, record: Record, *, is_repeat: bool) -> tuple[Row, ...]:
        """Replay the next journal record and return its feed rows. Set `is_repeat` for those that `recover_checkpoint`
        counted.
        """
        position, counts = self.journal.next_position, list(self._levels.counts)
        match record.kind:
            case JournalKind.BLOCK:
                self.lanes.recover_block(record.body)
            case JournalKind.RISEN:
                lane, seq = decode(record.body, tuple[bytes, int], what="risen")
                self.lanes.recover_certified(LaneId(lane), seq)
            case JournalKind.ACK:
                self.lanes.acks.recover_ack(record.body)
            case JournalKind.EVIDENCE:
                self.lanes.recover_evidence(record.body)
                self.lanes.forks.new_evidence = []
            case JournalKind.FORMER:
                self._epochs.add(PreviousEpoch.load(record.body))
            case JournalKind.LET_GO:
                self.lanes.close(LaneId(record.body))
            case JournalKind.EQUIVOCATION:
                self.equivocations.recover(record.body)
            case JournalKind.APPLIED:
                self._recover_applied(parse_proposal(record.body))
            case JournalKind.FREEZE:
                self.handing.recover(record.body)
            case JournalKind.LINK:
                self.links.append(record.body)
            case JournalKind.PROOF:
                self._checkpoints.recover_proof(record.body)
            case JournalKind.ABSTENTION:
                self._set_abstention(decode(record.body, Abstention) if record.body else None)
            case kind:
                self._recover_spine(Kind(kind), record.body)
        # A checkpoint that this replay captured at a handover precedes that handover's link, and its own proof.
        is_kept = record.kind in KEPT_RECORDS or record.kind in (JournalKind.LINK, JournalKind.PROOF)
        if is_kept and self.journal.capture is not None:
            self.journal.capture.records.append(record)
        self._levels.record(self.now_ns)
        rows = self.journal.forget_gathered()
        if is_repeat:
            self.journal.next_position, self._levels.counts = position, counts
            return ()
        return rows

    def _recover_spine(self, kind: Kind, raw: bytes) -> None:
        # Records of an ended epoch may follow the record of its handover.
        if epoch_of(kind, raw) != self.spine.epoch:
            return
        self.spine.recover(kind, raw)
        if kind is Kind.NOTARIZE:
            self._lock_closes(raw)

    def _recover_applied(self, entry: ProposalEntry) -> None:
        proposal = entry.proposal
        if proposal.height <= self.state.height:
            return
        found = self._applier.cover(proposal)
        if isinstance(found, Missing):
            raise DecodeError(
                f"journal: height {proposal.height} was applied, but blocks of {len(found.ranges)} of its lanes are missing"
            )
        self._apply(entry, found, None)

    def finish_recovery(self) -> None:
        """Discard the effects of the replay. Call this after the last record."""
        self.journal.forget_gathered()
        self._applier.finish_recovery()
        self.lanes.finish_recovery()
        self._is_recovering = False
        # The node may have stopped after a committee change was decided but before its freeze was written.
        self._freeze()


def empty_replica(manifest: Manifest, key: KeyPair) -> Replica:
    """Return a node's replica before it has loaded anything."""
    founders = tuple(Seat(voter.name, voter.public_key, voter.addresses) for voter in manifest.voters)
    config = ReplicaConfig(network_id=manifest.network_id, founders=founders, public_key=key.public_key)
    return Replica(config, sign=key.sign, verify=verify_ed25519)


def _epoch_of(entry: VoteEntry | ProposalEntry) -> int:
    return entry.proposal.epoch if isinstance(entry, ProposalEntry) else entry.vote.epoch
