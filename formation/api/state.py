"""The replicated state: its status, its differences from a peer's, and single operations."""

from typing import Any, NotRequired, TypedDict

from formation.api import Operation
from formation.api.cluster import NamedNode, VoterSeat


class SpineStatus(TypedDict):
    """The progress of the spine (the consensus log)."""

    height: int
    view: int
    time_ms: int
    is_waiting: bool
    silent: list[str]
    """The names of the voters whose votes are missing."""


class ShownLane(NamedNode):
    """A lane, with the node that writes it."""

    lane: str
    opened_ms: int
    condition: str
    """`open`, `left` or `forked`."""
    head_seq: int
    certified_seq: int
    final_seq: int
    lag_count: int
    lag_ms: int


class BannedNode(NamedNode):
    """A node that is banned for equivocation."""

    why: str
    height: int
    """At which the ban became final; 0 if only this node knows of it so far."""


class ShownCheckpoint(TypedDict):
    """The newest checkpoint that this node has stored."""

    height: int
    root: str
    time_ms: int
    age_ms: int


class ShownState(NamedNode):
    """The replication status of the responding node."""

    network_id: str
    is_voter: bool
    may_write: bool
    epoch: int
    has_quorum: bool
    quorum_size: int
    is_level: bool
    """Whether this node has caught up with its peers."""
    observed_count: int
    certified_count: int
    final_count: int
    uncertified_count: int
    uncovered_count: int
    """Certified blocks that the spine has not ordered yet."""
    spine: SpineStatus
    voters: list[VoterSeat]
    lane_count: int
    lanes: list[ShownLane]
    """The ones with the largest lag."""
    banned: list[BannedNode]
    checkpoint: ShownCheckpoint | None
    disk_size_bytes: int
    clock_ahead_ms: int
    dropped_frame_count: int


class SpinePosition(NamedNode):
    """How far one node has applied the spine."""

    epoch: int
    height: int
    view: int


class LaneHead(TypedDict):
    """How much of a lane one node has."""

    head_seq: int
    certified_seq: int
    is_frozen: bool


class LaneDiff(NamedNode):
    """A lane that differs between two nodes. A head is null where the lane is unknown."""

    lane: str
    here: LaneHead | None
    there: LaneHead | None
    is_forked: bool


class StateDiff(TypedDict):
    """The differences between this node's state and a peer's."""

    node: SpinePosition
    peer: SpinePosition
    is_same: bool
    lane_count: int
    lanes: list[LaneDiff]


_OpClass = TypedDict("_OpClass", {"class": str})


class ShownOp(_OpClass):
    """An operation of the replicated log. Its `class` is `O` if it is ordered, and `C` if it is commutative."""

    op: str
    lane: str
    seq: int
    index: int
    verb: str
    object_id: str
    fields: dict[str, Any]
    node_id: str
    node: str
    account: str
    is_delegated: bool
    trace_id: str
    at_ms: int
    level: str
    signers: list[str]
    quorum_size: int
    height: int
    """0 until it is final, and again once it precedes the checkpoint."""
    final_index: int
    final_signers: list[str]
    void: str
    """Why it has no effect; empty if it has one."""
    gossip_topic: NotRequired[str]


GET_STATE = Operation("GET", "/v1/state", ShownState)
DIFF_STATE = Operation("GET", "/v1/state/diff", StateDiff)
CREATE_CHECKPOINT = Operation("POST", "/v1/state/checkpoint", ShownCheckpoint)
GET_OP = Operation("GET", "/v1/ops/{ref}", ShownOp)
