"""Chooses the peers that get the replica's frames over direct links, and carries the frames to followers over gossipsub."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import structlog
import trio

from formation.core.crypto.keys import KeyPair
from formation.core.errors import (
    DecodeError,
    FormationError,
)
from formation.core.event import Topic
from formation.core.ids import NodeId, node_id_of
from formation.core.manifest import without_placeholders
from formation.p2p.service import P2pService
from formation.p2p.transport import Deliver, Validate, Verdict
from formation.state.log.block import LaneId, parse_block
from formation.state.log.frames import FRAME_BLOCK
from formation.state.replica import gossip
from formation.state.replica.gossip import TOPICS, Outbox, topic_name
from formation.state.replica.replica import Replica

# Blocks remembered as having arrived by gossip, for `formation op show`: about 1 MiB.
GOSSIPED_COUNT_MAX = 4096

_logger = structlog.get_logger(__name__)


class Broadcaster:
    """Maintains links and topic subscriptions. `replica` returns the current replica; `take_frame` receives gossip."""

    def __init__(
        self, key: KeyPair, p2p: P2pService, replica: Callable[[], Replica], take_frame: Callable[[NodeId, bytes], None]
    ) -> None:
        self._key, self._node_id, self._p2p = key, key.node_id, p2p
        self._replica, self._take_frame = replica, take_frame
        self._linked: tuple[NodeId, ...] = ()
        self._linked_epoch: int | None = None
        self._linked_admitted: set[bytes] = set()
        self._outbox = Outbox()
        self._gossiped: dict[tuple[bytes, int], None] = {}
        self._gossip_wanted = trio.Event()
        self._subscribed: set[str] = set()

    def publish(self, kind: str, frame: bytes) -> None:
        """Queue a frame for the next gossip message of its topic."""
        self._outbox.put(kind, frame)
        self._gossip_wanted.set()

    def recipients(self, kind: str, linked: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        """Return the linked nodes that get a frame directly. Non-voters learn of VMs from the topic, if they subscribe."""
        if kind != Topic.VM:
            return linked
        by_gossip = self._p2p.subscribers(self.topic(kind)) - frozenset(self.voters)
        return tuple(node_id for node_id in linked if node_id not in by_gossip)

    def gossip_topic_of(self, lane: bytes, seq: int) -> str:
        """Return the topic that first brought a recent block about VMs; empty if it came another way."""
        return self.topic(Topic.VM) if (lane, seq) in self._gossiped else ""

    def follow_committee(self) -> tuple[NodeId, ...]:
        """Link to the current voters and, on a voter, to the admitted nodes. Return the linked nodes."""
        state = self._replica().state
        epoch = state.committee.committee.epoch
        if epoch == self._linked_epoch and state.admitted.keys() == self._linked_admitted:
            return self._linked
        self._linked_epoch, self._linked_admitted = epoch, set(state.admitted)
        linked = gossip.linked_nodes(state, self._key.public_key)
        self._linked = tuple(sorted(linked))
        for seat in state.committee.seats:
            node_id = node_id_of(seat.public_key)
            if node_id != self._node_id:
                self._p2p.add_known_peer(node_id, without_placeholders(seat.addresses))
        self._p2p.set_linked(linked)
        self._p2p.set_voters(frozenset(state.committee.committee.node_ids))
        return self._linked

    async def gossip_loop(self) -> None:
        """Publish the queued frames if this node is a voter and the topic has subscribers; otherwise drop them."""
        while True:
            await self._gossip_wanted.wait()
            self._gossip_wanted = trio.Event()
            for topic, message in self._outbox.take_messages():
                name = self.topic(topic)
                if self._node_id not in self.voters or not self._p2p.subscribers(name):
                    continue
                try:
                    await self._p2p.publish_event(name, message)
                except FormationError as exc:
                    _logger.debug("state.gossip_failed", topic=topic, error=str(exc))
            # The first frame after an idle period leaves at once, and later ones are batched.
            await trio.sleep(gossip.INTERVAL_S)

    async def relay_loop(self) -> None:
        """Update the subscriptions periodically."""
        while True:
            self.update_subscriptions()
            await trio.sleep(gossip.RELAY_INTERVAL_S)

    def update_subscriptions(self) -> None:
        """Subscribe to the relay topic and the data topics, or unsubscribe, as `needs_relay` and `takes_part` decide."""
        connected = [peer.node_id for peer in self._p2p.peers() if peer.connected]
        committee = self._replica().state.committee.committee
        seeks = gossip.needs_relay(connected, committee=committee, own=self._node_id)
        self._set_subscribed(gossip.TOPIC_RELAY, _reject, _drop, is_wanted=seeks)
        has_seekers = bool(self._p2p.subscribers(self.topic(gossip.TOPIC_RELAY)))
        takes_part = gossip.takes_part(own=self._node_id, voters=self.voters, has_relay_seekers=has_seekers)
        for topic in TOPICS:
            self._set_subscribed(topic, self._validate_gossip, partial(self._deliver_gossip, topic), is_wanted=takes_part)

    def _set_subscribed(self, topic: str, validate: Validate, deliver: Deliver, *, is_wanted: bool) -> None:
        """Record a change only once it has succeeded, so that the next update repeats one that has failed."""
        if is_wanted and topic not in self._subscribed:
            self._p2p.subscribe_topic(self.topic(topic), validate, deliver)
            self._subscribed.add(topic)
        elif not is_wanted and topic in self._subscribed:
            self._p2p.unsubscribe_topic(self.topic(topic))
            self._subscribed.remove(topic)

    def topic(self, topic: str) -> str:
        """Return a topic's full name in this cluster."""
        return topic_name(self._replica().network_id, topic)

    def _validate_gossip(self, author: NodeId, data: bytes) -> Verdict:
        try:
            frames = gossip.take_message(author, data, voters=self.voters)
        except DecodeError:
            return Verdict.REJECT
        return Verdict.IGNORE if frames is None else Verdict.ACCEPT

    def _deliver_gossip(self, topic: str, author: NodeId, data: bytes) -> None:
        if self._replica().voter is not None:
            # Voters get these frames over direct links and only relay the gossip.
            return
        for frame in gossip.take_message(author, data, voters=self.voters) or ():
            block = self._new_block(frame) if topic == Topic.VM else None
            self._take_frame(author, frame)
            if block is not None and self._holds(*block):
                self._gossiped[block] = None
                if len(self._gossiped) > GOSSIPED_COUNT_MAX:
                    del self._gossiped[next(iter(self._gossiped))]

    def _new_block(self, frame: bytes) -> tuple[bytes, int] | None:
        if frame[:1] != FRAME_BLOCK:
            return None
        try:
            block = parse_block(frame[1:], network_id=self._replica().network_id).block
        except DecodeError:
            # The replica reports the fault.
            return None
        return (block.lane, block.seq) if not self._holds(block.lane, block.seq) else None

    def _holds(self, lane_id: bytes, seq: int) -> bool:
        lane = self._replica().lanes.get(LaneId(lane_id))
        return lane is not None and (seq <= lane.head_seq or seq in lane.waiting)

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The current voters."""
        return self._replica().state.committee.committee.node_ids


def _reject(_author: NodeId, _data: bytes) -> Verdict:
    """Reject every message: the relay topic carries none."""
    return Verdict.REJECT


def _drop(_author: NodeId, _data: bytes) -> None:
    """Do nothing: no message of the relay topic passes validation."""
