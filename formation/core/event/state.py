"""Events for key-value entries, claims, accounts, cells and the committee."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from formation.core.event.base import Dots, Effect, Event, OpClass, RecordKind, Topic, TtlMs, Writer
from formation.core.grants import Role

ActorId = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
"""An AccountId or a NodeId."""
PublicKey = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Seat(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A member of a committee."""

    name: Annotated[str, msgspec.Meta(max_length=63)]
    public_key: PublicKey
    addresses: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=256)], ...], msgspec.Meta(min_length=1, max_length=16)]
    """Multiaddrs without /p2p."""


ManifestBytes = Annotated[bytes, msgspec.Meta(min_length=1, max_length=24 * 1024)]
"""CBOR of a `SignedGenesis`. 31 voters with two addresses each take 10 KiB."""
Links = Annotated[tuple[Annotated[bytes, msgspec.Meta(max_length=48 * 1024)], ...], msgspec.Meta(max_length=16)]
"""CBOR of one `FinalChain` per committee change. A longer history is sent in several operations."""
ProofBytes = Annotated[bytes, msgspec.Meta(min_length=1, max_length=64 * 1024)]
"""One part of an account proof. The whole proof must fit in one operation."""
Servers = Annotated[tuple[Seat, ...], msgspec.Meta(max_length=31)]
"""Nodes to query about a cluster; empty: its founders. They need not be trusted, because responses carry proofs."""


# ── key-value entries ──


class ValueEvent(Event, frozen=True, kw_only=True):
    """Base class of events on an account's key-value store. Object id: `ACCOUNT_ID/KEY`."""

    topic: ClassVar[Topic] = Topic.VALUE
    record: ClassVar[RecordKind] = RecordKind.VALUE
    effect: ClassVar[Effect] = Effect.KEEP
    writer: ClassVar[Writer] = Writer.ACCOUNT
    is_delegable: ClassVar[bool] = True


class ValuePut(ValueEvent, frozen=True, kw_only=True):
    """Writes a value. The last write wins, and a concurrent removal does not remove it."""

    verb = "value.put"

    value: Annotated[bytes, msgspec.Meta(max_length=32 * 1024)]


class ValueRemoved(ValueEvent, frozen=True, kw_only=True):
    """Removes a value by cancelling the listed writes."""

    verb = "value.removed"

    seen: Dots


class ValueCounted(ValueEvent, frozen=True, kw_only=True):
    """Adds to the key's counter, a PN-counter with one sum per lane."""

    verb = "value.counted"

    delta: Annotated[int, msgspec.Meta(ge=-(1 << 40), le=1 << 40)]


# ── claims: exclusive ownership of a key ──


class ClaimEvent(Event, frozen=True, kw_only=True):
    """Base class of events on a claim. Object id: `SPACE/KEY`."""

    topic: ClassVar[Topic] = Topic.CLAIM
    record: ClassVar[RecordKind] = RecordKind.CLAIM
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.ANY
    is_delegable: ClassVar[bool] = True


class ClaimMade(ClaimEvent, frozen=True, kw_only=True):
    """The writer claims a key. The first claim in consensus order wins and gets a fence."""

    verb = "claim.made"

    ttl_ms: TtlMs
    """0: the claim never expires, if its space allows that."""
    note: Annotated[str, msgspec.Meta(max_length=1024)] = ""


class ClaimRenewed(ClaimEvent, frozen=True, kw_only=True):
    """The claim's owner renews a claim. The object id `SPACE/` renews all of the writer's claims in that space."""

    verb = "claim.renewed"


class ClaimReleased(ClaimEvent, frozen=True, kw_only=True):
    """The claim's owner releases a claim."""

    verb = "claim.released"


class ClaimTransferred(ClaimEvent, frozen=True, kw_only=True):
    """The claim's owner transfers a claim to another account or node, with a new fence."""

    verb = "claim.transferred"

    to: ActorId


# ── accounts: keys, roles, delegations ──


class AccountEvent(Event, frozen=True, kw_only=True):
    """Base class of ordered events on an account or an object that it owns."""

    topic: ClassVar[Topic] = Topic.ACCOUNT
    record: ClassVar[RecordKind] = RecordKind.ACCOUNT
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.ACCOUNT


class AccountKeyRotated(AccountEvent, frozen=True, kw_only=True):
    """An account replaces its signing key. The current key or the recovery key must sign. Object id: the account."""

    verb = "account.key_rotated"

    new_key: PublicKey


class AccountRecoverySet(AccountEvent, frozen=True, kw_only=True):
    """An account sets the recovery key that can replace a lost signing key; empty: none. Object id: the account."""

    verb = "account.recovery_set"

    recovery_key: Annotated[bytes, msgspec.Meta(max_length=32)]


class GrantGiven(AccountEvent, frozen=True, kw_only=True):
    """The owner grants another account a role on a VM, up to manager. Object id: the VM."""

    verb, role = "grant.given", Role.OWNER

    account: ActorId
    level: Annotated[int, msgspec.Meta(ge=int(Role.VIEWER), le=int(Role.MANAGER))]


class GrantRevoked(AccountEvent, frozen=True, kw_only=True):
    """The owner revokes an account's role on a VM. Object id: the VM."""

    verb, role = "grant.revoked", Role.OWNER

    account: ActorId


class OwnershipTransferred(AccountEvent, frozen=True, kw_only=True):
    """The owner offers a VM to another account, which accepts by sending the same event. Object id: the VM."""

    verb, role = "owner.transferred", Role.OWNER

    to: ActorId


class DelegationGiven(AccountEvent, frozen=True, kw_only=True):
    """An account lets a node write these verbs on its behalf until the delegation expires. Object id: the account."""

    verb = "delegation.given"

    node_id: ActorId
    verbs: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(min_length=1, max_length=32)]
    prefix: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """The delegation covers only object ids with this prefix."""
    expires_ms: Annotated[int, msgspec.Meta(ge=0, le=(1 << 48) - 1)]
    """In consensus time."""


class DelegationRevoked(AccountEvent, frozen=True, kw_only=True):
    """An account revokes a node's delegation. Object id: the account."""

    verb = "delegation.revoked"

    node_id: ActorId


class AccountImported(Event, frozen=True, kw_only=True):
    """A node imports an account's keys from the root cell, with a proof. Object id: the account.

    Any node may submit it, because every node verifies the proof.
    """

    verb, topic, record, op_class = "account.imported", Topic.ACCOUNT, RecordKind.ACCOUNT, OpClass.ORDERED
    effect, writer = Effect.ORDERED, Writer.NODE

    links: Links
    checkpoint: ProofBytes
    """CBOR of the FinalChain whose first proposal carries the root's newest checkpoint."""
    item: ProofBytes
    """CBOR of the ItemProof of the root's item `account/ACCOUNT_ID`."""


# ── cells ──


class CellEvent(Event, frozen=True, kw_only=True):
    """Base class of events that register a cell in the root cell. Object id: `cell/NAME`."""

    topic: ClassVar[Topic] = Topic.CLAIM
    record: ClassVar[RecordKind] = RecordKind.CELL
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.ACCOUNT


class CellRecorded(CellEvent, frozen=True, kw_only=True):
    """An account registers a cell under an unused name, or updates a cell record that it owns."""

    verb = "cell.recorded"

    manifest: ManifestBytes
    servers: Servers
    links: Links
    """The committee changes from the recorded committee, or the founders, to the current one."""


class CellRemoved(CellEvent, frozen=True, kw_only=True):
    """The owner removes a cell's record and releases its name."""

    verb = "cell.removed"


class RootNamed(Event, frozen=True, kw_only=True):
    """A voter votes for this cluster's root cell. It takes effect with a quorum of identical votes. Object id: `root`."""

    verb, topic, record, op_class = "root.named", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer = Effect.ORDERED, Writer.VOTER

    manifest: ManifestBytes
    servers: Servers
    links: Links
    """As in `CellRecorded`."""


# ── the committee ──


class CommitteeProposed(Event, frozen=True, kw_only=True):
    """A voter proposes a new committee. It takes effect with a quorum of identical proposals.

    Object id: `epoch/N`, where N is the epoch that the change would begin.
    """

    verb, topic, record, op_class = "committee.proposed", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer = Effect.ORDERED, Writer.VOTER

    voters: Annotated[tuple[Seat, ...], msgspec.Meta(min_length=1, max_length=31)]


class CheckpointWanted(Event, frozen=True, kw_only=True):
    """A voter requests an immediate checkpoint, for an export or for readers in other cells. Object id: `checkpoint`."""

    verb, topic, record, op_class = "checkpoint.wanted", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer = Effect.ORDERED, Writer.VOTER


class NodeAdmitted(Event, frozen=True, kw_only=True):
    """A voter admits a follower, which may then advertise itself, hold leases and run VMs. Object id: the NodeId."""

    verb, topic, record, op_class = "node.admitted", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer = Effect.ORDERED, Writer.VOTER


class NodeDismissed(Event, frozen=True, kw_only=True):
    """A voter dismisses an admitted node, whose blocks are then rejected. Object id: the NodeId."""

    verb, topic, record, op_class = "node.dismissed", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer = Effect.ORDERED, Writer.VOTER


# ── IPv4 addresses on the mesh ──


class Ipv4RangeProposed(Event, frozen=True, kw_only=True):
    """A voter votes for the mesh's IPv4 range. It takes effect with a quorum of identical votes. Object id: `ipv4-range`."""

    verb, topic, record, op_class = "ipv4.range_proposed", Topic.COMMITTEE, RecordKind.COMMITTEE, OpClass.ORDERED
    effect, writer, since = Effect.ORDERED, Writer.VOTER, "0.2.0"

    range: Annotated[str, msgspec.Meta(max_length=18)]
    """In CIDR notation."""


class Ipv4Configured(Event, frozen=True, kw_only=True):
    """The lease holder reports whether a guest that booted without its IPv4 address has it now. Object id: the VM."""

    verb, topic, record, op_class = "ipv4.configured", Topic.VM, RecordKind.VM, OpClass.ORDERED
    effect, writer, since = Effect.ORDERED, Writer.NODE, "0.2.0"

    address: Annotated[str, msgspec.Meta(max_length=15)]
    is_configured: bool


class AccountRegistered(Event, frozen=True, kw_only=True):
    """An account registers its display label."""

    verb, topic, record = "account.registered", Topic.ACCOUNT, RecordKind.ACCOUNT
    effect, writer = Effect.PUT, Writer.ACCOUNT

    label: str
