"""Which nodes use direct streams and which use gossip, and batching of frames per topic. No I/O.

Voters exchange frames with each other, and with admitted nodes, over direct streams. Gossip carries voters' frames to
followers, and their blocks about VMs to admitted nodes too. It is only an optimisation: if it is lost, late or disabled,
sync still converges.

Only voters publish, and only on topics to which a peer subscribes, so a cluster of voters alone sends no gossip. Followers
forward what they receive. A follower connected to a quorum of voters receives complete certificates. One with fewer also
subscribes to TOPIC_RELAY, which carries no messages. A voter that sees such a neighbour subscribes to all topics, which makes
the other voters publish, and forwards their messages. So voters must reach each other directly, while a follower needs only
some path to a voter.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError
from formation.core.event import Topic
from formation.core.ids import NetworkId, NodeId, node_id_of
from formation.state.log.committee import Committee
from formation.state.machine.apply import State

# Below the p2p layer's own limit of 512 KiB.
MESSAGE_SIZE_MAX_BYTES = 480 * 1024
# Queued frames per topic. The oldest are dropped first; sync recovers them.
OUTBOX_SIZE_MAX_BYTES = 2 * 1024 * 1024
MESSAGE_FRAME_COUNT_MAX = 1024
# Direct streams from a voter to admitted non-voters. Further admitted nodes rely on sync and gossip.
LINKED_COUNT_MAX = 128
# Batching interval: one message per topic carries everything new to followers.
INTERVAL_S = 0.05
TOPIC_ACK = "ack"
TOPIC_SPINE = "spine"
TOPIC_EVIDENCE = "evidence"
# Subscribed to by followers that are not connected to a quorum of voters. Nothing is published on it.
TOPIC_RELAY = "relay"
# How often relay subscriptions are re-evaluated. Followers rely on sync until then.
RELAY_INTERVAL_S = 1.0
TOPICS = (*(topic.value for topic in Topic), TOPIC_ACK, TOPIC_SPINE, TOPIC_EVIDENCE)


def topic_name(network_id: NetworkId, topic: str) -> str:
    """Return the cluster's full name for a gossip topic."""
    return f"formation/{network_id.hex()[:16]}/{topic}"


def pack_frames(frames: tuple[bytes, ...]) -> bytes:
    """Encode frames as one gossip message."""
    return encode(frames)


def unpack_frames(data: bytes) -> tuple[bytes, ...]:
    """Decode a gossip message.

    Raises:
      DecodeError: the message is not a list of frames.
    """
    frames = decode(data, tuple[bytes, ...], what="gossip message")
    if len(frames) > MESSAGE_FRAME_COUNT_MAX:
        raise DecodeError("gossip message: too many frames")
    return frames


def linked_nodes(state: State, public_key: bytes) -> frozenset[NodeId]:
    """Return the nodes with which this node keeps direct streams. Only voters and admitted nodes have any."""
    voters = state.committee.committee.node_ids
    own = node_id_of(public_key)
    linked: set[NodeId] = set()
    if own in voters:
        linked.update(voters, map(node_id_of, sorted(state.admitted)[:LINKED_COUNT_MAX]))
    elif public_key in state.admitted:
        linked.update(voters)
    return frozenset(linked - {own})


def needs_relay(connected: Iterable[NodeId], *, committee: Committee, own: NodeId) -> bool:
    """Whether this node needs its neighbouring voters to forward the other voters' messages."""
    voters = frozenset(committee.node_ids)
    return own not in voters and len(voters & frozenset(connected)) < committee.quorum_size


def takes_part(*, own: NodeId, voters: Iterable[NodeId], has_relay_seekers: bool) -> bool:
    """Whether this node subscribes to the topics: followers always, voters only while a neighbour needs a relay."""
    return has_relay_seekers or own not in voters


def take_message(author: NodeId, data: bytes, *, voters: Iterable[NodeId]) -> tuple[bytes, ...] | None:
    """Return the frames of an authenticated gossip message; None if its author is not a voter in our epoch.

    The frames are untrusted, and count against the author's rate limit (`PeerLimits`).

    Raises:
      DecodeError: the message is malformed and must not be forwarded.
    """
    frames = unpack_frames(data)
    return frames if author in voters else None


class Outbox:
    """Frames waiting to be published."""

    __slots__ = ("_frames", "_sizes")

    def __init__(self) -> None:
        self._frames: dict[str, deque[bytes]] = {}
        self._sizes: dict[str, int] = {}

    def put(self, topic: str, frame: bytes) -> None:
        """Queue a frame, dropping the topic's oldest frames if the queue is full."""
        frames = self._frames.setdefault(topic, deque())
        frames.append(frame)
        self._sizes[topic] = self._sizes.get(topic, 0) + len(frame)
        while self._sizes[topic] > OUTBOX_SIZE_MAX_BYTES:
            self._sizes[topic] -= len(frames.popleft())

    def take_messages(self) -> tuple[tuple[str, bytes], ...]:
        """Dequeue at most one (topic, message) per topic."""
        return tuple((topic, pack_frames(self._take(topic))) for topic, frames in self._frames.items() if frames)

    def _take(self, topic: str) -> tuple[bytes, ...]:
        frames, size_bytes = self._frames[topic], 0
        taken: list[bytes] = []
        while (
            frames
            and len(taken) < MESSAGE_FRAME_COUNT_MAX
            and (not taken or size_bytes + len(frames[0]) <= MESSAGE_SIZE_MAX_BYTES)
        ):
            size_bytes += len(frames[0])
            taken.append(frames.popleft())
        self._sizes[topic] -= size_bytes
        return tuple(taken)
