"""The interface that Formation requires from a peer-to-peer library.

Rules: (1) peer ids are authenticated, but all received bytes are untrusted; (2) a broken connection raises `UnavailableError`,
never a library exception; (3) an exception in a handler affects only that handler's stream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol

import trio

from formation.core.ids import NodeId
from formation.p2p.score import Offence
from formation.supervision import TaskStatus

# Per message. libp2p silently drops RPCs above 1 MiB, and one RPC may carry several messages.
GOSSIP_SIZE_MAX_BYTES = 512 * 1024
# Larger reads gain nothing, because a Yamux frame carries at most 64 KiB.
READ_SIZE_MAX_BYTES = 64 * 1024


class Verdict(Enum):
    """A validator's decision about a gossip message."""

    ACCEPT = auto()
    """Deliver and forward the message."""
    IGNORE = auto()
    """Drop the message without penalty, for example because it is old or a duplicate."""
    REJECT = auto()
    """Drop the message and count it as a rule violation."""


Validate = Callable[[NodeId, bytes], Verdict]
"""(author, data) -> verdict. Must be fast, because it runs before the message is forwarded."""

Deliver = Callable[[NodeId, bytes], None]
"""(author, data); must not block."""

ConnectionCallback = Callable[[NodeId, bool], None]
"""(peer, is_up): called when the first connection opens and when the last one closes; must not block."""


OffenceCallback = Callable[[NodeId, Offence], None]
"""(peer, offence); must not block."""


class ByteStream(Protocol):
    """A bidirectional byte stream to a peer."""

    async def receive_some(self, size_max_bytes: int) -> bytes:
        """Return 1 to `size_max_bytes` bytes, or b"" once the peer has finished sending.

        Raises:
          UnavailableError: the stream or its connection broke.
        """

    async def send_all(self, data: bytes) -> None:
        """Send all data, subject to flow control.

        Raises:
          UnavailableError: the stream or its connection broke.
        """

    async def send_eof(self) -> None:
        """Close the sending direction; reading continues.

        Raises:
          UnavailableError: the stream or its connection broke.
        """

    async def wait_reset(self) -> None:
        """Wait until the stream or its connection breaks. May be used alongside a reader, and after end of stream."""

    async def aclose(self) -> None:
        """Close both directions. Data that the peer has not read may be lost. Never raises, and ignores cancellation."""


StreamHandler = Callable[[NodeId, ByteStream], Awaitable[None]]
"""(peer, stream). The stream is closed when the handler returns or raises."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportStatistics:
    """Counters since the transport started, and gauges."""

    connection_count: int
    stream_failed_count: int
    """Stream handlers that ended with an exception."""
    gossip_malformed_count: int = 0
    gossip_bad_signature_count: int = 0
    gossip_duplicate_count: int = 0
    mesh_degrees: Mapping[str, int] = field(default_factory=dict)
    """Peers in the mesh, by topic."""
    handshake_count: int = 0
    handshake_failed_count: int = 0
    handshake_displaced_count: int = 0
    connection_refused_count: int = 0
    connection_displaced_count: int = 0
    stream_count: int = 0
    """Open inbound streams."""
    stream_refused_count: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0


class Transport(Protocol):
    """A running peer-to-peer host."""

    @property
    def node_id(self) -> NodeId:
        """This node's id."""

    async def run(self, *, task_status: TaskStatus[tuple[str, ...]] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen and serve until cancelled. Reports the listen multiaddrs, with actual ports, through `task_status`.

        Raises:
          HostError: listening failed.
        """

    async def dial(self, node_id: NodeId, addresses: Sequence[str]) -> str:
        """Try a peer's addresses in order. Return the one that connected, or "" if the peer was already connected.

        Raises:
          UnavailableError: the peer was not reachable at any of the addresses.
        """

    def connected(self) -> frozenset[NodeId]:
        """Return the peers with at least one connection."""

    async def open_stream(self, node_id: NodeId, protocol: str) -> ByteStream:
        """Open a stream to a connected peer.

        Raises:
          UnavailableError: the peer is not connected or does not serve the protocol.
        """

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None:
        """Register the stream handler for a protocol, before or after `run`.

        With `is_bulk`, the protocol's inbound and outbound streams yield to other streams on a slow link.
        """

    async def publish(self, topic: str, data: bytes) -> None:
        """Publish a message. Each other subscriber receives it at most once.

        Raises:
          UsageError: the message is longer than GOSSIP_SIZE_MAX_BYTES.
        """

    def subscribe(self, topic: str, validate: Validate, deliver: Deliver) -> None:
        """Subscribe to a topic, at most once, before or after `run`. Subscribers also forward messages."""

    def unsubscribe(self, topic: str) -> None:
        """Unsubscribe from a topic. Delivery stops immediately."""

    def subscribers(self, topic: str) -> frozenset[NodeId]:
        """Return the connected peers that have announced a subscription to a topic."""

    def unserve_stream(self, protocol: str) -> None:
        """Remove a protocol's handler and notify peers. Open streams continue."""

    def advertised_addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return the addresses in a connected peer's signed record, or () until the record has arrived."""

    def seen_at(self, node_id: NodeId) -> str:
        """Return the remote multiaddr of a connection to a peer, which may not be dialable, or "" if it is unknown."""

    def own_addresses(self) -> tuple[str, ...]:
        """Return the addresses that this node announces, or () if the transport is not running."""

    async def close_peer(self, node_id: NodeId) -> None:
        """Close all connections to a peer immediately, and report it as down before returning. Never raises."""

    def block_peers(self, is_refused: Callable[[NodeId], bool]) -> None:
        """Set the predicate for blocked peers, whose connections are closed without callbacks. Call before `run`."""

    def reserve_peers(self, is_reserved: Callable[[NodeId], bool]) -> None:
        """Set the predicate for peers that are exempt from the connection limit. Call before `run`."""

    def on_connection(self, callback: ConnectionCallback) -> None:
        """Register a callback for peers that connect or disconnect. Call before `run`."""

    def on_offence(self, callback: OffenceCallback) -> None:
        """Register a callback for offences that the transport detects. Call before `run`."""

    def statistics(self) -> TransportStatistics:
        """Return counters and gauges."""
