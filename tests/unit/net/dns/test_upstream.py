"""Forwarding to upstream resolvers that support less than the standards ask for."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
import trio
import trio.testing

from formation.net.dns import forwarder, upstream
from formation.net.dns.server import DnsService, DnsSettings
from tests.unit.net.dns.test_server import addressed, ask, resolver, serving, texts
from tests.unit.net.zones import SUFFIX, zone

REAL, FALSE = "198.51.100.7", "203.0.113.66"
Reply = Callable[[dns.message.Message], tuple[bytes, ...]]


@pytest.fixture(autouse=True)
def _alternating_case(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every query has both cases, which is otherwise only very likely."""
    monkeypatch.setattr(upstream.secrets, "randbits", lambda count: (1 << count) // 3)


def lower_case(query: dns.message.Message, address: str = REAL) -> bytes:
    return addressed(dns.message.make_query(query.question[0].name.to_text().lower(), "A", id=query.id), address)


async def test_a_resolver_that_loses_letter_case_is_used_after_a_second_query_confirms_it(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with resolver(lambda query: (lower_case(query),)) as (place, asked), serving(place) as service:
        assert texts(await ask(service, "a.Example.org")) == [REAL]
        assert len(asked) == 2
        assert texts(await ask(service, "b.example.org")) == [REAL]
        assert len(asked) == 3


@pytest.mark.parametrize("is_known", [True, False])
async def test_a_false_answer_in_another_case_does_not_turn_the_check_off(
    autojump_clock: trio.testing.MockClock, is_known: bool
) -> None:
    """The real answer to that query is lost. A resolver that is known to preserve case is then queried over TCP."""
    replies: list[Reply] = [
        lambda query: (lower_case(query, FALSE),),
        *([] if is_known else [lambda query: (addressed(query),)]),
        lambda query: (lower_case(query, FALSE), addressed(query)),
    ]
    left = itertools.chain([lambda query: (addressed(query),)] if is_known else [], replies)
    async with resolver(lambda query: next(left)(query)) as (place, _), serving(place) as service:
        if is_known:
            await ask(service, "a.example.org")
        (found,) = texts(await ask(service, "b.example.org", by_tcp=True))
        assert found.startswith('"xxx') if is_known else found == REAL
        assert texts(await ask(service, "c.example.org")) == [REAL]


def rejection(code: int, *, has_question: bool) -> Reply:
    def reply(query: dns.message.Message) -> tuple[bytes, ...]:
        response = dns.message.make_response(query)
        response.use_edns(False)
        response.set_rcode(dns.rcode.Rcode(code))
        response.question = response.question if has_question else []
        return (response.to_wire(),)

    return reply


@pytest.mark.parametrize(
    "reply_to_edns",
    [
        rejection(dns.rcode.FORMERR, has_question=True),
        rejection(dns.rcode.FORMERR, has_question=False),
        rejection(dns.rcode.NOTIMP, has_question=False),
        rejection(dns.rcode.SERVFAIL, has_question=True),
        lambda _: (),
    ],
)
async def test_a_resolver_without_edns_is_queried_without_it(
    autojump_clock: trio.testing.MockClock, reply_to_edns: Reply
) -> None:
    async with (
        resolver(lambda query: reply_to_edns(query) if query.edns >= 0 else (addressed(query),)) as (place, asked),
        serving(place) as service,
    ):
        for name in ("a.example.org", "b.example.org"):
            assert texts(await ask(service, name, edns=True)) == [REAL]
        assert [query.edns for query in asked] == [0, -1, -1]


async def test_an_answer_that_is_cut_inside_a_record_is_fetched_over_tcp() -> None:
    def cut(query: dns.message.Message) -> tuple[bytes, ...]:
        whole = addressed(dns.message.make_query(query.question[0].name, "A", id=query.id))
        return (whole[:2] + bytes((whole[2] | dns.flags.TC >> 8,)) + whole[3:-2],)

    async with resolver(cut) as (place, _), serving(place) as service:
        assert len((await ask(service, "example.org", by_tcp=True)).answer[0][0].strings) == 9


async def test_a_udp_answer_above_the_requested_size_is_used() -> None:
    def large(query: dns.message.Message) -> tuple[bytes, ...]:
        response = dns.message.make_response(query)
        response.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "TXT", " ".join(["y" * 200] * 8)))
        return (response.to_wire(max_size=4096),)

    async with resolver(large) as (place, _), serving(place) as service:
        assert len((await ask(service, "example.org", kind="TXT", by_tcp=True)).answer[0][0].strings) == 8


async def test_a_change_of_the_hosts_resolvers_is_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "REFRESH_S", 0.0)
    async with (
        resolver(lambda query: (addressed(query, "192.0.2.8"),)) as (before, _),
        resolver(lambda query: (addressed(query),)) as (after, _),
        trio.open_nursery() as nursery,
    ):
        current = before
        service = DnsService(
            zone(), DnsSettings(suffix=SUFFIX, listen=(("127.0.0.1", 0),), default_resolvers=lambda: (current,))
        )
        await nursery.start(service.run)
        assert texts(await ask(service, "a.example.org")) == ["192.0.2.8"]
        current = after
        assert texts(await ask(service, "b.example.org")) == [REAL]
        nursery.cancel_scope.cancel()
