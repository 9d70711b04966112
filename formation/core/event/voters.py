"""Events with which operators approve changes of the committee, a node leaves, and the feature level rises."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.codec import encode, sha256
from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer
from formation.core.event.state import PublicKey, Seat
from formation.core.intent import TimeMs

APPROVAL_OBJECT_ID = "voters"
LEVEL_OBJECT_ID = "level"
MOTION_VERB = "voter.motion"
"""The verb of the intent with which an account signs a `Motion`. It is not an event, so it cannot be submitted on its own."""
# Ten new voters with two addresses each take 2 KiB.
MOTION_SIZE_MAX_BYTES = 8 * 1024


class Motion(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An operator's decision on one change of the committee."""

    add: Annotated[tuple[Seat, ...], msgspec.Meta(max_length=31)]
    remove: Annotated[tuple[PublicKey, ...], msgspec.Meta(max_length=31)]
    is_dismissal: bool
    """The removed voters also stop being members."""
    is_forced: bool
    """Do not wait until the next committee is online and connected."""
    is_withdrawn: bool
    height: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    """The final height that the operator saw. A later change of one of the named seats voids the motion."""

    @property
    def change_id(self) -> str:
        """Identifies the change by its keys, so that operators who see different names or addresses still agree.

        The exception is a voter that keeps its key, where the new name or address is the change.
        """
        added = sorted(encode(seat) if seat.public_key in self.remove else seat.public_key for seat in self.add)
        return sha256(encode([added, sorted(self.remove)])).hex()

    @property
    def public_keys(self) -> frozenset[bytes]:
        """The keys of all nodes that the change adds or removes."""
        return frozenset((*(seat.public_key for seat in self.add), *self.remove))


class VoterApproved(Event, frozen=True, kw_only=True):
    """A voter approves a change of the committee, or withdraws its approval. Object id: `voters`."""

    verb, topic, record, op_class = "voter.approved", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer, since = Effect.ORDERED, Writer.VOTER, "0.2.0"

    motion: Motion
    at_ms: TimeMs
    """When the decision was made. The approval's lifetime starts then."""
    intent: Annotated[bytes, msgspec.Meta(max_length=MOTION_SIZE_MAX_BYTES + 1024)]
    """COSE bytes of an account's intent with the motion, for the other voters that the account administers; may be empty."""


class NodeLeft(Event, frozen=True, kw_only=True):
    """An admitted node that does not vote ends its own membership. Object id: the NodeId."""

    verb, topic, record, op_class = "node.left", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer, since = Effect.ORDERED, Writer.SELF, "0.2.0"


class LevelRaised(Event, frozen=True, kw_only=True):
    """A voter records the release that all members run as the cluster's feature level. Object id: `level`."""

    verb, topic, record, op_class = "level.raised", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer, since = Effect.ORDERED, Writer.VOTER, "0.3.0"

    level: Annotated[str, msgspec.Meta(max_length=32)]
    without: Annotated[tuple[PublicKey, ...], msgspec.Meta(max_length=31)]
    """Voters that are to be removed. Their versions, and those of the nodes that they admitted, do not count."""
