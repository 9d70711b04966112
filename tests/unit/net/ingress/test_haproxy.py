"""What visitors and guests see of the ingress, with the real HAProxy."""

from __future__ import annotations

import contextlib
import resource
import socket
import ssl
import struct
from ipaddress import ip_address
from pathlib import Path

import h2.config
import h2.connection
import h2.events
import pytest
import trio

from formation.core.linux.packages import find_program
from formation.net.ingress import balancer
from formation.net.ingress.control import Backend
from tests.unit.net.ingress.world import (
    GET,
    HOST,
    NEEDS_HAPROXY,
    POST,
    exchange,
    make_pem,
    ok,
    page,
    read_all,
    read_message,
    read_until,
    status_of,
    trusting,
    unreachable,
    until,
    world,
)

pytestmark = NEEDS_HAPROXY

BIG = 3_000_000
OTHER = "other.example.org"
GET_OTHER = GET.replace(HOST.encode(), OTHER.encode())
UPGRADE = GET[:-2] + b"Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: %b==\r\n\r\n" % (b"A" * 22)
BOTH_PATHS = pytest.mark.parametrize("is_direct", [True, False], ids=["direct", "relayed"])

_HOST = f"Host: {HOST}\r\n"
_GET, _POST = f"GET / HTTP/1.1\r\n{_HOST}", f"POST / HTTP/1.1\r\n{_HOST}"
REJECTED = [
    # Conflicting or ambiguous body lengths.
    f"{_POST}Content-Length: 5\r\nContent-Length: 6\r\n",
    *(f"{_POST}Content-Length:{length}\r\n" for length in ("+5", "0x5", "5_0", "", "9" * 19)),
    *(
        f"{_POST}Transfer-Encoding: {coding}\r\n"
        for coding in ("gzip, chunked", "chunked, identity", "xchunked", "chunked\x0b")
    ),
    f"{_POST}Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n",
    f"POST / HTTP/1.0\r\n{_HOST}Transfer-Encoding: chunked\r\n",
    # Lines that parsers split differently.
    f"{_POST}Transfer-Encoding : chunked\r\n",
    f"{_POST} Transfer-Encoding: chunked\r\n",
    f"{_POST}X: y\rTransfer-Encoding: chunked\r\n",
    f"{_POST}X: y\0\r\n",
    f"{_POST}: y\r\n",
    f"{_POST}no colon\r\n",
    # Invalid hosts and request targets.
    "GET / HTTP/1.1\r\n",
    f"{_GET}Host: {OTHER}\r\n",
    *(f"GET / HTTP/1.1\r\nHost: {host}\r\n" for host in (f"{HOST}, other", f"user@{HOST}", f"{HOST}/x", f"{HOST}:80@x")),
    f"GET http://{OTHER}/ HTTP/1.1\r\n{_HOST}",
    f"CONNECT {HOST}:80 HTTP/1.1\r\nHost: {HOST}:80\r\n",
    f"GET * HTTP/1.1\r\n{_HOST}",
    # Other protocols.
    f"GET / HTTP/1.1 \r\n{_HOST}",
    f"GET / HTTP/1.11\r\n{_HOST}",
    "GET /\r\n",
    f"GET /\x7f HTTP/1.1\r\n{_HOST}",
    f"GET /#x HTTP/1.1\r\n{_HOST}",
    "\x16\x03\x01",
    _GET + "X: y\r\n" * 200,
    f"{_GET}X: {'y' * 40_000}\r\n",
]
# HAProxy may repair these instead. The guest must then get exactly the listed fields, which have only one reading.
REPAIRED = [
    (f"{_POST}Content-Length: 5\r\nTransfer-Encoding: chunked\r\n", ["transfer-encoding: chunked"]),
    (f"{_POST}Content-Length: 5\r\nContent-Length: 5\r\n", ["content-length: 5"]),
    (f"{_POST}Content-Length: 5, 5\r\n", ["content-length: 5"]),
    (f"{_POST}Content-Length: 05\r\n", ["content-length: 5"]),
    (f"{_GET}X: y\r\n Transfer-Encoding: chunked\r\n", ["x: y   Transfer-Encoding: chunked"]),
    (f"{_POST}X: y\nTransfer-Encoding: chunked\r\n", ["x: y", "transfer-encoding: chunked"]),
    (f"{_POST}Connection: close, Content-Length\r\nContent-Length: 5\r\n", ["content-length: 5"]),
    (f"{_GET}Connection: X-Forwarded-For, cookie\r\nCookie: a\r\n", ["cookie: a"]),
    (f"{_GET}Connection: upgrade\r\nUpgrade: h2c\r\nHTTP2-Settings: x\r\n", []),
    (f"{_POST}Connection: upgrade\r\nUpgrade: websocket\r\nContent-Length: 5\r\n", ["content-length: 5"]),
    (f"\r\nGET  / HTTP/1.1\n{_HOST}", []),
]
FORWARDED = ["x-forwarded-for: 127.0.0.1", "x-forwarded-proto: http"]


def fields_of(message: bytes) -> list[str]:
    return message.partition(b"\r\n\r\n")[0].decode().split("\r\n")[1:]


async def shout(stream: trio.SocketStream) -> None:
    """Accept a WebSocket, and echo its bytes in upper case."""
    if not {"connection: upgrade", "upgrade: websocket"} <= set(fields_of(await read_message(stream))):
        return
    accept = b"Sec-WebSocket-Accept: %b=\r\n" % (b"A" * 27)
    await stream.send_all(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n%b\r\n" % accept)
    async for data in stream:
        await stream.send_all(data.upper())


async def test_each_request_is_routed_by_its_host(tmp_path: Path) -> None:
    """This includes pipelined requests. The forwarding and hop-by-hop fields are replaced, and all others pass."""
    async with world(tmp_path) as it:
        log: list[bytes] = []
        await it.publish(await it.guest(page("one", log)))
        await it.publish(await it.guest(page("two")), host=OTHER)
        client = await it.connect()
        await client.send_all(GET + GET + GET_OTHER)
        assert (await read_until(client, b"two")).count(b"one") == 2
        dropped = "X-Forwarded-For X_Forwarded_Proto X-Forwarded-Host Forwarded X_Real-IP Keep-Alive Proxy-Connection"
        head = "GET /a?b=%20c HTTP/1.1\r\nHOST:\tShop.Example.org.:8080\r\nCookie: a=b\r\n"
        head += "".join(f"{name}: 6.6.6.6\r\n" for name in dropped.split())
        assert (await exchange(client, f"{head}\r\n".encode())).endswith(b"one")
        assert log[-1].startswith(b"GET /a?b=%20c HTTP/1.1\r\n")
        assert fields_of(log[-1]) == ["host: Shop.Example.org.:8080", "cookie: a=b", *FORWARDED]
        assert (await it.ask(GET.replace(b"shop", b"no"))).endswith(b"404 Not Found: nothing is published under this name\n")
        await it.publish()
        assert status_of(await it.ask()) == 503


async def test_ambiguous_requests_are_rejected_or_repaired(tmp_path: Path) -> None:
    """A rejected request reaches no guest, and neither does one that follows it."""
    log: list[bytes] = []

    async def note(stream: trio.SocketStream) -> None:
        log.append(await stream.receive_some())
        await stream.send_all(ok(""))

    async with world(tmp_path) as it:
        await it.publish(await it.guest(note))
        for head in REJECTED:
            client = await it.connect()
            await client.send_all(f"{head}\r\n".encode("latin-1") + GET)
            answer = await read_message(client)
            assert (status_of(answer) // 100, answer.count(b"HTTP/1.1 "), log) == (4, 1, []), head[:100]
        assert status_of(await it.ask(f"{_POST}Expect: nothing\r\n\r\n".encode())) == 417
        assert status_of(await it.ask(f"{_GET}X: {'y' * 33_000}\r\n\r\n".encode())) == 431
        assert not log
        assert status_of(await it.ask(f"{_GET}X: {'y' * 32_000}\r\n\r\n".encode())) == 200
        for head, fields in REPAIRED:
            log.clear()
            if status_of(await it.ask(f"{head}\r\n0\r\n\r\n".encode())) != 400:
                assert fields_of(log[0]) == [f"host: {HOST}", *fields, *FORWARDED], head


async def test_malformed_chunks_and_responses_are_not_forwarded(tmp_path: Path) -> None:
    answers = [
        b"ICY 200 OK\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1, 2\r\n\r\n",
        b"HTTP/1.1 101 Switching\r\nUpgrade: websocket\r\n\r\n",
    ]
    log: list[bytes] = []

    async def answer(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(answers.pop())
        await read_all(stream)

    async def note(stream: trio.SocketStream) -> None:
        log.append(await read_all(stream))

    async with world(tmp_path) as it:
        await it.publish(await it.guest(answer))
        while answers:
            assert status_of(await it.ask()) == 502
        await it.publish(await it.guest(note))
        for chunk in ("-5\r\nhello", "5 \r\nhellox", "0x5\r\nhello", "5\r\nhelloworld"):
            client = await it.connect()
            await client.send_all(f"{_POST}Transfer-Encoding: chunked\r\n\r\n{chunk}\r\n0\r\n\r\n".encode())
            assert status_of(await read_all(client)) == 400, chunk
        assert not any(request.endswith(b"0\r\n\r\n") for request in log)


async def test_clients_never_share_a_connection_to_a_guest(tmp_path: Path) -> None:
    async def tell_port(stream: trio.SocketStream) -> None:
        while await read_message(stream):
            await stream.send_all(ok(str(stream.socket.getpeername()[1])))

    async with world(tmp_path) as it:
        await it.publish(await it.guest(tell_port))
        clients = [await it.connect() for _ in range(3)]
        first, *later = [[await exchange(client) for client in clients] for _ in range(4)]
        assert len(set(first)) == len(clients)
        assert later == [first] * 3


@BOTH_PATHS
async def test_large_bodies_and_websockets_are_streamed(tmp_path: Path, is_direct: bool) -> None:
    """The response starts while the request is still being sent."""

    async def echo(stream: trio.SocketStream) -> None:
        head = b""
        while b"\r\n\r\n" not in head:
            head += await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (BIG, head.partition(b"\r\n\r\n")[2]))
        async for data in stream:
            await stream.send_all(data)

    async def count(stream: trio.SocketStream) -> None:
        await stream.send_all(ok(str((await read_until(stream, b"\r\n0\r\n\r\n")).count(b"~"))))

    body = bytes(range(250)) * (BIG // 250)
    async with world(tmp_path) as it:
        await it.publish(await it.guest(echo, is_direct=is_direct))
        client = await it.connect()
        await client.send_all(f"{_POST}Content-Length: {BIG}\r\n\r\nfirst".encode())
        await read_until(client, b"first")
        it.nursery.start_soon(client.send_all, body[8:] + b"end")
        assert await read_until(client, b"end") == body[8:] + b"end"

        await it.publish(await it.guest(count, is_direct=is_direct))
        chunks = f"{_POST}Transfer-Encoding: chunked\r\n\r\n".encode() + b"1\r\n~\r\n" * 20_000 + b"0\r\n\r\n"
        assert (await it.ask(chunks)).endswith(b"\r\n20000")

        await it.publish(await it.guest(shout, is_direct=is_direct))
        client = await it.connect()
        assert status_of(await exchange(client, UPGRADE)) == 101
        for word in (b"a\r\n\r\n", b"get / http/1.1\r\n\r\n"):
            await client.send_all(word)
            assert await read_until(client, word.upper()) == word.upper()
        await client.send_eof()
        assert await read_all(client) == b""


@BOTH_PATHS
async def test_unsent_requests_fail_over(tmp_path: Path, is_direct: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even a POST skips dead backends, and waits for one that starts listening. Unhealthy backends are a last resort."""
    monkeypatch.setattr(balancer, "HOLD_S", 60)
    async with world(tmp_path) as it:
        well = await it.guest(page("well"), is_direct=is_direct)
        ill = await it.guest(page("ill"), is_well=False, is_direct=is_direct)
        await it.publish(unreachable(well), unreachable(well), ill, well)
        assert {(await it.ask(POST))[-4:] for _ in range(20)} == {b"well"}
        await it.publish(ill)
        assert (await it.ask(POST)).endswith(b"ill")

        late = unreachable(well)
        await it.publish(late)
        client = await it.connect()
        await client.send_all(POST)
        await until(lambda: it.relay.has_connection(late.vm_id) or late in it.relay._balancer._avoided_until_s)
        await it.publish(well)
        assert (await read_message(client)).endswith(b"well")

        monkeypatch.setattr(balancer, "HOLD_S", 0)
        await it.publish(unreachable(well))
        assert status_of(await it.ask(POST)) == 503


async def test_an_unanswered_probe_is_abandoned(tmp_path: Path) -> None:
    """The kernel would wait for two minutes, and try again ever more rarely."""
    async with world(tmp_path, connect_s=1) as it:
        with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(place := full.getsockname()):
            await it.publish(Backend("vm-a", 80, "", place, True, place))
            probes: set[str] = set()
            # The backend is in two pools, for HTTP and gRPC, and each probes it.
            await until(lambda: probes.update(connecting_to(place[1])) or len(probes) > 2)


def connecting_to(port: int) -> set[str]:
    """Return the source addresses of the unanswered connection attempts to a port."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    return {row[1] for row in rows if row[2].endswith(f":{port:04X}") and row[3] == "02"}


async def test_direct_and_relayed_backends_share_the_requests(tmp_path: Path) -> None:
    async with world(tmp_path) as it:
        await it.publish(await it.guest(page("a")), *[await it.guest(page(text), is_direct=False) for text in "bc"])
        assert {(await it.ask())[-1:] for _ in range(60)} == {b"a", b"b", b"c"}


@pytest.mark.parametrize("is_reset", [False, True])
async def test_only_safe_requests_are_retried_after_they_were_sent(tmp_path: Path, is_reset: bool) -> None:
    asked: list[bytes] = []

    async def die(stream: trio.SocketStream) -> None:
        asked.append(await read_message(stream))
        if is_reset:
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async with world(tmp_path) as it:
        await it.publish(*[await it.guest(die) for _ in range(4)])
        for request, counts in ((GET, (2, 3)), (POST, (1,)), (GET.replace(b"GET", b"DELETE"), (1,))):
            asked.clear()
            assert status_of(await it.ask(request)) == 502
            assert len(asked) in counts
        await it.publish(await it.guest(die), await it.guest(page("one")))
        client = await it.connect()
        assert {status_of(await exchange(client)) for _ in range(10)} == {200}


async def test_a_response_that_has_begun_may_stay_silent_where_haproxy_allows_it(tmp_path: Path) -> None:
    async def serve(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst ")
        await trio.sleep(4)
        with contextlib.suppress(trio.BrokenResourceError):
            await stream.send_all(b"last")
        await stream.aclose()

    is_able = await trio.run_process([find_program("haproxy"), "-cc", "version_atleast(2.9)"], check=False)
    async with world(tmp_path, response_s=2, stall_s=2) as it:
        await it.publish(await it.guest(serve))
        client = await it.connect()
        await client.send_all(GET[:-2] + b"Connection: close\r\n\r\n")
        assert (b"last" in await read_all(client)) == (is_able.returncode == 0)


async def test_slow_clients_and_guests_time_out(tmp_path: Path) -> None:
    """A head that never ends, a body that is not sent or not read, and a missing response. Event streams may stay silent."""
    ended: list[bytes] = []
    go_on = trio.Event()

    async def serve(stream: trio.SocketStream) -> None:
        path = (await stream.receive_some()).split()[1]
        with contextlib.suppress(trio.BrokenResourceError):
            if path in (b"/unread", b"/events"):
                await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 999999999\r\n\r\n")
            while path == b"/unread":
                await stream.send_all(bytes(BIG))
            if path == b"/events":
                await go_on.wait()
                await stream.send_all(b"event")
            await read_all(stream)
        ended.append(path)

    async def drip(client: trio.SocketStream) -> None:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                await client.send_all(b"G")
                await trio.sleep(0.2)

    async with world(tmp_path, head_s=5, stall_s=5, response_s=6) as it:
        await it.publish(await it.guest(serve))
        clients = []
        for request in (
            GET.replace(b"/ ", b"/events ")[:-2] + b"Accept: text/event-stream\r\n\r\n",
            GET.replace(b"/ ", b"/unread "),
            POST.replace(b"/ ", b"/unsent ")[:-1],
            GET.replace(b"/ ", b"/silent "),
            b"G",
        ):
            clients.append(await it.connect())
            await clients[-1].send_all(request)
        events, _, _, silent, dripping = clients
        it.nursery.start_soon(drip, dripping)
        assert status_of(await read_all(dripping)) in (0, 408)
        assert status_of(await read_all(silent)) == 504
        await until(lambda: len(ended) >= 3)
        assert set(ended) == {b"/unread", b"/unsent", b"/silent"}
        go_on.set()
        await read_until(events, b"event")


async def test_connections_are_limited_per_source_and_in_total(tmp_path: Path) -> None:
    async with world(tmp_path, per_source_count=2, connection_count=3) as it:
        await it.publish(await it.guest(page("one")))

        async def visit(source: str) -> tuple[trio.SocketStream | None, int]:
            with contextlib.suppress(OSError, trio.BrokenResourceError):
                client = await it.connect(source=source)
                return client, status_of(await exchange(client))
            return None, 0

        visits = [await visit(f"127.0.0.{last}") for last in (2, 2, 2, 3, 4)]
        assert [status for _, status in visits] == [200, 200, 0, 200, 0]
        await it.supervisor.poll()
        report = it.supervisor.report()
        assert (report.connection_count, report.request_count, report.refused_count, report.open_count) == (3, 3, 2, 3)
        assert visits[0][0] is not None
        await visits[0][0].aclose()
        while (await visit("127.0.0.2"))[1] != 200:  # noqa: ASYNC110 - HAProxy notices the closed connection
            await trio.sleep(0.02)


@BOTH_PATHS
@pytest.mark.deep("network")
async def test_idle_visitors_do_not_use_up_a_guests_connections(tmp_path: Path, is_direct: bool) -> None:
    """They also hold no streams between nodes, and stay connected themselves."""
    visitor_count, open_streams = 2_000 if is_direct else 200, set()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4_096)), hard))

    async def serve(stream: trio.SocketStream) -> None:
        open_streams.add(stream)
        await page("one")(stream)
        open_streams.remove(stream)

    async with world(tmp_path, idle_s=600) as it:
        await it.publish(await it.guest(serve, is_direct=is_direct))
        visitors = []
        for number in range(visitor_count):
            visitors.append(await it.connect(source=f"127.0.1.{1 + number % 16}"))
            assert status_of(await exchange(visitors[-1])) == 200
        await until(lambda: len(open_streams) <= (512 if is_direct else 0))
        assert [status_of(await exchange(each)) for each in (await it.connect(), visitors[0], visitors[-1])] == [200] * 3


@BOTH_PATHS
async def test_tcp_ports_are_proxied_with_a_proxy_protocol_header(tmp_path: Path, is_direct: bool) -> None:
    """Half-close is forwarded in both directions, and an unpublished port is closed."""
    got: list[bytes] = []

    async def database(stream: trio.SocketStream) -> None:
        await stream.send_all(b"hello")
        got.append(await read_all(stream))
        await stream.send_all(b"bye")

    async with world(tmp_path) as it:
        port = await it.publish_port(await it.guest(database, is_direct=is_direct), proxy=True)
        client = await it.connect(port, source="127.0.0.2")
        own_port = client.socket.getsockname()[1]
        await read_until(client, b"hello")
        del it.table.ports[port]
        await it.apply()
        with pytest.raises(OSError, match="attempts to connect"):
            await it.connect(port)
        await client.send_all(b"select 1")
        await client.send_eof()
        assert await read_all(client) == b"bye"
    addresses = ip_address("127.0.0.2").packed + ip_address("127.0.0.1").packed + struct.pack("!HH", own_port, port)
    assert b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c" + addresses + b"select 1" in got


@pytest.mark.parametrize("passes_tls", [False, True])
async def test_tls_is_terminated_or_passed_through(tmp_path: Path, passes_tls: bool) -> None:
    """A request for another host gets 421, and an unpublished name gets an alert, even if a certificate covers it."""
    wildcard, own = make_pem("*.example.org"), make_pem("own.example.org")
    (tmp_path / "own.pem").write_text(own)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "own.pem")
    log: list[bytes] = []

    async def secret(stream: trio.SocketStream) -> None:
        await trio.SSLStream(stream, context, server_side=True).send_all(b"secret")
        await read_all(stream)

    async with world(tmp_path) as it:
        it.pems["*.example.org"] = wildcard
        await it.publish(await it.guest(page("one", log)))
        await it.publish(await it.guest(page("two")), host=OTHER)
        if passes_tls:
            await it.publish(host="own.example.org", tls=(await it.guest(secret),))
            assert await read_until(await it.connect_tls(own, host="own.example.org"), b"secret") == b"secret"
            redirect = await it.ask(GET.replace(b"/ ", b"/a?b ", 1).replace(b"shop", b"own"))
            assert status_of(redirect) == 308
            assert "location: https://own.example.org/a?b" in fields_of(redirect)
        client = await it.connect_tls(wildcard)
        assert (await exchange(client)).endswith(b"one")
        assert fields_of(log[0])[1:] == ["x-forwarded-for: 127.0.0.1", "x-forwarded-proto: https"]
        assert status_of(await exchange(client, GET_OTHER)) == 421
        with pytest.raises(trio.BrokenResourceError) as refused:
            await (await it.connect_tls(wildcard, host="nobody.example.org")).do_handshake()
        assert "UNRECOGNIZED_NAME" in str(refused.value.__cause__)


@BOTH_PATHS
async def test_visitors_use_http2_and_grpc_reaches_the_guest_as_http2(tmp_path: Path, is_direct: bool) -> None:
    """The content type selects the guest's protocol. Messages are streamed both ways, and the trailers arrive."""

    async def grpc_echo(stream: trio.SocketStream) -> None:
        if not (await stream.socket.recv(3, socket.MSG_PEEK)).startswith(b"PRI"):
            await page("plain")(stream)
            return
        server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        server.initiate_connection()
        async for data in stream:
            for event in server.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    assert (b"te", b"trailers") in event.headers
                    server.send_headers(event.stream_id, [(":status", "200"), ("content-type", "application/grpc")])
                elif isinstance(event, h2.events.DataReceived) and event.data:
                    server.send_data(event.stream_id, event.data.upper())
                elif isinstance(event, h2.events.StreamEnded):
                    server.send_headers(event.stream_id, [("grpc-status", "0")], end_stream=True)
            await stream.send_all(server.data_to_send())

    async with world(tmp_path) as it:
        it.pems[HOST] = make_pem(HOST)
        await it.publish(await it.guest(grpc_echo, is_direct=is_direct))
        context = trusting(it.pems[HOST])
        context.set_alpn_protocols(["h2", "http/1.1"])
        tls = trio.SSLStream(await it.connect("https"), context, server_hostname=HOST)
        await tls.do_handshake()
        assert tls.selected_alpn_protocol() == "h2"
        client = h2.connection.H2Connection()
        client.initiate_connection()

        async def next_event(kind: type[h2.events.Event]) -> h2.events.Event:
            while True:
                await tls.send_all(client.data_to_send())
                data = await tls.receive_some()
                assert data
                for event in client.receive_data(data):
                    if isinstance(event, kind):
                        return event

        head = [(":method", "POST"), (":scheme", "https"), (":authority", HOST), (":path", "/echo.Echo/Say")]
        client.send_headers(1, [*head, ("content-type", "application/grpc-web")], end_stream=True)
        assert (await next_event(h2.events.DataReceived)).data == b"plain"
        client.send_headers(3, [*head, ("content-type", "application/grpc+proto"), ("te", "trailers")])
        for word in (b"one", b"two"):
            client.send_data(3, word)
            assert (await next_event(h2.events.DataReceived)).data == word.upper()
        client.end_stream(3)
        assert (await next_event(h2.events.TrailersReceived)).headers == [(b"grpc-status", b"0")]


async def test_http2_requests_in_flight_are_limited_per_source(tmp_path: Path) -> None:
    """Finished requests do not count."""

    async def serve(stream: trio.SocketStream) -> None:
        while (request := await read_message(stream)) and not request.startswith(b"GET /slow"):
            await stream.send_all(ok(""))
        await read_all(stream)

    async with world(tmp_path, request_per_source_count=3) as it:
        await it.publish(await it.guest(serve))
        stream, client, statuses = await it.connect(), h2.connection.H2Connection(), []
        client.initiate_connection()
        for paths in [["/"]] * 5 + [["/slow"] * 4]:
            for path in paths:
                head = [(":method", "GET"), (":scheme", "http"), (":authority", HOST), (":path", path)]
                client.send_headers(client.get_next_available_stream_id(), head, end_stream=True)
            count = len(statuses)
            while len(statuses) == count:
                await stream.send_all(client.data_to_send())
                events = client.receive_data(await stream.receive_some())
                statuses += [each.headers[0][1] for each in events if isinstance(each, h2.events.ResponseReceived)]
        assert statuses[:6] == [b"200"] * 5 + [b"429"]
