"""Invitations, and the members that joined with one. Part of the final state. Pure.

Rules, applied in final order:

1. A voter issues an invitation. If it names an account, that account's current key must have signed the request.
2. The first valid redemption admits its node in the issuer's name, and uses the invitation up. A void one changes nothing.
3. An invitation ends when it expires or its issuer stops voting. Any voter may revoke it, because its issuer may be down when
   the token leaks. A Byzantine voter can thus obstruct invitations, but not `node.admitted`.
4. Used and revoked invitations are kept at least until they expire, so an account's request cannot be issued a second time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import astuple, dataclass, replace
from enum import StrEnum
from typing import Any

from formation.core.codec import Verify
from formation.core.errors import UsageError
from formation.core.event import RecordKind
from formation.core.event.invitation import (
    LIFETIME_MAX_MS,
    InvitationEvent,
    InvitationIssued,
    InvitationRedeemed,
    issue_statement,
    redeem_statement,
)
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES, NetworkId, NodeId, check_label, node_id_of, public_key_of_node
from formation.core.intent import FUTURE_MS_MAX
from formation.state.consensus.membership import CommitteeState
from formation.state.log.block import ValidatedOp
from formation.state.machine.accounts import Accounts
from formation.state.machine.object_table import ObjectTable
from formation.state.machine.writers import Writers

# Invitations per voter, in any status: enough to set up a whole cell at once, and about 128 KiB of state.
ISSUED_COUNT_MAX = 512
# An invitation stays listed for this long after its expiry, unless its issuer needs the space.
KEPT_MS = 24 * 3600 * 1000
_ISSUED, _MEMBER = "issued/", "member/"


class Status(StrEnum):
    """Whether an invitation can be redeemed, or why not."""

    OPEN = "open"
    USED = "used"
    REVOKED = "revoked"
    EXPIRED = "expired"
    ORPHANED = "orphaned"
    """Its issuer no longer votes."""


@dataclass(frozen=True, slots=True)
class Invitation:
    """An invitation's record."""

    key: bytes
    """32-byte public key."""
    issuer: NodeId
    account: str
    """The account that asked for it, proven by its signature; empty if none did."""
    is_voter: bool
    expires_ms: int
    is_revoked: bool = False
    node_id: str = ""
    """The node that redeemed it; empty until then."""
    name: str = ""
    """The name under which that node joined."""
    redeemed_ms: int = 0
    """Spine time of the redemption."""
    dial: str = ""
    """The multiaddr at which the members connect to the invited machine; empty if it connects to them."""


@dataclass(eq=False)
class Invitations:
    """Final-state section with ids `issued/KEY` (hex) and `member/NODE_ID`. Methods return a void reason, or ""."""

    name = "invitation"

    objects: ObjectTable
    writers: Writers
    committee: CommitteeState
    accounts: Accounts
    network_id: NetworkId
    verify: Verify

    def __post_init__(self) -> None:
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.issued: dict[str, Invitation] = {}
        """The invitations are keyed by their public key in hex."""
        self.members: dict[str, Invitation] = {}
        """Admitted node → the invitation with which it joined."""

    def status(self, invitation: Invitation, now_ms: int) -> Status:
        """Return an invitation's status at this time."""
        if invitation.node_id:
            return Status.USED
        if invitation.is_revoked:
            return Status.REVOKED
        # One that was issued while the clock was ahead must not stay open for longer than any other can.
        if not 0 < invitation.expires_ms - now_ms <= LIFETIME_MAX_MS + FUTURE_MS_MAX:
            return Status.EXPIRED
        return Status.OPEN if self.writers.may_vote(public_key_of_node(invitation.issuer)) else Status.ORPHANED

    def holder_of_name(self, name: str, *, other_than: str) -> str:
        """Return the id of another member that has this name, or that joined under it and has not started yet; else ""."""
        holders: set[str] = {node_id_of(seat.public_key) for seat in self.committee.seats if seat.name == name}
        holders |= {node_id for node_id, joined in self.members.items() if self._name_of(node_id, joined.name) == name}
        for node_id in self.objects.cells[RecordKind.NODE.value]:
            if self._name_of(node_id, "") == name and self.writers.may_hold(node_id):
                holders.add(node_id)
        return min(holders - {other_than}, default="")

    def _name_of(self, node_id: str, default: str) -> str:
        cell = self.objects.find(RecordKind.NODE.value, node_id)
        own = None if cell is None else cell.fields.get("")
        return default if own is None else str(own.read()["name"])

    def apply(self, op: ValidatedOp, event: InvitationEvent, now_ms: int, *, is_upgraded: Callable[[], bool]) -> str:
        """Apply an invitation event at spine time `now_ms`."""
        if isinstance(event, InvitationIssued):
            return self._issue(op, event, now_ms) if is_upgraded() else f"not all members run version {event.since}"
        if isinstance(event, InvitationRedeemed):
            return self.void_redemption(event, op.object_id, now_ms) or self._redeem(event, op.object_id, now_ms)
        return self._revoke(op.object_id)

    def _issue(self, op: ValidatedOp, event: InvitationIssued, now_ms: int) -> str:
        try:
            key = bytes.fromhex(op.object_id)
        except ValueError:
            key = b""
        if len(key) != PUBLIC_KEY_SIZE_BYTES or key.hex() != op.object_id:
            return "the object id of an invitation must be its public key in hex"
        if op.object_id in self.issued:
            return "the invitation already exists"
        if event.expires_ms > now_ms + LIFETIME_MAX_MS + FUTURE_MS_MAX:
            return "the invitation expires too late"
        statement = issue_statement(
            self.network_id, invitation=key, issuer=op.node_id, expires_ms=event.expires_ms, is_voter=event.is_voter
        )
        if event.account and not self.is_signed_by(event.account, statement, event.signature):
            return "the account's current key did not sign the request"
        own = [each for each in self.issued.values() if each.issuer == op.node_id]
        if len(own) >= ISSUED_COUNT_MAX:
            oldest = min(own, key=lambda each: (each.expires_ms, each.key))
            if oldest.expires_ms > now_ms:
                return f"this voter has reached the limit of {ISSUED_COUNT_MAX} unexpired invitations"
            self._drop(oldest)
        dial = event.dial if isinstance(event.dial, str) else ""
        self._put(Invitation(key, NodeId(op.node_id), event.account, event.is_voter, event.expires_ms, dial=dial))
        return ""

    def is_signed_by(self, account: str, statement: bytes, signature: bytes) -> bool:
        """Whether the account's current key made this signature."""
        key = self.accounts.key_in_force(account)
        return bool(key) and self.verify(key, statement, signature)

    def _revoke(self, identity: str) -> str:
        invitation = self.issued.get(identity)
        if invitation is None:
            return "no such invitation"
        if invitation.node_id:
            return "the invitation is used"
        self._put(replace(invitation, is_revoked=True))
        return ""

    def void_redemption(self, event: InvitationRedeemed, node_id: str, now_ms: int) -> str:
        """Return why a redemption would be void at this time, or ""."""
        invitation = self.issued.get(event.invitation.hex())
        if invitation is None:
            return "no such invitation"
        if (status := self.status(invitation, now_ms)) is not Status.OPEN:
            return f"the invitation is {status}"
        try:
            key = public_key_of_node(node_id)
            check_label(event.name, what="a node's name")
        except UsageError as exc:
            return exc.message
        statement = redeem_statement(self.network_id, node_id=node_id, name=event.name)
        if not self.verify(event.invitation, statement, event.signature):
            return "the invitation's key did not sign the redemption"
        if self.holder_of_name(event.name, other_than=node_id):
            return "another member has this name"
        # Otherwise any invitation's holder could replace the record of an existing member.
        return "the node is already a member" if self.writers.is_member(key) else self.writers.void_admission(key)

    def _redeem(self, event: InvitationRedeemed, node_id: str, now_ms: int) -> str:
        used = replace(self.issued[event.invitation.hex()], node_id=node_id, name=event.name, redeemed_ms=now_ms)
        self._put(used)
        self.members[node_id] = used
        self.dirty.add(_MEMBER + node_id)
        return self.writers.admit_key(public_key_of_node(node_id), host=used.issuer)

    def forget_member(self, node_id: str) -> None:
        """Drop the record of a node that is no longer admitted."""
        if node_id in self.members and public_key_of_node(node_id) not in self.writers.admitted:
            del self.members[node_id]
            self.dirty.add(_MEMBER + node_id)

    def sweep(self, now_ms: int) -> None:
        """Drop the invitations that expired long ago. All replicas do this at the same heights."""
        for invitation in [each for each in self.issued.values() if each.expires_ms + KEPT_MS <= now_ms]:
            self._drop(invitation)

    def _put(self, invitation: Invitation) -> None:
        self.issued[invitation.key.hex()] = invitation
        self.dirty.add(_ISSUED + invitation.key.hex())

    def _drop(self, invitation: Invitation) -> None:
        del self.issued[invitation.key.hex()]
        self.dirty.add(_ISSUED + invitation.key.hex())

    def dump(self, identity: str) -> list[Any] | None:
        """Return the fields of an `Invitation` in order; None if the item does not exist."""
        invitation = self._table(identity).get(identity.partition("/")[2])
        if invitation is None:
            return None
        # Without the last field, the item is the same as in version 0.2.0.
        return list(astuple(invitation)[: None if invitation.dial else -1])

    def load(self, identity: str, value: list[Any]) -> None:
        """Load a value produced by `dump`."""
        self._table(identity)[identity.partition("/")[2]] = Invitation(*value)

    def _table(self, identity: str) -> dict[str, Invitation]:
        return self.members if identity.startswith(_MEMBER) else self.issued
