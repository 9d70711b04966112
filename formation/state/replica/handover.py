"""One replica's part in a committee change: freeze, collect freezes, and propose or check the handover.

This connects `plan_handover` and `check_handover` to our lanes. A handover is proposed and checked only on a parent that is
final and applied locally, so the parent's cut equals our final state's.
"""

from __future__ import annotations

from formation.core.codec import Sign, Verify, encode
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.state.consensus.effects import Verdict
from formation.state.consensus.handover import (
    Freeze,
    FreezeEntry,
    FreezeStore,
    Handover,
    check_handover,
    freeze_signature_holds,
    parse_freeze,
    parse_handover,
    plan_handover,
    sign_freeze,
)
from formation.state.log.block import NO_HASH, Head, LaneId
from formation.state.machine.apply import State
from formation.state.replica.lanes import Lanes


class CommitteeChange:
    """Tracks one epoch's committee change."""

    __slots__ = ("_book", "_lanes", "_network_id", "_sign", "_state", "_verify", "own")

    def __init__(self, state: State, lanes: Lanes, *, network_id: NetworkId, sign: Sign, verify: Verify) -> None:
        self._state = state
        self._lanes = lanes
        self._network_id = network_id
        self._sign = sign
        self._verify = verify
        self._book = FreezeStore()
        self.own: FreezeEntry | None = None
        """Our own freeze. Once it is set, we sign no more acks in this epoch."""

    def freeze(self) -> FreezeEntry | None:
        """Sign our freeze if a change is decided and we have not yet. The caller journals it before sending or counting it."""
        decision = self._state.committee.decision
        voter = self._lanes.voter
        if decision is None or voter is None or self.own is not None:
            return None
        freeze = Freeze(
            epoch=self._lanes.committee.epoch,
            voter=voter,
            decided_height=decision.height,
            heads=self._lanes.own_acked_heads(),
        )
        self.own = sign_freeze(self._sign, freeze, network_id=self._network_id)
        self._lanes.is_frozen = True
        return self.own

    def recover(self, raw: bytes) -> None:
        """Restore our freeze from the journal."""
        entry = parse_freeze(raw)
        if entry.freeze.epoch == self._lanes.committee.epoch:
            self.own = entry
            self._lanes.is_frozen = True
            self._book.put(entry)

    def count_own(self, entry: FreezeEntry) -> None:
        """Count our freeze, now that it is durable."""
        if entry.freeze.epoch == self._lanes.committee.epoch:
            self._book.put(entry)

    def take(self, raw: bytes) -> bool:
        """Accept a peer's freeze. Return whether it is new and must be forwarded.

        Raises:
          DecodeError: the freeze is malformed or its signature is invalid.
        """
        entry = parse_freeze(raw)
        if entry.freeze.epoch != self._lanes.committee.epoch or self._book.get(entry.hash) is not None:
            return False
        if not freeze_signature_holds(self._verify, self._lanes.committee, entry, network_id=self._network_id):
            raise DecodeError("freeze: the voter's signature is invalid")
        return self._book.put(entry)

    def freezes(self) -> tuple[bytes, ...]:
        """Return the raw freezes, for a peer that lacks them."""
        return tuple(entry.raw for entry in self._book.entries())

    def plan(self) -> bytes | None:
        """Return the CBOR of the handover to propose on the final head; None if it is not ready."""
        decision = self._state.committee.decision
        if decision is None:
            return None
        handover = plan_handover(self._book.entries(), committee=self._lanes.committee, decision=decision, lanes=self)
        return None if handover is None else encode(handover)

    def check(self, raw: bytes) -> Verdict:
        """Decide whether we may notarise this handover on the final head."""
        try:
            handover = parse_handover(raw)
        except DecodeError:
            return Verdict.REFUSE
        known = {hash_: entry for hash_ in handover.freezes if (entry := self._book.get(hash_)) is not None}
        return check_handover(
            handover,
            committee=self._lanes.committee,
            decision=self._state.committee.decision,
            freezes=known,
            lanes=self,
        )

    # ── HandoverLanes, as of the final head ─────────────────────────────────────────────────────────────────────

    def covered(self, lane: bytes) -> Head:
        """See `HandoverLanes`."""
        ended = self._state.lanes.get(LaneId(lane))
        return Head(lane, 0, NO_HASH) if ended is None else Head(lane, ended.seq, ended.hash)

    def is_closed(self, lane: bytes) -> bool:
        """See `HandoverLanes`."""
        return self._state.is_closed(LaneId(lane))

    def is_forked(self, lane: bytes) -> bool:
        """See `HandoverLanes`."""
        known = self._lanes.get(LaneId(lane))
        return known is not None and known.evidence is not None

    def certified(self, lane: bytes) -> Head:
        """See `HandoverLanes`."""
        known = self._lanes.get(LaneId(lane))
        return Head(lane, 0, NO_HASH) if known is None or not known.certified_seq else known.certified

    def is_certified(self, head: Head) -> bool:
        """See `HandoverLanes`."""
        return self._lanes.is_certified(head)

    def is_above(self, head: Head, base: Head) -> bool | None:
        """See `HandoverLanes`."""
        known = self._lanes.get(LaneId(head.lane))
        if known is None or known.accepted_hash_at(head.seq) != head.hash:
            return None
        if base.seq == 0:
            return True
        return base.seq <= head.seq and known.accepted_hash_at(base.seq) == base.hash


def covered_heads(handover: bytes | None) -> tuple[tuple[Head, ...], tuple[Head, ...], Handover | None]:
    """Return (heads that a handover covers beyond its proposal's cut, the closed ones among them, the parsed handover)."""
    if handover is None:
        return (), (), None
    value = parse_handover(handover)
    return (*value.cut, *value.closed), value.closed, value
