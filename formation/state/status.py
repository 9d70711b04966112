"""Status of a node's replicated state, for display."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class VoterStatus:
    """One committee member, as seen from this node."""

    name: str
    node_id: str
    is_online: bool
    """The voter is this node, or is connected to it."""
    last_ack_age_s: float | None
    """Seconds since we saw a new ack from the voter; None if we have seen none since this process started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StateStatus:
    """A summary of the replicated state on this node."""

    voters: tuple[VoterStatus, ...]
    quorum_size: int
    has_quorum: bool
    """Enough voters are online to certify blocks."""
    is_voter: bool
    is_indispensable: bool
    """No quorum can exist without this node, in the current committee or in one that may have succeeded it."""
    may_write: bool
    """This node is a voter or has been admitted."""
    lane_count: int
    observed_count: int
    certified_count: int
    final_count: int
    """Operations in the final order."""
    uncertified_count: int
    """Blocks in open lanes that wait for a quorum."""
    uncovered_count: int
    """Certified blocks that are not final yet."""
    evidence_count: int
    """Lanes whose authors forked them."""
    is_level: bool
    """The last sync round found nothing missing."""
    position: int
    """Position of the newest change in the feed."""
    epoch: int
    height: int
    """Spine height applied on this node."""
    spine_view: int
    spine_time_ms: int
    """The time by which leases expire; 0 if nothing is final yet."""
    is_time_doubtful: bool
    """Spine time has stepped so recently that nothing should expire by it."""
    silent_voters: tuple[str, ...]
    """NodeIds that have not voted in the view in progress, if there is one."""
    checkpoint_height: int
    """Height of the newest stored checkpoint; 0 if there is none."""
    dropped_frame_count: int
    """Frames dropped because their peer exceeded its rate."""
    clock_ahead_ms: int
    """How far a voter's clock, or a held block, is ahead of this machine's clock."""
    is_disk_full: bool
    """The disk is full, and the node is blocked until space is freed."""
