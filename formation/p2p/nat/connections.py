"""The interface that NAT traversal uses: it exposes individual connections, whereas `Transport` exposes only peers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

import trio

from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.p2p.nat.wire import Limit
from formation.p2p.transport import ByteStream
from formation.p2p.wire.multiaddrs import Circuit


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """One connection to a peer."""

    node_id: NodeId
    is_relayed: bool
    is_outbound: bool
    """Whether this node dialled the connection."""
    host: str
    """The remote IP address; "" if relayed."""
    port: int
    local_host: str
    """The local IP address; "" if relayed."""
    is_from_listener: bool
    """Whether the local port is a listen port, so that the observed address is that port's NAT mapping."""


@contextmanager
def in_time(timeout_s: float) -> Iterator[None]:
    """Limit the time spent waiting for a peer.

    Raises:
      UnavailableError: the block timed out.
    """
    with trio.move_on_after(timeout_s) as scope:
        yield
    if scope.cancelled_caught:
        raise UnavailableError(f"no response within {timeout_s:.0f} s")


RouteCallback = Callable[[Route, bool], None]
"""(connection, whether it opened or closed); must not block."""


class Routes(Protocol):
    """The operations that NAT traversal needs from a peer-to-peer library."""

    def listening(self) -> tuple[str, ...]:
        """Return the listen multiaddrs with their actual ports, or () if the transport is not running."""

    def local_addresses(self) -> tuple[str, ...]:
        """Return `listening`, with the machine's present addresses in place of wildcards."""

    def listen_notices(self) -> tuple[str, ...]:
        """Return a sentence for each configured address that is not listened on as configured."""

    def routes(self, node_id: NodeId | None = None) -> tuple[Route, ...]:
        """Return the connections to one peer, or to all peers."""

    def on_route(self, callback: RouteCallback) -> None:
        """Register a callback for connections that open or close."""

    def dial_from_listener(self, is_wanted: bool) -> None:
        """Set whether dials use the listen port, so that peers observe its NAT mapping. Initially they do.

        Dials to a wider scope than that of every announced address always do.
        """

    async def sight(self, node_id: NodeId) -> tuple[Route, str]:
        """Return a direct connection and this node's multiaddr as the peer observes it ("" if it reports none).

        Raises:
          UnavailableError: there is no direct connection, or the peer did not respond.
        """

    async def agent_of(self, node_id: NodeId) -> str:
        """Return the name and version of a directly connected peer's libp2p implementation, or "" if it reports none."""

    async def probe(self, node_id: NodeId, address: str) -> None:
        """Connect from an ephemeral port, authenticate the peer and disconnect.

        Raises:
          UnavailableError: the probe failed; the message gives the cause, such as "refused" or "timed out".
        """

    async def punch(self, node_id: NodeId, address: str, *, is_initiator: bool) -> None:
        """Connect from the listen port while the peer does the same.

        Args:
          is_initiator: whether this node starts the handshake; exactly one side must.

        Raises:
          UnavailableError: no connection was established.
        """

    async def enter_circuit(
        self, node_id: NodeId, stream: ByteStream, circuit: Circuit, *, limit: Limit, is_initiator: bool
    ) -> trio.Event:
        """Upgrade a relayed stream to an end-to-end encrypted connection to the peer.

        Args:
          limit: the relay's limits, used to log why the circuit closed.

        Returns:
          An event that is set once the connection and the stream are closed.

        Raises:
          UnavailableError: the handshake failed, or a different peer is at the other end.
        """

    def announce(self, addresses: tuple[str, ...]) -> None:
        """Replace the additional addresses that this node announces."""

    async def close_relayed(self, node_id: NodeId) -> None:
        """Close the relayed connections to a peer."""
