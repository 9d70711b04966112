"""Our Yamux multiplexer against js-libp2p's over real sockets: both directions, bulk data, many streams, resets and closes."""

from __future__ import annotations

import hashlib
import json
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest
import trio

from formation.core.crypto.keys import KeyPair
from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.p2p.libp2p.host import Libp2pTransport, make_libp2p_transport
from formation.p2p.transport import ByteStream
from tests.interop.conftest import JsPeer
from tests.runner.tiers import sweep

pytestmark = [pytest.mark.net, pytest.mark.slow]
MIB = 1 << 20
PIECE_BYTES = 64 * 1024
# The pattern that peer.mjs sends. Its period of 251 is prime, so it never aligns with power-of-two chunks.
PERIOD = bytes(i * 31 % 251 for i in range(251))
DIALLERS = pytest.mark.parametrize("dialler", sweep(["js", "formation"], "network"))


def pattern(size: int) -> bytes:
    return (PERIOD * (size // len(PERIOD) + 1))[:size]


def digest(data: bytes) -> dict[str, Any]:
    return {"size": len(data), "digest": hashlib.sha256(data).hexdigest()}


async def until(condition: Callable[[], bool], *, timeout_s: float = 5.0) -> None:
    with trio.fail_after(timeout_s):
        while not condition():  # noqa: ASYNC110 - the library and the other process have no events for it
            await trio.sleep(0.02)


async def receive_all(stream: ByteStream, *, pause_s: float = 0.0) -> bytes:
    data = bytearray()
    while piece := await stream.receive_some(PIECE_BYTES):
        data += piece
        if pause_s:
            await trio.sleep(pause_s)
    return bytes(data)


@dataclass
class Served:
    """Handlers for the streams that the JavaScript peer opens, and the errors of those that broke."""

    broken: list[str] = field(default_factory=list)

    async def echo(self, _: NodeId, stream: ByteStream) -> None:
        while piece := await stream.receive_some(PIECE_BYTES):
            await stream.send_all(piece)
        await stream.send_eof()

    async def sink(self, _: NodeId, stream: ByteStream, *, pause_s: float = 0.0) -> None:
        try:
            data = await receive_all(stream, pause_s=pause_s)
        except UnavailableError as exc:
            self.broken.append(exc.message)
            raise
        await stream.send_all(json.dumps(digest(data)).encode())
        await stream.send_eof()

    async def source(self, _: NodeId, stream: ByteStream) -> None:
        await stream.send_all(pattern(int(await receive_all(stream))))
        await stream.send_eof()

    async def reset(self, _: NodeId, stream: ByteStream) -> None:
        await stream.send_all(b"so far")
        await trio.sleep(0.05)
        await stream.aclose()


@dataclass
class Pair:
    ours: Libp2pTransport
    js: JsPeer
    served: Served
    js_id: NodeId

    async def call(self, command: str, **options: Any) -> Any:
        """Run a command on the JavaScript peer, with our node as its target."""
        return await trio.to_thread.run_sync(partial(self.js, command, peer=self.ours.node_id, **options))

    async def open(self, protocol: str) -> ByteStream:
        return await self.ours.open_stream(self.js_id, protocol)


@asynccontextmanager
async def connected(start_js: Callable[[bytes], JsPeer], dialler: str) -> AsyncIterator[Pair]:
    ours = make_libp2p_transport(KeyPair(b"o" * 32), ["/ip4/127.0.0.1/tcp/0"])
    served = Served()
    ours.serve_stream("/interop/echo/1", served.echo)
    ours.serve_stream("/interop/sink/1", served.sink)
    ours.serve_stream("/interop/slow/1", partial(served.sink, pause_s=0.002))
    ours.serve_stream("/interop/source/1", served.source)
    ours.serve_stream("/interop/reset/1", served.reset)
    js = await trio.to_thread.run_sync(start_js, b"j" * 32)
    pair = Pair(ours, js, served, NodeId(js.node_id))
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            addresses = await nursery.start(ours.run)
            if dialler == "js":
                address = f"{addresses[0]}/p2p/{ours.node_id}"
                said = await trio.to_thread.run_sync(partial(js, "dial", addr=address))
                assert said == {"peer": ours.node_id, "encryption": "/noise", "multiplexer": "/yamux/1.0.0"}
            else:
                await ours.dial(pair.js_id, js.addresses)
            await until(lambda: pair.js_id in ours.connected())
            yield pair
            assert pair.js_id in ours.connected(), "the connection must outlive its streams"
            nursery.cancel_scope.cancel()


@DIALLERS
async def test_streams_carry_megabytes_both_ways(start_js: Callable[[bytes], JsPeer], dialler: str) -> None:
    """Streams opened by either side deliver all bytes in order, in full duplex, in writes larger than a frame."""
    data = pattern(5 * MIB + 17)
    async with connected(start_js, dialler) as pair:
        for piece in (PIECE_BYTES, 300_001):
            assert await pair.call("echo", size=len(data), piece=piece) == digest(data)
        assert await pair.call("sink", size=len(data), piece=1_000_003) == digest(data)
        assert await pair.call("source", size=len(data)) == digest(data)

        stream = await pair.open("/interop/echo/1")
        got = bytearray()
        async with trio.open_nursery() as nursery:

            async def send() -> None:
                await stream.send_all(data)
                await stream.send_eof()

            nursery.start_soon(send)
            got += await receive_all(stream)
        assert bytes(got) == data

        stream = await pair.open("/interop/source/1")
        await stream.send_all(b"5000000")
        await stream.send_eof()
        assert await receive_all(stream) == pattern(5_000_000)


@DIALLERS
@pytest.mark.deep("network")
async def test_a_slow_reader_slows_its_writer_and_nobody_else(start_js: Callable[[bytes], JsPeer], dialler: str) -> None:
    """Back-pressure works in both directions while other streams on the connection continue."""
    data = pattern(4 * MIB)
    async with connected(start_js, dialler) as pair:
        results: dict[str, Any] = {}
        async with trio.open_nursery() as nursery:

            async def ours_to_theirs() -> None:
                stream = await pair.open("/interop/slow/1")
                await stream.send_all(data)
                await stream.send_eof()
                results["ours"] = json.loads(await receive_all(stream))

            async def theirs_to_ours() -> None:
                results["theirs"] = await pair.call("sink", size=len(data), piece=PIECE_BYTES, protocol="/interop/slow/1")

            async def their_slow_read() -> None:
                results["read"] = await pair.call("source", size=len(data), pauseMs=2)

            for task in (ours_to_theirs, theirs_to_ours, their_slow_read):
                nursery.start_soon(task)
            for _ in range(20):
                assert (await pair.call("echo", size=100, piece=100))["size"] == 100
        assert results == {"ours": digest(data), "theirs": digest(data), "read": digest(data)}


@DIALLERS
async def test_we_never_send_beyond_the_readers_window(start_js: Callable[[bytes], JsPeer], dialler: str) -> None:
    """js-libp2p would close the connection if we did. The rest is sent once the window opens."""
    data = pattern(4 * MIB)
    async with connected(start_js, dialler) as pair:
        stream = await pair.open("/interop/paused/1")
        with trio.move_on_after(0.3) as scope:
            await stream.send_all(data)
        assert scope.cancelled_caught, "the data was sent without a window"
        await stream.aclose()
        stream = await pair.open("/interop/paused/1")
        await stream.send_all(data)
        await stream.send_eof()
        assert json.loads(await receive_all(stream)) == digest(data)


@DIALLERS
async def test_unread_data_is_bounded_by_the_window(start_js: Callable[[bytes], JsPeer], dialler: str) -> None:
    async with connected(start_js, dialler) as pair:
        stream = await pair.open("/interop/source/1")
        await stream.send_all(str(3 * MIB).encode())
        await stream.send_eof()
        (connection,) = pair.ours._host.get_network().get_connections()
        await until(lambda: any(len(each.incoming) for each in connection.muxed_conn.session.channels.values()), timeout_s=30)
        await trio.sleep(0.5)
        held = [len(channel.incoming) for channel in connection.muxed_conn.session.channels.values()]
        assert 0 < max(held) <= 256 * 1024
        assert await receive_all(stream) == pattern(3 * MIB)


@DIALLERS
@pytest.mark.deep("network")
async def test_many_concurrent_streams_complete_and_are_released(start_js: Callable[[bytes], JsPeer], dialler: str) -> None:
    """The peer opens three rounds of 100 (we serve 128 per peer at a time), and we open 300."""
    async with connected(start_js, dialler) as pair:
        for _ in range(3):
            assert await pair.call("many", count=100, size=3_000) == {"sizes": [3_000] * 100}
        sizes: list[int] = []

        async def one() -> None:
            stream = await pair.open("/interop/echo/1")
            await stream.send_all(pattern(3_000))
            await stream.send_eof()
            sizes.append(len(await receive_all(stream)))
            await stream.aclose()

        async with trio.open_nursery() as nursery:
            for _ in range(300):
                nursery.start_soon(one)
        assert sizes == [3_000] * 300
        (connection,) = pair.ours._host.get_network().get_connections()
        # The streams of gossipsub and Kademlia remain.
        await until(lambda: len(connection.muxed_conn.session.channels) <= 8)


@pytest.mark.deep("network")
async def test_streams_beyond_our_limit_are_reset(start_js: Callable[[bytes], JsPeer]) -> None:
    """The peer loses only the excess streams."""
    async with connected(start_js, "js") as pair:
        served = (await pair.call("tooMany", count=400))["served"]
        assert 100 <= served < 400
        assert await pair.call("many", count=100, size=3_000) == {"sizes": [3_000] * 100}


async def run_random_stream(pair: Pair, rng: random.Random) -> None:
    """Run one stream of a random kind, like the `life` command of peer.mjs."""
    kind, size = rng.randrange(5), rng.randint(1, 400_000)
    if kind == 0:
        stream = await pair.open("/interop/echo/1")
        async with trio.open_nursery() as nursery:

            async def send() -> None:
                await stream.send_all(pattern(size))
                await stream.send_eof()

            nursery.start_soon(send)
            assert await receive_all(stream) == pattern(size)
    elif kind == 1:
        stream = await pair.open("/interop/sink/1")
        await stream.send_all(pattern(size))
        await stream.send_eof()
        assert json.loads(await receive_all(stream)) == digest(pattern(size))
    elif kind == 2:
        stream = await pair.open("/interop/source/1")
        await stream.send_all(str(size).encode())
        await stream.send_eof()
        await stream.receive_some(1000)
    elif kind == 3:
        stream = await pair.open("/interop/sink/1")
        with trio.move_on_after(rng.random() * 0.01):  # cancelled in the middle of a write
            await stream.send_all(pattern(size))
    else:
        stream = await pair.open("/interop/reset/1")
        await stream.send_all(b"now")
        with pytest.raises(UnavailableError):
            await receive_all(stream)
    await stream.aclose()


@pytest.mark.parametrize("seed", sweep([1, 2], "network"))
async def test_a_mixed_workload_leaks_no_streams(start_js: Callable[[bytes], JsPeer], seed: int) -> None:
    """Both sides run hundreds of streams of all kinds concurrently, and no byte is wrong."""
    async with connected(start_js, ("js", "formation")[seed % 2]) as pair:
        await trio.sleep(1.0)
        (connection,) = pair.ours._host.get_network().get_connections()
        said: list[Any] = []
        rng = random.Random(seed)
        left = iter(range(200))

        async def ours() -> None:
            for _ in left:
                await run_random_stream(pair, rng)

        async def theirs() -> None:
            said.append(await pair.call("life", randomSeed=seed, count=200, width=20))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(theirs)
            for _ in range(20):
                nursery.start_soon(ours)
        assert said == [{"wrong": []}]
        await until(lambda: not [p for p in pair.js("open") if p.startswith("/interop")])
        # The streams of gossipsub, identify and Kademlia remain.
        await until(lambda: len(connection.muxed_conn.session.channels) <= 8)
        await until(lambda: len(connection.streams) <= 8)


@DIALLERS
@pytest.mark.deep("network")
async def test_a_reset_ends_one_stream_only(start_js: Callable[[bytes], JsPeer], dialler: str) -> None:
    """Whichever side resets, the other side notices and the connection stays open."""
    async with connected(start_js, dialler) as pair:
        # We reset a stream that we serve.
        assert (await pair.call("reset"))["error"] in ("StreamResetError", "StreamStateError")
        # The peer resets a stream that it serves.
        stream = await pair.open("/interop/reset/1")
        assert await stream.receive_some(100) == b"so far"
        await stream.send_all(b"now")
        with pytest.raises(UnavailableError):
            await stream.receive_some(100)
        # The peer aborts streams that it opened.
        await pair.call("abort", count=50)
        await until(lambda: len(pair.served.broken) == 50)
        # We abort streams that we opened.
        before = (await pair.call("ended"))["resets"]
        for _ in range(50):
            stream = await pair.open("/interop/sink/1")
            await stream.send_all(pattern(1_000))
            await stream.aclose()
        await until(lambda: pair.js("ended")["resets"] == before + 50)
        assert await pair.call("echo", size=MIB, piece=PIECE_BYTES) == digest(pattern(MIB))


async def test_pings_are_answered_both_ways(start_js: Callable[[bytes], JsPeer]) -> None:
    """Both libp2p pings and Yamux pings, without which an idle connection closes after 10 s."""
    async with connected(start_js, "js") as pair:
        (connection,) = pair.ours._host.get_network().get_connections()
        before = connection.muxed_conn.session.frame_count
        with trio.fail_after(60):
            while connection.muxed_conn.session.frame_count < before + 2:  # noqa: ASYNC110 - a counter has no event
                await trio.sleep(0.1)
        assert "ms" in await pair.call("muxerPing")
        assert "ms" in await pair.call("ping")


@DIALLERS
@pytest.mark.deep("network")
async def test_a_disconnect_is_noticed_promptly(start_js: Callable[[bytes], JsPeer], dialler: str) -> None:
    """Either side may close the connection, or the peer may be killed. Reconnecting works each time."""
    async with connected(start_js, dialler) as pair:
        await pair.call("close")
        await until(lambda: pair.js_id not in pair.ours.connected(), timeout_s=20)
        await pair.ours.dial(pair.js_id, pair.js.addresses)
        assert await pair.call("echo", size=1_000, piece=1_000) == digest(pattern(1_000))
        await pair.ours.close_peer(pair.js_id)
        await until(lambda: pair.js("connections") == [], timeout_s=20)
        await until(lambda: pair.js_id not in pair.ours.connected(), timeout_s=20)
        await pair.ours.dial(pair.js_id, pair.js.addresses)
        stream = await pair.open("/interop/echo/1")
        pair.js.kill()
        with pytest.raises(UnavailableError), trio.fail_after(20):
            await stream.receive_some(1)
        again = await trio.to_thread.run_sync(start_js, b"j" * 32)
        await until(lambda: pair.js_id not in pair.ours.connected(), timeout_s=20)
        await pair.ours.dial(pair.js_id, again.addresses)
        pair.js = again
        assert await pair.call("echo", size=1_000, piece=1_000) == digest(pattern(1_000))
