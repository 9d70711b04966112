"""The voters' approvals of committee changes. Part of the final state. Pure.

An approval decides nothing: the committee changes only when a quorum of voters has written the same `committee.proposed`. A
voter has one such proposal, and only for the next epoch. Approvals are the durable record from which each voter derives its
proposals (`formation.node.features.cluster.proposer`), so that several changes can wait at once, across epochs and restarts.

1. A voter has at most one approval per change. A withdrawal replaces it and stays, so that an older signed motion or an
   invitation does not bring the approval back.
2. An approval expires LIFETIME_MS after the decision that it records.
3. When a change of a node's seat is decided, all approvals that name it end, and motions from before that height are void.

| item | value |
|---|---|
| `approval/NODE_ID/CHANGE_ID` | [motion, time of the decision, an account's intent, height since which it has these seats] |
| `changed/NODE_ID` | [height, time] of the last change of the node's seat, while motions from before it could be alive |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from formation.core.codec import decode, encode
from formation.core.event.state import Seat
from formation.core.event.voters import APPROVAL_OBJECT_ID, MOTION_SIZE_MAX_BYTES, Motion, VoterApproved
from formation.core.ids import node_id_of, public_key_of_node
from formation.core.intent import FUTURE_MS_MAX
from formation.core.quorum import byzantine_count_max
from formation.state.consensus.membership import CommitteeState, check_seats
from formation.state.log.block import ValidatedOp
from formation.state.machine.writers import BANNED_VOID, Writers

# Long enough for operators who look at their machines once a week.
LIFETIME_MS = 7 * 24 * 3600 * 1000
# Per voter, including withdrawn ones: twice the largest committee, and at most 1 MiB.
APPROVAL_COUNT_MAX = 64
# Each takes a decision by a quorum, and is kept for a week.
CHANGED_COUNT_MAX = 1024
_APPROVAL, _CHANGED = "approval/", "changed/"
_NAME_LENGTH_MAX = 63
_SUFFIX_LENGTH = 8


class Approval(NamedTuple):
    """One voter's current decision on one change."""

    motion: Motion
    at_ms: int
    intent: bytes
    since_height: int

    def is_alive(self, now_ms: int) -> bool:
        """Whether the approval, or its withdrawal, has not expired."""
        return now_ms < self.at_ms + LIFETIME_MS


class SeatChange(NamedTuple):
    """When a node last gained, lost or changed its seat."""

    height: int
    time_ms: int


def seats_after(seats: Sequence[Seat], motion: Motion) -> tuple[Seat, ...]:
    """Return the seats that a motion leads to, in the next committee's order. The result may be invalid; see `check_motion`.

    Node names are not unique, so a new seat whose name is taken gets the end of its node id as a suffix.
    """
    after = [seat for seat in seats if seat.public_key not in motion.remove]
    for seat in sorted(motion.add, key=lambda seat: seat.public_key):
        name = seat.name
        if any(other.name == name for other in after):
            suffix = node_id_of(seat.public_key)[-_SUFFIX_LENGTH:].lower()
            name = f"{name[: _NAME_LENGTH_MAX - _SUFFIX_LENGTH - 1]}-{suffix}"
        after.append(Seat(name, seat.public_key, seat.addresses))
    order = {seat.public_key: index for index, seat in enumerate(seats)}
    return tuple(sorted(after, key=lambda seat: (order.get(seat.public_key, len(order)), seat.public_key)))


def check_motion(seats: Sequence[Seat], motion: Motion) -> str:
    """Return why a motion cannot be applied to these seats, or "" if it can."""
    if not {seat.public_key for seat in seats}.issuperset(motion.remove):
        return "a node to remove is not a voter"
    after = seats_after(seats, motion)
    return "no change" if after == tuple(seats) else check_seats(after)


class Approvals:
    """Final-state section with the approvals. Methods return a void reason, or ""."""

    name = "approval"

    def __init__(self, committee: CommitteeState, writers: Writers) -> None:
        self._committee, self._writers = committee, writers
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.held: dict[tuple[str, str], Approval] = {}
        """The approvals are keyed by (voter, change id). Expired ones stay until the next sweep."""
        self.changed: dict[str, SeatChange] = {}
        """Maps a node's id to the latest change of its seat."""

    def approve(
        self, op: ValidatedOp, event: VoterApproved, *, height: int, now_ms: int, is_upgraded: Callable[[], bool]
    ) -> str:
        """Apply `voter.approved`."""
        if op.object_id != APPROVAL_OBJECT_ID:
            return f"the object id of an approval must be {APPROVAL_OBJECT_ID!r}"
        if not is_upgraded():
            return f"not all members run version {event.since}"
        motion = event.motion
        if not now_ms - LIFETIME_MS < event.at_ms <= now_ms + FUTURE_MS_MAX or motion.height > height:
            return "the approval has expired, or is dated in the future"
        if void := self.check(motion):
            return void
        self.sweep(now_ms)
        key = (op.node_id, motion.change_id)
        known = self.held.get(key)
        if known is None and sum(voter == op.node_id for voter, _ in self.held) >= APPROVAL_COUNT_MAX:
            return f"the voter has reached the limit of {APPROVAL_COUNT_MAX} open approvals"
        is_renewed = known is not None and known.motion.add == motion.add and not known.motion.is_withdrawn
        self._put(key, Approval(motion, event.at_ms, event.intent, known.since_height if known and is_renewed else height))
        return ""

    def check(self, motion: Motion) -> str:
        """Return why a motion is void in the current state, whoever makes it."""
        if len(encode(motion)) > MOTION_SIZE_MAX_BYTES:
            return "the change is too large"
        changes = (self.changed.get(node_id_of(key)) for key in motion.public_keys)
        if any(change is not None and change.height > motion.height for change in changes):
            return "the seat has changed since the decision was made"
        if not motion.is_withdrawn and any(self._writers.is_banned(seat.public_key) for seat in motion.add):
            return BANNED_VOID
        decision = self._committee.decision
        return check_motion(self._committee.seats, motion) or ("" if decision is None else check_motion(decision.seats, motion))

    def settle(self, *, height: int, now_ms: int) -> tuple[list[bytes], dict[str, bytes]]:
        """End the approvals that the change decided at this height has settled.

        Returns:
          The leaving voters to dismiss, and the voters that asked for that, each with its approval's intent.
        """
        assert self._committee.decision is not None
        before, after = self._committee.seats, self._committee.decision.seats
        staying = {seat.public_key for seat in after}
        changed = {seat.public_key for seat in set(before) ^ set(after)}
        ended = {key: held.motion for key, held in self.held.items() if held.motion.public_keys & changed}
        dismissers = {
            voter: self.held[voter, change_id].intent
            for (voter, change_id), motion in ended.items()
            if motion.public_keys == changed and motion.is_dismissal and not motion.is_withdrawn
        }
        # A cluster that never wrote an approval must keep the state root that version 0.1.0 computes.
        for node_id in sorted(map(node_id_of, changed)) if self.held else ():
            self._note_change(node_id, SeatChange(height, now_ms))
        for key in [key for key in self.held if key in ended or public_key_of_node(key[0]) not in staying]:
            self._put(key, None)
        # A dismissal stops the node's VMs, so it needs a correct voter's approval, or the node's own.
        is_approved = len(dismissers) > byzantine_count_max(len(before))
        return [key for key in sorted(changed - staying) if is_approved or node_id_of(key) in dismissers], dismissers

    def withdraw_additions(self, public_key: bytes) -> None:
        """Withdraw all approvals that would make a node a voter, because its membership has ended."""
        for key, held in list(self.held.items()):
            if any(seat.public_key == public_key for seat in held.motion.add):
                self._put(key, held._replace(motion=msgspec.structs.replace(held.motion, is_withdrawn=True), intent=b""))

    def sweep(self, now_ms: int) -> None:
        """Drop what has expired. Called at every checkpoint and approval."""
        for key in [key for key, held in self.held.items() if not held.is_alive(now_ms)]:
            self._put(key, None)
        for node_id in [each for each, at in self.changed.items() if at.time_ms + LIFETIME_MS + FUTURE_MS_MAX < now_ms]:
            self._note_change(node_id, None)

    def rewind(self, now_ms: int) -> None:
        """Keep changes of seats from outdating new approvals after spine time has stepped back."""
        for node_id, change in list(self.changed.items()):
            self._note_change(node_id, change._replace(time_ms=min(change.time_ms, now_ms)))

    def _put(self, key: tuple[str, str], held: Approval | None) -> None:
        if held is None:
            del self.held[key]
        else:
            self.held[key] = held
        self.dirty.add(_APPROVAL + "/".join(key))

    def _note_change(self, node_id: str, change: SeatChange | None) -> None:
        self.dirty.add(_CHANGED + node_id)
        if change is None:
            del self.changed[node_id]
            return
        self.changed[node_id] = change
        if len(self.changed) > CHANGED_COUNT_MAX:
            self._note_change(min(self.changed, key=lambda each: (self.changed[each], each)), None)

    def dump(self, identity: str) -> list[Any] | None:
        """Return an item's value; None if it does not exist."""
        if identity.startswith(_CHANGED):
            change = self.changed.get(identity.removeprefix(_CHANGED))
            return None if change is None else list(change)
        _, voter, change_id = identity.split("/")
        held = self.held.get((voter, change_id))
        return None if held is None else [encode(held.motion), held.at_ms, held.intent, held.since_height]

    def load(self, identity: str, value: list[Any]) -> None:
        """Load a value produced by `dump`."""
        if identity.startswith(_CHANGED):
            self.changed[identity.removeprefix(_CHANGED)] = SeatChange(*value)
            return
        _, voter, change_id = identity.split("/")
        self.held[voter, change_id] = Approval(decode(value[0], Motion), *value[1:])
