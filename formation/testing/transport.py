"""An in-memory `Transport` that runs many nodes in one process, for tests and simulations.

`LoopbackNetwork` derives delays and losses from a seed, and injects faults with `partition`, `heal`, `kill` and `allow_only`.
Streams are reliable and ordered like TCP, so loss only delays them. Gossip is flooded and may be lost at each hop. Addresses
are `/memory/<node id>`. With trio's MockClock, a run takes no real time.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import trio

from formation.core.errors import UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.p2p.router.handlers import serve_one
from formation.p2p.transport import (
    GOSSIP_SIZE_MAX_BYTES,
    READ_SIZE_MAX_BYTES,
    ByteStream,
    ConnectionCallback,
    Deliver,
    OffenceCallback,
    StreamHandler,
    TransportStatistics,
    Validate,
    Verdict,
)
from formation.supervision import TaskStatus

# How far a sender may be ahead of its reader, as in Yamux.
WINDOW_SIZE_BYTES = 256 * 1024
# Messages remembered for deduplication; far more than are in flight at once.
SEEN_COUNT_MAX = 100_000
# The minimum retransmission timeout (Linux's TCP_RTO_MIN). It doubles with each further loss of the same chunk.
RESEND_AFTER_S = 0.2
# A real connection would have been closed by then.
RESEND_COUNT_MAX = 6

_Pair = frozenset[NodeId]


class LoopbackNetwork:
    """The simulated network between loopback transports.

    Args:
      seed: determines all randomness.
      delay_s: the minimum and maximum one-way delay in seconds.
      gossip_loss: the fraction of messages lost per hop, 0 to 1.
      stream_loss: the fraction of stream chunks that are lost and retransmitted, 0 to 1.
    """

    def __init__(
        self,
        seed: int = 0,
        *,
        delay_s: tuple[float, float] = (0.001, 0.005),
        gossip_loss: float = 0.0,
        stream_loss: float = 0.0,
    ) -> None:
        self.rng = random.Random(seed)  # noqa: S311 - simulations repeat by their seed
        self.delay_range_s = delay_s
        self.gossip_loss = gossip_loss
        self.stream_loss = stream_loss
        self.lag_s: dict[NodeId, float] = {}
        """The extra delay of everything that a node receives."""
        self.gossip_sent_count = 0
        """Messages sent, counted per hop, including lost ones."""
        self.chunk_sent_count = 0
        """Stream chunks sent, including retransmissions."""
        self._nodes: dict[NodeId, LoopbackTransport] = {}
        self._connections: dict[_Pair, _Connection] = {}
        self._peers: dict[NodeId, frozenset[NodeId]] = {}
        self._group_of: dict[NodeId, int] | None = None
        self._edges: frozenset[_Pair] | None = None

    def transport(self, node_id: NodeId) -> LoopbackTransport:
        """Create a transport for one run of a node. Another one with the same id simulates a restart."""
        return LoopbackTransport(self, node_id)

    # --- fault injection ---

    def partition(self, *groups: Iterable[NodeId]) -> None:
        """Allow only nodes in the same group to reach each other. Unlisted nodes form one more group."""
        self._group_of = {node_id: index for index, group in enumerate(groups) for node_id in group}
        for pair in list(self._connections):
            if not self._can_reach(*pair):
                self.disconnect(pair)

    def heal(self) -> None:
        """End the partition. Connections return as they are dialled again."""
        self._group_of = None

    def allow_only(self, edges: Iterable[tuple[NodeId, NodeId]]) -> None:
        """Allow only these pairs to connect, in either direction."""
        self._edges = frozenset(frozenset(edge) for edge in edges)
        for pair in list(self._connections):
            if not self._can_reach(*pair):
                self.disconnect(pair)

    def kill(self, node_id: NodeId) -> None:
        """Disconnect a node as if its process had died. The test must cancel the node's tasks."""
        self._nodes.pop(node_id, None)
        for pair in [pair for pair in self._connections if node_id in pair]:
            self.disconnect(pair)

    # --- used by the transports --------------------------------------------------------------------------------------

    def delay_s(self) -> float:
        """Return the delay in seconds for the next chunk or message."""
        return self.rng.uniform(*self.delay_range_s)

    def chunk_delay_s(self) -> float:
        """Return the delay in seconds for the next stream chunk, including retransmissions."""
        self.chunk_sent_count += 1
        delay_s = self.delay_s()
        wait_s = max(RESEND_AFTER_S, 2 * self.delay_range_s[1])
        for _ in range(RESEND_COUNT_MAX):
            if not self.stream_loss or self.rng.random() >= self.stream_loss:
                break
            self.chunk_sent_count += 1
            delay_s += wait_s
            wait_s *= 2
        return delay_s

    def attach(self, transport: LoopbackTransport) -> None:
        """Register a node that has started."""
        self._nodes[transport.node_id] = transport

    def detach(self, transport: LoopbackTransport) -> None:
        """Unregister a stopped node, unless a newer transport has the same id."""
        if self._nodes.get(transport.node_id) is transport:
            self.kill(transport.node_id)

    def node(self, node_id: NodeId) -> LoopbackTransport | None:
        """Return a node's running transport."""
        return self._nodes.get(node_id)

    def peers_of(self, node_id: NodeId) -> frozenset[NodeId]:
        """Return the peers connected to a node."""
        return self._peers.get(node_id, frozenset())

    def connect(self, node_id: NodeId, other_id: NodeId) -> bool:
        """Connect two running nodes. Return False if they cannot reach each other."""
        one, other = self._nodes.get(node_id), self._nodes.get(other_id)
        if one is None or other is None or one is other or not self._can_reach(node_id, other_id):
            return False
        if one.is_refused(other_id) or other.is_refused(node_id):
            return False
        pair = frozenset((node_id, other_id))
        if pair not in self._connections:
            self._connections[pair] = _Connection((one, other))
            for end in pair:
                self._peers[end] = self.peers_of(end) | (pair - {end})
            one.note_connection(other_id, True)
            other.note_connection(node_id, True)
        return True

    def disconnect(self, pair: _Pair) -> None:
        """Break a pair's connection and all of its streams."""
        connection = self._connections.pop(pair, None)
        if connection is None:
            return
        for end in pair:
            self._peers[end] -= pair
        for pipe in connection.pipes:
            pipe.break_off()
        one, other = connection.ends
        one.note_connection(other.node_id, False)
        other.note_connection(one.node_id, False)

    def connection(self, node_id: NodeId, other_id: NodeId) -> _Connection | None:
        """Return a pair's connection."""
        return self._connections.get(frozenset((node_id, other_id)))

    def _can_reach(self, node_id: NodeId, other_id: NodeId) -> bool:
        if self._edges is not None and frozenset((node_id, other_id)) not in self._edges:
            return False
        if self._group_of is None:
            return True
        return self._group_of.get(node_id, -1) == self._group_of.get(other_id, -1)


class LoopbackTransport:
    """Implements `Transport`."""

    def __init__(self, network: LoopbackNetwork, node_id: NodeId) -> None:
        self._network = network
        self.node_id = node_id
        self._handlers: dict[str, StreamHandler] = {}
        self._topics: dict[str, tuple[Validate, Deliver]] = {}
        self._callbacks: list[ConnectionCallback] = []
        self.is_refused: Callable[[NodeId], bool] = lambda node_id: False
        self._nursery: trio.Nursery | None = None
        self._seen: dict[tuple[NodeId, int], None] = {}
        self._sequence = network.rng.getrandbits(48)
        self._stream_failed_count = 0

    async def run(self, *, task_status: TaskStatus[tuple[str, ...]] = trio.TASK_STATUS_IGNORED) -> None:
        """Implements `Transport`."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._network.attach(self)
            try:
                task_status.started((address_of(self.node_id),))
                await trio.sleep_forever()
            finally:
                self._network.detach(self)
                self._nursery = None

    # --- peers -------------------------------------------------------------------------------------------------------

    async def dial(self, node_id: NodeId, addresses: Sequence[str]) -> str:
        """Implements `Transport`."""
        if node_id in self.connected():
            await trio.lowlevel.checkpoint()
            return ""
        await trio.sleep(self._network.delay_s())
        if address_of(node_id) not in addresses or not self._network.connect(self.node_id, node_id):
            raise UnavailableError(
                f"cannot reach {node_id}", hint="check that the node is running and that its address is correct"
            )
        return address_of(node_id)

    def connected(self) -> frozenset[NodeId]:
        """Implements `Transport`."""
        return self._network.peers_of(self.node_id) if self._nursery is not None else frozenset()

    def advertised_addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Implements `Transport`."""
        return (address_of(node_id),) if node_id in self.connected() else ()

    def seen_at(self, node_id: NodeId) -> str:
        """Implements `Transport`."""
        return address_of(node_id) if node_id in self.connected() else ""

    def own_addresses(self) -> tuple[str, ...]:
        """Implements `Transport`."""
        return () if self._nursery is None else (address_of(self.node_id),)

    async def close_peer(self, node_id: NodeId) -> None:
        """Implements `Transport`."""
        await trio.lowlevel.checkpoint()
        self._network.disconnect(frozenset((self.node_id, node_id)))

    def block_peers(self, is_refused: Callable[[NodeId], bool]) -> None:
        """Implements `Transport`."""
        self.is_refused = is_refused

    def reserve_peers(self, is_reserved: Callable[[NodeId], bool]) -> None:
        """Do nothing, because this transport has no connection limit."""

    def on_connection(self, callback: ConnectionCallback) -> None:
        """Implements `Transport`."""
        self._callbacks.append(callback)

    def on_offence(self, callback: OffenceCallback) -> None:
        """Do nothing, because this transport cannot receive malformed data."""

    def note_connection(self, node_id: NodeId, is_up: bool) -> None:
        """Record that a connection opened or closed. Called by the network."""
        for callback in self._callbacks:
            callback(node_id, is_up)

    # --- streams -----------------------------------------------------------------------------------------------------

    async def open_stream(self, node_id: NodeId, protocol: str) -> ByteStream:
        """Implements `Transport`."""
        await trio.sleep(self._network.delay_s())
        connection, other = self._network.connection(self.node_id, node_id), self._network.node(node_id)
        if connection is None or other is None:
            raise UnavailableError(f"not connected to {node_id}", hint="check that the node is running")
        there, back = _Pipe(self._network, node_id), _Pipe(self._network, self.node_id)
        if not other.take_stream(self.node_id, protocol, LoopbackStream(inward=there, outward=back)):
            raise UnavailableError(f"cannot open a {protocol} stream to {node_id}", hint="the node may run another version")
        connection.pipes = [pipe for pipe in connection.pipes if not pipe.is_done] + [there, back]
        return LoopbackStream(inward=back, outward=there)

    def take_stream(self, node_id: NodeId, protocol: str, stream: ByteStream) -> bool:
        """Accept a stream. Called by the peer's transport."""
        handler = self._handlers.get(protocol)
        if handler is None or self._nursery is None:
            return False
        self._nursery.start_soon(self._serve, handler, node_id, stream)
        return True

    async def _serve(self, handler: StreamHandler, node_id: NodeId, stream: ByteStream) -> None:
        if not await serve_one(handler, node_id, stream):
            self._stream_failed_count += 1

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None:
        """Register a stream handler. `is_bulk` is ignored, because bandwidth is unlimited."""
        self._handlers[protocol] = handler

    def unserve_stream(self, protocol: str) -> None:
        """Implements `Transport`."""
        self._handlers.pop(protocol, None)

    # --- gossip ------------------------------------------------------------------------------------------------------

    async def publish(self, topic: str, data: bytes) -> None:
        """Implements `Transport`."""
        await trio.lowlevel.checkpoint()
        if len(data) > GOSSIP_SIZE_MAX_BYTES:
            raise UsageError(
                f"gossip message of {len(data)} bytes exceeds the limit of {GOSSIP_SIZE_MAX_BYTES}", hint="send it as a stream"
            )
        self._sequence += 1
        message = _Message(author=self.node_id, sequence=self._sequence, topic=topic, data=data)
        self._mark_seen(message)
        self._forward(message)

    def subscribe(self, topic: str, validate: Validate, deliver: Deliver) -> None:
        """Implements `Transport`."""
        assert topic not in self._topics
        self._topics[topic] = (validate, deliver)

    def unsubscribe(self, topic: str) -> None:
        """Implements `Transport`."""
        self._topics.pop(topic, None)

    def takes_part(self, topic: str) -> bool:
        """Return whether this node subscribes to a topic. Called by other transports."""
        return topic in self._topics

    def subscribers(self, topic: str) -> frozenset[NodeId]:
        """Implements `Transport`."""
        others = ((node_id, self._network.node(node_id)) for node_id in self.connected())
        return frozenset(node_id for node_id, other in others if other is not None and other.takes_part(topic))

    def _forward(self, message: _Message) -> None:
        for node_id in sorted(self.subscribers(message.topic)):
            other = self._network.node(node_id)
            assert other is not None
            self._network.gossip_sent_count += 1
            if self._network.rng.random() >= self._network.gossip_loss:
                other.take_message_soon(message, self._network.delay_s() + self._network.lag_s.get(node_id, 0.0))

    def take_message_soon(self, message: _Message, delay_s: float) -> None:
        """Schedule the delivery of a message. Called by the peer's transport."""
        if self._nursery is not None and message.topic in self._topics:
            self._nursery.start_soon(self._take_message, message, delay_s)

    async def _take_message(self, message: _Message, delay_s: float) -> None:
        await trio.sleep(delay_s)
        if message.key in self._seen:
            return
        if message.topic not in self._topics:
            return
        self._mark_seen(message)
        validate, deliver = self._topics[message.topic]
        verdict = validate(message.author, message.data)
        if verdict is Verdict.ACCEPT:
            deliver(message.author, message.data)
            self._forward(message)

    def _mark_seen(self, message: _Message) -> None:
        self._seen[message.key] = None
        if len(self._seen) > SEEN_COUNT_MAX:
            del self._seen[next(iter(self._seen))]

    def statistics(self) -> TransportStatistics:
        """Implements `Transport`."""
        return TransportStatistics(
            connection_count=len(self.connected()),
            stream_failed_count=self._stream_failed_count,
        )


def address_of(node_id: NodeId) -> str:
    """Return a node's in-memory address."""
    return f"/memory/{node_id}"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Message:
    author: NodeId
    sequence: int
    topic: str
    data: bytes

    @property
    def key(self) -> tuple[NodeId, int]:
        return self.author, self.sequence


@dataclass(slots=True)
class _Connection:
    ends: tuple[LoopbackTransport, LoopbackTransport]
    pipes: list[_Pipe] = field(default_factory=list)


class _Pipe:
    """One direction of a stream: chunks that arrive after a delay, in order."""

    def __init__(self, network: LoopbackNetwork, receiver: NodeId) -> None:
        self._network = network
        self._receiver = receiver
        self._chunks: deque[tuple[float, bytes]] = deque()
        self._size_bytes = 0
        self._arrives_at = 0.0
        self._changed = trio.Event()
        self.is_broken = False
        self.has_reader = True
        self._ended = False

    @property
    def is_done(self) -> bool:
        return self.is_broken or not self.has_reader

    def break_off(self) -> None:
        self.is_broken = True
        self._chunks.clear()
        self._notify()

    async def wait_broken(self) -> None:
        while not self.is_broken:
            await self._changed.wait()

    def end(self) -> None:
        if not self._ended:
            self._put(b"")
            self._ended = True

    async def send(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        for start in range(0, len(data), READ_SIZE_MAX_BYTES):
            while self._size_bytes >= WINDOW_SIZE_BYTES and not self.is_broken:
                await self._changed.wait()
            if self.is_broken or self._ended:
                raise _broken()
            self._put(data[start : start + READ_SIZE_MAX_BYTES])

    async def receive(self, size_max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        while not self.is_broken:
            if not self._chunks:
                await self._changed.wait()
                continue
            arrives_at, chunk = self._chunks[0]
            if arrives_at > trio.current_time():
                # Wake up on a break immediately, not when the next chunk is due.
                with trio.move_on_at(arrives_at):
                    await self._changed.wait()
                continue
            if chunk:
                self._take(chunk, size_max_bytes)
            return chunk[:size_max_bytes]  # b"" stays queued, so that every later read sees the end too
        raise _broken()

    def _take(self, chunk: bytes, size_max_bytes: int) -> None:
        arrived_at, _ = self._chunks.popleft()
        self._size_bytes -= min(len(chunk), size_max_bytes)
        if len(chunk) > size_max_bytes:
            self._chunks.appendleft((arrived_at, chunk[size_max_bytes:]))
        self._notify()

    def _put(self, chunk: bytes) -> None:
        self._arrives_at = max(
            self._arrives_at, trio.current_time() + self._network.chunk_delay_s() + self._network.lag_s.get(self._receiver, 0.0)
        )
        self._chunks.append((self._arrives_at, chunk))
        self._size_bytes += len(chunk)
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


class LoopbackStream:
    """Implements `ByteStream`."""

    __slots__ = ("_eof_received", "_eof_sent", "_inward", "_outward")

    def __init__(self, *, inward: _Pipe, outward: _Pipe) -> None:
        self._inward = inward
        self._outward = outward
        self._eof_sent = False
        self._eof_received = False

    async def receive_some(self, size_max_bytes: int) -> bytes:
        """Implements `ByteStream`."""
        assert size_max_bytes > 0
        data = await self._inward.receive(min(size_max_bytes, READ_SIZE_MAX_BYTES))
        self._eof_received = not data
        return data

    async def send_all(self, data: bytes) -> None:
        """Implements `ByteStream`."""
        await self._outward.send(data)

    async def send_eof(self) -> None:
        """Implements `ByteStream`."""
        await trio.lowlevel.checkpoint()
        if self._outward.is_broken:
            raise _broken()
        self._eof_sent = True
        self._outward.end()

    async def wait_reset(self) -> None:
        """Implements `ByteStream`."""
        await self._inward.wait_broken()

    async def aclose(self) -> None:
        """Implements `ByteStream`."""
        self._inward.has_reader = False
        if not (self._eof_sent and self._eof_received):
            self._outward.break_off()
            self._inward.break_off()


def _broken() -> UnavailableError:
    return UnavailableError("the stream broke", hint="the peer may have stopped; try again")
