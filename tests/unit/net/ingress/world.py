"""A real HAProxy with the node's supervisor and relay, between clients and guests on the loopback interface."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from msgspec.structs import replace

from formation.core.linux.packages import find_program
from formation.net.ingress.control import Backend, Listening, Route, Table
from formation.net.ingress.haproxy import plan
from formation.net.ingress.haproxy.config import Limits
from formation.net.ingress.haproxy.process import DIRECTORY
from formation.net.ingress.haproxy.supervisor import Supervisor
from formation.net.ingress.relay import Relay
from formation.net.ingress.tunnel import IngressStreams
from formation.p2p.service import P2pService
from formation.testing.transport import LoopbackNetwork
from tests.processes import command_lines
from tests.unit.net.zones import NODES

HOST = "shop.example.org"
GET = f"GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode()
POST = f"POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 2\r\n\r\nhi".encode()
TIMEOUT_S = 90
NEEDS_HAPROXY = [pytest.mark.processes, pytest.mark.skipif(find_program("haproxy") is None, reason="needs haproxy")]
# The product's timeouts would expire when an overloaded machine stalls a test.
_PATIENT_LIMITS = {"head_s": TIMEOUT_S, "idle_s": TIMEOUT_S, "connect_s": TIMEOUT_S}
# Below the ports of nodes, VMs and outgoing connections. Each pytest-xdist worker has its own share.
_SHARE_COUNT = 8
_SHARE = range(2_000 + int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:]) % _SHARE_COUNT, 4_400, _SHARE_COUNT)
_PORTS = itertools.cycle(random.SystemRandom().sample(_SHARE, len(_SHARE)))

Guest = Callable[[trio.SocketStream], Awaitable[None]]


@dataclass
class World:
    """An ingress with helpers to add guests and connect clients."""

    nursery: trio.Nursery
    supervisor: Supervisor
    relay: Relay
    root: Path
    ports: dict[str, int]
    table: Table = field(default_factory=Table)
    pems: dict[str, str] = field(default_factory=dict)
    visitors: list[str] = field(default_factory=list)

    async def guest(self, serve: Guest, *, is_well: bool = True, is_direct: bool = True) -> Backend:
        async def serve_until_reset(stream: trio.SocketStream) -> None:
            with contextlib.suppress(trio.BrokenResourceError):
                await serve(stream)

        listeners = await self.nursery.start(partial(trio.serve_tcp, serve_until_reset, 0, host="127.0.0.1"))
        place = listeners[0].socket.getsockname()
        return Backend(f"vm-{place[1]}", 80, "", place, is_well, place if is_direct else None)

    async def publish(self, *backends: Backend, host: str = HOST, tls: tuple[Backend, ...] = (), proxy: bool = False) -> None:
        self.table.hosts[host] = Route(backends, tls, proxy, host)
        await self.apply()

    async def publish_port(self, *backends: Backend, proxy: bool = False) -> int:
        port = free_port()
        self.table.ports[port] = Route(backends, (), proxy, str(port))
        await self.apply()
        return port

    async def apply(self) -> None:
        listeners: list[Listening] = [(kind, "127.0.0.1", port) for kind, port in self.ports.items()]
        listeners += [("tcp", "127.0.0.1", port) for port in self.table.ports]
        wanted = plan.derive(self.table)
        self.relay.add(wanted.relayed)
        await self.supervisor.apply(listeners, wanted, plan.select_certificates(wanted, self.pems), None)
        self.relay.keep_only(wanted.relayed)

    async def connect(self, to: str | int = "http", *, source: str = "127.0.0.1") -> trio.SocketStream:
        stream = await trio.open_tcp_stream("127.0.0.1", self.ports[to] if isinstance(to, str) else to, local_address=source)
        self.nursery.start_soon(_close_at_end, stream)
        return stream

    async def connect_tls(self, pem: str, *, host: str = HOST) -> trio.SSLStream[trio.SocketStream]:
        return trio.SSLStream(await self.connect("https"), trusting(pem), server_hostname=host, https_compatible=True)

    async def ask(self, request: bytes = GET) -> bytes:
        """Send a request on a new connection and return the response."""
        async with await trio.open_tcp_stream("127.0.0.1", self.ports["http"]) as client:
            return await exchange(client, request)

    def pids(self) -> set[int]:
        return pids_under(self.root)


async def _close_at_end(stream: trio.SocketStream) -> None:
    async with stream:
        await trio.sleep_forever()


@asynccontextmanager
async def world(folder: Path, **limits: int | tuple[str, ...]) -> AsyncIterator[World]:
    root = folder / DIRECTORY
    supervisor = Supervisor(root, Limits(**(_PATIENT_LIMITS | limits)))
    streams = IngressStreams(p2p=lone_p2p(), is_published=lambda *_: False, place_of=lambda *_: None)
    try:
        with trio.fail_after(TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                ports = {"http": free_port(), "https": free_port()}
                relay = Relay(root / plan.RELAY, streams, nursery, lambda host: it.visitors.append(host) or streams.connect)
                it = World(nursery, supervisor, relay, root, ports)
                await it.apply()
                assert supervisor.report().lacks == {}
                yield it
                nursery.cancel_scope.cancel()
    finally:
        supervisor.close(keeps_serving=False)


def lone_p2p() -> P2pService:
    return P2pService(
        transport=LoopbackNetwork(1).transport(NODES[0]), known_peers={}, linked=frozenset(), rng=random.Random(1)
    )


def pids_under(folder: Path) -> set[int]:
    """Return the running HAProxy processes that have their directory there."""
    return {pid for pid, line in command_lines().items() if f"\0-L\0{folder}/".encode() in line}


def free_port() -> int:
    """Return a port that no other worker, recent call or outgoing connection gets."""
    while True:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", next(_PORTS)))
            return int(probe.getsockname()[1])


def unreachable(backend: Backend) -> Backend:
    """Return a similar backend that refuses connections."""
    place = ("127.0.0.1", free_port())
    return replace(backend, vm_id=f"vm-{place[1]}", place=place, direct=backend.direct and place)


async def until(is_so: Callable[[], object]) -> None:
    while not is_so():  # noqa: ASYNC110 - another process has no event
        await trio.sleep(0.02)


async def read_all(stream: trio.abc.ReceiveStream) -> bytes:
    """Read until the connection is closed or reset."""
    data = bytearray()
    with contextlib.suppress(trio.BrokenResourceError):
        async for more in stream:
            data += more
    return bytes(data)


async def read_until(stream: trio.abc.ReceiveStream, end: bytes) -> bytes:
    data = b""
    while not data.endswith(end):
        more = await stream.receive_some()
        assert more, data
        data += more
    return data


async def read_message(stream: trio.abc.ReceiveStream) -> bytes:
    """Read one request or response with a Content-Length or no body, or what arrives before the connection ends."""
    data = b""
    with contextlib.suppress(trio.BrokenResourceError):
        async for more in stream:
            data += more
            head, separator, body = data.partition(b"\r\n\r\n")
            if separator and len(body) >= int(head.lower().partition(b"\ncontent-length: ")[2].partition(b"\r")[0] or 0):
                break
    return data


async def exchange(client: trio.abc.Stream, request: bytes = GET) -> bytes:
    await client.send_all(request)
    return await read_message(client)


def status_of(response: bytes) -> int:
    return int(response[9:12] or 0)


def ok(text: str) -> bytes:
    return f"HTTP/1.1 200 OK\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode()


def page(text: str, log: list[bytes] | None = None) -> Guest:
    """Return a guest that serves `text` for every request and appends the requests to `log`."""

    async def serve(stream: trio.SocketStream) -> None:
        while request := await read_message(stream):
            if log is not None:
                log.append(request)
            await stream.send_all(ok(text))

    return serve


def make_pem(name: str) -> str:
    """Return a self-signed certificate and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "test")])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, now - timedelta(days=1), now + timedelta(days=1))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
    secret = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return (builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM) + secret).decode()


def trusting(pem: str) -> ssl.SSLContext:
    return ssl.create_default_context(cadata=pem.partition("-----BEGIN PRIVATE")[0])


def write_certificate(folder: Path, name: str) -> None:
    (folder / "site.pem").write_text(make_pem(name))


async def asked(port: int, data: bytes = GET) -> trio.SocketStream:
    """Connect, retrying until a process listens, and send `data`."""
    while True:
        try:
            client = await trio.open_tcp_stream("127.0.0.1", port)
        except OSError:
            await trio.sleep(0.05)
            continue
        await client.send_all(data)
        return client
