"""Carries connections of the ingress and of routed ports to guests that the mesh does not reach, each as a p2p stream.

The traffic is therefore encrypted, reaches only the guest's node, and crosses NAT and relays. The guest's node connects to the
published port locally.

On the wire, the caller sends a frame with its request, and receives a response as in the request protocol. Raw bytes follow, or
for UDP the datagrams of a `DatagramStream`.

Rules: (1) a node connects any caller to the ports that the VM's owner has published with a public claim; (2) it connects only
the owner's nodes to the ports of a private claim, and to the routed ports of an app; (3) streams are limited per peer; (4) if
the guest's node does not answer, the guest is tried over the mesh, because it outlives its node's process.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, TypeVar
from weakref import WeakValueDictionary

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.crypto.ownership import Ownership
from formation.core.errors import DecodeError, FormationError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.spec import Transport
from formation.net.ingress.control import Backend
from formation.net.ingress.datagrams import DatagramSocket
from formation.net.ingress.routing_table import FindPlace
from formation.net.ingress.target import GuestAddress
from formation.net.nat.udp_over_stream import DatagramStream
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, request_on
from formation.p2p.router.handlers import run_while
from formation.p2p.service import P2pService
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream
from formation.p2p.wire.rpc import encode_error, encode_response

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/ingress/1"
ROUTED_PROTOCOL = "/formation/routed-port/1"
VISIT_PROTOCOL = "/formation/visit/1"
REQUEST_SIZE_MAX_BYTES = 512
# A node connection allows 128 streams per side, and consensus and images need some of them.
STREAM_PER_PEER_MAX = 96
STREAM_COUNT_MAX = 1_024
ANSWER_TIMEOUT_S = 4.0
# The caller stays below the limit, because the other node may notice the end of a stream later.
OPENED_PER_PEER_MAX = STREAM_PER_PEER_MAX - 8
# How long a connection waits for one of those streams.
QUEUE_TIMEOUT_S = 30.0
# struct linger, switched on with no time.
_NO_LINGER = struct.pack("ii", 1, 0)


class GuestPort(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The guest port that an ingress node requests; an array of two."""

    vm_id: str
    port: int


class RoutedPort(GuestPort, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A guest port that one of the owner's nodes requests; an array of four."""

    transport: Transport
    ownership: Ownership
    """The proof that the caller belongs to the VM's owner."""


class Visit(GuestPort, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Either of those requests, with the address that the guest is to see; an array of five."""

    transport: Transport
    ownership: Ownership | None
    """None if the caller does not belong to the VM's owner."""
    visitor: Annotated[bytes, msgspec.Meta(min_length=4, max_length=4)]


Wanted = TypeVar("Wanted", bound=GuestPort)
_PROTOCOLS = {GuestPort: PROTOCOL, RoutedPort: ROUTED_PROTOCOL, Visit: VISIT_PROTOCOL}


@dataclass(eq=False, repr=False, kw_only=True)
class IngressStreams:
    """Opens and serves ingress streams."""

    p2p: P2pService
    is_published: Callable[[str, int], bool]
    """Returns whether a VM's port is public."""
    place_of: FindPlace
    """Returns the local address of a port of a VM on this node."""
    namespace: Callable[[], Path | None] = lambda: None
    """Returns the network namespace in which direct addresses are reached; None is the node's own."""

    def __post_init__(self) -> None:
        self._slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)
        self._opened: WeakValueDictionary[str, trio.CapacityLimiter] = WeakValueDictionary()
        self.serve(GuestPort, self._published_target)

    def serve(self, kind: type[Wanted], target_of: Callable[[NodeId, Wanted], GuestAddress | None]) -> None:
        """Serve one kind of request. `target_of` returns the local address of a port if the caller may use it."""
        self.p2p.serve_stream(_PROTOCOLS[kind], partial(self._serve, kind, target_of), is_bulk=True)

    @asynccontextmanager
    async def connect_routed(self, node_id: str, wanted: GuestPort) -> AsyncIterator[ByteStream]:
        """Connect to a port through the guest's node. Raises `FormationError` if either does not accept that."""
        async with AsyncExitStack() as stack:
            stream = await self._open_stream(NodeId(node_id), _PROTOCOLS[type(wanted)], stack)
            await request_on(stream, encode(wanted), timeout_s=ANSWER_TIMEOUT_S)
            yield stream

    @asynccontextmanager
    async def connect(self, backend: Backend) -> AsyncIterator[ByteStream | trio.SocketStream]:
        """Connect to a guest's published port, on this node, through a stream to its node, or else over the mesh.

        Raises:
          FormationError: the guest or its node did not accept the connection.
        """
        if backend.place is not None:
            async with await GuestAddress(backend.place).connect() as guest:
                yield guest
            return
        wanted = GuestPort(backend.vm_id, backend.guest_port)
        if backend.ownership is not None:
            wanted = RoutedPort(wanted.vm_id, wanted.port, "tcp", backend.ownership)
        async with AsyncExitStack() as stack:
            try:
                stream = await self._open_stream(NodeId(backend.node_id), _PROTOCOLS[type(wanted)], stack)
            except FormationError:
                if backend.direct is None:
                    raise
                await stack.aclose()
                yield await stack.enter_async_context(await GuestAddress(backend.direct, self.namespace()).connect())
                return
            await request_on(stream, encode(wanted), timeout_s=ANSWER_TIMEOUT_S)
            yield stream

    async def _open_stream(self, node_id: NodeId, protocol: str, stack: AsyncExitStack) -> ByteStream:
        """Open one of the limited streams to a node, until the stack closes."""
        opened = self._opened.setdefault(node_id, trio.CapacityLimiter(OPENED_PER_PEER_MAX))
        try:
            with trio.fail_after(QUEUE_TIMEOUT_S):
                await stack.enter_async_context(opened)
            with trio.fail_after(ANSWER_TIMEOUT_S):
                stream = await self.p2p.open_stream(node_id, protocol)
        except trio.TooSlowError:
            raise UnavailableError("timed out opening a stream to the guest's node", hint="formation peer list") from None
        stack.push_async_callback(stream.aclose)
        return stream

    async def _serve(
        self, kind: type[Wanted], target_of: Callable[[NodeId, Wanted], GuestAddress | None], caller: NodeId, stream: ByteStream
    ) -> None:
        try:
            with self._slots.take(caller):
                wanted = await _receive(stream, kind)
                if (target := target_of(caller, wanted)) is None:
                    raise NotFoundError("the port is not published on this node", hint="formation net ingress")
                if isinstance(wanted, RoutedPort | Visit) and wanted.transport == "udp":
                    await _serve_datagrams(stream, target)
                    return
                async with await target.connect() as guest:
                    await stream.send_all(encode_response(b""))
                    await join(guest, stream)
        except FormationError as exc:
            log.info("ingress.refused", asker=caller, reason=exc.message)
            await _refuse(stream, exc)

    def _published_target(self, _caller: NodeId, wanted: GuestPort) -> GuestAddress | None:
        place = self.place_of(wanted.vm_id, wanted.port) if self.is_published(wanted.vm_id, wanted.port) else None
        return None if place is None else GuestAddress(place)


async def _receive(stream: ByteStream, kind: type[Wanted]) -> Wanted:
    try:
        with trio.fail_after(ANSWER_TIMEOUT_S):
            return decode(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES), kind)
    except trio.TooSlowError:
        raise DecodeError("timed out waiting for the ingress request") from None


async def _serve_datagrams(stream: ByteStream, target: GuestAddress) -> None:
    caller = DatagramStream(stream)
    with closing(DatagramSocket(target)) as guest:
        await stream.send_all(encode_response(b""))
        with suppress(FormationError):
            await run_while(partial(caller.run, guest.send_nowait), partial(guest.run, caller.send_nowait))


async def join(connection: trio.SocketStream, stream: ByteStream | trio.SocketStream) -> None:
    """Copy bytes in both directions until both have ended or one breaks, without raising connection errors.

    After a break, closing resets a socket that has not got all its data, so that its peer does not take a part for the whole.
    """
    unfinished = [connection, stream]

    async def copy(source: ByteStream | trio.SocketStream, target: ByteStream | trio.SocketStream) -> None:
        try:
            while data := await source.receive_some(READ_SIZE_MAX_BYTES):
                await target.send_all(data)
            await target.send_eof()
            unfinished.remove(target)
        except (UnavailableError, trio.BrokenResourceError):
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy, stream, connection)
        nursery.start_soon(copy, connection, stream)
    for each in unfinished:
        if isinstance(each, trio.SocketStream):
            reset_at_close(each)


def reset_at_close(connection: trio.SocketStream) -> None:
    """Make closing send a reset, and not the end of the data."""
    with suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)


async def _refuse(stream: ByteStream, error: FormationError) -> None:
    try:
        with trio.move_on_after(ANSWER_TIMEOUT_S):
            await stream.send_all(encode_error(error))
    except UnavailableError:
        # The peer has already disconnected.
        pass
