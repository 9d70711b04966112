"""Decides for consensus when a height is needed, what to propose, and whether a proposal deserves a vote. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from formation.core.clock import NS_PER_MS
from formation.core.codec import Hash
from formation.core.event import Topic
from formation.state.consensus.effects import Extras, Verdict
from formation.state.consensus.equivocation import Equivocations
from formation.state.consensus.messages import CUT_LANE_COUNT_MAX, CheckpointRef, Proposal
from formation.state.consensus.simplex import Spine
from formation.state.log.block import Entry, Head, LaneId
from formation.state.machine.apply import State
from formation.state.machine.claims import SPINE_BEHIND_MS_MAX
from formation.state.replica.effects import Fault, WakeAt
from formation.state.replica.handover import CommitteeChange
from formation.state.replica.journal import Journal
from formation.state.replica.lanes import Lanes

# The spine covers certified data within this time. A shorter one would spend a cut on a handful of blocks.
COVER_MS = 1_000
# A height is also made once this many operations wait, because applying one blocks all requests. At 256 clients, half this
# number would lower p99 from 150 to 110 ms and cost a tenth of the throughput.
COVER_OP_COUNT = 4_000
# Signed values get a height at once, because their sender may wait for it. A bulk client does not, and would cause a height per
# write. So the next ones wait this long for each value beyond the first that a height has covered or left waiting.
VALUE_PAUSE_MS = 25
# Half of the shortest view timer, which voters before 0.4.0 start at once.
VALUE_PAUSE_MS_MAX = 150
# How long the leader must see an abandoned lane quiet before closing it, so that acks in flight can arrive.
CLOSE_QUIET_MS = 2_000
# Lanes closed per proposal: enough for half of a committee of 31 restarting at once. Later proposals close the rest.
CLOSE_COUNT_MAX = 16
# This many abandoned lanes, as left by nodes that restart often, justify a height of their own.
CLOSE_WANTED_COUNT = 16


class ReplicaParts(Protocol):
    """The members of `Replica` that the oracle reads. `spine` and `handing` are replaced in each epoch."""

    lanes: Lanes
    state: State
    journal: Journal
    spine: Spine
    handing: CommitteeChange
    equivocations: Equivocations
    now_ns: int

    @property
    def has_unapplied(self) -> bool:
        """Whether a final height has not been applied yet."""


class CutOracle:
    """Implements the spine's `Oracle`. It reads the replica's parts and changes nothing in them except the list of effects."""

    def __init__(self, replica: ReplicaParts) -> None:
        self._replica = replica
        self._awaited: set[Hash] = set()
        """Certified blocks above the final cut that hold ordered operations, or others whose verdict a client awaits."""
        self._awaited_values: set[Hash] = set()
        """The same for blocks of values, which wait for `_value_pause_ms`."""
        self._value_pause_ms = 0
        self._final_value_count = 0
        """Operations of those blocks that have become final since the last `note_height`."""
        self._uncovered_since_ns: int | None = None
        self._uncovered_op_count = 0
        """Operations that are certified but not final."""
        self._quiet_since_ns: dict[LaneId, int] = {}

    # ── notifications from the replica ──────────────────────────────────────────────────────────────────────────

    def note_certified(self, entry: Entry, *, is_awaited: bool, now_ns: int) -> None:
        """Record that a certified block awaits the spine. `is_awaited` means that a client may be waiting for that."""
        due_ns = self._due_ns()
        if is_awaited:
            (self._awaited_values if entry.block.kind == Topic.VALUE else self._awaited).add(entry.hash)
        self._uncovered_op_count += len(entry.block.ops)
        if self._uncovered_since_ns is None:
            self._uncovered_since_ns = now_ns
        if self._due_ns() != due_ns:
            self.wake_to_cover(now_ns)

    def note_final(self, block_hash: Hash, *, op_count: int) -> None:
        """Record that a block became final."""
        self._uncovered_op_count -= op_count
        if block_hash in self._awaited_values:
            self._final_value_count += op_count
        self.forget_block(block_hash)

    def note_height(self, now_ns: int) -> None:
        """Restart the COVER_MS interval after a height was applied."""
        further_count = max(0, self._final_value_count - 1) + len(self._awaited_values)
        self._value_pause_ms = min(VALUE_PAUSE_MS * further_count, VALUE_PAUSE_MS_MAX)
        self._final_value_count = 0
        is_all = not self._replica.lanes.table.uncovered
        self._uncovered_since_ns = None if is_all else now_ns
        if is_all or self._uncovered_op_count < 0:
            self._uncovered_op_count = 0
        self.wake_to_cover(now_ns)

    def forget_block(self, block_hash: Hash) -> None:
        """Forget a block that is final, or whose lane was closed below it."""
        self._awaited.discard(block_hash)
        self._awaited_values.discard(block_hash)

    def forget_lane(self, lane: LaneId) -> None:
        """Forget a closed lane."""
        self._quiet_since_ns.pop(lane, None)

    def wake_to_cover(self, now_ns: int) -> None:
        """Request a tick for when a height is due. Every tick repeats this, as the I/O driver may keep one deadline."""
        if self._uncovered_since_ns is None or self._awaited:
            return
        # The clock may have been set back.
        self._uncovered_since_ns = min(self._uncovered_since_ns, now_ns)
        if (due_ns := self._due_ns()) is not None and due_ns > now_ns:
            self._replica.lanes.out.append(WakeAt(due_ns))

    def _due_ns(self) -> int | None:
        """Return when the certified blocks will have waited long enough; None if there are none."""
        if self._uncovered_since_ns is None:
            return None
        return self._uncovered_since_ns + (self._value_pause_ms if self._awaited_values else COVER_MS) * NS_PER_MS

    # ── queries from the spine ──────────────────────────────────────────────────────────────────────────────────

    def is_wanted(self) -> bool:
        """Whether a new height is needed."""
        if self._replica.has_unapplied:
            # Apply the final heights before requesting more.
            return False
        if self._awaited:
            return True
        due_ns = self._due_ns()
        if due_ns is not None and self._replica.lanes.table.uncovered:
            is_old = self._replica.now_ns >= due_ns
            if is_old or self._uncovered_op_count >= COVER_OP_COUNT:
                return True
        if self._is_capture_open or self._replica.state.committee.decision is not None:
            return True
        if self._replica.equivocations.pending():
            return True
        return self._replica.lanes.table.superseded_count >= CLOSE_WANTED_COUNT and bool(self._closable())

    @property
    def _is_capture_open(self) -> bool:
        capture = self._replica.journal.capture
        return capture is not None and capture.is_open

    def next_cut(self, parent_cut: Callable[[bytes], int]) -> tuple[Head, ...]:
        """Return the certified heads that are beyond the parent's cut."""
        moved = (lane for lane in map(self._replica.lanes.get, self._replica.lanes.table.uncovered) if lane is not None)
        heads = sorted(
            (lane.certified for lane in moved if lane.certified_seq > parent_cut(lane.id)), key=lambda head: head.lane
        )
        return tuple(heads[:CUT_LANE_COUNT_MAX])

    def is_certified(self, head: Head) -> bool:
        """Whether this exact block is certified here."""
        return self._replica.lanes.is_certified(head)

    def extras(self, parent_hash: bytes, height: int) -> Extras:
        """Return the handover, or else the closures, checkpoint and equivocation proofs, to propose."""
        ref = None
        capture = self._replica.journal.capture
        if capture is not None and capture.is_open:
            ref = CheckpointRef(capture.height, capture.root)
        if self._replica.state.committee.decision is not None:
            # A frozen voter cannot complete a certificate that it lacks, so it might never be able to vote for our cut.
            if parent_hash != self._replica.state.hash:
                return Extras(omits_cut=True)
            handover = self._replica.handing.plan()
            if handover is not None:
                # A handover covers everything that can be certified in this epoch, so it needs no cut or closures.
                return Extras(handover=handover, omits_cut=True)
        # Other voters may know acks that make them reject a closure, so omit closures after a failed view.
        may_close = self._replica.spine.view <= self._replica.spine.final.view + 2
        return Extras(
            closes=self._closable() if may_close else (), checkpoint=ref, equivocations=self._replica.equivocations.pending()
        )

    def _closable(self) -> tuple[Head, ...]:
        """Return the heads at which to close abandoned or forked lanes that have been quiet for CLOSE_QUIET_MS."""
        closes: list[Head] = []
        open_keys: set[bytes] = set()
        for lane in sorted(self._replica.lanes.table.superseded(), key=lambda lane: lane.id):
            if lane is self._replica.lanes.own or not self._replica.lanes.table.is_quiet(lane):
                self._quiet_since_ns.pop(lane.id, None)
                open_keys.add(lane.public_key)
                continue
            since_ns = self._quiet_since_ns.setdefault(lane.id, self._replica.now_ns)
            if abs(self._replica.now_ns - since_ns) < CLOSE_QUIET_MS * NS_PER_MS:
                open_keys.add(lane.public_key)
            elif lane.public_key not in open_keys:
                # Closing a lane also closes its key's older lanes, so those must be ready too.
                closes.append(lane.certified)
        return tuple(closes[:CLOSE_COUNT_MAX])

    def check_extras(self, proposal: Proposal, now_ms: int) -> Verdict:
        """Validate a proposal's time, equivocation proofs, closures, checkpoint and handover."""
        if proposal.time_ms < now_ms - SPINE_BEHIND_MS_MAX:
            # Otherwise a Byzantine leader could backdate a height and grant leases that have already expired.
            return Verdict.REFUSE
        if proposal.equivocations and not self._replica.equivocations.holds(proposal.equivocations):
            committee = self._replica.state.committee.committee
            leader = committee.node_ids[committee.leader(proposal.view)]
            self._replica.lanes.out.append(Fault(leader, f"proposed a ban without valid proof in view {proposal.view}"))
            return Verdict.REFUSE
        closes = {head.lane for head in proposal.closes}
        for head in proposal.closes:
            verdict = self._check_close(head)
            if verdict is not Verdict.ACCEPT:
                return verdict
            for lane in self._replica.lanes.table.older(LaneId(head.lane)):
                # The older lane would be closed too, losing blocks that are acknowledged or certified but not final.
                if lane.id not in closes and max(lane.acked_seq, lane.certified_seq) > lane.final_seq:
                    return Verdict.REFUSE
        if proposal.checkpoint is not None:
            verdict = self._check_checkpoint(proposal.checkpoint)
            if verdict is not Verdict.ACCEPT:
                return verdict
        if proposal.handover is None:
            return Verdict.ACCEPT
        if proposal.parent != self._replica.state.hash:
            return Verdict.WAIT
        return self._replica.handing.check(proposal.handover)

    def may_step_back(self) -> bool:
        """Whether a proposal's time may precede its parent's."""
        return self._replica.state.follows_clocks

    def may_stand_still(self) -> bool:
        """Whether a proposal may repeat a final time that is in the future, so that the feature level can rise."""
        return self._replica.lanes.gate.are_members_upgraded and not self.may_step_back()

    def is_banned(self, voter: int) -> bool:
        """Whether the final order has banned this voter."""
        return self._replica.state.is_banned(self._replica.state.committee.committee.voters[voter])

    def _check_close(self, head: Head) -> Verdict:
        lane = self._replica.lanes.get(LaneId(head.lane))
        if self._replica.state.is_closed(LaneId(head.lane)):
            return Verdict.REFUSE
        if lane is None:
            # This voter has acknowledged none of the lane, and `Acks.vote_for_close` ensures that it never will.
            return (
                Verdict.ACCEPT if head.seq == 0 and self._replica.lanes.table.is_abandoned(LaneId(head.lane)) else Verdict.WAIT
            )
        if lane.evidence is None and not self._replica.lanes.table.is_abandoned(lane.id):
            return Verdict.WAIT
        if head.seq != lane.certified_seq or (head.seq and head.hash != lane.certified_hash):
            return Verdict.WAIT if head.seq > lane.certified_seq else Verdict.REFUSE
        return Verdict.ACCEPT if lane.acked_seq <= head.seq else Verdict.REFUSE

    def _check_checkpoint(self, ref: CheckpointRef) -> Verdict:
        if ref.height > self._replica.state.height:
            return Verdict.WAIT
        return Verdict.ACCEPT if self._replica.journal.roots.get(ref.height) == ref.root else Verdict.REFUSE
