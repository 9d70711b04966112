"""Applies the blocks that follow a gap, for a node that no member can help. Pure.

Each block takes effect at the height and time at which it once did, if that proposal is readable, so that leases keep their
fences and intents have not expired. The others follow in the order of their timestamps. The result is not the state that the
voters signed, and can only become the initial state of a successor cluster.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, replace

from formation.core.clock import hlc_ms
from formation.core.ids import NodeId, node_id_of
from formation.state.log.block import Entry, LaneId, ValidatedOp, lane_key, parse_block
from formation.state.repair.plan import Plan
from formation.state.replica.handover import covered_heads
from formation.state.succession import LastState, last_state


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """A period from which writes are missing."""

    after_ms: int
    before_ms: int
    author: NodeId | None = None
    """None if it is unknown whether any block is missing."""
    block_count: int = 0


class Remainder:
    """Applies the rest of a plan to its replica, which is of no other use afterwards."""

    def __init__(self, plan: Plan) -> None:
        assert plan.abstention is not None
        self.gaps: list[Gap] = []
        self.void: list[tuple[ValidatedOp, str]] = []
        """Readable operations that had no effect, and why. They may depend on a lost one."""
        self._replica, self._state, self._index = plan.replica, plan.replica.state, 0
        self._ends = {lane: (end.seq, hlc_ms(end.hlc)) for lane, end in self._state.lanes.items()}
        """Lane → seq and time of its last block that is applied or given up."""
        self._began_ms = self._state.time_ms
        self._waiting = self._queues(plan.abstention.blocks)
        for height, entry in sorted(plan.finals.items()):
            proposal = entry.proposal
            if height > self._state.height + 1:
                self.gaps.append(Gap(after_ms=self._state.time_ms, before_ms=proposal.time_ms))
            self._begin(height, entry.hash, proposal.time_ms)
            heads = (*proposal.cut, *proposal.closes, *covered_heads(proposal.handover)[0])
            for head in sorted(heads, key=lambda head: head.lane):
                self._apply_up_to(LaneId(head.lane), head.seq)
            for head in proposal.closes:
                self._state.close_lane(LaneId(head.lane))
        for block in sorted((each for queue in self._waiting.values() for each in queue), key=lambda each: each.block.hlc):
            if self._state.may_write(lane_key(block.block.lane)):
                self._begin(self._state.height + 1, block.hash, max(self._state.time_ms, hlc_ms(block.block.hlc)))
                self._apply_up_to(LaneId(block.block.lane), block.block.seq)

    def last_state(self, *, height_min: int) -> LastState:
        """Return the result. Its height is at least `height_min`, so that the successor's fences are above all earlier ones."""
        if self._state.height < height_min:
            self._begin(height_min, self._state.hash, self._state.time_ms)
        return replace(last_state(self._replica), pending=())

    def _queues(self, later: tuple[bytes, ...]) -> dict[LaneId, deque[Entry]]:
        lanes = self._replica.lanes
        entries = [entry for lane in lanes for entry in (*lane.tail.values(), *(() if lane.evidence else lane.chain.values()))]
        entries += (parse_block(raw, network_id=self._replica.network_id) for raw in later)
        queues: dict[LaneId, deque[Entry]] = defaultdict(deque)
        for (lane, seq), entry in sorted({(LaneId(each.block.lane), each.block.seq): each for each in entries}.items()):
            if seq > self._ends.get(lane, (0, 0))[0] and not self._state.is_closed(lane):
                queues[lane].append(entry)
        return queues

    def _begin(self, height: int, hash_: bytes, time_ms: int) -> None:
        state = self._state
        state.height, self._index = height - 1, 0
        time_ms = time_ms if state.follows_clocks else max(time_ms, state.time_ms)
        state.begin_height(height=height, hash_=hash_, time_ms=time_ms, view=0, epoch=0)

    def _next(self, lane: bytes, seq_max: int) -> Entry | None:
        queue = self._waiting.get(LaneId(lane))
        return queue[0] if queue and queue[0].block.seq <= seq_max and not self._state.is_closed(LaneId(lane)) else None

    def _apply_up_to(self, lane: LaneId, seq: int) -> None:
        """Apply a lane's blocks, each after its dependencies, as the final order does."""
        wanted: dict[bytes, int] = {lane: seq}
        while wanted:
            if (entry := self._next(*next(reversed(wanted.items())))) is None:
                wanted.popitem()
            elif deps := [dep for dep in entry.block.deps if dep.lane not in wanted and self._next(dep.lane, dep.seq)]:
                wanted[deps[0].lane] = deps[0].seq
            else:
                self._apply(self._waiting[LaneId(entry.block.lane)].popleft())
        self._give_up(lane, seq, self._state.time_ms)

    def _apply(self, entry: Entry) -> None:
        block, ops = entry.block, self._replica.judged(entry)
        self._give_up(LaneId(block.lane), block.seq - 1, hlc_ms(block.hlc))
        verdicts = self._state.apply_block(entry.hash, ops, index=self._index, is_time_current=True)
        self._index += len(ops)
        self._ends[LaneId(block.lane)] = (block.seq, hlc_ms(block.hlc))
        self.void += [(op, why) for op, why in zip(ops, verdicts, strict=True) if why and self.gaps]

    def _give_up(self, lane: LaneId, seq: int, before_ms: int) -> None:
        """Record the lane's blocks up to `seq` as lost, unless they are applied."""
        end_seq, after_ms = self._ends.get(lane, (0, self._began_ms))
        if seq > end_seq and not self._state.is_closed(lane):
            author = node_id_of(lane_key(lane))
            self.gaps.append(Gap(after_ms=after_ms, before_ms=before_ms, author=author, block_count=seq - end_seq))
            self._ends[lane] = (seq, after_ms)
