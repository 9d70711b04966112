"""Implements `Routes` with py-libp2p 0.8.1: observed addresses, dial-back probes, hole punching and relay circuits.

A circuit's stream is copied to and from a socket pair, whose other end the library treats as a TCP socket. A circuit therefore
has the same handshake, muxer and limits as any connection, and the relay sees only ciphertext.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import structlog
import trio
from libp2p.connection_types import ConnectionType
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify_push.identify_push import push_identify_to_peers
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from multiaddr import Multiaddr  # type: ignore[import-untyped]

from formation.core.errors import FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.core.linux.host_addresses import has_address, source_towards
from formation.core.units import format_duration, format_size
from formation.p2p.libp2p.listeners import Listeners
from formation.p2p.libp2p.muxer import close_quietly
from formation.p2p.libp2p.patches import open_tcp_stream
from formation.p2p.libp2p.pnet import ProtectedConnection
from formation.p2p.libp2p.setup import parse_id
from formation.p2p.libp2p.stream import Libp2pStream
from formation.p2p.nat.connections import Route, RouteCallback
from formation.p2p.nat.wire import Limit, agent_in_identify, observed_in_identify, receive_message
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream
from formation.p2p.wire.multiaddrs import Circuit, Scope, address_of, endpoint_of, family_of, is_direct, scope_of
from formation.supervision import TaskStatus

# Covers a relay, two NATs and a handshake, at 300 ms per round trip on the slowest expected links.
UPGRADE_TIMEOUT_S = 10.0
PROBE_TIMEOUT_S = 5.0
# SYNs are retransmitted after 1 s and 3 s, by which time both NAT mappings exist.
PUNCH_TIMEOUT_S = 4.0
SIGHT_TIMEOUT_S = 5.0
# An identify message holds a key, protocols, addresses and a signed record.
IDENTIFY_SIZE_MAX_BYTES = 64 * 1024
_LAYERS = ("stream_writer", "stream", "conn", "read_writer", "read_write_closer", "raw_connection", "raw_conn", "_connection")

_logger = structlog.get_logger(__name__)


class _CircuitStream(TrioTCPStream):  # type: ignore[misc] # the library is untyped here
    """The library's end of a circuit's socket pair."""

    def get_remote_address(self) -> None:
        """Return None, because the peer is behind a relay."""


class Libp2pRoutes:
    """Implements `Routes`. `host` and `nursery` are set while the transport runs."""

    def __init__(self, listeners: Listeners) -> None:
        self._listeners = listeners
        self.host: Any = None
        self.nursery: trio.Nursery | None = None
        self.announced: tuple[str, ...] = ()
        self._uses_listener = True
        self._callbacks: list[RouteCallback] = []

    def listening(self) -> tuple[str, ...]:
        """Implements `Routes`."""
        return self._listeners.bound

    def local_addresses(self) -> tuple[str, ...]:
        """Implements `Routes`."""
        return self._listeners.local()

    def listen_notices(self) -> tuple[str, ...]:
        """Implements `Routes`."""
        return self._listeners.notices

    def routes(self, node_id: NodeId | None = None) -> tuple[Route, ...]:
        """Implements `Routes`."""
        if self.host is None:
            return ()
        several = self.host.get_network().get_connections(None if node_id is None else parse_id(node_id))
        routes = [self._route(connection) for connection in several if not connection.is_closed]
        # A socket that was just reset has no addresses. Its connection closes on the next read.
        return tuple(route for route in routes if route.is_relayed or route.host)

    def on_route(self, callback: RouteCallback) -> None:
        """Implements `Routes`."""
        self._callbacks.append(callback)

    def dial_from_listener(self, is_wanted: bool) -> None:
        """Implements `Routes`."""
        self._uses_listener = is_wanted

    def note_route(self, connection: Any, is_up: bool) -> None:
        """Record that a connection opened or closed. Called by the transport."""
        route = self._route(connection)
        if route.is_relayed and connection.get_connection_type() is not ConnectionType.RELAYED:
            connection.set_transport_info([], ConnectionType.RELAYED)
        elif route.host and connection.get_connection_type() is ConnectionType.UNKNOWN:
            # The library prefers direct connections for new streams.
            connection.set_transport_info([Multiaddr(address_of(route.host, route.port))], ConnectionType.DIRECT)
        for callback in self._callbacks:
            callback(route, is_up)

    def _route(self, connection: Any) -> Route:
        muxer = connection.muxed_conn
        is_relayed = _below(muxer, _CircuitStream) is not None
        host, port, local_host, local_port = "", 0, "", 0
        if not is_relayed:
            (host, port), (local_host, local_port) = ends_of(muxer)
        return Route(
            node_id=NodeId(muxer.peer_id.to_base58()),
            is_relayed=is_relayed,
            is_outbound=bool(muxer.is_initiator),
            host=host,
            port=port,
            local_host=local_host,
            is_from_listener=local_port in {int(address.split("/")[4]) for address in self.listening()},
        )

    def source_for(self, address: str) -> tuple[str, int] | None:
        """Return the listen address to dial `address` from, or None to use an ephemeral port."""
        end = endpoint_of(address)
        if end is None or scope_of(end[0]) == Scope.HOST:
            return None
        # While its uplink is down, a node counts as public because its LAN reaches it. It still needs its NAT's mapping.
        confirmed = filter(None, map(endpoint_of, self.announced))
        if not self._uses_listener and any(scope_of(host) >= scope_of(end[0]) for host, _ in confirmed):
            return None
        for listen in self.listening():
            text, port = listen.split("/")[2], int(listen.split("/")[4])
            if family_of(listen) == family_of(address) and (text in ("0.0.0.0", "::") or scope_of(text) != Scope.HOST):
                return text, port
        return None

    # --- observed addresses ---

    async def sight(self, node_id: NodeId) -> tuple[Route, str]:
        """Implements `Routes`."""
        route, seen = await self._identify(node_id, observed_in_identify)
        return route, seen if is_direct(seen) else ""

    async def agent_of(self, node_id: NodeId) -> str:
        """Implements `Routes`."""
        try:
            return (await self._identify(node_id, agent_in_identify))[1]
        except UnavailableError:
            return ""

    async def _identify(self, node_id: NodeId, read_field: Callable[[bytes], str]) -> tuple[Route, str]:
        connections = self._network().get_connections(parse_id(node_id))
        direct = [(self._route(c), c) for c in connections if not c.is_closed]
        direct = sorted((pair for pair in direct if not pair[0].is_relayed), key=lambda pair: not pair[0].is_from_listener)
        if not direct:
            raise UnavailableError(f"no direct connection to {node_id}")
        route, connection = direct[0]
        try:
            with trio.fail_after(SIGHT_TIMEOUT_S):
                stream = await connection.new_stream()
                try:
                    await self.host.multiselect_client.select_one_of([IDENTIFY], MultiselectCommunicator(stream))
                    said = await receive_message(Libp2pStream(stream, node_id), size_max_bytes=IDENTIFY_SIZE_MAX_BYTES)
                finally:
                    await Libp2pStream(stream, node_id).aclose()
            return route, read_field(said)
        except Exception as exc:
            raise UnavailableError(f"cannot get this node's observed address from {node_id}: {exc!r}") from exc

    # --- dial-back and punching --------------------------------------------------------------------------------------

    async def probe(self, node_id: NodeId, address: str) -> None:
        """Implements `Routes`."""
        end = endpoint_of(address)
        assert end is not None
        try:
            with trio.fail_after(PROBE_TIMEOUT_S):
                raw = await _connect(end, source=None)
                try:
                    await self._network().upgrader.upgrade_security(self._protected(raw), True, parse_id(node_id))
                except Exception as exc:
                    raise UnavailableError("a different node or service is listening at that address") from exc
                finally:
                    await close_quietly(raw)
        except trio.TooSlowError as exc:
            raise UnavailableError("timed out") from exc
        except OSError as exc:
            raise UnavailableError(_why(exc)) from exc

    async def punch(self, node_id: NodeId, address: str, *, is_initiator: bool) -> None:
        """Implements `Routes`."""
        end, source = endpoint_of(address), self.source_for(address)
        if end is None or source is None or self.nursery is None:
            raise UnavailableError("no listen port is available for hole punching")
        network = self._network()
        try:
            with trio.fail_after(PUNCH_TIMEOUT_S):
                raw = await _connect(end, source=source, is_initiator=is_initiator)
                try:
                    await self._upgrade(network, raw, node_id, Multiaddr(address), end[0], is_initiator)
                except BaseException:
                    with trio.CancelScope(shield=True):
                        await close_quietly(raw)
                    raise
        except trio.TooSlowError as exc:
            raise UnavailableError("timed out") from exc
        except OSError as exc:
            raise UnavailableError(_why(exc)) from exc

    async def _upgrade(self, network: Any, raw: Any, node_id: NodeId, address: Any, host: str, is_initiator: bool) -> None:
        assert self.nursery is not None
        try:
            if is_initiator:
                await network.upgrade_outbound_raw_conn(self._protected(raw), parse_id(node_id))
            else:
                await self.nursery.start(partial(_accept, network, raw, address, node_id, host))
        except FormationError:
            raise
        except Exception as exc:
            raise UnavailableError(f"handshake with {node_id} failed: {exc}") from exc

    def _protected(self, raw: Any) -> Any:
        psk = getattr(self._network(), "psk", None)
        return raw if psk is None else ProtectedConnection(raw, psk)

    # --- circuits ----------------------------------------------------------------------------------------------------

    async def enter_circuit(
        self, node_id: NodeId, stream: ByteStream, circuit: Circuit, *, limit: Limit, is_initiator: bool
    ) -> trio.Event:
        """Implements `Routes`."""
        network = self._network()
        if self.nursery is None:
            raise UnavailableError("the peer-to-peer transport is not running")
        ours, theirs = socket.socketpair()
        near, far = (trio.SocketStream(trio.socket.from_stdlib_socket(end)) for end in (ours, theirs))
        raw = RawConnection(_CircuitStream(far), is_initiator, ConnectionType.RELAYED, [Multiaddr(str(circuit))])
        over = trio.Event()
        self.nursery.start_soon(_Carrier(node_id, circuit, limit).carry, stream, near, over)
        try:
            with trio.fail_after(UPGRADE_TIMEOUT_S):
                # Count the connection against the relay's address, so that a relay that brings many only evicts its own.
                relay_host = (endpoint_of(circuit.relay_address) or ("", 0))[0]
                await self._upgrade(network, raw, node_id, Multiaddr(str(circuit)), relay_host, is_initiator)
        except BaseException as exc:
            with trio.CancelScope(shield=True):
                await close_quietly(raw)
            if isinstance(exc, trio.TooSlowError):
                raise UnavailableError(f"handshake with {node_id} timed out") from exc
            raise
        return over

    def announce(self, addresses: tuple[str, ...]) -> None:
        """Implements `Routes`."""
        if addresses == self.announced:
            return
        self.announced = addresses
        if self.host is not None and self.nursery is not None:
            self.nursery.start_soon(self._push)

    async def _push(self) -> None:
        try:
            with trio.move_on_after(UPGRADE_TIMEOUT_S):
                await push_identify_to_peers(self.host)
        except Exception as exc:  # noqa: BLE001 - peers get the addresses at their next lookup
            _logger.debug("addresses not pushed", error=repr(exc))

    async def close_relayed(self, node_id: NodeId) -> None:
        """Implements `Routes`."""
        for connection in list(self._network().get_connections(parse_id(node_id))):
            if self._route(connection).is_relayed:
                await close_quietly(connection.muxed_conn)
                await close_quietly(connection)

    async def close_stranded(self) -> None:
        """Close the connections whose local address has been replaced, instead of waiting for their pings to fail.

        Without a route from another address they stay, because a DHCP client may bring the same address back.
        """
        for connection in list(self._network().get_connections()):
            route = self._route(connection)
            if route.host and not has_address(route.local_host) and source_towards(route.host):
                await close_quietly(connection.muxed_conn)
                await close_quietly(connection)

    def _network(self) -> Any:
        if self.host is None:
            raise UnavailableError(
                "the peer-to-peer transport is not running", hint="the node may still be starting; try again"
            )
        return self.host.get_network()


def _below(muxer: Any, kind: type) -> Any:
    """Return the layer of the given type underneath a connection, or None. Each layer has a different attribute name.

    `get_connection_type` and similar methods cannot be used, because 0.8.1 raises AttributeError on TLS connections.
    """
    layer = muxer.secured_conn
    for _ in range(10):
        if layer is None or isinstance(layer, kind):
            return layer
        layer = next((inner for name in _LAYERS if (inner := getattr(layer, name, None)) is not None), None)
    return None


def ends_of(muxer: Any) -> tuple[tuple[str, int], tuple[str, int]]:
    """Return the remote and local (IP address, port) of a TCP connection, or ("", 0) for both if it is closed or not TCP."""
    tcp = _below(muxer, trio.SocketStream)
    try:
        if tcp is not None:
            theirs, ours = tcp.socket.getpeername(), tcp.socket.getsockname()
            return (_plain(theirs[0]), theirs[1]), (_plain(ours[0]), ours[1])
    except (OSError, ValueError):
        pass
    return ("", 0), ("", 0)


def _plain(host: str) -> str:
    """Strip the zone from an IP address, and unwrap an IPv4-mapped address."""
    return host.partition("%")[0].removeprefix("::ffff:")


async def _connect(end: tuple[str, int], *, source: tuple[str, int] | None, is_initiator: bool = True) -> Any:
    return RawConnection(TrioTCPStream(await open_tcp_stream(*end, source)), is_initiator)


async def _accept(
    network: Any,
    raw: Any,
    address: Any,
    node_id: NodeId,
    host: str,
    *,
    task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the inbound side of a connection that no listener accepted, like `handle_inbound_connection`."""
    admission, task = network.admission, trio.lowlevel.current_task()
    is_started = False
    try:
        with trio.CancelScope() as scope:
            admission.begin(task, scope, host)
            muxed = await network.upgrade_inbound_raw_conn(raw, address)
            if muxed.peer_id.to_base58() != node_id:
                await close_quietly(muxed)
                raise UnavailableError("a different node is at the other end of the connection")
            is_started = True
            task_status.started(None)
            await muxed.event_closed.wait()
    except Exception as exc:
        if not is_started:
            raise
        _logger.debug("connection ended", peer=node_id, error=repr(exc))
    finally:
        admission.end(task)
        with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
            await close_quietly(raw)
    if not is_started:
        raise UnavailableError("no free connection slot")


class _Carrier:
    """Copies one circuit's bytes, and logs when the relay's limit is the likely reason that it closed."""

    def __init__(self, node_id: NodeId, circuit: Circuit, limit: Limit) -> None:
        self._node_id = node_id
        self._circuit = circuit
        self._limit = limit
        self._sent_bytes = self._received_bytes = 0

    async def carry(self, stream: ByteStream, sock: trio.SocketStream, over: trio.Event) -> None:
        """Copy bytes between a stream and a socket in both directions until either closes."""
        begun_s = trio.current_time()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._carry_in, stream, sock, nursery.cancel_scope)
                while data := await sock.receive_some(READ_SIZE_MAX_BYTES):
                    self._sent_bytes += len(data)
                    await stream.send_all(data)
                nursery.cancel_scope.cancel()
        except* (FormationError, trio.BrokenResourceError, trio.ClosedResourceError):
            self._explain(trio.current_time() - begun_s)
        finally:
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(sock)
                await stream.aclose()
            over.set()

    async def _carry_in(self, stream: ByteStream, sock: trio.SocketStream, scope: trio.CancelScope) -> None:
        while data := await stream.receive_some(READ_SIZE_MAX_BYTES):
            self._received_bytes += len(data)
            await sock.send_all(data)
        scope.cancel()

    def _explain(self, lasted_s: float) -> None:
        limit = self._limit
        # The relay drops the chunk that crosses its limit, so the received count stays slightly below the limit.
        most_bytes = max(self._sent_bytes, self._received_bytes + 2 * READ_SIZE_MAX_BYTES)
        if limit.size_bytes and most_bytes > limit.size_bytes:
            why = f"the relay's limit of {format_size(limit.size_bytes)} in each direction was reached"
        elif limit.duration_s and lasted_s >= limit.duration_s - 1:
            why = f"the relay's limit of {format_duration(limit.duration_s)} was reached"
        else:
            return  # the relay or the peer disconnected, which is logged elsewhere
        _logger.info("the relay ended a connection", peer=self._node_id, relay=self._circuit.relay_id, why=why)


def _why(exc: OSError) -> str:
    return "refused" if exc.errno == errno.ECONNREFUSED else (exc.strerror or type(exc).__name__).lower()
