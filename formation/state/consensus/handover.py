"""Freezes, and the handover cut that ends an epoch. `membership` gives the steps of a committee change.

Let S be the voters whose freezes are listed, q the quorum size, and t = q + |S| - n - f, which is at least 1.
- If a lane's heads in S lie on one chain, the cut takes the highest block at or below at least t of them. The q
  voters that certified a block X share t *correct* voters with S, each of which lists X or a descendant. So every
  certified block is covered, and an uncovered one can never be certified in this epoch. A Byzantine voter can only raise the
  cut to blocks that the author signed and that correct voters hold and would acknowledge.
- Otherwise the author forked the lane, and *freezes cannot show which branch was certified*. With n = 4, if a and b list X
  while c and d list Y, then either d lies and {a, b, d} certified X, or b lies and {b, c, d} certified Y. One round of acks
  cannot settle this below n = 5f+1 (Martin & Alvisi, "Fast Byzantine Consensus", 2006). So a lane with fork evidence is
  closed: at the head from the first case if that applies, else at the highest locally certified head. A voter refuses to
  close below a certificate that it holds, and waits if it lacks the named branch.

No certified block of an unforked lane is lost. In a forked lane, a block survives if n-q+1 correct voters hold its certificate
when they vote, which includes every dependency of a certified block. Only a block by an equivocating author, whose certificate
was hidden from the voters, can be lost. Even then no other block is certified in its place, because a closed lane gets no acks.
Avoiding that loss would mean accepting late certificates from old epochs, which would benefit only equivocators.

The cut's dependencies are certified too: a voter counts a listed head only after accepting that block, which requires the
certificates of its dependencies.

Callers ensure that a voter never has more than FREEZE_HEAD_COUNT_MAX acknowledged, non-final lanes. One lane per key is enough,
since acks for a new incarnation can wait until the previous lane is final or closed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

import msgspec

from formation.core.codec import (
    HASH_SIZE_BYTES,
    Context,
    Hash,
    Sign,
    Signed,
    Verify,
    decode,
    encode,
    is_signature_valid,
    parse_signed,
    sha256,
    sign_value,
)
from formation.core.errors import DecodeError
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES, NetworkId
from formation.core.manifest import VOTER_COUNT_MAX
from formation.state.consensus.effects import Verdict
from formation.state.consensus.membership import Decision, committee_of_seats
from formation.state.consensus.messages import HANDOVER_SIZE_MAX_BYTES, HEAD_SIZE_MAX_BYTES
from formation.state.log.ack import EPOCH_MAX
from formation.state.log.block import LANE_ID_SIZE_BYTES, NO_HASH, SEQ_MAX, Head, check_head
from formation.state.log.committee import Committee

# 258 KiB, which fits in one p2p frame. A cluster admits 1,024 nodes, and few lanes are acknowledged but not final.
FREEZE_HEAD_COUNT_MAX = 3_000
FREEZE_SIZE_MAX_BYTES = FREEZE_HEAD_COUNT_MAX * HEAD_SIZE_MAX_BYTES + 256
# The space left in a handover after 31 keys and 31 freeze hashes. Earlier heights cover the certified heads, so it only lists
# lanes that had some acks but no quorum at the freeze.
HANDOVER_HEAD_COUNT_MAX = (HANDOVER_SIZE_MAX_BYTES - VOTER_COUNT_MAX * 2 * (HASH_SIZE_BYTES + 2) - 64) // HEAD_SIZE_MAX_BYTES


class Freeze(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A voter's promise to stop acknowledging, signed in context `freeze` with the epoch."""

    epoch: int
    voter: int
    """Index in the epoch's committee."""
    decided_height: int
    """Height at which the change was decided."""
    heads: tuple[Head, ...]
    """The voter's highest acknowledged block in each lane where that is not final, sorted by lane.

    If a quorum chose another branch, the highest certified block instead.
    """


class Handover(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """The content of an epoch's last proposal."""

    freezes: tuple[bytes, ...]
    """SHA-256 of each freeze's COSE bytes, sorted by voter."""
    cut: tuple[Head, ...]
    """Heads beyond the parent's cut, for lanes that stay open; sorted by lane."""
    closed: tuple[Head, ...]
    """Forked lanes, covered up to this head and closed; sorted by lane. Seq 0 with a zero hash covers nothing."""
    next: Committee


@dataclass(frozen=True, slots=True, eq=False)
class FreezeEntry:
    """A parsed freeze with its signed bytes."""

    freeze: Freeze
    signed: Signed
    hash: Hash

    @property
    def raw(self) -> bytes:
        """COSE_Sign1 bytes as received."""
        return self.signed.raw


class HandoverLanes(Protocol):
    """The lane state needed to plan or check a handover, as of the proposal's parent."""

    def covered(self, lane: bytes) -> Head:
        """Return the lane's head in the parent's cut; seq 0 and a zero hash if it has none."""

    def is_closed(self, lane: bytes) -> bool:
        """Whether the parent or an ancestor closed the lane."""

    def is_forked(self, lane: bytes) -> bool:
        """Whether this node has evidence that the lane forked."""

    def certified(self, lane: bytes) -> Head:
        """Return the highest locally certified block; seq 0 and a zero hash if there is none."""

    def is_certified(self, head: Head) -> bool:
        """Whether this exact block is certified locally."""

    def is_above(self, head: Head, base: Head) -> bool | None:
        """Whether `base` (possibly at seq 0) is `head` or its ancestor.

        None if we have not accepted `head` yet: it is unknown, early, or has uncertified dependencies.
        """


def sign_freeze(sign: Sign, freeze: Freeze, *, network_id: NetworkId) -> FreezeEntry:
    """Sign our freeze. It must be durable before it is sent, and no ack of its epoch may be signed afterwards."""
    signed = sign_value(sign, Context.FREEZE, network_id=network_id, payload=encode(freeze), epoch=freeze.epoch)
    return FreezeEntry(freeze, signed, sha256(signed.raw))


def parse_freeze(raw: bytes) -> FreezeEntry:
    """Parse a freeze. The signature, epoch and voter are not verified.

    Raises:
      DecodeError: the freeze is malformed or exceeds a limit.
    """
    if len(raw) > FREEZE_SIZE_MAX_BYTES:
        raise DecodeError(f"freeze of {len(raw)} bytes, the limit is {FREEZE_SIZE_MAX_BYTES}")
    signed = parse_signed(raw)
    freeze = decode(signed.payload, Freeze)
    if freeze.epoch not in range(EPOCH_MAX + 1) or freeze.voter not in range(VOTER_COUNT_MAX):
        raise DecodeError("freeze: no such epoch or voter")
    if freeze.decided_height not in range(1, SEQ_MAX + 1):
        raise DecodeError("freeze: height out of bounds")
    _check_heads("freeze", freeze.heads, count_max=FREEZE_HEAD_COUNT_MAX)
    return FreezeEntry(freeze, signed, sha256(raw))


def freeze_signature_holds(verify: Verify, committee: Committee, entry: FreezeEntry, *, network_id: NetworkId) -> bool:
    """Whether the named voter signed this freeze for this cluster and epoch."""
    freeze = entry.freeze
    if freeze.epoch != committee.epoch or freeze.voter >= len(committee.voters):
        return False
    key = committee.voters[freeze.voter]
    return is_signature_valid(verify, key, entry.signed, Context.FREEZE, network_id=network_id, epoch=freeze.epoch)


class FreezeStore:
    """One epoch's verified freezes.

    A voter with two freezes is Byzantine. Our handovers use neither, because other voters might have only the other one and
    would wait forever.
    """

    __slots__ = ("_by_hash", "_by_voter")

    # Two prove the misbehaviour. Any other freeze that a proposed handover lists is fetched when that is checked.
    _PER_VOTER_MAX = 2

    def __init__(self) -> None:
        self._by_hash: dict[bytes, FreezeEntry] = {}
        self._by_voter: dict[int, list[FreezeEntry]] = {}

    def put(self, entry: FreezeEntry) -> bool:
        """Store a freeze. Return whether it is new and must be forwarded, so that everyone learns of a second one."""
        known = self._by_voter.setdefault(entry.freeze.voter, [])
        if entry.hash in self._by_hash or len(known) >= self._PER_VOTER_MAX:
            return False
        known.append(entry)
        self._by_hash[entry.hash] = entry
        return True

    def get(self, hash_: bytes) -> FreezeEntry | None:
        """Return the freeze with this hash."""
        return self._by_hash.get(hash_)

    def entries(self) -> tuple[FreezeEntry, ...]:
        """Return the freezes of voters that signed exactly one, sorted by voter."""
        return tuple(known[0] for _, known in sorted(self._by_voter.items()) if len(known) == 1)


def parse_handover(raw: bytes) -> Handover:
    """Parse a handover and check its form.

    Raises:
      DecodeError: the handover is malformed or exceeds a limit.
    """
    if len(raw) > HANDOVER_SIZE_MAX_BYTES:
        raise DecodeError(f"handover of {len(raw)} bytes, the limit is {HANDOVER_SIZE_MAX_BYTES}")
    value = decode(raw, Handover)
    if len(value.freezes) not in range(1, VOTER_COUNT_MAX + 1) or any(len(h) != HASH_SIZE_BYTES for h in value.freezes):
        raise DecodeError("handover: freezes out of bounds")
    if value.next.epoch not in range(1, EPOCH_MAX + 1) or not _is_committee(value.next.voters):
        raise DecodeError("handover: not a committee")
    _check_heads("handover", value.cut, count_max=HANDOVER_HEAD_COUNT_MAX)
    _check_heads("handover", value.closed, count_max=HANDOVER_HEAD_COUNT_MAX, is_close=True)
    if not {head.lane for head in value.cut}.isdisjoint(head.lane for head in value.closed):
        raise DecodeError("handover: a lane is both advanced and closed")
    return value


def plan_handover(
    freezes: Iterable[FreezeEntry], *, committee: Committee, decision: Decision, lanes: HandoverLanes
) -> Handover | None:
    """Return the handover that the leader may propose now.

    Every usable freeze is listed, since more freezes give a Byzantine one less weight. The leader should wait briefly for
    freezes, acks and evidence in flight.

    Args:
      freezes: verified, one per voter.
      committee: the committee of the ending epoch.
      decision: the locally final decision.
      lanes: lane state as of the proposal's parent.

    Returns:
      None while the blocks of too many freezes are missing, or more lanes are pending than a handover can list.
    """
    named = [
        entry
        for entry in sorted(freezes, key=lambda entry: entry.freeze.voter)
        if entry.freeze.decided_height == decision.height and all(_is_settled(head, lanes) for head in entry.freeze.heads)
    ]
    if len(named) < committee.quorum_size:
        return None
    cut, closed = [], []
    for lane, heads in _open_heads(named, lanes).items():
        head = _supported(heads, _support_min(committee, named), lanes)
        if lanes.is_forked(lane):
            closed.append(max(head or _nothing(lane), lanes.certified(lane), lanes.covered(lane), key=lambda head: head.seq))
        elif head is None:
            # We have two branches but no evidence yet. It will arrive shortly.
            return None
        elif head.seq > 0:
            cut.append(head)
    if len(cut) + len(closed) > HANDOVER_HEAD_COUNT_MAX:
        return None
    return Handover(
        freezes=tuple(entry.hash for entry in named),
        cut=tuple(cut),
        closed=tuple(closed),
        next=committee_of_seats(committee.epoch + 1, decision.seats),
    )


def check_handover(
    handover: Handover,
    *,
    committee: Committee,
    decision: Decision | None,
    freezes: Mapping[bytes, FreezeEntry],
    lanes: HandoverLanes,
) -> Verdict:
    """Decide whether a voter may notarise a handover.

    Args:
      handover: from `parse_handover`.
      committee: the committee of the ending epoch.
      decision: the locally final decision, if any.
      freezes: verified freezes by hash, including all that we have of those listed.
      lanes: lane state as of the proposal's parent.
    """
    if decision is None:
        return Verdict.WAIT
    if (
        handover.next != committee_of_seats(committee.epoch + 1, decision.seats)
        or len(handover.freezes) < committee.quorum_size
    ):
        return Verdict.REFUSE
    named = [freezes[hash_] for hash_ in handover.freezes if hash_ in freezes]
    if any(entry.freeze.decided_height != decision.height for entry in named):
        return Verdict.REFUSE
    if any(after.freeze.voter <= before.freeze.voter for before, after in pairwise(named)):
        return Verdict.REFUSE
    if len(named) < len(handover.freezes):
        return Verdict.WAIT
    return _check_lanes(handover, named, _support_min(committee, named), lanes)


def _check_lanes(handover: Handover, named: Sequence[FreezeEntry], support_min: int, lanes: HandoverLanes) -> Verdict:
    heads_of = _open_heads(named, lanes)
    closed = {head.lane: head for head in handover.closed}
    cut = {head.lane: head for head in handover.cut}
    if not (closed.keys() | cut.keys()) <= heads_of.keys():
        return Verdict.REFUSE
    verdict = Verdict.ACCEPT
    for lane, heads in heads_of.items():
        expected = _supported(heads, support_min, lanes)
        if lane in closed:
            one = _check_closed(closed[lane], expected, lanes)
        elif any(lanes.is_above(head, lanes.covered(lane)) is None for head in heads):
            one = Verdict.WAIT
        else:
            is_right = expected is not None and cut.get(lane, _nothing(lane)) == expected
            one = Verdict.ACCEPT if is_right else Verdict.REFUSE
        if one is Verdict.REFUSE:
            return one
        verdict = Verdict.WAIT if one is Verdict.WAIT else verdict
    return verdict


def _check_closed(head: Head, supported: Head | None, lanes: HandoverLanes) -> Verdict:
    if head.seq < max(lanes.certified(head.lane).seq, lanes.covered(head.lane).seq):
        return Verdict.REFUSE
    if not lanes.is_forked(head.lane):
        return Verdict.WAIT
    # A head that is already covered, or empty, needs no certificate.
    is_known = head in (supported, lanes.covered(head.lane)) or lanes.is_certified(head)
    return Verdict.ACCEPT if is_known else Verdict.WAIT


def _support_min(committee: Committee, named: Sequence[FreezeEntry]) -> int:
    """Return how many listed freezes must be at or above any certified block: q + |S| - n - f."""
    return committee.quorum_size + len(named) - len(committee.voters) - committee.fault_count_max


def _open_heads(named: Sequence[FreezeEntry], lanes: HandoverLanes) -> dict[bytes, list[Head]]:
    """Return the freezes' heads beyond the parent's cut, for open lanes, sorted by lane."""
    heads_of: dict[bytes, list[Head]] = {}
    for entry in named:
        for head in entry.freeze.heads:
            if not lanes.is_closed(head.lane) and head.seq > lanes.covered(head.lane).seq:
                heads_of.setdefault(head.lane, []).append(head)
    return dict(sorted(heads_of.items()))


def _is_settled(head: Head, lanes: HandoverLanes) -> bool:
    """Whether we know enough about this head to plan its lane."""
    covered = lanes.covered(head.lane)
    if head.seq <= covered.seq or lanes.is_closed(head.lane) or lanes.is_forked(head.lane):
        return True
    return lanes.is_above(head, covered) is not None


def _supported(heads: Sequence[Head], support_min: int, lanes: HandoverLanes) -> Head | None:
    """Return the highest block at or below `support_min` of these heads; seq 0 if there is none.

    None if the heads lie on different branches, or we have not accepted one of them.
    """
    ordered = sorted(heads, key=lambda head: head.seq, reverse=True)
    lane = ordered[0].lane
    if any(not lanes.is_above(ordered[0], head) for head in (*ordered, lanes.covered(lane))):
        return None
    return ordered[support_min - 1] if support_min <= len(ordered) else _nothing(lane)


def _is_committee(voters: Sequence[bytes]) -> bool:
    return (
        len(voters) in range(1, VOTER_COUNT_MAX + 1)
        and len(set(voters)) == len(voters)
        and all(len(key) == PUBLIC_KEY_SIZE_BYTES for key in voters)
    )


def _check_heads(what: str, heads: Sequence[Head], *, count_max: int, is_close: bool = False) -> None:
    if len(heads) > count_max:
        raise DecodeError(f"{what}: {len(heads)} lanes, the limit is {count_max}")
    for head in heads:
        if not (is_close and head.seq == 0 and head.hash == NO_HASH and len(head.lane) == LANE_ID_SIZE_BYTES):
            check_head(head.lane, head.seq, head.hash)
    if any(after.lane <= before.lane for before, after in pairwise(heads)):
        raise DecodeError(f"{what}: lanes are not ascending")


def _nothing(lane: bytes) -> Head:
    return Head(lane, 0, NO_HASH)
