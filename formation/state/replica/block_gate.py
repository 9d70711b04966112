"""The checks that a block must pass to join its lane (rule 1 of `Lanes`), and what each held block waits for. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from formation.core.clock import NS_PER_MS, hlc_ms
from formation.core.codec import sha256
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.state.log.block import (
    Block,
    Entry,
    Head,
    LaneId,
    lane_incarnation,
    parse_block,
)
from formation.state.log.chain import Lane
from formation.state.replica.effects import Effect, Fault, WakeAt
from formation.state.replica.lane_table import LaneTable
from formation.state.replica.rate_limits import AuthorRates, work_bytes
from formation.state.replica.sync_wire import Range

# Below feature level 0.3.0, a block dated further ahead is held until it is within this limit, and never rejected.
AHEAD_MS_MAX = 500
# The year 6429. Later blocks never join, because date libraries cannot represent all of them.
HLC_LIMIT = 1 << 63


class BlockGate:
    """Checks time, spine reference, deps and rate, and exempts the blocks that a final cut covers."""

    def __init__(self, table: LaneTable, out: list[Effect], *, network_id: NetworkId) -> None:
        self._table, self._order = table, table.order
        self._out = out
        self._network_id = network_id
        self.waiting_for: dict[LaneId, set[LaneId]] = {}
        """Lane → the lanes with a block that waits for a dep in it."""
        self.waiting_for_spine: set[LaneId] = set()
        self.held: dict[LaneId, int] = {}
        """Lane → the time (ns) at which its held block is due."""
        self._rates = AuthorRates()
        self.trusted: dict[bytes, None] = {}
        self.expected: dict[LaneId, int] = {}
        """Lane → the sequence number up to which a final cut covers it."""
        self.are_members_upgraded = False
        """Whether all members are known to run 0.3.0, although the final state may not say so yet."""

    @property
    def admits_future(self) -> bool:
        """Whether blocks from the future join at once. A node before 0.3.0 would adopt their time for good."""
        return self.are_members_upgraded or self._order.follows_clocks()

    def admits(self, lane: Lane, entry: Entry, now_ns: int) -> bool:
        """Whether a block that follows the lane's head may join now. Otherwise it is held, or dropped if it is invalid."""
        block = entry.block
        if not self._order.follows_clocks() and is_backdated(lane, block.hlc):
            if block.spine_ref.height > self._order.height():
                # The author may know a higher feature level.
                self.waiting_for_spine.add(lane.id)
                return False
            # Misconduct by the author: no correct replica accepts this block or its successors.
            del lane.waiting[block.seq]
            self._out.append(Fault(lane.node_id, "block: timestamp does not increase"))
            return False
        if lane.evidence is not None:
            return lane.is_vouched(entry)
        if block.seq <= self.expected.get(lane.id, 0):
            return True
        if not lane.may_grow(entry):
            return False
        if lane.tally.is_claimed(block.seq):
            return True
        if block.hlc >= HLC_LIMIT:
            return False
        due_ns = (hlc_ms(block.hlc) - AHEAD_MS_MAX) * NS_PER_MS
        if due_ns > now_ns and not self.admits_future:
            self.held[lane.id] = due_ns
            self._out.append(WakeAt(due_ns))
            return False
        if not self._is_ref_final(lane, block):
            return False
        missing = [LaneId(dep.lane) for dep in block.deps if not self._is_dep_met(dep)]
        for dep in missing:
            self.waiting_for.setdefault(dep, set()).add(lane.id)
        return not missing and self._has_tokens(lane, entry, now_ns)

    def _has_tokens(self, lane: Lane, entry: Entry, now_ns: int) -> bool:
        """Whether the author's rate limit allows the block. If not, the block is held until it does."""
        wait_ns = self._rates.wait_ns(
            lane.public_key,
            is_voter=lane.public_key in self._table.committee.index_of,
            op_count=len(entry.block.ops),
            size_bytes=work_bytes(entry.block.kind, entry.block.ops, len(entry.raw)),
            now_ns=now_ns,
        )
        if wait_ns:
            self.held[lane.id] = now_ns + wait_ns
            self._out.append(WakeAt(now_ns + wait_ns))
        return not wait_ns

    def _is_dep_met(self, dep: Head) -> bool:
        # The hash must match too: a dep on another block with that sequence number could never be ordered.
        return self._table.is_certified(dep) or self._order.is_lane_closed(LaneId(dep.lane))

    def _is_ref_final(self, lane: Lane, block: Block) -> bool:
        ref = block.spine_ref
        known = self._order.final_hash(ref.height)
        if known is None:
            if self._order.is_forgotten(ref.height):
                return True
            self.waiting_for_spine.add(lane.id)
            return False
        if known != ref.hash:
            lane.waiting.pop(block.seq, None)
            self._out.append(Fault(lane.node_id, "block: refers to a proposal that was never final"))
            return False
        return True

    def trust(self, hashes: Iterable[bytes]) -> None:
        """Exempt blocks from the signature check because the final order names their hashes."""
        self.trusted.update(dict.fromkeys(hashes))

    def trust_backwards(self, raws: Iterable[bytes]) -> None:
        """Extend trust along the `prev` and dep hashes of trusted blocks. `raws` is a pulled range in ascending order."""
        for raw in reversed(list(raws)):
            if sha256(raw) in self.trusted:
                try:
                    block = parse_block(raw, network_id=self._network_id).block
                except DecodeError:
                    continue
                self.trusted[block.prev] = None
                self.trusted.update(dict.fromkeys(dep.hash for dep in block.deps))

    def expect(self, ranges: Iterable[Range]) -> None:
        """Exempt blocks that a final cut covers from the window, clock and deps checks, which a quorum has already made."""
        self.expected.update((LaneId(r.lane), r.last_seq) for r in ranges)

    def clear_trust(self) -> None:
        """End the exemptions once their heights are applied."""
        self.trusted, self.expected = {}, {}

    def clock_ahead_ms(self, now_ns: int) -> int:
        """Return the longest remaining wait of a held block."""
        return max((at_ns - now_ns) // NS_PER_MS for at_ns in self.held.values()) if self.held else 0

    def forget_lane(self, lane: LaneId) -> None:
        """Stop holding the blocks of a closed lane."""
        self.held.pop(lane, None)
        self.waiting_for_spine.discard(lane)


def is_backdated(lane: Lane, hlc: int) -> bool:
    """Whether a next block with this timestamp needs feature level 0.3.0."""
    return hlc <= lane.head_hlc or hlc < int.from_bytes(lane_incarnation(lane.id)[:8], "big")
