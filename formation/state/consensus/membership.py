"""Committee changes: proposed by voters, decided in final order, and carried out by a freeze and a handover.

1. Operators propose the next committee at each voter (`CommitteeProposed`). Once a quorum proposes the same one, it is
   *decided* (`CommitteeState`). One change runs at a time, to any size.
2. A voter that sees the decision final *freezes*: it never signs another ack in this epoch. Its `Freeze` lists its highest
   acknowledged, non-final head of each lane. It keeps voting on the spine.
3. The leader proposes a quorum of freezes, by hash, and the *handover cut* derived from them (`plan_handover`). Voters
   check the derivation (`check_handover`). This is the epoch's last height.
4. The next committee continues from that cut. Blocks above it must be acknowledged again.

Steps 2 and 3 are in `handover`. `links` proves the resulting chain of committees to other nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from formation.core.errors import UsageError
from formation.core.event import CommitteeProposed
from formation.core.event.state import Seat
from formation.core.ids import check_label
from formation.core.manifest import VOTER_COUNT_MAX
from formation.state.log.committee import Committee

_CURRENT = "current"
_VOTER = "voter/"


@dataclass(frozen=True, slots=True)
class Decision:
    """A committee change that is decided but not yet carried out."""

    height: int
    seats: tuple[Seat, ...]
    """The seats are listed in the order of the next committee."""


class CommitteeState:
    """Final-state section with the committee and any change in progress. Ids are `current` and `voter/KEY` (hex)."""

    __slots__ = ("_proposed", "committee", "decision", "dirty", "seats")

    name = "committee"

    def __init__(self, seats: Sequence[Seat]) -> None:
        """Start with the founders' seats."""
        self.seats = tuple(seats)
        self.committee = committee_of_seats(0, self.seats)
        self.decision: Decision | None = None
        """Set from the deciding height until `hand_over`."""
        self._proposed: dict[bytes, tuple[Seat, ...]] = {}
        self.dirty: set[str] = {_CURRENT}
        """Ids changed since the caller last cleared this set."""

    def proposed(self) -> Mapping[bytes, tuple[Seat, ...]]:
        """Return voter key → proposed seats, for showing progress towards a quorum."""
        return self._proposed

    def current_and_next(self) -> tuple[Committee, ...]:
        """Return the committee and, once a change is decided, its successor, which may already be in office elsewhere."""
        if self.decision is None:
            return (self.committee,)
        return self.committee, committee_of_seats(self.committee.epoch + 1, self.decision.seats)

    def is_indispensable(self, key: bytes) -> bool:
        """Whether no height can become final without this voter.

        Such a voter always learns of a decision, because the handover needs its freeze. It may miss the handover itself.
        """
        return all(key in each.index_of and not each.offline_count_max for each in self.current_and_next())

    def apply(self, voter_key: bytes, event: CommitteeProposed, object_id: str, *, height: int) -> str:
        """Apply a voter's proposal for the next epoch, replacing its earlier one. Return a void reason, or "".

        Proposing the current seats withdraws the earlier proposal. The order in the event is ignored: remaining seats keep
        their order, and new ones follow, sorted by key.
        """
        epoch = self.committee.epoch
        if voter_key not in self.committee.index_of:
            return f"not a voter of epoch {epoch}"
        if self.decision is not None:
            return f"epoch {epoch + 1} was decided at height {self.decision.height}"
        if object_id != f"epoch/{epoch + 1}":
            return f"the next epoch is {epoch + 1}"
        seats = self._in_order(event.voters)
        reason = check_seats(seats)
        if reason:
            return reason
        if seats == self.seats and voter_key not in self._proposed:
            return "no change"
        self.dirty.add(_VOTER + voter_key.hex())
        if seats == self.seats:
            del self._proposed[voter_key]
            return ""
        self._proposed[voter_key] = seats
        if sum(other == seats for other in self._proposed.values()) >= self.committee.quorum_size:
            self.decision = Decision(height, seats)
            self._forget_proposed()
        return ""

    def hand_over(self) -> None:
        """Start the next epoch, once the handover is final."""
        assert self.decision is not None
        self.seats = self.decision.seats
        self.committee = committee_of_seats(self.committee.epoch + 1, self.seats)
        self.decision = None
        self.dirty.add(_CURRENT)

    def ids(self) -> Iterable[str]:
        """Return `current` and the ids of voters with a pending proposal."""
        return [_CURRENT, *(_VOTER + key.hex() for key in self._proposed)]

    def dump(self, identity: str) -> list[Any] | None:
        """Return [epoch, seats, [] or the decision's [height, seats]] for `current`; [seats] or None for a voter."""
        if identity == _CURRENT:
            decision = self.decision
            decided = [] if decision is None else [decision.height, dump_seats(decision.seats)]
            return [self.committee.epoch, dump_seats(self.seats), decided]
        seats = self._proposed.get(bytes.fromhex(identity.removeprefix(_VOTER)))
        return None if seats is None else [dump_seats(seats)]

    def load(self, identity: str, value: list[Any]) -> None:
        """Load a value produced by `dump`."""
        self.dirty.add(identity)
        if identity != _CURRENT:
            self._proposed[bytes.fromhex(identity.removeprefix(_VOTER))] = load_seats(value[0])
            return
        epoch, seats, decided = value
        self.seats = load_seats(seats)
        self.committee = committee_of_seats(epoch, self.seats)
        self.decision = Decision(decided[0], load_seats(decided[1])) if decided else None

    def _in_order(self, seats: Sequence[Seat]) -> tuple[Seat, ...]:
        place = self.committee.index_of
        return tuple(sorted(seats, key=lambda seat: (place.get(seat.public_key, len(place)), seat.public_key)))

    def _forget_proposed(self) -> None:
        self.dirty.update(_VOTER + key.hex() for key in self._proposed)
        self.dirty.add(_CURRENT)
        self._proposed = {}


def check_seats(seats: Sequence[Seat]) -> str:
    """Return why these seats cannot form a committee, or "" if they can."""
    if len(seats) not in range(1, VOTER_COUNT_MAX + 1):
        return f"a committee of {len(seats)} voters is invalid: it needs 1 to {VOTER_COUNT_MAX}"
    if len({seat.public_key for seat in seats}) != len(seats) or len({seat.name for seat in seats}) != len(seats):
        return "a voter's key or name occurs twice"
    for seat in seats:
        try:
            check_label(seat.name, what="voter name")
        except UsageError as exc:
            return exc.message
        if not all(a.startswith("/") and a.isascii() and a.isprintable() and " " not in a for a in seat.addresses):
            return f"voter {seat.name}: addresses must be multiaddrs"
    return ""


def committee_of_seats(epoch: int, seats: Sequence[Seat]) -> Committee:
    """Return the committee that these seats form in an epoch."""
    return Committee(epoch, tuple(seat.public_key for seat in seats))


def dump_seats(seats: Iterable[Seat]) -> list[list[Any]]:
    """Return seats as plain values."""
    return [[seat.name, seat.public_key, list(seat.addresses)] for seat in seats]


def load_seats(value: Iterable[list[Any]]) -> tuple[Seat, ...]:
    """Load a value produced by `dump_seats`."""
    return tuple(Seat(name, key, tuple(addresses)) for name, key, addresses in value)
