"""The DNS server on real sockets, queried with dnspython."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
import trio
import trio.testing

from formation.core.errors import HostError
from formation.net.dns import server
from formation.net.dns.index import key_label
from formation.net.dns.server import DnsService, DnsSettings, Place
from tests.unit.net.zones import ADA, SUFFIX, vm, zone

NAME = f"web.{key_label(ADA)}.{SUFFIX}"
TIMEOUT_S = 30


@asynccontextmanager
async def serving(*resolvers: Place, host: str = "127.0.0.1") -> AsyncIterator[DnsService]:
    service = DnsService(zone(vm()), DnsSettings(suffix=SUFFIX, listen=((host, 0),), resolvers=resolvers))
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        yield service
        assert service.fault_count == 0
        nursery.cancel_scope.cancel()


async def ask(
    service: DnsService, name: str = NAME, *, kind: str = "A", by_tcp: bool = False, edns: bool = False
) -> dns.message.Message:
    query = dns.message.make_query(name, kind, use_edns=0 if edns else False)
    host, port = service.places[0]
    function = dns.asyncquery.tcp if by_tcp else dns.asyncquery.udp
    return await function(query, host, timeout=TIMEOUT_S, port=port)


def texts(answer: dns.message.Message) -> list[str]:
    return [record.to_text() for rrset in answer.answer for record in rrset]


@asynccontextmanager
async def resolver(
    reply: Callable[[dns.message.Message], tuple[bytes, ...]],
) -> AsyncIterator[tuple[Place, list[dns.message.Message]]]:
    """Run a fake upstream resolver on UDP and TCP. Yields its address and the UDP queries it received."""
    asked: list[dns.message.Message] = []
    with server.bound(("127.0.0.1", 0)) as (datagrams, listener):
        line, listeners = (
            trio.socket.from_stdlib_socket(datagrams),
            [trio.SocketListener(trio.socket.from_stdlib_socket(listener))],
        )
        place = line.getsockname()

        async def serve() -> None:
            while True:
                data, client = await line.recvfrom(4096)
                asked.append(dns.message.from_wire(data))
                for answer in reply(asked[-1]):
                    await line.sendto(answer, client)

        async def serve_stream(stream: trio.SocketStream) -> None:
            data = await stream.receive_some(4096)
            if b"reset" in data.lower():
                stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                return
            response = dns.message.make_response(dns.message.from_wire(data[2:]))
            response.answer.append(dns.rrset.from_text(response.question[0].name, 60, "IN", "TXT", " ".join(["x" * 200] * 9)))
            wire = response.to_wire(max_size=65535)
            await stream.send_all(len(wire).to_bytes(2, "big") + wire)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            nursery.start_soon(trio.serve_listeners, serve_stream, listeners)
            yield place, asked
            nursery.cancel_scope.cancel()


def addressed(query: dns.message.Message, address: str = "198.51.100.7") -> bytes:
    response = dns.message.make_response(query, recursion_available=True)
    response.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "A", address))
    return response.to_wire()


async def test_queries_are_answered_over_udp_and_tcp() -> None:
    """Both use one port. External names are refused."""
    async with serving() as service:
        for by_tcp in (False, True):
            assert texts(await ask(service, by_tcp=by_tcp)) == ["192.0.2.1"]
            assert (await ask(service, "example.org", by_tcp=by_tcp)).rcode() == dns.rcode.REFUSED


async def test_a_port_in_use_is_an_error_only_if_dns_is_required() -> None:
    async with serving() as first:
        settings = DnsSettings(suffix=SUFFIX, listen=first.places, must_listen=False)
        second = DnsService(zone(), settings)
        async with trio.open_nursery() as nursery:
            await nursery.start(second.run)
            nursery.cancel_scope.cancel()
        assert second.places == ()
        assert f"127.0.0.1:{first.places[0][1]}" in second.why_off
        with pytest.raises(HostError, match="cannot listen for DNS") as caught:
            await DnsService(zone(), DnsSettings(suffix=SUFFIX, listen=first.places)).run(task_status=trio.TASK_STATUS_IGNORED)
        assert "node.dns_listen" in caught.value.hint


async def test_external_names_are_forwarded_once_and_cached() -> None:
    async with resolver(lambda query: (addressed(query),)) as (place, asked), serving(place) as service:
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(ask, service, "www.Example.org")
        answer = await ask(service, "WWW.example.org", edns=True, by_tcp=True)
        assert texts(answer) == ["198.51.100.7"]
        assert answer.answer[0].ttl <= 60
        assert answer.flags & dns.flags.RA
        assert not answer.flags & dns.flags.AA
        assert len(asked) == 1
        assert texts(await ask(service)) == ["192.0.2.1"]
        assert len(asked) == 1


async def test_a_label_with_a_dot_is_cached_as_a_different_name() -> None:
    """Otherwise one guest could poison the cache for all others."""
    async with resolver(lambda query: (addressed(query),)) as (place, asked), serving(place) as service:
        for name in (r"example\.org", "example.org"):
            await ask(service, name)
        assert len(asked) == 2


async def test_spoofed_upstream_answers_are_ignored() -> None:
    """The forwarder skips answers with a different id, letter case or question, and waits for the real one."""

    def lies(query: dns.message.Message) -> tuple[bytes, ...]:
        false = addressed(query, "203.0.113.66")
        other = addressed(dns.message.make_query("example.com", "A", id=query.id), "203.0.113.66")
        return false[:1] + bytes((false[1] ^ 1,)) + false[2:], false[:13] + bytes((false[13] ^ 0x20,)) + false[14:], other, b""

    async with resolver(lambda query: (*lies(query), addressed(query))) as (place, asked), serving(place) as service:
        assert texts(await ask(service, "example.org")) == ["198.51.100.7"]
        assert len(asked) == 1


async def test_silent_resolvers_are_retried_and_then_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each resolver gets two attempts. If none answers, the result is SERVFAIL."""
    async with resolver(lambda _: ()) as (silent, asked), resolver(lambda query: (addressed(query),)) as (place, _):
        monkeypatch.setattr("formation.net.dns.forwarder.ANSWER_TIMEOUT_S", 0.5)
        async with serving(silent) as service:
            assert (await ask(service, "example.org")).rcode() == dns.rcode.SERVFAIL
            assert len(asked) == 2
            assert service.forwarder.failed_count == 1
        monkeypatch.setattr("formation.net.dns.forwarder.ANSWER_TIMEOUT_S", 1)
        async with serving(silent, place) as service:
            assert texts(await ask(service, "example.org")) == ["198.51.100.7"]


async def test_a_truncated_upstream_answer_is_fetched_over_tcp() -> None:
    """TCP clients get the full answer and UDP clients a truncated one."""

    def cut(query: dns.message.Message) -> tuple[bytes, ...]:
        response = dns.message.make_response(query)
        response.flags |= dns.flags.TC
        return (response.to_wire(),)

    async with resolver(cut) as (place, _), serving(place) as service:
        assert len((await ask(service, "example.org", kind="TXT", by_tcp=True)).answer[0][0].strings) == 9
        answer = await ask(service, "example.org", kind="TXT")
        assert (answer.answer, bool(answer.flags & dns.flags.TC)) == ([], True)


async def test_remote_clients_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """Above the limit, every second query gets a truncated answer that points to TCP, which a spoofed source cannot use."""
    monkeypatch.setattr(server, "SHARE_PER_MINUTE_MAX", 2)
    monkeypatch.setattr(server, "_is_loopback", lambda _: False)
    async with serving(host="127.0.0.1") as service:
        host, port = service.places[0]
        query = dns.message.make_query(NAME, "A").to_wire()
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as line:
            # Use a source address other than the server's, as a remote client would.
            await line.bind(("127.0.0.2", 0))
            for _ in range(6):
                await line.sendto(query, (host, port))
            with trio.fail_after(TIMEOUT_S):
                received = [dns.message.from_wire(await line.recv(4096)) for _ in range(4)]
        assert service.limited_count == 4
        assert [bool(answer.flags & dns.flags.TC) for answer in received] == [False, False, True, True]


async def test_tcp_connections_are_limited_per_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """An excess connection is closed at once, and closing a connection frees its slot."""
    monkeypatch.setattr(server, "CONNECTION_PER_CLIENT_MAX", 1)
    async with serving() as service:
        first = await trio.open_tcp_stream(*service.places[0])
        await first.send_all(b"\0")
        await trio.testing.wait_all_tasks_blocked(0.05)
        async with await trio.open_tcp_stream(*service.places[0]) as second:
            assert await second.receive_some(1) == b""
        await first.aclose()
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert texts(await ask(service, by_tcp=True)) == ["192.0.2.1"]


async def test_an_upstream_connection_reset_gives_servfail() -> None:

    def cut(query: dns.message.Message) -> tuple[bytes, ...]:
        response = dns.message.make_response(query)
        response.flags |= dns.flags.TC
        return (response.to_wire(),)

    async with resolver(cut) as (place, _), serving(place) as service:
        assert (await ask(service, "reset.example.org")).rcode() == dns.rcode.SERVFAIL


@pytest.mark.skipif(os.geteuid() != 0, reason="only root enters a namespace, even its own")
async def test_pending_queries_of_one_guest_do_not_block_others() -> None:
    async with (
        resolver(lambda query: () if "silent" in query.to_text().lower() else (addressed(query),)) as (place, _),
        trio.open_nursery() as nursery,
    ):
        settings = DnsSettings(suffix=SUFFIX, listen=(("127.0.0.1", 0),), resolvers=(place,))
        service = DnsService(zone(), settings, namespace=Path("/proc/self/ns/net"))
        await nursery.start(service.run)
        with trio.socket.socket(type=socket.SOCK_DGRAM) as guest:
            await guest.bind(("127.0.0.2", 0))
            for number in range(300):
                await guest.sendto(dns.message.make_query(f"{number}.silent.org", "A").to_wire(), service.places[0])
            assert texts(await ask(service, "example.org")) == ["198.51.100.7"]
        nursery.cancel_scope.cancel()
