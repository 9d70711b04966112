"""Connections from an ingress node to a guest on another node."""

from __future__ import annotations

import random
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio
from msgspec.structs import replace
from trio.testing import open_stream_to_socket_listener

from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError
from formation.net.ingress import tunnel
from formation.net.ingress.control import Backend, Place
from formation.net.ingress.tunnel import IngressStreams
from formation.p2p.service import P2pService
from formation.p2p.transport import ByteStream
from formation.testing.transport import LoopbackNetwork, address_of

INGRESS, HOLDER = (KeyPair(name * 32).node_id for name in (b"a", b"b"))
PUBLISHED, SECRET = ("vm-a", 80), ("vm-a", 22)


@asynccontextmanager
async def two_nodes(places: dict[tuple[str, int], Place]) -> AsyncIterator[IngressStreams]:
    """Run an ingress node and a node that hosts the guests. Yields the ingress node's side."""
    network = LoopbackNetwork(1)
    known = {node_id: (address_of(node_id),) for node_id in (INGRESS, HOLDER)}
    with trio.fail_after(90):
        async with trio.open_nursery() as nursery:
            streams = []
            for node_id in (INGRESS, HOLDER):
                p2p = P2pService(
                    transport=network.transport(node_id), known_peers=known, linked=frozenset(), rng=random.Random(1)
                )
                await nursery.start(p2p.run)

                def place_of(vm_id: str, port: int, *, is_holder: bool = node_id == HOLDER) -> Place | None:
                    return places.get((vm_id, port)) if is_holder else None

                streams.append(
                    IngressStreams(
                        p2p=p2p,
                        is_published=lambda vm_id, port: (vm_id, port) == PUBLISHED,
                        place_of=place_of,
                    )
                )
            yield streams[0]
            nursery.cancel_scope.cancel()


def backend(vm_id: str, port: int, *, node_id: str = HOLDER) -> Backend:
    return Backend(vm_id, port, node_id, None, True)


async def read_all(stream: trio.SocketStream | ByteStream) -> bytes:
    data = b""
    while more := await stream.receive_some(65_536):
        data += more
    return data


async def answer(stream: trio.SocketStream) -> None:
    await stream.send_all((await read_all(stream)).upper())


async def test_data_and_half_close_pass_between_nodes() -> None:
    """Unpublished ports and guests that refuse the connection fail before any data is sent."""
    async with trio.open_nursery() as guests:
        listeners = await guests.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
        places = dict.fromkeys((PUBLISHED, SECRET), listeners[0].socket.getsockname())
        async with two_nodes(places) as streams:
            async with streams.connect(backend(*PUBLISHED)) as guest:
                await guest.send_all(b"hello" * 100_000)
                await guest.send_eof()
                assert await read_all(guest) == b"HELLO" * 100_000
            for each in (backend(*SECRET), backend("vm-b", 80), backend(*PUBLISHED, node_id=KeyPair(b"c" * 32).node_id)):
                with pytest.raises(FormationError):
                    await streams.connect(each).__aenter__()
            places[PUBLISHED] = ("127.0.0.1", 1)
            with pytest.raises(FormationError, match="does not accept connections"):
                await streams.connect(backend(*PUBLISHED)).__aenter__()
        guests.cancel_scope.cancel()


async def test_a_guest_whose_node_is_down_is_reached_at_its_direct_address() -> None:
    """The refusal of a node that does answer is final."""
    async with trio.open_nursery() as guests:
        listeners = await guests.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
        place = listeners[0].socket.getsockname()
        orphan = backend(*PUBLISHED, node_id=KeyPair(b"c" * 32).node_id)
        async with two_nodes({}) as streams:
            async with streams.connect(replace(orphan, direct=place)) as guest:
                await guest.send_all(b"hello")
                await guest.send_eof()
                assert await read_all(guest) == b"HELLO"
            with pytest.raises(FormationError, match="does not accept connections"):
                await streams.connect(replace(orphan, direct=("127.0.0.1", 1))).__aenter__()
            with pytest.raises(FormationError, match="not published"):
                await streams.connect(replace(backend(*SECRET), direct=place)).__aenter__()
        guests.cancel_scope.cancel()


async def test_connections_beyond_the_stream_limit_wait_for_their_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnel, "ANSWER_TIMEOUT_S", 60)
    answers: list[bytes] = []

    async def visit() -> None:
        async with streams.connect(backend(*PUBLISHED)) as guest:
            await guest.send_all(b"a")
            await guest.send_eof()
            answers.append(await read_all(guest))

    async with trio.open_nursery() as guests:
        listeners = await guests.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
        async with two_nodes({PUBLISHED: listeners[0].socket.getsockname()}) as streams, trio.open_nursery() as visitors:
            for _ in range(2 * tunnel.STREAM_PER_PEER_MAX):
                visitors.start_soon(visit)
        guests.cancel_scope.cancel()
    assert answers == [b"A"] * 2 * tunnel.STREAM_PER_PEER_MAX


@pytest.mark.parametrize("broken", [0, 1])
async def test_a_reset_does_not_pass_for_the_end_of_the_data(broken: int) -> None:
    """Otherwise an upload or a response that was cut short looks complete."""

    async def relay() -> None:
        async with inner[0], inner[1]:
            await tunnel.join(*inner)

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, AsyncExitStack() as stack, trio.open_nursery() as nursery:
        outer = [await stack.enter_async_context(await open_stream_to_socket_listener(listener)) for _ in range(2)]
        inner = [await listener.accept() for _ in outer]
        nursery.start_soon(relay)
        await outer[broken].send_all(b"half")
        assert await outer[1 - broken].receive_some() == b"half"
        outer[broken].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await outer[broken].aclose()
        with pytest.raises(trio.BrokenResourceError):
            await outer[1 - broken].receive_some()
