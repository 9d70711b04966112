"""Circuit relay v2: the relay server and its client requests.

A private node reserves a slot (RESERVE). Any peer may then request a circuit to it (CONNECT), which the relay forwards (STOP
CONNECT) before copying the two peers' end-to-end encrypted bytes. Neither request is accepted over another circuit, a
reservation ends with its connection, and `ReservationTable` enforces the limits. Banned and denied peers are disconnected
before they get here.

py-libp2p 0.8.1's relay is not used: its automatic reservations did nothing in tests and `host.connect` rejects circuit
addresses. This code also needs limits per source network and separate quotas for cluster members.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import structlog
import trio

from formation.core.errors import DecodeError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.limits.connections import group_of
from formation.p2p.nat.connections import Route, Routes, in_time
from formation.p2p.nat.reservations import CircuitEnds, RelayLimits, ReservationTable
from formation.p2p.nat.wire import (
    ADDRESS_COUNT_MAX,
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopKind,
    HopMessage,
    Limit,
    RelayReservation,
    Status,
    StopKind,
    StopMessage,
    decode_hop,
    decode_stop,
    encode_hop,
    encode_stop,
    receive_message,
    send_message,
)
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream, Transport
from formation.p2p.wire.multiaddrs import address_of, family_of

# One request and its response on an established connection.
ANSWER_TIMEOUT_S = 10.0
# How Formation's nodes name their libp2p implementation in identify.
_OWN_AGENT = "py-libp2p/"

_logger = structlog.get_logger(__name__)


@dataclass(slots=True)
class RelayCounters:
    """Counters of relayed traffic since startup."""

    circuit_count: int = 0
    size_bytes: int = 0
    cut_bytes_count: int = 0
    """Circuits closed at their byte limit."""
    cut_time_count: int = 0
    """Circuits closed at their time limit."""


@dataclass(eq=False)
class RelayServer:
    """Relays for other peers while `is_serving` is set."""

    transport: Transport
    routes: Routes
    limits: RelayLimits
    is_favoured: Callable[[NodeId], bool]
    """Whether a peer belongs to this cluster."""
    own_addresses: Callable[[], tuple[str, ...]]
    """Returns the addresses to include in reservations."""
    now_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self.book = ReservationTable(self.limits)
        self.counters = RelayCounters()
        self.is_serving = False
        self.transport.serve_stream(HOP_PROTOCOL, self._serve_hop)

    def note_connection(self, node_id: NodeId, is_up: bool) -> None:
        """Release a peer's reservation when its last connection closes."""
        if not is_up:
            self.book.release(node_id)

    async def _serve_hop(self, node_id: NodeId, stream: ByteStream) -> None:
        with in_time(ANSWER_TIMEOUT_S):
            try:
                message = decode_hop(await receive_message(stream))
            except DecodeError:
                await _refuse(stream, Status.MALFORMED_MESSAGE)
                raise
        direct = next((route for route in self.routes.routes(node_id) if not route.is_relayed), None)
        if not self.is_serving or direct is None:
            await _refuse(stream, Status.PERMISSION_DENIED)
        elif message.kind is HopKind.RESERVE:
            await self._reserve(node_id, stream, direct)
        elif message.kind is HopKind.CONNECT and message.peer is not None:
            await self._connect(node_id, direct, message.peer, stream)
        else:
            await _refuse(stream, Status.UNEXPECTED_MESSAGE)

    async def _reserve(self, node_id: NodeId, stream: ByteStream, route: Route) -> None:
        is_favoured = self.is_favoured(node_id)
        status = self.book.reserve(node_id, group_of(route.host), is_favoured=is_favoured, now_s=trio.current_time())
        reserved = None
        if status is Status.OK:
            expires_s = self.now_ms() // 1000 + int(self.book.limits.reservation_ttl_s)
            reserved = RelayReservation(expires_s=expires_s, addresses=await self._addresses_for(node_id, route))
        answer = HopMessage(kind=HopKind.STATUS, status=status, reserved=reserved, limit=self._limit(node_id))
        await send_message(stream, encode_hop(answer))

    async def _addresses_for(self, node_id: NodeId, route: Route) -> tuple[str, ...]:
        """Return this relay's addresses for a reservation, each with the relay's peer id as the specification requires."""
        # A relay that is not known to be public may listen only on wildcard addresses, and rust-libp2p rejects an empty list.
        bare = (self.own_addresses() or self._local_addresses(route))[: ADDRESS_COUNT_MAX // 2]
        specified = tuple(f"{address}/p2p/{self.transport.node_id}" for address in bare)
        # Earlier Formation versions ignore an address with a peer id, while rust-libp2p would announce one without it.
        agent = await self.routes.agent_of(node_id)
        return specified + bare if not agent or agent.startswith(_OWN_AGENT) else specified

    def _local_addresses(self, route: Route) -> tuple[str, ...]:
        """Return the listen ports at the local IP address of a connection."""
        if not route.local_host:
            return ()
        local = ((each, address_of(route.local_host, int(each.split("/")[4]))) for each in self.routes.listening())
        return tuple(address for listen, address in local if family_of(listen) == family_of(address))

    def _limit(self, *node_ids: NodeId) -> Limit:
        is_favoured = any(map(self.is_favoured, node_ids))
        return self.book.limits.favoured_circuit if is_favoured else self.book.limits.circuit

    async def _connect(self, source: NodeId, route: Route, target: NodeId, stream: ByteStream) -> None:
        ends = CircuitEnds(
            source=source,
            source_group=group_of(route.host),
            target=target,
            is_favoured=self.is_favoured(source) and self.is_favoured(target),
        )
        status = self.book.open(ends, now_s=trio.current_time())
        if status is not Status.OK:
            await _refuse(stream, status)
            return
        try:
            limit = self._limit(source, target)
            try:
                with in_time(ANSWER_TIMEOUT_S):
                    onward = await self._stop(source, target, limit)
            except FormationError:
                await _refuse(stream, Status.CONNECTION_FAILED)
                return
            try:
                await send_message(stream, encode_hop(HopMessage(kind=HopKind.STATUS, status=Status.OK, limit=limit)))
                await self._copy_both(stream, onward, limit)
            finally:
                await onward.aclose()
        finally:
            self.book.close(ends)

    async def _stop(self, source: NodeId, target: NodeId, limit: Limit) -> ByteStream:
        if all(route.is_relayed for route in self.routes.routes(target)):
            raise UnavailableError(f"no direct connection to {target}, and circuits cannot be nested")
        stream = await self.transport.open_stream(target, STOP_PROTOCOL)
        try:
            await send_message(stream, encode_stop(StopMessage(kind=StopKind.CONNECT, peer=source, limit=limit)))
            answer = decode_stop(await receive_message(stream))
            if answer.kind is not StopKind.STATUS or answer.status != Status.OK:
                raise UnavailableError(f"{target} rejected the circuit with status {answer.status}")
        except BaseException:
            await stream.aclose()
            raise
        return stream

    async def _copy_both(self, one: ByteStream, other: ByteStream, limit: Limit) -> None:
        self.counters.circuit_count += 1
        with trio.move_on_after(limit.duration_s or float("inf")) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._copy, one, other, limit, nursery.cancel_scope)
                nursery.start_soon(self._copy, other, one, limit, nursery.cancel_scope)
        if scope.cancelled_caught:
            self.counters.cut_time_count += 1
            _logger.info("circuit cut at its limit of time", limit_s=limit.duration_s)
        # Abort without a graceful close, because the relayed connection is over.
        await one.aclose()

    async def _copy(self, source: ByteStream, target: ByteStream, limit: Limit, scope: trio.CancelScope) -> None:
        rate = self.book.limits.circuit_rate_bytes_s
        size_bytes, paid_until_s = 0, trio.current_time()
        try:
            while data := await source.receive_some(READ_SIZE_MAX_BYTES):
                size_bytes += len(data)
                if limit.size_bytes and size_bytes > limit.size_bytes:
                    self.counters.cut_bytes_count += 1
                    _logger.info("circuit cut at its limit of bytes", limit_bytes=limit.size_bytes)
                    break
                await target.send_all(data)
                self.counters.size_bytes += len(data)
                paid_until_s = max(paid_until_s, trio.current_time()) + len(data) / rate
                # Allow a burst of one second's worth of data.
                if paid_until_s - trio.current_time() > 1.0:
                    await trio.sleep_until(paid_until_s - 1.0)
        except UnavailableError:
            pass
        scope.cancel()


async def request_reservation(stream: ByteStream) -> HopMessage:
    """Request a reservation and return the relay's response, in which `reserved` is set.

    Raises:
      UnavailableError: the relay rejected the request, or the stream broke.
      DecodeError: the response is malformed.
    """
    await send_message(stream, encode_hop(HopMessage(kind=HopKind.RESERVE)))
    answer = decode_hop(await receive_message(stream))
    if answer.status != Status.OK or answer.reserved is None:
        raise UnavailableError(f"the relay rejected the reservation: {status_text(answer.status)}")
    return answer


async def request_circuit(stream: ByteStream, node_id: NodeId) -> Limit:
    """Request a circuit to a peer and return its limits. The stream then leads to that peer.

    Raises:
      UnavailableError: the relay rejected the request, or the stream broke.
      DecodeError: the response is malformed.
    """
    with trio.move_on_after(2 * ANSWER_TIMEOUT_S) as scope:
        await send_message(stream, encode_hop(HopMessage(kind=HopKind.CONNECT, peer=node_id)))
        answer = decode_hop(await receive_message(stream))
    if scope.cancelled_caught or answer.status != Status.OK:
        raise UnavailableError(
            "cannot open a circuit through the relay: "
            + ("timed out" if scope.cancelled_caught else status_text(answer.status))
        )
    return answer.limit or Limit()


async def accept_circuit(stream: ByteStream) -> tuple[NodeId, Limit]:
    """Accept a circuit and return its source, as claimed by the relay, and its limits. The stream then leads to that peer.

    Raises:
      DecodeError: the relay sent an unexpected message.
      UnavailableError: the stream broke.
    """
    with in_time(ANSWER_TIMEOUT_S):
        message = decode_stop(await receive_message(stream))
        if message.kind is not StopKind.CONNECT or message.peer is None:
            await send_message(stream, encode_stop(StopMessage(kind=StopKind.STATUS, status=Status.UNEXPECTED_MESSAGE)))
            raise DecodeError("stop: expected a CONNECT message")
        await send_message(stream, encode_stop(StopMessage(kind=StopKind.STATUS, status=Status.OK)))
        return message.peer, message.limit or Limit()


_MEANINGS = {
    Status.RESERVATION_REFUSED: "the relay has no free slots",
    Status.RESOURCE_LIMIT_EXCEEDED: "the relay has reached its circuit limit",
    Status.PERMISSION_DENIED: "the peer does not relay for this node",
    Status.CONNECTION_FAILED: "the relay cannot reach the peer",
    Status.NO_RESERVATION: "the peer has no reservation at the relay",
    Status.MALFORMED_MESSAGE: "the relay did not understand the request",
    Status.UNEXPECTED_MESSAGE: "the relay did not understand the request",
}


def status_text(status: int | None) -> str:
    """Describe a relay status code."""
    try:
        known = Status(status or 0)
        return f"{known.name.lower().replace('_', ' ')}: {_MEANINGS.get(known, '')}".removesuffix(": ")
    except ValueError:
        return f"status {status}"


async def _refuse(stream: ByteStream, status: Status) -> None:
    await send_message(stream, encode_hop(HopMessage(kind=HopKind.STATUS, status=status)))
