"""The `Event` base class, and the enums with which an event type declares how it is handled."""

from __future__ import annotations

from enum import Enum, StrEnum, auto
from typing import Annotated, ClassVar

import msgspec

from formation.core.grants import Role
from formation.core.spec import VmPhase
from formation.releases import Capability

# A lease below 2 s would expire between renewals. No renewable lease needs more than a month.
TTL_MS_MIN = 2_000
TTL_MS_MAX = 31 * 24 * 3600 * 1000

TtlMs = Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)]
"""A duration in milliseconds of consensus time."""
Dots = Annotated[tuple[Annotated[bytes, msgspec.Meta(min_length=32, max_length=64)], ...], msgspec.Meta(max_length=64)]
"""Unique ids (CRDT dots) of the writes that the writer had seen."""
Label = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Percent = Annotated[int, msgspec.Meta(ge=0, le=100)]


class Topic(StrEnum):
    """The gossip topic and block kind that carry an event."""

    NODE = "node"
    ACCOUNT = "account"
    IMAGE = "image"
    VM = "vm"
    NET = "net"
    VALUE = "value"
    CLAIM = "claim"
    COMMITTEE = "committee"


class OpClass(StrEnum):
    """When an operation takes effect: commutative ones when certified, ordered ones when final."""

    COMMUTATIVE = "C"
    ORDERED = "O"


class RecordKind(StrEnum):
    """Kinds of records in the replicated state."""

    NODE = "node"
    ACCOUNT = "account"
    IMAGE = "image"
    VM = "vm"
    VALUE = "value"
    CLAIM = "claim"
    COMMITTEE = "committee"
    CELL = "cell"
    """A federated cluster, as recorded in its root cluster's state."""


class Effect(Enum):
    """How an event is applied to the replicated state."""

    PUT = auto()
    """Creates the object in an observed-remove map and writes its fields."""
    SET = auto()
    """Writes fields of an existing object."""
    ORDERED = auto()
    """Changes state that depends on consensus order: claims, grants, keys, deletion, the committee."""
    ADD = auto()
    """Adds the writing node to the record's set of holders."""
    REMOVE = auto()
    """Undoes the writing node's earlier ADDs."""
    LABEL = auto()
    """Adds and removes elements of an observed-remove set."""
    DESCRIBE = auto()
    """Writes a multi-value register, which keeps all concurrent values."""
    KEEP = auto()
    """Puts, removes or increments an entry in an account's key-value store."""
    NOTE = auto()
    """Changes no state; the event is only delivered to subscribers."""


class Writer(Enum):
    """Who may write an event; see the table in `formation.core.event`."""

    ACCOUNT = auto()
    SELF = auto()
    NODE = auto()
    HOLDER = auto()
    ANY = auto()
    VOTER = auto()


class Event(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """Base class of events. A subclass's fields are the CBOR map in an operation's body."""

    verb: ClassVar[str]
    topic: ClassVar[Topic]
    record: ClassVar[RecordKind]
    effect: ClassVar[Effect]
    writer: ClassVar[Writer]
    op_class: ClassVar[OpClass] = OpClass.COMMUTATIVE
    role: ClassVar[Role | None] = None
    is_delegable: ClassVar[bool] = False
    """Whether a node with a delegation may write the event on an account's behalf."""
    phase: ClassVar[VmPhase | None] = None
    since: ClassVar[str] = ""
    """The release that introduced the event; empty: the first release."""
    record_key: ClassVar[str] = ""
    """`record` as a plain string. It is hashed for every operation, and hashing an enum is slow."""

    @property
    def needed_release(self) -> str:
        """The oldest release that can decode this event. It is newer than `since` if a later field is set."""
        if any(value is not msgspec.UNSET for value in self.host_fields):
            return Capability.HOST_KERNEL.since
        if any(value is not msgspec.UNSET for value in self.container_fields):
            return Capability.APP_VMS.since
        return self.since if all(value is msgspec.UNSET for value in self.later_fields) else Capability.SIZING.since

    @property
    def later_fields(self) -> tuple[object, ...]:
        """The values of the fields that version 0.3.0 has added to a released event."""
        return ()

    @property
    def container_fields(self) -> tuple[object, ...]:
        """The same for the fields that came with app VMs."""
        return ()

    @property
    def host_fields(self) -> tuple[object, ...]:
        """The same for the fields that came with apps on the host."""
        return ()


class VmChange(Event, frozen=True, kw_only=True):
    """Base class of changes to a VM's spec. They are ordered, so that concurrent changes are both applied."""

    topic: ClassVar[Topic] = Topic.VM
    record: ClassVar[RecordKind] = RecordKind.VM
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.ACCOUNT
    role: ClassVar[Role | None] = Role.MANAGER
    is_delegable: ClassVar[bool] = True
