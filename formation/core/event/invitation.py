"""Events for invitations, and the statements that they carry signatures of (see docs/reference/clusters.md).

An invitation is a fresh Ed25519 key. Only its public half is ever written to the log.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from formation.core.codec import Context, encode, signed_bytes
from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer
from formation.core.event.state import PublicKey
from formation.core.ids import NetworkId
from formation.core.intent import TimeMs
from formation.core.model.peer_address import DirectAddress

# Long enough to ship a machine, and short enough that a forgotten token stops working.
LIFETIME_MAX_MS = 30 * 24 * 3600 * 1000


class InvitationEvent(Event, frozen=True, kw_only=True):
    """Base class of events on invitations."""

    topic: ClassVar[Topic] = Topic.COMMITTEE
    record: ClassVar[RecordKind] = RecordKind.COMMITTEE
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.VOTER
    since: ClassVar[str] = "0.2.0"


class InvitationIssued(InvitationEvent, frozen=True, kw_only=True):
    """A voter issues an invitation, which admits one node. Object id: the invitation's public key in hex."""

    verb = "invitation.issued"

    expires_ms: TimeMs
    """In consensus time."""
    is_voter: bool
    """The node is invited to become a voter."""
    account: Annotated[str, msgspec.Meta(max_length=128)]
    """The account that asked for the invitation; empty: none."""
    signature: Annotated[bytes, msgspec.Meta(max_length=64)]
    """The account's signature of the invitation and its issuer; empty without an account."""
    dial: DirectAddress | msgspec.UnsetType = msgspec.UNSET
    """Where the members connect to the invited machine, which cannot connect to them. Since 0.3.0."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.dial,)


class InvitationRevoked(InvitationEvent, frozen=True, kw_only=True):
    """A voter revokes an unused invitation. Object id: the invitation's public key in hex."""

    verb = "invitation.revoked"


class InvitationRedeemed(InvitationEvent, frozen=True, kw_only=True):
    """A node joins with an invitation, and is admitted in the issuer's name. Object id: the NodeId.

    Any member may submit it, because every node verifies the signature.
    """

    verb, writer = "invitation.redeemed", Writer.NODE

    invitation: PublicKey
    name: Annotated[str, msgspec.Meta(max_length=63)]
    """The new node's name."""
    signature: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
    """The invitation key's signature of the node's id and name."""


def issue_statement(network_id: NetworkId, *, invitation: bytes, issuer: str, expires_ms: int, is_voter: bool) -> bytes:
    """Return what an account signs to ask the voter `issuer` for an invitation."""
    return _statement(network_id, ["issue", invitation, issuer, expires_ms, is_voter])


def revoke_statement(network_id: NetworkId, *, invitation: bytes) -> bytes:
    """Return what an account signs to ask a voter to revoke an invitation."""
    return _statement(network_id, ["revoke", invitation])


def redeem_statement(network_id: NetworkId, *, node_id: str, name: str) -> bytes:
    """Return what an invitation's key signs to admit a node. It names the node, so a copy is of no use to another."""
    return _statement(network_id, ["redeem", node_id, name])


def _statement(network_id: NetworkId, fields: list[object]) -> bytes:
    return signed_bytes(Context.INVITATION, network_id=network_id, payload=encode(fields))
