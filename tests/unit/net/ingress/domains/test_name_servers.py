"""Finding a zone's own servers, past a resolver that has its own version of the zone."""

from __future__ import annotations

from collections.abc import Mapping

import dns.flags
import dns.message
import dns.rrset
import pytest
import trio

from formation.net.ingress.domains import name_servers
from formation.net.ingress.domains.name_servers import Zone, find_zone, values_at
from formation.supervision import TaskStatus
from tests.unit.net.ingress.world import free_port

NAME = "_acme-challenge.home.example.org"
RESOLVER, TOP, OWN = "127.0.0.2", "127.0.0.3", "127.0.0.4"


async def serve(
    place: tuple[str, int], answers: Mapping[str, str], referral: str = "", *, task_status: TaskStatus[None]
) -> None:
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as server:
        await server.bind(place)
        task_status.started(None)
        while True:
            data, client = await server.recvfrom(512)
            response = dns.message.make_response(dns.message.from_wire(data))
            (question,) = response.question
            if referral:
                response.authority.append(dns.rrset.from_text(referral, 0, "IN", "NS", "ns.host.test."))
            else:
                response.flags |= dns.flags.AA
            if value := answers.get(f"{question.name} {question.rdtype.name}"):
                response.answer.append(dns.rrset.from_text(question.name, 0, "IN", question.rdtype, value))
            await server.sendto(response.to_wire(), client)


@pytest.mark.parametrize(
    ("referral", "zone", "values"),
    [
        ("example.org.", Zone("example.org", (OWN,)), {OWN: {"answer"}}),
        ("elsewhere.org.", Zone("org", (TOP,)), {}),
        ("org.", Zone("org", (TOP,)), {}),
    ],
)
async def test_only_delegations_towards_the_name_are_followed(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, referral: str, zone: Zone, values: dict[str, set[str]]
) -> None:
    monkeypatch.setattr(name_servers, "DNS_PORT", port := free_port())
    local = {"example.org. NS": "router.lan.", "router.lan. A": RESOLVER, f"{NAME}. TXT": "stale"}
    public = {"org. NS": "ns.top.test.", "ns.top.test. A": TOP, "ns.host.test. A": OWN}
    await nursery.start(serve, (RESOLVER, port), local | public)
    await nursery.start(serve, (TOP, port), {}, referral)
    await nursery.start(serve, (OWN, port), {f"{NAME}. TXT": "answer"})
    assert await find_zone(NAME, [(RESOLVER, port)]) == zone
    assert await values_at(zone, NAME, "TXT") == values
