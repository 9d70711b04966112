"""Chooses the peers that get the replica's frames over direct links, and carries the frames to followers over gossipsub."""

from __future__ import annotations

from collections.abc import Callable

import structlog
import trio

from formation.core.crypto.keys import KeyPair
from formation.core.errors import (
    DecodeError,
    FormationError,
)
from formation.core.ids import NodeId, node_id_of
from formation.core.manifest import without_placeholders
from formation.p2p.service import P2pService
from formation.p2p.transport import Verdict
from formation.state.replica import gossip
from formation.state.replica.gossip import TOPICS, Outbox, topic_name
from formation.state.replica.replica import Replica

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
        self._gossip_wanted = trio.Event()
        self._takes_part = self._seeks_relay = False

    def publish(self, kind: str, frame: bytes) -> None:
        """Queue a frame for the next gossip message of its topic."""
        self._outbox.put(kind, frame)
        self._gossip_wanted.set()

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
            await trio.sleep(gossip.INTERVAL_S)
            for topic, message in self._outbox.take_messages():
                name = self.topic(topic)
                if self._node_id not in self.voters or not self._p2p.subscribers(name):
                    continue
                try:
                    await self._p2p.publish_event(name, message)
                except FormationError as exc:
                    _logger.debug("state.gossip_failed", topic=topic, error=str(exc))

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
        if seeks != self._seeks_relay:
            self._seeks_relay = seeks
            if seeks:
                self._p2p.subscribe_topic(self.topic(gossip.TOPIC_RELAY), _reject, _drop)
            else:
                self._p2p.unsubscribe_topic(self.topic(gossip.TOPIC_RELAY))
        has_seekers = bool(self._p2p.subscribers(self.topic(gossip.TOPIC_RELAY)))
        takes_part = gossip.takes_part(own=self._node_id, voters=self.voters, has_relay_seekers=has_seekers)
        if takes_part != self._takes_part:
            self._takes_part = takes_part
            for topic in TOPICS:
                if takes_part:
                    self._p2p.subscribe_topic(self.topic(topic), self._validate_gossip, self._deliver_gossip)
                else:
                    self._p2p.unsubscribe_topic(self.topic(topic))

    def topic(self, topic: str) -> str:
        """Return a topic's full name in this cluster."""
        return topic_name(self._replica().network_id, topic)

    def _validate_gossip(self, author: NodeId, data: bytes) -> Verdict:
        try:
            frames = gossip.take_message(author, data, voters=self.voters)
        except DecodeError:
            return Verdict.REJECT
        return Verdict.IGNORE if frames is None else Verdict.ACCEPT

    def _deliver_gossip(self, author: NodeId, data: bytes) -> None:
        if self._replica().voter is not None:
            # Voters get these frames over direct links and only relay the gossip.
            return
        for frame in gossip.take_message(author, data, voters=self.voters) or ():
            self._take_frame(author, frame)

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The current voters."""
        return self._replica().state.committee.committee.node_ids


def _reject(_author: NodeId, _data: bytes) -> Verdict:
    """Reject every message: the relay topic carries none."""
    return Verdict.REJECT


def _drop(_author: NodeId, _data: bytes) -> None:
    """Do nothing: no message of the relay topic passes validation."""
