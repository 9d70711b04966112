"""What kinds of events there are; `event` says what each means.

Each class of events says by class variables what it does to the replicated state, and here are the words for that.
"""

from __future__ import annotations

from enum import Enum, StrEnum, auto
from typing import Annotated, ClassVar

import msgspec

from formation.core.grants import Role
from formation.core.spec import VmPhase

# A lease below 2 s would expire between two renewals; nothing that is renewed needs more than a month.
TTL_MS_MIN = 2_000
TTL_MS_MAX = 31 * 24 * 3600 * 1000

TtlMs = Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)]
"""Milliseconds of the spine's time."""
Dots = Annotated[tuple[Annotated[bytes, msgspec.Meta(min_length=32, max_length=64)], ...], msgspec.Meta(max_length=64)]
"""Ties of the writes (see state/crdt.py) that the writer had seen."""
Label = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Percent = Annotated[int, msgspec.Meta(ge=0, le=100)]


class Topic(StrEnum):
    """One gossip topic and one block kind for each container's events."""

    NODE = "node"
    ACCOUNT = "account"
    IMAGE = "image"
    VM = "vm"
    NET = "net"
    VALUE = "value"
    CLAIM = "claim"
    COMMITTEE = "committee"


class OpClass(StrEnum):
    """When an operation takes effect (design/state section 5)."""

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
    """A cell of the network in the state of its root; not to be taken for the cells that records are kept in."""


class Effect(Enum):
    """What the fold does with an event."""

    PUT = auto()
    """Makes the object (a dot in an observed-remove map) and writes its fields."""
    SET = auto()
    """Writes fields of an object."""
    ORDERED = auto()
    """Changes what only the spine's order decides: claims, grants, keys, deletion, the committee."""
    ADD = auto()
    """Adds the writing node to the record's set of holders."""
    REMOVE = auto()
    """Removes the writing node's own earlier ADDs."""
    LABEL = auto()
    """Adds and removes elements of an observed-remove set."""
    DESCRIBE = auto()
    """Writes a multi-value register: of two concurrent words a person sees both."""
    KEEP = auto()
    """Puts, removes or counts in an observed-remove map of values."""
    NOTE = auto()
    """Changes nothing: it is told to those who follow events."""


class Writer(Enum):
    """Whose word counts; see the table above."""

    ACCOUNT = auto()
    SELF = auto()
    NODE = auto()
    HOLDER = auto()
    ANY = auto()
    VOTER = auto()


class Event(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """Base: the fields of a subclass are the CBOR map of an operation's body."""

    verb: ClassVar[str]
    topic: ClassVar[Topic]
    record: ClassVar[RecordKind]
    effect: ClassVar[Effect]
    writer: ClassVar[Writer]
    op_class: ClassVar[OpClass] = OpClass.COMMUTATIVE
    role: ClassVar[Role | None] = None
    is_delegable: ClassVar[bool] = False
    """Whether a node may write it in an account's name under a delegation."""
    phase: ClassVar[VmPhase | None] = None
    since: ClassVar[str] = ""
    """The version that it came with; empty: the first. See state/versions.py."""
    record_key: ClassVar[str] = ""
    """The record's name as a plain string: an enum's hash is computed in Python, and this one is asked for each operation."""
