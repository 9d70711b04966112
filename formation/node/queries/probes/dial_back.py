"""Members test each other's TCP ports by connecting to them.

A request has no address. The peer dials only the IP address that its direct connection to the requesting node comes from, so
nobody can aim it at a third party. It never dials loopback, which is also the source of a connection through a local proxy.
It sends nothing to a published port. At a peer port it authenticates the node, because several nodes may share one router.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import Annotated

import msgspec
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, DeniedError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.limits.rate import Rate
from formation.p2p.nat.connections import Routes
from formation.p2p.service import P2pService
from formation.p2p.wire.multiaddrs import Scope, address_of, ip_of, scope_of

PROTOCOL = "/formation/dial-back/1"
# More than a home node publishes, and too few for a scan: at these rates, all ports of one address would take three hours.
PORT_COUNT_MAX = 32
PEER_PORT_COUNT_MAX = 3
# Per minute. Each request is one run of `formation doctor`.
REQUEST_COUNT_MAX, REQUEST_PER_PEER_COUNT_MAX = 30, 10
# Allows for one lost SYN, which is repeated after a second, and for the handshake at a peer port.
DIAL_TIMEOUT_S = 2.5
REQUEST_TIMEOUT_S = DIAL_TIMEOUT_S + 2.0
SIZE_MAX_BYTES = 512

_Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class Outcome(IntEnum):
    """The result of one connection attempt."""

    OPEN = 0
    REFUSED = 1
    SILENT = 2
    """There was no response, or an ICMP error."""
    OTHER_NODE = 3
    """Something accepted the connection, but not the requesting node."""


class DialBackRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The ports to connect to."""

    peer_ports: Annotated[tuple[_Port, ...], msgspec.Meta(max_length=PEER_PORT_COUNT_MAX)]
    ports: Annotated[tuple[_Port, ...], msgspec.Meta(max_length=PORT_COUNT_MAX)]


class DialBackResponse(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The IP address that was dialled, and an outcome for each of `peer_ports` and then `ports`."""

    host: Annotated[str, msgspec.Meta(max_length=45)]
    outcomes: Annotated[tuple[Outcome, ...], msgspec.Meta(max_length=PEER_PORT_COUNT_MAX + PORT_COUNT_MAX)]


async def connect(host: str, port: int) -> Outcome:
    """Open and close a TCP connection. The caller sets the timeout."""
    try:
        with trio.socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as stream:
            await stream.connect((host, port))
    except OSError as exc:
        return Outcome.REFUSED if exc.errno == errno.ECONNREFUSED else Outcome.SILENT
    return Outcome.OPEN


def direct_host(routes: Routes | None, node_id: NodeId) -> str:
    """Return the remote IP address of a direct connection to a peer, preferring IPv4; empty if there is none."""
    hosts = [ip_of(route.host) for route in (routes.routes(node_id) if routes else ()) if route.host and not route.is_relayed]
    usable = [host for host in hosts if not (host.version == 6 and host.is_link_local)]
    return str(min(usable, key=lambda host: host.version)) if usable else ""


class DialBacks:
    """Sends and serves the requests. `routes` is None on a transport without IP addresses."""

    def __init__(
        self,
        p2p: P2pService,
        routes: Routes | None,
        *,
        is_member: Callable[[NodeId], bool],
        connect: Callable[[str, int], Awaitable[Outcome]] = connect,
    ) -> None:
        self._p2p, self._is_member, self._connect = p2p, is_member, connect
        self.routes = routes
        self._rate = Rate(count_max=REQUEST_COUNT_MAX, per_key_max=REQUEST_PER_PEER_COUNT_MAX)
        p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=SIZE_MAX_BYTES)

    async def request(self, peer: NodeId, request: DialBackRequest) -> DialBackResponse:
        """Have a peer connect to this node.

        Raises:
          FormationError: the peer declined, did not respond in time, or sent an invalid response.
        """
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            data = await self._p2p.request(peer, PROTOCOL, encode(request), response_size_max_bytes=SIZE_MAX_BYTES)
            response = decode(data, DialBackResponse)
            if len(response.outcomes) != len(request.peer_ports) + len(request.ports):
                raise DecodeError("its response has the wrong number of results")
            try:
                return DialBackResponse(str(ip_of(response.host)), response.outcomes)
            except ValueError as exc:
                raise DecodeError("its response has an invalid address") from exc
        raise UnavailableError("it did not respond in time")

    async def _serve(self, peer: NodeId, payload: bytes) -> bytes:
        if not self._is_member(peer):
            raise DeniedError("it tests only members of its cluster")
        request, host = decode(payload, DialBackRequest), direct_host(self.routes, peer)
        if (routes := self.routes) is None or not host or scope_of(host) == Scope.HOST:
            raise UnavailableError("it has no direct connection from another machine to this node")
        if not self._rate.take(peer, now_s=trio.current_time()):
            raise UnavailableError("it was asked too often; try again in a minute")
        ports = (*request.peer_ports, *request.ports)
        outcomes = [Outcome.SILENT] * len(ports)

        async def dial(index: int) -> None:
            outcome = await self._connect(host, ports[index])
            if outcome is Outcome.OPEN and index < len(request.peer_ports):
                # A slow handshake on a busy machine is no evidence against the open port.
                outcomes[index] = outcome
                try:
                    await routes.probe(peer, address_of(host, ports[index]))
                except UnavailableError:
                    outcome = Outcome.OTHER_NODE
            outcomes[index] = outcome

        with trio.move_on_after(DIAL_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for index in range(len(ports)):
                    nursery.start_soon(dial, index)
        return encode(DialBackResponse(host, tuple(outcomes)))
