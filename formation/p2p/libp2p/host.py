"""Implements `Transport` with py-libp2p: TCP, Noise or TLS, Yamux, and an optional pre-shared key.

QUIC is not offered: the library's pure Python implementation carries 2.3 MB/s, against 448 MB/s for Noise on TCP.

Rules: (1) every await on the library has a timeout; (2) its exceptions are mapped or logged and never end the node, and a
failed host is restarted on the same addresses; (3) only the libp2p adapter modules import the library.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Sequence
from typing import Any

import structlog
import trio
from libp2p.abc import INotifee
from multiaddr import Multiaddr  # type: ignore[import-untyped]

from formation.core.crypto.keys import KeyPair
from formation.core.errors import HostError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.core.linux.host_addresses import AddressWatch
from formation.p2p.libp2p.connections import Libp2pRoutes
from formation.p2p.libp2p.dialling import first_to_connect
from formation.p2p.libp2p.gater import Admission
from formation.p2p.libp2p.gossipsub import running_gossip
from formation.p2p.libp2p.listeners import Listeners
from formation.p2p.libp2p.muxer import traffic
from formation.p2p.libp2p.patches import apply_patches
from formation.p2p.libp2p.setup import (
    Security,
    dialable,
    listen_address,
    make_host,
    parse_address,
    parse_id,
)
from formation.p2p.libp2p.stream import Libp2pStream
from formation.p2p.nat.relay import request_circuit
from formation.p2p.nat.wire import HOP_PROTOCOL
from formation.p2p.router.handlers import serve_one
from formation.p2p.score import Offence
from formation.p2p.transport import (
    GOSSIP_SIZE_MAX_BYTES,
    ByteStream,
    ConnectionCallback,
    Deliver,
    OffenceCallback,
    StreamHandler,
    TransportStatistics,
    Validate,
    Verdict,
)
from formation.p2p.wire.multiaddrs import Scope, is_circuit, parse_circuit, scope_of_address
from formation.supervision import TaskStatus, report_fault

# Per address. TCP, Noise and Yamux take 4 round trips, of 300 ms on the slowest expected links.
DIAL_TIMEOUT_S = 5.0
# For a LAN address of a peer that also has relay addresses. It either responds at once or is on another LAN, and several such
# addresses may come before the relay.
DIAL_SITE_TIMEOUT_S = 1.5
OPEN_TIMEOUT_S = 10.0
# Covers dialling the relay, the relay's request to the peer, and the handshake.
CIRCUIT_TIMEOUT_S = 15.0
CLOSE_TIMEOUT_S = 2.0
# How often subscriptions are resent. This repairs one-way silence after a peer moves (measured: 9 s).
ANNOUNCE_INTERVAL_S = 5.0
ADDRESS_TTL_S = 24 * 3600
RESTART_DELAY_S = 1.0
# A host that fails this many times in a row will not recover by itself.
RESTART_COUNT_MAX = 10
RESTART_FORGIVEN_AFTER_S = 60.0

_NOBODY_THERE = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH)

_logger = structlog.get_logger(__name__)


def make_libp2p_transport(
    key: KeyPair,
    listen: Sequence[str],
    *,
    announce: Sequence[str] = (),
    public_name: str = "",
    security: Security = "noise",
    network_key: bytes | None = None,
) -> Libp2pTransport:
    """Create a transport that listens on multiaddrs such as `/ip4/0.0.0.0/tcp/4700` (port 0 picks a free port).

    Args:
      announce: multiaddrs to advertise instead of the listen addresses, for example behind a NAT.
      public_name: a host name to advertise with the listen ports, in addition to the addresses.
      security: the security protocols to offer; two nodes need one in common.
      network_key: the 32-byte pre-shared key of a private cluster; nodes without the same key cannot connect.

    Raises:
      HostError: an unsupported version of libp2p is installed.
      UsageError: an address is not a multiaddr with a host and a TCP port.
    """
    apply_patches()
    # On import, the library detaches its logger and writes to stderr. The adapter logs the relevant events itself.
    library_logger = logging.getLogger("libp2p")
    library_logger.propagate = True
    library_logger.setLevel(logging.CRITICAL)
    addresses, told = [listen_address(a) for a in listen], [parse_address(a) for a in announce]
    return Libp2pTransport(key, Listeners(addresses, public_name=public_name), told, security=security, network_key=network_key)


class Libp2pTransport:
    """Implements `Transport`."""

    def __init__(
        self,
        key: KeyPair,
        listeners: Listeners,
        announce: Sequence[Multiaddr],
        *,
        security: Security,
        network_key: bytes | None,
    ) -> None:
        self._key = key
        self._security = security
        self._network_key = network_key
        self.node_id = key.node_id
        self._listeners = listeners
        self._announce = list(announce)
        self._handlers: dict[str, StreamHandler] = {}
        self._bulk_protocols: set[str] = set()
        self._topics: dict[str, tuple[Validate, Deliver]] = {}
        self._callbacks: list[ConnectionCallback] = []
        self._offence_callbacks: list[OffenceCallback] = []
        self._is_refused: Callable[[NodeId], bool] = lambda node_id: False
        self._is_reserved: Callable[[NodeId], bool] = lambda node_id: False
        self._up: set[NodeId] = set()
        self._host: Any = None
        self.routes = Libp2pRoutes(listeners)
        """Access to individual connections, for NAT traversal."""
        self._gossip: Any = None
        self._subscribing = trio.Lock()
        self._nursery: trio.Nursery | None = None
        self._stream_failed_count = 0

    # --- running -----------------------------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[tuple[str, ...]] = trio.TASK_STATUS_IGNORED) -> None:
        """Implements `Transport`."""
        restart_count = 0
        status: TaskStatus[tuple[str, ...]] = task_status
        while True:
            started_at = trio.current_time()
            try:
                await self._run_host(status)
            except Exception as exc:
                if (own := _own_error(exc)) is not None:
                    raise own from exc
                restart_count = 1 if trio.current_time() - started_at > RESTART_FORGIVEN_AFTER_S else restart_count + 1
                report_fault("libp2p host", exc)
                if restart_count > RESTART_COUNT_MAX:
                    raise HostError("the libp2p host keeps failing", hint="see the node's log for the last error") from exc
            except BaseExceptionGroup as group:
                # Cancelled while the library also failed (a socket closed during accept). Propagate only the cancellation.
                failed, ending = group.split(lambda exc: isinstance(exc, Exception))
                if failed is not None:
                    _logger.debug("libp2p failed while ending", error=repr(failed))
                raise (ending or group) from None
            # `started` has been called by now. A restarted host listens on the same ports as the first.
            status = trio.TASK_STATUS_IGNORED
            await trio.sleep(RESTART_DELAY_S)

    async def _run_host(self, task_status: TaskStatus[tuple[str, ...]]) -> None:
        host = self._host = make_host(self._key, self._announced, security=self._security, network_key=self._network_key)
        host.get_network().admission.is_reserved = self._is_reserved
        for protocol, handler in self._handlers.items():
            host.set_stream_handler(protocol, self._stream_handler(protocol, handler))
        host.get_network().register_notifee(_Notifee(self))
        _announce_circuits(host, self.routes)
        try:
            async with host.run([]), trio.open_nursery() as nursery:
                self._nursery = nursery
                self.routes.host, self.routes.nursery = host, nursery
                try:
                    with AddressWatch() as watch:
                        await self._listeners.update(host.get_network(), watch.current, is_strict=True)
                        await nursery.start(self._keep_gossip, host)
                        task_status.started(self._listeners.bound)
                        await self._follow_addresses(host, watch)
                finally:
                    self._nursery = self.routes.nursery = None
                    await self._close_host(host)
        finally:
            self._host = self.routes.host = None
            for node_id in list(self._up):
                self.note_connection(node_id, False)

    def _announced(self, candidates: Sequence[Multiaddr]) -> list[Multiaddr]:
        return self._announce or self._listeners.announced(candidates)

    async def _follow_addresses(self, host: Any, watch: AddressWatch) -> None:
        while True:
            before = self._listeners.local()
            await self._listeners.wait_for_change(watch)
            await self.routes.close_stranded()
            await self._listeners.update(host.get_network(), watch.current, is_strict=False)
            if self._listeners.local() != before:
                _logger.info("p2p.addresses_changed", addresses=list(self._listeners.local()))
                self._push_protocols()

    async def _close_host(self, host: Any) -> None:
        """Close all sockets and then the host, because leaving `host.run` does not close them."""
        with trio.CancelScope(shield=True, deadline=trio.current_time() + CLOSE_TIMEOUT_S):
            try:
                # Close connections first and concurrently: the library closes them one by one and sleeps 0.2 s for each.
                async with trio.open_nursery() as nursery:
                    # Listeners are system tasks. They would go on accepting, and share the port with the next host.
                    for listener in host.get_network().listeners.values():
                        nursery.start_soon(listener.close)
                    for connection in host.get_network().get_connections():
                        nursery.start_soon(_close_connection, connection)
                await host.close()
            except Exception as exc:  # noqa: BLE001 - the host is shutting down anyway
                _logger.debug("host close failed", error=repr(exc))

    async def _keep_gossip(self, host: Any, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        status: TaskStatus[None] = task_status
        while True:
            try:
                async with running_gossip(host, self._take_message, self._note_offence, self._topics) as gossip:
                    self._gossip = gossip
                    status.started(None)
                    while True:
                        await trio.sleep(ANNOUNCE_INTERVAL_S)
                        gossip.announce_again()
            except Exception as exc:  # noqa: BLE001 - supervision boundary
                report_fault("gossip", exc)
            finally:
                self._gossip = None
            status = trio.TASK_STATUS_IGNORED
            await trio.sleep(RESTART_DELAY_S)

    # --- peers -------------------------------------------------------------------------------------------------------

    async def dial(self, node_id: NodeId, addresses: Sequence[str]) -> str:
        """Implements `Transport`."""
        host, peer_id = self._running_host(), parse_id(node_id)
        texts = [text.removesuffix(f"/p2p/{node_id}") for text in addresses]
        circuits = list(filter(is_circuit, texts))
        failures: list[tuple[str, Exception]] = []

        async def connect(text: str) -> bool:
            if node_id in self.connected():
                return False
            address = parse_address(text)
            with trio.fail_after(DIAL_SITE_TIMEOUT_S if circuits and scope_of_address(text) == Scope.SITE else DIAL_TIMEOUT_S):
                await self._dial_direct(address, peer_id)
            host.get_peerstore().add_addrs(peer_id, [address], ADDRESS_TTL_S)
            host._schedule_identify(peer_id, reason="connect")
            return True

        if reached := await first_to_connect([text for text in texts if text not in circuits], connect, failures):
            return reached
        for text in circuits:
            if node_id in self.connected():
                break
            try:
                with trio.fail_after(CIRCUIT_TIMEOUT_S):
                    return await self._dial_circuit(node_id, text)
            except Exception as exc:  # noqa: BLE001 - after any library error, try the next address
                failures.append((text, exc))
        if node_id in self.connected():
            return ""
        tried = [f"{text} ({_reason(exc)})" for text, exc in failures]
        raise UnavailableError(
            f"cannot reach {node_id}: " + ("; ".join(tried) if tried else "no address is known"),
            hint="check that the node is running and that its address is correct"
            if self._network_key is None
            else "check that the node is running, that its address is correct and that it uses the same network key",
        )

    async def _dial_direct(self, address: Multiaddr, peer_id: Any) -> None:
        network = self._running_host().get_network()
        source = self.routes.source_for(str(address))
        if source is not None:
            try:
                await network.dial_addr(address, peer_id, source=source)
            except Exception as exc:
                cause = _innermost(exc)
                if isinstance(cause, OSError) and cause.errno in _NOBODY_THERE:
                    raise
                # The port is already connected to that address, or both sides dialled at once. Fall back to an ephemeral port.
                _logger.debug("not dialled from the listening port", address=str(address), error=_reason(exc))
            else:
                return
        await network.dial_addr(address, peer_id)

    async def _dial_circuit(self, node_id: NodeId, text: str) -> str:
        """Connect through a relay, dialling the relay first if necessary."""
        circuit = parse_circuit(text)
        if circuit is None or circuit.relay_id in (node_id, self.node_id):
            raise UsageError(f"{text!r} is not a valid relay circuit address", hint="use /ip4/…/tcp/…/p2p/RELAY/p2p-circuit")
        if self._is_refused(circuit.relay_id):
            raise UnavailableError("the relay is blocked on this node", hint="formation peer list")
        if circuit.relay_id not in self.connected():
            await self.dial(circuit.relay_id, (circuit.relay_address,))
        stream = await self.open_stream(circuit.relay_id, HOP_PROTOCOL)
        try:
            limit = await request_circuit(stream, node_id)
            await self.routes.enter_circuit(node_id, stream, circuit, limit=limit, is_initiator=True)
        except BaseException:
            await stream.aclose()
            raise
        self._running_host()._schedule_identify(parse_id(node_id), reason="connect")
        return str(circuit)

    def connected(self) -> frozenset[NodeId]:
        """Implements `Transport`."""
        if self._host is None:
            return frozenset()
        connections = self._host.get_network().connections
        return frozenset(
            NodeId(peer_id.to_base58()) for peer_id, several in connections.items() if any(not c.is_closed for c in several)
        )

    async def close_peer(self, node_id: NodeId) -> None:
        """Implements `Transport`."""
        if self._host is None:
            return
        for connection in self._host.get_network().get_connections(parse_id(node_id)):
            # Close the socket now, and leave the library's cleanup (0.2 s) to another task.
            await _close_socket(connection)
            if self._nursery is not None:
                self._nursery.start_soon(_close_connection, connection)
                with trio.move_on_after(CLOSE_TIMEOUT_S):
                    await connection.event_closed.wait()
        if node_id not in self.connected():
            self.note_connection(node_id, False)

    def block_peers(self, is_refused: Callable[[NodeId], bool]) -> None:
        """Implements `Transport`."""
        self._is_refused = is_refused

    def reserve_peers(self, is_reserved: Callable[[NodeId], bool]) -> None:
        """Implements `Transport`."""
        self._is_reserved = is_reserved

    def on_connection(self, callback: ConnectionCallback) -> None:
        """Implements `Transport`."""
        self._callbacks.append(callback)

    def on_offence(self, callback: OffenceCallback) -> None:
        """Implements `Transport`."""
        self._offence_callbacks.append(callback)

    def _note_offence(self, node_id: NodeId, offence: Offence) -> None:
        for callback in self._offence_callbacks:
            callback(node_id, offence)

    def note_connection(self, node_id: NodeId, is_up: bool) -> None:
        """Record that a peer's first connection opened or its last one closed. Called by the notifee."""
        if is_up and self._is_refused(node_id):
            if self._nursery is not None:
                self._nursery.start_soon(self.close_peer, node_id)
            return
        if is_up == (node_id in self._up):
            return
        if is_up:
            self._up.add(node_id)
        else:
            self._up.discard(node_id)
        for callback in self._callbacks:
            callback(node_id, is_up)

    def seen_at(self, node_id: NodeId) -> str:
        """Implements `Transport`."""
        if self._host is None:
            return ""
        for connection in self._host.get_network().get_connections(parse_id(node_id)):
            try:
                remote = None if connection.is_closed else connection.muxed_conn.get_remote_address()
            except Exception as exc:  # noqa: BLE001 - the connection is closing
                _logger.debug("remote address not read", peer=node_id, error=repr(exc))
                continue
            if remote is not None:
                return f"/ip{6 if ':' in remote[0] else 4}/{remote[0].partition('%')[0]}/tcp/{remote[1]}"
        return ""

    def own_addresses(self) -> tuple[str, ...]:
        """Implements `Transport`."""
        return () if self._host is None else dialable(self.node_id, self._host.get_addrs())

    def advertised_addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Implements `Transport`."""
        if self._host is None:
            return ()
        try:
            # Use only the signed record, because the library's peer store also holds unverified addresses.
            envelope = self._host.get_peerstore().get_peer_record(parse_id(node_id))
            return () if envelope is None else dialable(node_id, envelope.record().addrs)
        except Exception as exc:  # noqa: BLE001 - a signed record may still be malformed
            _logger.debug("peer record not read", peer=node_id, error=repr(exc))
            return ()

    # --- streams -----------------------------------------------------------------------------------------------------

    async def open_stream(self, node_id: NodeId, protocol: str) -> ByteStream:
        """Implements `Transport`."""
        host, peer_id = self._running_host(), parse_id(node_id)
        # Check first, because the library would otherwise dial by itself.
        if node_id not in self.connected():
            raise UnavailableError(f"not connected to {node_id}", hint="check that the node is running")
        try:
            with trio.fail_after(OPEN_TIMEOUT_S):
                stream = await host.new_stream(peer_id, [protocol])
                return Libp2pStream(stream, node_id, is_bulk=protocol in self._bulk_protocols)
        except Exception as exc:
            raise UnavailableError(
                f"cannot open a {protocol} stream to {node_id}: {_reason(exc)}",
                hint="the node may be stopping, or may run another version",
            ) from exc

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None:
        """Implements `Transport`."""
        self._handlers[protocol] = handler
        if is_bulk:
            self._bulk_protocols.add(protocol)
        if self._host is not None:
            self._host.set_stream_handler(protocol, self._stream_handler(protocol, handler))
            self._push_protocols()

    def unserve_stream(self, protocol: str) -> None:
        """Implements `Transport`."""
        if self._handlers.pop(protocol, None) is not None and self._host is not None:
            self._host.remove_stream_handler(protocol)
            self._push_protocols()

    def _push_protocols(self) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(self._push_identify)

    async def _push_identify(self) -> None:
        """Push the current protocols and addresses to connected peers."""
        try:
            with trio.move_on_after(OPEN_TIMEOUT_S):
                await self._host._push_identify_to_all_peers()
        except Exception as exc:  # noqa: BLE001 - peers get the list at their next identify
            _logger.debug("identify not pushed", error=repr(exc))

    def _stream_handler(self, protocol: str, handler: StreamHandler) -> Any:
        is_bulk = protocol in self._bulk_protocols

        async def handle(library_stream: Any) -> None:
            node_id = NodeId(library_stream.muxed_conn.peer_id.to_base58())
            if self._is_refused(node_id):
                await library_stream.reset()
                return
            if not await serve_one(handler, node_id, Libp2pStream(library_stream, node_id, is_bulk=is_bulk)):
                self._stream_failed_count += 1

        return handle

    # --- gossip ------------------------------------------------------------------------------------------------------

    async def publish(self, topic: str, data: bytes) -> None:
        """Implements `Transport`."""
        if len(data) > GOSSIP_SIZE_MAX_BYTES:
            raise UsageError(
                f"gossip message of {len(data)} bytes exceeds the limit of {GOSSIP_SIZE_MAX_BYTES}", hint="send it as a stream"
            )
        if self._gossip is None:  # gossip is restarting, and delivery is never guaranteed
            await trio.lowlevel.checkpoint()
            return
        try:
            await self._gossip.publish(topic, data)
        except Exception as exc:
            _logger.warning("gossip not published", topic=topic, exc_info=exc)

    def subscribe(self, topic: str, validate: Validate, deliver: Deliver) -> None:
        """Implements `Transport`."""
        assert topic not in self._topics
        self._topics[topic] = (validate, deliver)
        if self._gossip is not None and self._nursery is not None:
            self._nursery.start_soon(self._subscribe_soon, topic)

    async def _subscribe_soon(self, topic: str) -> None:
        """Apply the topic's current subscription state to the library."""
        try:
            async with self._subscribing:
                if self._gossip is None:
                    return
                if topic in self._topics:
                    await self._gossip.subscribe(topic)
                else:
                    await self._gossip.unsubscribe(topic)
        except Exception as exc:
            _logger.error("subscribe failed", topic=topic, exc_info=exc)

    def unsubscribe(self, topic: str) -> None:
        """Implements `Transport`."""
        if self._topics.pop(topic, None) is not None and self._gossip is not None and self._nursery is not None:
            self._nursery.start_soon(self._subscribe_soon, topic)

    def subscribers(self, topic: str) -> frozenset[NodeId]:
        """Implements `Transport`."""
        told = () if self._gossip is None else self._gossip.peer_topics.get(topic, ())
        return frozenset(NodeId(peer_id.to_base58()) for peer_id in told) & self.connected()

    def _take_message(self, topic: str, author: NodeId, data: bytes) -> Verdict:
        if topic not in self._topics:
            return Verdict.IGNORE
        validate, deliver = self._topics[topic]
        verdict = validate(author, data)
        if verdict is Verdict.ACCEPT:
            deliver(author, data)
        return verdict

    def statistics(self) -> TransportStatistics:
        """Implements `Transport`."""
        network = None if self._host is None else self._host.get_network()
        # The counters start from 0 when the host or gossip restarts.
        admission = Admission() if network is None else network.admission
        gossip = self._gossip
        return TransportStatistics(
            connection_count=0 if network is None else len(network.get_connections()),
            stream_failed_count=self._stream_failed_count,
            gossip_malformed_count=0 if gossip is None else gossip.malformed_count,
            gossip_bad_signature_count=0 if gossip is None else gossip.bad_signature_count,
            gossip_duplicate_count=0 if gossip is None else gossip.duplicate_count,
            mesh_degrees={} if gossip is None else {topic: len(peers) for topic, peers in gossip.router.mesh.items()},
            handshake_count=len(admission.handshakes),
            handshake_failed_count=admission.handshake_failed_count,
            handshake_displaced_count=admission.handshakes.displaced_count,
            connection_refused_count=admission.connections.refused_count,
            connection_displaced_count=admission.connections.displaced_count,
            stream_count=admission.stream_count,
            stream_refused_count=admission.stream_refused_count,
            sent_bytes=traffic.sent_bytes,
            received_bytes=traffic.received_bytes,
        )

    def _running_host(self) -> Any:
        if self._host is None or self._nursery is None:
            raise UnavailableError(
                "the peer-to-peer transport is not running", hint="the node may still be starting; try again"
            )
        return self._host


class _Notifee(INotifee):  # type: ignore[misc] # the library is untyped here
    """Converts the library's per-connection events to per-peer events."""

    def __init__(self, transport: Libp2pTransport) -> None:
        self._transport = transport

    async def connected(self, network: Any, conn: Any) -> None:
        if conn.is_closed:
            return
        network.manager.run_task(self._report_closing, network, conn)
        self._transport.note_connection(NodeId(conn.muxed_conn.peer_id.to_base58()), True)
        self._transport.routes.note_route(conn, True)

    async def _report_closing(self, network: Any, conn: Any) -> None:
        """The library calls `disconnected` 0.1 s late. Until then, requests would fail instead of dialling the peer."""
        await conn.event_closed.wait()
        peer_id = conn.muxed_conn.peer_id
        try:
            if all(other.is_closed for other in network.get_connections(peer_id)):
                self._transport.note_connection(NodeId(peer_id.to_base58()), False)
            self._transport.routes.note_route(conn, False)
        except Exception as exc:
            _logger.error("disconnection not reported", exc_info=exc)

    async def _ignore(self, network: Any, subject: Any) -> None:
        pass

    disconnected = opened_stream = closed_stream = listen = listen_close = _ignore


def _announce_circuits(host: Any, routes: Libp2pRoutes) -> None:
    """Patch `host.get_addrs` to include relay circuits and to tolerate closed sockets.

    The library truncates addresses at `/p2p/`, which turns a circuit into the relay's own address, so circuits are appended
    afterwards. It also raises EBADF during shutdown, in which case no addresses are returned.
    """
    direct_addresses = host.get_addrs

    def get_addrs() -> list[Any]:
        try:
            known = list(direct_addresses())
        except OSError:
            return []
        told = (Multiaddr(f"{address}/p2p/{host.get_id()}") for address in routes.announced)
        return known + [address for address in told if address not in known]

    host.get_addrs = get_addrs


async def _close_socket(connection: Any) -> None:
    try:
        await connection.muxed_conn.secured_conn.close()
    except Exception as exc:  # noqa: BLE001 - it may already be broken
        _logger.debug("socket close failed", error=repr(exc))


async def _close_connection(connection: Any) -> None:
    with trio.move_on_after(CLOSE_TIMEOUT_S):
        await _close_socket(connection)
        try:
            await connection.close()
        except Exception as exc:  # noqa: BLE001 - it may already be broken
            _logger.debug("connection close failed", error=repr(exc))


def _own_error(exc: BaseException) -> HostError | None:
    """Return the HostError within the library's nested exception groups, if there is one."""
    if isinstance(exc, BaseExceptionGroup):
        return next((own for inner in exc.exceptions if (own := _own_error(inner)) is not None), None)
    return exc if isinstance(exc, HostError) else None


def _innermost(exc: BaseException) -> BaseException:
    while True:
        if exc.__cause__ is not None:
            exc = exc.__cause__
        elif isinstance(exc, BaseExceptionGroup):
            exc = exc.exceptions[0]
        else:
            return exc


def _reason(exc: BaseException) -> str:
    """Describe the innermost cause of an exception, which is the informative one."""
    exc = _innermost(exc)
    return "timed out" if isinstance(exc, trio.TooSlowError) else (str(exc)[:120] or type(exc).__name__)
