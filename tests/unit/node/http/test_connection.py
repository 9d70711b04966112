"""What the server's connections add to hypercorn's."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing
from hypercorn.config import Config
from hypercorn.events import Closed, RawData
from hypercorn.trio import serve

from formation.core.errors import HostError
from formation.node.http import connection as http_connection
from formation.node.http.connection import Connection, may_enter, use_connections
from formation.node.http.sse import STALL_TIMEOUT_S


class Stuck:
    """A client that never reads."""

    def __init__(self) -> None:
        self.is_closed = False

    async def send_all(self, _: bytes) -> None:
        await trio.sleep_forever()

    async def aclose(self) -> None:
        self.is_closed = True


async def test_a_stalled_client_is_disconnected(autojump_clock: trio.abc.Clock) -> None:
    """The timeout applies even to a shielded send, and the protocol is told of the close."""
    stream, told = Stuck(), []

    async def handle(event: Any) -> None:
        told.append(event)

    connection = Connection(None, None, None, None, stream)
    connection.protocol = SimpleNamespace(handle=handle)
    began = trio.current_time()
    await connection.protocol_send(RawData(b"words"))
    assert trio.current_time() - began == pytest.approx(STALL_TIMEOUT_S, abs=1)
    assert stream.is_closed
    assert [type(event) for event in told] == [Closed]


@pytest.mark.parametrize(
    ("family", "user", "is_let_in"),
    [
        (socket.AF_UNIX, os.geteuid(), True),
        (socket.AF_UNIX, 0, True),
        (socket.AF_UNIX, os.geteuid() + 1, False),
        (socket.AF_INET, None, True),
    ],
)
def test_only_the_owner_and_root_may_use_the_socket_whatever_its_mode(family: int, user: int | None, is_let_in: bool) -> None:
    """SO_PEERCRED identifies the peer. TCP clients are authenticated by `RemoteAuth` instead."""

    def getsockopt(level: int, option: int, _size: int) -> bytes:
        assert (level, option) == (socket.SOL_SOCKET, socket.SO_PEERCRED)
        return struct.pack("3i", 1, user, 1)

    client = SimpleNamespace(family=family, getsockopt=getsockopt, getsockname=lambda: "/")
    assert may_enter(cast("trio.socket.SocketType", client)) is is_let_in


async def refuse_all(scope: Any, receive: Any, send: Any) -> None:
    """An application that responds before reading, as `RemoteAuth` does for unauthenticated requests."""
    if scope["type"] != "http":
        raise NotImplementedError
    await send({"type": "http.response.start", "status": 401, "headers": [(b"content-length", b"0")]})
    await send({"type": "http.response.body", "body": b"", "more_body": False})


@asynccontextmanager
async def serving(app: Any = refuse_all) -> AsyncIterator[int]:
    """Run a TCP server and yield its port."""
    use_connections()
    config = Config()
    config.bind, config.errorlog, config.graceful_timeout = ["127.0.0.1:0"], None, 0.1
    async with trio.open_nursery() as nursery:
        (address,) = await nursery.start(partial(serve, app, config, mode="asgi"))
        yield int(address.rpartition(":")[2])
        nursery.cancel_scope.cancel()


async def ask(port: int, data: bytes) -> bytes:
    """Return the start of the response, or b"" if the server closed the connection."""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(data)
        with trio.fail_after(30):
            return bytes(await stream.receive_some())


KEPT_S = Config.keep_alive_timeout
UPGRADE = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: h2c\r\n"
WEBSOCKET = UPGRADE.replace(b"h2c", b"websocket") + b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: eA==\r\n\r\n"
HTTP_2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000")
# HTTP/2 HEADERS frames for stream 1: a CONNECT without a path, and a GET with a non-ASCII path.
CONNECT = bytes.fromhex("00000b0104000000010207434f4e4e4543544100")
NOT_ASCII = bytes.fromhex("0000090105000000018287410004022fff00")


@pytest.mark.net
@pytest.mark.parametrize(
    "data",
    [UPGRADE + b"HTTP2-Settings: AAMAAABk#x\r\n\r\n", HTTP_2 + CONNECT, HTTP_2 + NOT_ASCII, WEBSOCKET + b"\xff" * 40],
    ids=["upgrade", "connect", "path", "websocket"],
)
async def test_other_protocols_cannot_crash_the_server(data: bytes) -> None:
    """In hypercorn's HTTP/2 and WebSocket code, these inputs raise exceptions that would end the node."""
    async with serving() as port:
        assert (await ask(port, data)).startswith(b"HTTP/1.1 401")
        assert (await ask(port, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")).startswith(b"HTTP/1.1 401")


@pytest.mark.net
async def test_an_exception_closes_only_its_own_connection(monkeypatch: pytest.MonkeyPatch) -> None:

    async def fail(*_: object) -> None:
        raise KeyError(1)

    async with serving() as port:
        with monkeypatch.context() as patch:
            patch.setattr(http_connection.OnlyHttp1, "_check_protocol", fail)
            assert await ask(port, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n") == b""
        assert (await ask(port, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")).startswith(b"HTTP/1.1 401")


@pytest.mark.net
async def test_connections_are_limited_per_source(monkeypatch: pytest.MonkeyPatch) -> None:
    """An excess connection is closed at once. A slot is freed as soon as its connection closes."""
    monkeypatch.setattr(http_connection, "PER_SOURCE_MAX", 1)
    async with serving() as port:
        async with await trio.open_tcp_stream("127.0.0.1", port) as held:
            await held.send_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            assert await held.receive_some()
            async with await trio.open_tcp_stream("127.0.0.1", port) as other:
                assert await other.receive_some() == b""
        with trio.fail_after(KEPT_S / 2):
            await until_no_connection_is_left()
        assert await ask(port, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")


def upload_head(size_bytes: int) -> bytes:
    return b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size_bytes


async def until_no_connection_is_left() -> None:
    while http_connection._sources:  # noqa: ASYNC110 - there is no event to wait for
        await trio.sleep(0.01)


@pytest.mark.net
@pytest.mark.parametrize("size_bytes", [2, 8 << 20], ids=["small", "larger than all buffers"])
async def test_a_body_that_arrives_after_its_response_leaves_the_connection_usable(size_bytes: int) -> None:
    """The response did not announce a close, so the client sends its next request on the same connection."""
    async with serving() as port, await trio.open_tcp_stream("127.0.0.1", port) as stream:
        with trio.fail_after(30):
            for _ in range(3):
                await stream.send_all(upload_head(size_bytes))
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 401")
                await trio.testing.wait_all_tasks_blocked()
                await stream.send_all(bytes(size_bytes))


@pytest.mark.net
async def test_a_client_that_reads_only_after_a_large_upload_gets_its_rejection() -> None:
    async def refuse_late(scope: Any, receive: Any, send: Any) -> None:
        # The queue of unread chunks fills meanwhile.
        await trio.sleep(0.1)
        await refuse_all(scope, receive, send)

    async with serving(refuse_late) as port:
        with trio.fail_after(30):
            assert (await ask(port, upload_head(32 << 20) + bytes(32 << 20))).startswith(b"HTTP/1.1 401")
            await until_no_connection_is_left()


@pytest.mark.net
async def test_an_unread_body_that_never_ends_loses_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Config, "keep_alive_timeout", 0.1)
    async with serving() as port, await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(upload_head(1 << 40))
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 401")
        with trio.fail_after(30), pytest.raises(trio.BrokenResourceError):  # noqa: PT012
            while True:
                await stream.send_all(bytes(1024))


def test_a_hypercorn_without_an_overridden_method_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("hypercorn.protocol.h11.H11Protocol._create_stream")
    with pytest.raises(HostError, match="_create_stream"):
        use_connections()
