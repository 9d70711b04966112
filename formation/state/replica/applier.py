"""Turns final proposals into applied heights. Pure."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from operator import attrgetter

from formation.core.event import ClaimRenewed
from formation.releases import Capability
from formation.state.change_feed import Level, Row
from formation.state.consensus import effects as spine_effects
from formation.state.consensus.equivocation import parse_equivocation
from formation.state.consensus.finality_proof import FinalChain
from formation.state.consensus.messages import (
    FinalEntry,
    Proposal,
    ProposalEntry,
)
from formation.state.log.block import LaneId, ValidatedOp
from formation.state.machine.apply import State
from formation.state.machine.vms import PLACEMENT
from formation.state.replica.acks import ORDERED_KINDS
from formation.state.replica.effects import (
    Finalised,
    SyncWanted,
)
from formation.state.replica.handover import covered_heads
from formation.state.replica.journal import Journal, JournalKind
from formation.state.replica.lane_table import FinalOrder
from formation.state.replica.lanes import Lanes
from formation.state.replica.levels import Levels
from formation.state.replica.order import Covered, Missing, cover
from formation.state.replica.positions import Positions
from formation.state.replica.proposals import CutOracle
from formation.state.replica.sync_wire import Range
from formation.state.store.interface import Record

# Final hashes kept for checking a block's `spine_ref`: about a minute at a thousand heights per second.
REF_COUNT_MAX = 65_536


@dataclass(frozen=True, slots=True)
class FinalHeight:
    """A final proposal and its proof."""

    entry: ProposalEntry
    chain: tuple[ProposalEntry, ...]
    """The proposals from this one up to and including the certificate's."""
    certificate: FinalEntry

    @property
    def height(self) -> int:
        """The proposal's height."""
        return self.entry.proposal.height

    @property
    def proof(self) -> FinalChain:
        """The proof that the proposal is final."""
        return FinalChain(tuple(each.raw for each in self.chain[:-1]), self.certificate.raw)


_KEY = attrgetter("key")


class Applier:
    """Queues final proposals until their blocks have arrived, then applies the blocks to the state."""

    def __init__(
        self, state: State, lanes: Lanes, journal: Journal, oracle: CutOracle, levels: Levels, order: FinalOrder
    ) -> None:
        self._state, self._lanes, self._journal, self._oracle = state, lanes, journal, oracle
        self._levels, self._order = levels, order
        self.positions = Positions()
        """The positions of recent blocks in the final order, for inspection."""
        self.queue: deque[FinalHeight] = deque()
        """Final proposals that are not applied yet, possibly because their blocks are missing."""
        self._missing: Missing | None = None
        self._own_final: list[tuple[int, tuple[str, ...]]] = []
        self._applied_height = 0

    def enqueue(self, effect: spine_effects.Finalised, now_ns: int) -> None:
        """Queue newly final proposals."""
        batch = (*effect.proposals, *effect.tail)
        last = self.queue[-1].height if self.queue else self._state.height
        self.queue.extend(
            FinalHeight(entry, batch[index:], effect.certificate)
            for index, entry in enumerate(effect.proposals)
            if entry.proposal.height > last
        )
        # Blocks that refer to these heights may join now, even if the heights cannot be applied yet.
        for entry in effect.proposals:
            self._order.hashes[entry.proposal.height] = entry.hash
        self._lanes.on_final_height(now_ns)

    def take_ready(self, now_ns: int) -> tuple[FinalHeight, Covered] | None:
        """Dequeue the next proposal and certify its blocks. If some are missing, request them and return None."""
        if not self.queue:
            return None
        final = self.queue[0]
        found = self.cover(final.entry.proposal)
        if isinstance(found, Missing):
            if self._missing is None or self._missing.hashes != found.hashes:
                self._lanes.out.append(SyncWanted())
            self._missing = found
            self._lanes.gate.trust(found.hashes)
            self._lanes.gate.expect(found.ranges)
            return None
        self._missing = None
        for lane, branch in found.branches:
            known = self._lanes.get(lane)
            assert known is not None
            above = tuple(block for block in branch if block.block.seq > known.certified_seq)
            if above:
                self._lanes.certify_branch(lane, above, now_ns)
        self._levels.record(now_ns)
        self.queue.popleft()
        return final, found

    def apply(self, entry: ProposalEntry, covered: Covered, now_ns: int, *, is_recovering: bool) -> None:
        """Apply one height's blocks, lane closures and bans."""
        proposal = entry.proposal
        self._journal.record(Record(JournalKind.APPLIED, entry.raw))
        self._state.begin_height(
            height=proposal.height, hash_=entry.hash, time_ms=proposal.time_ms, view=proposal.view, epoch=proposal.epoch
        )
        self._order.hashes[proposal.height] = entry.hash
        self._order.hashes.pop(proposal.height - REF_COUNT_MAX, None)
        own_id = None if self._lanes.own is None else self._lanes.own.id
        decided: list[tuple[ValidatedOp, str]] = []
        index = 0
        for block in covered.blocks:
            judged = self._levels.judged(block)
            verdicts = self._state.apply_block(block.hash, judged, index=index, is_time_current=True)
            index += len(judged)
            if block.block.kind in ORDERED_KINDS or any(verdicts) or any(map(_KEY, judged)):
                verdict_pairs = zip(judged, verdicts, strict=True)
                decided.extend((op, void) for op, void in verdict_pairs if self._is_decided(op, void))
            if block.block.kind in ORDERED_KINDS and self._state.features.has(Capability.IDLE_CHECKPOINTS.since):
                self._state.checkpoint_op_count += sum(map(_renews_placements, judged))
            lane_id_, seq = LaneId(block.block.lane), block.block.seq
            self.positions.note(lane_id_, seq, height=proposal.height, first_index=index - len(verdicts), verdicts=verdicts)
            self._oracle.note_final(block.hash, op_count=len(judged))
            if block.block.lane == own_id:
                self._own_final.append((block.block.seq, tuple(verdicts)))
        for lane_id_, branch in covered.branches:
            lane = self._lanes.get(lane_id_)
            assert lane is not None
            last = branch[-1]
            self._lanes.make_final(lane, last.block.seq)
            self._state.end_lane(lane_id_, seq=last.block.seq, hash_=last.hash, hlc=last.block.hlc)
        for head in (*proposal.closes, *covered_heads(proposal.handover)[1]):
            self._close_lane(LaneId(head.lane), now_ns)
        for raw in proposal.equivocations:
            # A quorum verified the proof's signatures before it became final.
            self._state.ban(parse_equivocation(raw).key, raw)
        ended = self._state.writers.take_ended()
        # Other voters' acks are not journalled, so a replay would drop lanes that were kept because of them.
        for key in () if is_recovering else ended:
            for lane_id_ in self._lanes.end_writer(key, now_ns):
                self._journal.record(Record(JournalKind.LET_GO, lane_id_))
        self._levels.forget_observed()
        if decided:
            position = self._journal.next_position
            row = Row(position=position, count=len(decided), level=Level.FINAL, entry=None, decided=tuple(decided))
            self._journal.report(row)

    def _is_decided(self, op: ValidatedOp, void: str) -> bool:
        """Whether only the final order shows an operation's effect, so that the feed must report it again."""
        return op.is_ordered or (not op.void and (bool(void) or self._state.is_of_turn(op)))

    def report(self) -> None:
        """Emit `Finalised` if a height was applied since the last call."""
        if self._own_final or self._applied_height != self._state.height:
            self._applied_height = self._state.height
            own, self._own_final = tuple(self._own_final), []
            self._lanes.out.append(Finalised(self._state.height, own))

    def finish_recovery(self) -> None:
        """Do not report the heights that were replayed from the journal."""
        self._own_final, self._applied_height = [], self._state.height

    def cover(self, proposal: Proposal) -> Covered | Missing:
        """Return the blocks that a proposal covers, in final order, or those that are missing."""
        heads = (*proposal.cut, *proposal.closes, *covered_heads(proposal.handover)[0])
        return cover(heads, lane_of=self._lanes.get, is_closed=self._state.is_closed)

    def _close_lane(self, lane_id_: LaneId, now_ns: int) -> None:
        self._state.close_lane(lane_id_)
        for lane in [*self._lanes.table.older(lane_id_), self._lanes.get(lane_id_)]:
            if lane is None:
                continue
            for entry in lane.tail.values():
                self._oracle.forget_block(entry.hash)
            self._lanes.close(lane.id)
            self._lanes.waiters_of_closed(lane.id, now_ns)
            self._oracle.forget_lane(lane.id)

    def missing_ranges(self) -> tuple[Range, ...]:
        """Return the missing blocks that the next final height covers."""
        return () if self._missing is None else self._missing.ranges


def _renews_placements(op: ValidatedOp) -> bool:
    """Whether an operation is routine, and so does not count towards the next checkpoint."""
    return isinstance(op.event, ClaimRenewed) and op.object_id.startswith(f"{PLACEMENT}/")
