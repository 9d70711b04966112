"""The replica's inputs and effects, as plain values.

The I/O driver turns external events into inputs, and effects into sends, commits and timers. Anything that must be durable
before it is sent is emitted only in response to the `Stored` input for its `Commit`.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass

from formation.core.event import Topic
from formation.core.ids import NodeId
from formation.state.change_feed import Row
from formation.state.log.block import LaneId
from formation.state.log.op import PlainOp
from formation.state.store.interface import Record


@dataclass(frozen=True, slots=True)
class Submit:
    """Write operations of one kind as our next block. Allowed only while the lane's window is not full."""

    kind: Topic
    ops: tuple[PlainOp, ...]


@dataclass(frozen=True, slots=True)
class FrameReceived:
    """A frame from a peer: one kind byte, then the value."""

    node_id: NodeId
    frame: bytes


@dataclass(frozen=True, slots=True)
class RangeReceived:
    """A peer's response to a pull, processed as a unit with the acks first."""

    node_id: NodeId
    blocks: tuple[bytes, ...]
    acks: tuple[bytes, ...]
    evidence: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class SpineReceived:
    """A peer's response to a spine pull: frames in processing order."""

    node_id: NodeId
    frames: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class CommitReady:
    """The store is idle and can take the pending records."""


@dataclass(frozen=True, slots=True)
class Stored:
    """The commit with this number is durable."""

    number: int


@dataclass(frozen=True, slots=True)
class Staged:
    """All of the checkpoint's buckets have been staged."""

    height: int


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed: process whatever is due."""


Input = Submit | FrameReceived | RangeReceived | SpineReceived | CommitReady | Stored | Staged | Tick


@dataclass(frozen=True, slots=True)
class Send:
    """Send a frame to all other voters. Sync repairs any loss."""

    frame: bytes
    kind: str
    """The gossip topic that carries the frame to followers: a block's topic, `ack`, `spine` or `evidence`."""
    awaited_by: frozenset[NodeId] | None = None
    """Nodes that need the frame at once; None means all. Sends to other nodes may be delayed and batched."""
    series: Hashable = None
    """If not None, the next frame of this series is expected soon and replaces this one, except for the nodes that await it."""


@dataclass(frozen=True, slots=True)
class SendTo:
    """Send frames to one node that is behind us."""

    node_id: NodeId
    frames: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Stage:
    """Stage a certified checkpoint's buckets, a few at a time between commits, then report `Staged`.

    A later `Stage` supersedes this one.
    """

    height: int
    buckets: Mapping[int, bytes]
    """Buckets changed since the previous checkpoint."""


@dataclass(frozen=True, slots=True)
class CheckpointStart:
    """A staged checkpoint that is ready to be activated."""

    height: int
    meta: bytes


@dataclass(frozen=True, slots=True)
class Commit:
    """Make these records durable, then report `Stored`."""

    number: int
    records: tuple[Record, ...]
    checkpoint: CheckpointStart | None = None
    """If set, the records start a new journal."""


@dataclass(frozen=True, slots=True)
class Notify:
    """Publish rows to the change feed. Their positions are durable."""

    rows: tuple[Row, ...]


@dataclass(frozen=True, slots=True)
class Certified:
    """These lanes have newly certified blocks."""

    lanes: tuple[LaneId, ...]


@dataclass(frozen=True, slots=True)
class Finalised:
    """Final heights were applied."""

    height: int
    own: tuple[tuple[int, tuple[str, ...]], ...]
    """(seq, void reason per operation) for our own blocks that became final."""


@dataclass(frozen=True, slots=True)
class WakeAt:
    """Deliver a `Tick` at this time (nanoseconds since the Unix epoch)."""

    at_ns: int
    is_for_commit: bool = False
    """Only lazy journal records wait for the tick, so the I/O driver may omit it if a `Commit` comes first."""


@dataclass(frozen=True, slots=True)
class SyncWanted:
    """Something is missing: start a sync round."""

    block: tuple[LaneId, int] | None = None
    """(lane, seq), if all that is missing is the lane up to that block. The round is needless once the block has joined."""


@dataclass(frozen=True, slots=True)
class Diverged:
    """A quorum agrees on a state that differs from ours. This replica is corrupt and must stop."""

    height: int


@dataclass(frozen=True, slots=True)
class Fault:
    """A peer, or the author of a message that it relayed, violated the protocol."""

    node_id: NodeId
    reason: str


Effect = Send | SendTo | Stage | Commit | Notify | Certified | Finalised | WakeAt | SyncWanted | Diverged | Fault
