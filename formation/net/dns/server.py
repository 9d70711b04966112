"""The node's DNS server: UDP and TCP sockets around `Responder`.

Clients are untrusted, and their source addresses may be spoofed. Therefore:

1. Over UDP, each remote network gets SHARE_PER_MINUTE_MAX answers a minute. Beyond that, queries are alternately dropped and
   answered with a truncated response, which forces TCP, so the node cannot amplify attacks. Local clients have no limit.
2. Queries are handled in slices of BATCH_S, so a flood slows down DNS and not the node.
3. TCP connections are limited in number, closed when idle, and served one query at a time.
4. External names are forwarded only for local clients, and only if resolvers are configured (`Forwarder`).

The server never binds the wildcard address: a response must come from the queried address, and the host's own resolver may use
port 53 on another address.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.core.errors import HostError
from formation.core.linux.host_addresses import has_address
from formation.core.units import format_endpoint
from formation.net.dns.forwarder import Forwarder
from formation.net.dns.lan_names import search_domains
from formation.net.dns.scope import Scope
from formation.net.dns.wire import (
    QUESTION_SIZE_MAX_BYTES,
    TCP_SIZE_MAX_BYTES,
    BadQuestion,
    Question,
    Responder,
    read_question,
    udp_size_max_bytes,
    write_truncated,
)
from formation.net.dns.zone import Zone
from formation.net.linux.namespace import open_socket
from formation.p2p.limits.rate import Rate
from formation.supervision import TaskStatus

log = structlog.get_logger(__name__)

Place = tuple[str, int]
"""(IP address, port)."""

# Time slice before yielding to other tasks: about a hundred cached answers, or a dozen new ones.
BATCH_S = 0.0005
# Fifty a second, enough for a household or an office with a caching resolver.
SHARE_PER_MINUTE_MAX = 3_000
# Five hundred a second, because guests do not cache and resolve a name for each connection.
GUEST_PER_MINUTE_MAX = 30_000
# Across all remote clients. This also bounds the rate limiter's memory.
REMOTE_PER_MINUTE_MAX = 300_000
CONNECTION_COUNT_MAX = 64
CONNECTION_PER_CLIENT_MAX = 8
# RFC 7766 section 6.2.3 recommends a timeout of seconds; clients can reconnect.
IDLE_S = 10.0
# Tasks waiting for an upstream answer, each holding a packet.
WAITING_COUNT_MAX = 1_024
# An eighth of the concurrent upstream queries, so that a guest that queries a dead domain blocks no others.
WAITING_PER_GUEST_MAX = 32
# With port 0, the port that the kernel picks for UDP may be in use for TCP.
_BIND_TRY_COUNT = 16
# Buffers half a second of queries while the node is busy.
_RECEIVE_BUFFER_BYTES = 1024 * 1024
# From linux/in.h: allows binding an address that the machine does not have. It also applies to IPv6.
_IP_FREEBIND = 15
_BACKLOG = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsSettings:
    """The DNS server's settings."""

    # `.internal` is reserved for private use (ICANN, 2024).
    suffix: str = "formation.internal"
    listen: tuple[Place, ...] = ()
    must_listen: bool = True
    """Whether a failure to listen is fatal."""
    resolvers: tuple[Place, ...] = ()
    default_resolvers: Callable[[], tuple[Place, ...]] = tuple
    """Returns the current upstream resolvers if `resolvers` is empty."""


@dataclass(eq=False, repr=False)
class DnsService:
    """The DNS server."""

    zone: Zone
    """The zone to serve, which the caller keeps up to date."""
    settings: DnsSettings
    _: KW_ONLY
    namespace: Path | None = None
    """The network namespace to listen in instead of the host's. Its clients have passed the mesh firewall, are
    rate-limited individually, and are treated as local.
    """
    scope_of: Callable[[str], Scope | None] = lambda _: None
    """Returns the view of the client at a mesh address."""

    def __post_init__(self) -> None:
        find_domains = None if self.namespace is None else search_domains
        self.forwarder = Forwarder(lambda: self.settings.resolvers or self.settings.default_resolvers(), find_domains)
        self.responder = Responder(self.zone, recurses=self.forwarder.is_on)
        self.places: tuple[Place, ...] = ()
        """The current listen addresses."""
        self.why_off = ""
        """The reason that the server is not listening."""
        self.limited_count = 0
        """Queries that the rate limit dropped or answered with a truncated response."""
        self.fault_count = 0
        share = SHARE_PER_MINUTE_MAX if self.namespace is None else GUEST_PER_MINUTE_MAX
        self._rate = Rate(count_max=REMOTE_PER_MINUTE_MAX, per_key_max=share)
        self._connections: Counter[str] = Counter()
        self._waiting: Counter[str] = Counter()
        self._waiting_per_client_max = WAITING_COUNT_MAX if self.namespace is None else WAITING_PER_GUEST_MAX

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Serve until cancelled. Reports started once listening, or once an optional listener has failed.

        Raises:
          HostError: listening failed and `must_listen` is set.
        """
        with contextlib.ExitStack() as stack:
            pairs = []
            for place in self.settings.listen:
                try:
                    pairs.append(stack.enter_context(bound(place, self.namespace)))
                except (TimeoutError, ConnectionError):
                    # The namespace helper is not responding; `serve_in` retries.
                    raise
                except OSError as exc:
                    self._disable(place, exc)
            self.places = tuple(datagrams.getsockname()[:2] for datagrams, _ in pairs)
            if pairs:
                log.info("dns.listening", suffix=self.zone.suffix, places=[format_endpoint(*place) for place in self.places])
            elif not self.why_off:
                self.why_off = "node.dns_listen is empty"
            async with trio.open_nursery() as nursery:
                for datagrams, listener in pairs:
                    nursery.start_soon(self._serve_datagrams, nursery, datagrams)
                    listeners = [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
                    nursery.start_soon(partial(trio.serve_listeners, self._serve_stream, listeners, handler_nursery=nursery))
                task_status.started(None)
                await trio.sleep_forever()

    def _disable(self, place: Place, exc: OSError) -> None:
        hint = "choose another address or port in node.dns_listen"
        if exc.errno == errno.EACCES:
            hint = "ports below 1024 require root; choose another port in node.dns_listen"
        self.why_off = f"cannot listen for DNS on {format_endpoint(*place)}: {exc.strerror}"
        if self.settings.must_listen:
            raise HostError(self.why_off, hint=hint) from exc
        log.info("dns.off", reason=self.why_off, hint=hint)

    async def _serve_datagrams(self, nursery: trio.Nursery, line: socket.socket) -> None:
        receive, send, respond = line.recvfrom, line.sendto, self.responder.respond
        own = line.getsockname()[0]
        is_trusted = _is_loopback(own)
        while True:
            await trio.lowlevel.wait_readable(line.fileno())
            end_s = time.perf_counter() + BATCH_S
            while time.perf_counter() < end_s:
                try:
                    data, client = receive(QUESTION_SIZE_MAX_BYTES + 1)
                except OSError:
                    # The queue is empty, or an earlier response caused an ICMP error.
                    break
                is_here = is_trusted or client[0] == own
                try:
                    reply = respond(data, is_here=True) if is_here else self._respond_within_share(data, client[0])
                except Exception:  # noqa: BLE001 - untrusted input must not crash the node
                    self._note_fault()
                    continue
                if isinstance(reply, Question):
                    if self._waiting[client[0]] < self._waiting_per_client_max and self._waiting.total() < WAITING_COUNT_MAX:
                        self._waiting[client[0]] += 1
                        nursery.start_soon(self._forward, line, client, data, reply)
                elif reply is not None:
                    _send(send, reply, client)

    async def _forward(self, line: socket.socket, client: Place, data: bytes, question: Question) -> None:
        try:
            reply = await self.forwarder.respond(data, question, size_max_bytes=udp_size_max_bytes(question))
            _send(line.sendto, reply, client)
        except Exception:  # noqa: BLE001 - untrusted input must not crash the node
            self._note_fault()
        finally:
            self._waiting -= Counter([client[0]])

    def _respond_within_share(self, data: bytes, host: str) -> bytes | Question | None:
        is_guest = self.namespace is not None
        if not self._rate.take(host if is_guest else _network_of(host), now_s=trio.current_time()):
            return self._slip(data)
        return self.responder.respond(data, is_here=is_guest, scope=self.scope_of(host))

    def _slip(self, data: bytes) -> bytes | None:
        self.limited_count += 1
        if self.limited_count % 2:
            return None
        try:
            question = read_question(data)
        except BadQuestion:
            return None
        return None if question is None else write_truncated(data, question)

    async def _serve_stream(self, stream: trio.SocketStream) -> None:
        async with stream:
            try:
                own, client = stream.socket.getsockname()[0], stream.socket.getpeername()[0]
            except OSError:
                # The client has already disconnected.
                return
            if self._connections[client] >= CONNECTION_PER_CLIENT_MAX or self._connections.total() >= CONNECTION_COUNT_MAX:
                return
            self._connections[client] += 1
            try:
                await self._answer_stream(
                    stream, client, is_here=self.namespace is not None or _is_loopback(own) or client == own
                )
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                pass
            except Exception:  # noqa: BLE001 - untrusted input must not crash the node
                self._note_fault()
            finally:
                self._connections[client] -= 1
                # Drop zero counts.
                self._connections += Counter()

    async def _answer_stream(self, stream: trio.SocketStream, client: str, *, is_here: bool) -> None:
        received = bytearray()
        while True:
            with trio.move_on_after(IDLE_S) as scope:
                while len(received) < 2 or len(received) < 2 + int.from_bytes(received[:2], "big"):
                    data = await stream.receive_some(QUESTION_SIZE_MAX_BYTES)
                    if not data:
                        return
                    received += data
            if scope.cancelled_caught:
                return
            size = 2 + int.from_bytes(received[:2], "big")
            packet = bytes(received[2:size])
            del received[:size]
            reply = self.responder.respond(packet, is_here=is_here, is_stream=True, scope=self.scope_of(client))
            if isinstance(reply, Question):
                reply = await self.forwarder.respond(packet, reply, size_max_bytes=TCP_SIZE_MAX_BYTES)
            if reply is None:
                return
            with trio.move_on_after(IDLE_S) as scope:
                await stream.send_all(len(reply).to_bytes(2, "big") + reply)
            if scope.cancelled_caught:
                return

    def _note_fault(self) -> None:
        # Log only the first fault, so that a flood cannot fill the log.
        self.fault_count += 1
        if self.fault_count == 1:
            log.exception("dns.fault")


def _network_of(host: str) -> bytes | str:
    """Return the network whose rate limit a remote client shares: its IPv4 /24 or IPv6 /56."""
    return socket.inet_pton(socket.AF_INET6, host.partition("%")[0])[:7] if ":" in host else host.rpartition(".")[0]


def _is_loopback(host: str) -> bool:
    return host == "::1" or host.startswith("127.")


def _send(send: Callable[[bytes, Place], int], reply: bytes, client: Place) -> None:
    try:
        send(reply, client)
    except OSError:
        # The buffer is full, there is no route, or the address was spoofed. A real client retries.
        pass


@contextlib.contextmanager
def bound(place: Place, namespace: Path | None = None) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Bind a UDP and a TCP socket to the same port.

    Raises:
      OSError: the port cannot be bound.
    """
    host, port = place
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for left_count in reversed(range(1 if port else _BIND_TRY_COUNT)):
        with (
            open_socket(namespace, family, socket.SOCK_DGRAM) as datagrams,
            open_socket(namespace, family, socket.SOCK_STREAM) as listener,
        ):
            datagrams.setblocking(False)
            datagrams.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
            if namespace is None and not has_address(host):
                # DHCP or a VPN may not have set the address yet.
                log.warning("dns.address_missing", address=host, hint="if it does not come back, correct node.dns_listen")
                for each in (datagrams, listener):
                    each.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            datagrams.bind(place)
            # Connections from before a restart may be in TIME_WAIT.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                listener.bind((host, datagrams.getsockname()[1]))
            except OSError:
                if left_count:
                    continue
                raise
            listener.listen(_BACKLOG)
            yield datagrams, listener
            return
