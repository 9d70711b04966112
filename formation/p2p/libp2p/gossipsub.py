"""Gossip on py-libp2p 0.8.1: Pubsub with a replaced receive path, and GossipSub with safe settings.

In the library's receive path, a malformed key or a raising validator ends the process, every message costs a task, and a
briefly slow subscriber loses messages. Here a message is checked in the stream's own task, which gives back-pressure, cheapest
check first: format, duplicate, signature, validator. It is marked as seen only after its signature verifies, so a forgery
cannot suppress the genuine message.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

import trio
from google.protobuf.message import DecodeError as ProtobufDecodeError
from libp2p.network.stream.exceptions import StreamEOF
from libp2p.peer.id import ID
from libp2p.pubsub.gossipsub import PROTOCOL_ID, PROTOCOL_ID_V11, GossipSub
from libp2p.pubsub.mcache import MessageCache
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub
from libp2p.pubsub.utils import maybe_consume_signed_record, safe_bytes_from_hex
from libp2p.tools.anyio_service import background_trio_service

from formation.core.codec import verify_ed25519
from formation.core.errors import DecodeError, UnavailableError, UsageError
from formation.core.ids import NodeId, public_key_of_node
from formation.p2p.libp2p.gossipsub_control import bounded_control
from formation.p2p.limits.seen_cache import SeenCache
from formation.p2p.score import Offence
from formation.p2p.transport import GOSSIP_SIZE_MAX_BYTES, OffenceCallback, Verdict

SEEN_TTL_S = 120
SEQNO_SIZE_BYTES = 8
TOPIC_LENGTH_MAX = 200
# Mesh degrees are the GossipSub 1.1 defaults. The upper bound exceeds any possible number of connections, because 0.8.1 prunes
# whole meshes when it is crossed.
DEGREE, DEGREE_LOW, DEGREE_HIGH = 8, 6, 1024
RPC_SIZE_MAX_BYTES = 1 << 20
READ_SIZE_BYTES = 64 * 1024
CLOSE_TIMEOUT_S = 1.0
# Holds the messages of the last 5 heartbeats for retransmission. Small messages at full rate use a tenth of this.
CACHE_SIZE_MAX_BYTES = 64 * 1024 * 1024
# Invalid messages per stream. A correct peer forwards none, but another version may have different rules.
BAD_COUNT_MAX = 64
# Messages (0.1 to 0.2 ms each) to process before yielding to other peers.
TURN_COUNT = 16
# Calls of `announce_again` that resend the subscriptions after a change, and the calls between later repetitions (10 minutes).
ANNOUNCE_FIRST_COUNT = 3
ANNOUNCE_LATER_COUNT = 120
_VARINT_SIZE_MAX_BYTES = 5
_SIGNING_PREFIX = b"libp2p-pubsub:"
# protobuf PublicKey{Type: Ed25519, Data: 32 bytes}
_KEY_PREFIX = bytes.fromhex("08011220")

_logger = logging.getLogger(__name__)

OnMessage = Callable[[str, NodeId, bytes], Verdict]
"""(topic, author, data) -> verdict. An accepted message is delivered before the call returns."""


class _BoundedCache(MessageCache):  # type: ignore[misc] # the library is untyped here
    """A size-limited retransmission cache. When it is full, new messages are forwarded but not cached."""

    def __init__(self, window_size: int, history_size: int) -> None:
        super().__init__(window_size, history_size)
        self.size_bytes = 0

    def put(self, msg: Any) -> None:
        """Cache a message if it fits."""
        size_bytes = msg.ByteSize()
        if self.size_bytes + size_bytes <= CACHE_SIZE_MAX_BYTES and msg.from_id + msg.seqno not in self.msgs:
            self.size_bytes += size_bytes
            super().put(msg)

    def shift(self) -> None:
        """Advance the cache by one heartbeat."""
        super().shift()
        self.size_bytes = sum(msg.ByteSize() for msg in self.msgs.values())


class _NullDict(dict[str, Any]):
    """A dict that stores nothing. It replaces an unbounded table of one float per message, for disabled statistics."""

    def __missing__(self, key: str) -> deque[float]:
        return deque(maxlen=0)


def make_gossipsub() -> Any:
    """Create a GossipSub router. Each setting overrides a default that was seen to lose messages or waste memory."""
    router = GossipSub(
        [PROTOCOL_ID_V11, PROTOCOL_ID],
        degree=DEGREE,
        degree_low=DEGREE_LOW,
        degree_high=DEGREE_HIGH,
        heartbeat_interval=1,  # the default of 120 delays mesh repair by minutes
        adaptive_gossip_enabled=False,  # treats a small mesh as unhealthy and slows the heartbeat to 30 s
        spam_protection_enabled=False,  # limits each peer to 10 messages per second
        eclipse_protection_enabled=False,  # requires several IP networks, but a LAN is one
        prune_back_off=10,
        pending_messages_ttl=0.0,  # queues every message for every peer that is not subscribed
    )
    router.mcache = _BoundedCache(router.mcache.window_size, router.mcache.history_size)
    router.recent_message_deliveries = _NullDict()
    router._check_equivocation = lambda message: True  # keeps up to 1000 whole messages; lanes detect equivocation
    return router


class Gossip(Pubsub):  # type: ignore[misc] # the library is untyped here
    """A Pubsub that passes each valid message to one synchronous callback."""

    def __init__(self, host: Any, router: Any, on_message: OnMessage, on_offence: OffenceCallback) -> None:
        super().__init__(host, router, strict_signing=True, seen_ttl=SEEN_TTL_S, max_inbound_rpc_size=RPC_SIZE_MAX_BYTES)
        # The default (seconds) repeats sequence numbers after a restart, so peers would drop new messages as duplicates.
        self.counter = time.time_ns()
        self._on_message = on_message
        self._on_offence = on_offence
        self._inbound: set[Any] = set()
        # Topics that this node has left. The set stays small, because peers cannot add to it.
        self._left: set[str] = set()
        self._announced: dict[ID, tuple[object, int]] = {}
        """Peer -> what its announcement depends on, and the calls of `announce_again` since that changed."""
        # The library's cache is unbounded and runs a thread.
        self.__dict__.pop("seen_messages").stop()
        self.seen_messages = SeenCache(SEEN_TTL_S, now_s=time.monotonic)
        self.malformed_count = 0
        self.bad_signature_count = 0
        self.duplicate_count = 0

    async def unsubscribe(self, topic_id: str) -> None:
        """Leave a topic."""
        self._left.add(topic_id)
        await super().unsubscribe(topic_id)

    def get_hello_packet(self) -> Any:
        """Build the subscription announcement, including the topics that this node has left.

        Symptom: voters forward gossip forever to a follower that subscribed only briefly. Cause: an unsubscription is sent
        once, and misses a peer whose hello is being written. Fix: `announce_again` repeats it.
        """
        packet = super().get_hello_packet()
        for topic in sorted(self._left.difference(self.topic_ids)):
            packet.subscriptions.add(subscribe=False, topicid=topic)
        return packet

    def announce_again(self) -> None:
        """Resend subscriptions to the peers that may lack them, and open a stream to each peer that has none.

        Symptom: permanent one-way silence after a peer changes address or a stream fails to open. Cause: subscriptions are sent
        once and are lost with their stream, and only some open errors are retried. Fix: repeat both. A peer forgets them only
        when one of the two streams ends, so repetitions are rare while those and the announcement stay the same.
        """
        content = (frozenset(self.topic_ids), frozenset(self._left), tuple(self.host.get_addrs()))
        inbound: dict[ID, set[Any]] = {}
        for stream in self._inbound:
            inbound.setdefault(stream.muxed_conn.peer_id, set()).add(stream)
        before, self._announced = self._announced, {}
        for peer_id, queue in self.peer_queues.items():
            basis = (content, self.peers.get(peer_id), inbound.get(peer_id))
            old_basis, count = before.get(peer_id, (None, 0))
            count = count + 1 if basis == old_basis else 0
            self._announced[peer_id] = (basis, count)
            if count < ANNOUNCE_FIRST_COUNT or count % ANNOUNCE_LATER_COUNT == 0:
                queue.push(self.get_hello_packet())
        for peer_id in list(self.host.get_network().connections):
            if peer_id not in self.peers:
                self._schedule_peer_stream_retry(peer_id)

    async def reset_streams(self) -> None:
        """Reset all gossip streams, so that peers reopen them to the next Gossip instance."""
        for stream in [*self.peers.values(), *self._inbound]:
            await stream.reset()

    async def push_msg(self, msg_forwarder: ID, msg: Any) -> None:
        """Process a local or received message, and forward it if it is valid."""
        if msg_forwarder == self.my_id:
            self._mark_msg_seen(msg)
            await self.router.publish(msg_forwarder, msg)
        else:
            await self._take(msg_forwarder, msg)

    async def _take(self, forwarder: ID, msg: Any) -> bool:
        """Process a received message. Return False if a correct peer would not have forwarded it."""
        try:
            topic, author, public_key = _parse_message(msg)
        except (DecodeError, UsageError) as exc:
            # Do not penalise the forwarder: another implementation may accept formats that this one does not.
            self.malformed_count += 1
            _logger.debug("malformed message via %s: %s", forwarder, exc)
            return False
        if author == self.my_id.to_base58() or topic not in self.topic_ids:
            return True
        if self._is_msg_seen(msg):
            self.duplicate_count += 1
            return True
        if not verify_ed25519(public_key, signed_part(msg), msg.signature):
            # Every correct implementation verifies the signature before forwarding.
            self.bad_signature_count += 1
            self._on_offence(NodeId(forwarder.to_base58()), Offence.BAD_SIGNATURE)
            _logger.debug("bad signature via %s", forwarder)
            return False
        self._mark_msg_seen(msg)
        if self._on_message(topic, author, msg.data) is Verdict.ACCEPT:
            await self.router.publish(forwarder, msg)
        return True

    async def continuously_read_stream(self, stream: Any) -> None:
        """Read RPCs until the stream ends. Malformed input resets only this stream."""
        peer_id = stream.muxed_conn.peer_id
        buffer = bytearray()
        self._inbound.add(stream)
        try:
            while self.manager.is_running:
                for raw in take_rpcs(buffer):
                    await self._handle_rpc(peer_id, rpc_pb2.RPC.FromString(raw), stream)
                    # A read does not yield while data is available.
                    await trio.lowlevel.checkpoint()
                buffer += await stream.read(READ_SIZE_BYTES)
            # This instance has stopped, so tell the peer that the stream is no longer read.
            await stream.reset()
        except StreamEOF:
            return
        except (DecodeError, ProtobufDecodeError) as exc:
            _logger.debug("malformed gossip of %s: %s", peer_id, exc)
            self._on_offence(NodeId(peer_id.to_base58()), Offence.MALFORMED)
            await stream.reset()
            self._handle_dead_peer(peer_id)
        except Exception as exc:  # noqa: BLE001 - supervision boundary: protobuf, router and stream raise all kinds
            _logger.debug("gossip stream of %s ended: %r", peer_id, exc)
            await stream.reset()
            self._handle_dead_peer(peer_id)
        finally:
            self._inbound.discard(stream)

    async def _handle_rpc(self, peer_id: ID, rpc: Any, stream: Any) -> None:
        if rpc.HasField("senderRecord") and stream.__dict__.get("_sender_record") != rpc.senderRecord:
            if not maybe_consume_signed_record(rpc, self.host, peer_id):
                # The record may just be older than the stored one, if the peer's clock was set back.
                raise UnavailableError("signed peer record rejected")
            stream.__dict__["_sender_record"] = rpc.senderRecord
        if len(rpc.subscriptions) <= self.max_subscriptions_per_rpc:
            for subscription in rpc.subscriptions:
                if len(subscription.topicid) <= TOPIC_LENGTH_MAX:
                    self.handle_subscription(peer_id, subscription)
        for index, message in enumerate(rpc.publish):
            if not await self._take(peer_id, message):
                self._note_bad(stream)
            if index % TURN_COUNT == TURN_COUNT - 1:
                await trio.lowlevel.checkpoint()
        if rpc.HasField("control"):
            control = bounded_control(rpc.control, self.topic_ids, self._kept_size)
            await self.router.handle_rpc(rpc_pb2.RPC(control=control), peer_id)

    def _note_bad(self, stream: Any) -> None:
        count = stream.__dict__["_bad_count"] = stream.__dict__.get("_bad_count", 0) + 1
        if count > BAD_COUNT_MAX:
            raise DecodeError(f"{count} invalid gossip messages on one stream")

    def _kept_size(self, message_id: Any) -> int:
        key = safe_bytes_from_hex(message_id)
        message = None if key is None else self.router.mcache.get(key)
        return 0 if message is None else message.ByteSize()


@asynccontextmanager
async def running_gossip(
    host: Any, on_message: OnMessage, on_offence: OffenceCallback, topics: Iterable[str]
) -> AsyncIterator[Gossip]:
    """Run gossip on a host for the duration of the block, including with peers that are already connected."""
    network = host.get_network()
    notifees = list(network.notifees)
    router = make_gossipsub()
    gossip = Gossip(host, router, on_message, on_offence)
    try:
        async with background_trio_service(gossip), background_trio_service(router):
            await gossip.wait_until_ready()
            for topic in list(topics):
                await gossip.subscribe(topic)
            for peer_id in list(network.connections):
                gossip.manager.run_task(gossip._handle_new_peer_with_retry, peer_id)
            yield gossip
    finally:
        with trio.CancelScope(shield=True, deadline=trio.current_time() + CLOSE_TIMEOUT_S):
            await gossip.reset_streams()
        # Remove its notifee, which would block every new connection once nothing reads from it.
        network.notifees[:] = [n for n in network.notifees if n in notifees or not type(n).__name__.startswith("Pubsub")]


def take_rpcs(buffer: bytearray) -> list[bytes]:
    """Remove and return the complete varint-prefixed RPCs at the start of a buffer.

    Raises:
      DecodeError: a length prefix is longer than 5 bytes or exceeds RPC_SIZE_MAX_BYTES.
    """
    rpcs: list[bytes] = []
    while True:
        size, start = 0, 0
        for index, byte in enumerate(buffer[:_VARINT_SIZE_MAX_BYTES]):
            size |= (byte & 0x7F) << (7 * index)
            if byte < 0x80:
                start = index + 1
                break
        else:
            if len(buffer) >= _VARINT_SIZE_MAX_BYTES:
                raise DecodeError("gossip RPC has an overlong length prefix")
            return rpcs
        if size > RPC_SIZE_MAX_BYTES:
            raise DecodeError(f"gossip RPC of {size} bytes exceeds the size limit")
        if len(buffer) < start + size:
            return rpcs
        rpcs.append(bytes(buffer[start : start + size]))
        del buffer[: start + size]


def _parse_message(message: Any) -> tuple[str, NodeId, bytes]:
    """Return a message's topic, its author and the author's 32-byte public key.

    Raises:
      DecodeError: the message needs exactly one topic, a valid size and sequence number, and the author's key or none.
      UsageError: the author is not an Ed25519 peer id.
    """
    if len(message.topicIDs) != 1 or len(message.data) > GOSSIP_SIZE_MAX_BYTES or len(message.seqno) != SEQNO_SIZE_BYTES:
        raise DecodeError("gossip message has several topics, an invalid sequence number or too much data")
    author = NodeId(ID(message.from_id).to_base58())
    public_key = public_key_of_node(author)
    if message.key not in (b"", _KEY_PREFIX + public_key):
        raise DecodeError("gossip message carries a key that is not its author's")
    return message.topicIDs[0], author, public_key


def signed_part(message: Any) -> bytes:
    """Return the bytes that a message's signature covers (libp2p pubsub specification, "Message Signing")."""
    bare = rpc_pb2.Message(data=message.data, topicIDs=message.topicIDs, from_id=message.from_id, seqno=message.seqno)
    return _SIGNING_PREFIX + bytes(bare.SerializeToString())
