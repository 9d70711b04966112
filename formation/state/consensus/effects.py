"""The spine's interface to its replica: the queries it makes and the effects it emits.

A `Promise` is sent and counted only after the caller reports it durable.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from formation.state.consensus.messages import CheckpointRef, FinalEntry, Kind, Proposal, ProposalEntry, VoteEntry
from formation.state.consensus.votes import Frame
from formation.state.log.block import Head


class Verdict(Enum):
    """The result of checking a proposal."""

    ACCEPT = auto()
    WAIT = auto()
    """Undecided: data is missing that may still arrive."""
    REFUSE = auto()
    """Permanently invalid."""


@dataclass(frozen=True, slots=True)
class Extras:
    """What a proposal may carry besides its cut."""

    closes: tuple[Head, ...] = ()
    checkpoint: CheckpointRef | None = None
    handover: bytes | None = None
    omits_cut: bool = False
    """Whether the proposal must list no certified heads."""
    equivocations: tuple[bytes, ...] = ()


class Oracle(Protocol):
    """The spine's queries to its replica. They are called often and must be fast."""

    def is_wanted(self) -> bool:
        """Whether a new final height is needed. False once `next_cut` and `extras` have nothing to offer."""

    def next_cut(self, parent_cut: Callable[[bytes], int]) -> tuple[Head, ...]:
        """Return up to CUT_LANE_COUNT_MAX certified heads beyond `parent_cut` (lane → covered seq), sorted by lane."""

    def is_certified(self, head: Head) -> bool:
        """Whether this exact block is certified locally. Once True, it stays True."""

    def extras(self, parent_hash: bytes, height: int) -> Extras:
        """Return the extras for our proposal at this height."""

    def check_extras(self, proposal: Proposal, now_ms: int) -> Verdict:
        """Check a proposal's extras, including whether required ones are missing."""

    def may_step_back(self) -> bool:
        """Whether a proposal's time may precede its parent's, by more than STEP_MS_MIN."""

    def may_stand_still(self) -> bool:
        """Whether a proposal may repeat the final time, however far that is ahead of this node's clock."""

    def is_banned(self, voter: int) -> bool:
        """Whether this voter is banned in the final state. Its proposals are neither awaited nor notarised."""


# ── effects ─────────────────────────────────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True, slots=True)
class Journal:
    """Write this record with the next commit, before any later `Promise`. It does not trigger a commit."""

    kind: Kind
    raw: bytes


@dataclass(frozen=True, slots=True, eq=False)
class Promise:
    """Our own vote or proposal. Write it, and once it is durable call `Spine.stored`, which sends it."""

    kind: Kind
    entry: VoteEntry | ProposalEntry

    @property
    def raw(self) -> bytes:
        """The bytes to write."""
        return self.entry.raw


@dataclass(frozen=True, slots=True)
class Send:
    """Send a frame to all other voters. Delivery is not guaranteed."""

    kind: Kind
    raw: bytes


@dataclass(frozen=True, slots=True)
class SendTo:
    """Send frames to one voter, in order. Delivery is not guaranteed."""

    voter: int
    frames: tuple[Frame, ...]


@dataclass(frozen=True, slots=True)
class WakeAt:
    """Call `tick` at this time (nanoseconds since the Unix epoch), replacing any earlier request."""

    at_ns: int


@dataclass(frozen=True, slots=True)
class Finalised:
    """These heights became final, in order. Their blocks may not have arrived yet."""

    proposals: tuple[ProposalEntry, ...]
    certificate: FinalEntry
    tail: tuple[ProposalEntry, ...] = ()
    """After a handover only: the empty proposals up to the certificate's, which its finality proof needs."""


@dataclass(frozen=True, slots=True)
class ChainWanted:
    """Request `frames_since(view, height)` from peers and pass the result to `take_frames`. Repeated while needed."""

    view: int
    height: int


@dataclass(frozen=True, slots=True)
class VoterEvidence:
    """The first pair of conflicting messages seen from a voter."""

    voter: int
    view: int
    one: Frame
    """(kind, COSE_Sign1 of a vote or proposal header), as `make_equivocation` expects."""
    other: Frame


Effect = Journal | Promise | Send | SendTo | WakeAt | Finalised | ChainWanted | VoterEvidence
