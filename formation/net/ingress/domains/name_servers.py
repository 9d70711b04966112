"""Reads records from a zone's own name servers, as a certificate authority does.

A home's resolver caches missing records, and may have its own version of the zone. So it only supplies the topmost servers
and the servers' addresses, and the delegations are followed from there. All responses are untrusted.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from formation.net.ingress.control import Place
from formation.net.ingress.domain_check import ANSWER_TIMEOUT_S, addresses_of, records_at

if TYPE_CHECKING:
    from dns.message import Message

DNS_PORT = 53
# From a top-level domain to a delegated subdomain, there are two.
REFERRAL_COUNT_MAX = 8
# Zones have two to four servers, each with an address or two of each family.
SERVER_COUNT_MAX, ADDRESS_COUNT_MAX = 4, 16


@dataclass(frozen=True, slots=True)
class Zone:
    """A zone, and the addresses of its name servers."""

    name: str = ""
    servers: tuple[str, ...] = ()


async def find_zone(name: str, resolvers: Sequence[Place]) -> Zone:
    """Return the deepest zone above a name that can be found from here. It is empty if there is none."""
    zone = await _topmost_zone(name, resolvers)
    for _ in range(REFERRAL_COUNT_MAX):
        responses = await _ask_all(zone, name, "TXT")
        # One server may have both a zone and its child, and then sends the child's SOA record instead of a referral.
        deeper = [
            (owner, records)
            for response in responses.values()
            for records in response.authority
            if records.rdtype.name in ("NS", "SOA")
            and len(owner := records.name.to_text(omit_final_dot=True).lower()) > len(zone.name)
            and f".{name}".endswith(f".{owner}")
        ]
        if not deeper:
            break
        owner, records = deeper[0]
        is_referral = records.rdtype.name == "NS"
        zone = Zone(owner, await _addresses(list(map(str, records)), resolvers) if is_referral else zone.servers)
    return zone


async def values_at(zone: Zone, name: str, kind: str) -> dict[str, set[str]]:
    """Return the values of a name's records, or its alias, at each server that answers with authority."""
    from dns.flags import AA

    return {
        server: {record.to_text().strip('"') for records in response.answer for record in records}
        for server, response in (await _ask_all(zone, name, kind)).items()
        if response.flags & AA
    }


async def _topmost_zone(name: str, resolvers: Sequence[Place]) -> Zone:
    labels = name.split(".")
    for count in range(1, len(labels)):
        if records := await records_at(suffix := ".".join(labels[-count:]), "NS", resolvers):
            return Zone(suffix, await _addresses(list(map(str, records)), resolvers))
    return Zone()


async def _addresses(hostnames: list[str], resolvers: Sequence[Place]) -> tuple[str, ...]:
    found = [await addresses_of(each.rstrip("."), resolvers) for each in sorted(hostnames)[:SERVER_COUNT_MAX]]
    return tuple(address for addresses in found for address in addresses)[:ADDRESS_COUNT_MAX]


async def _ask_all(zone: Zone, name: str, kind: str) -> dict[str, Message]:
    """Return the response of each server that sends one."""
    # Only nodes with a domain pay for the import.
    from dns import asyncbackend, asyncquery, exception, message

    responses: dict[str, Message] = {}

    async def ask(server: str) -> None:
        query = message.make_query(name, kind, use_edns=0, flags=0)
        try:
            responses[server], _ = await asyncquery.udp_with_fallback(
                query, server, timeout=ANSWER_TIMEOUT_S, port=DNS_PORT, backend=asyncbackend.get_backend("trio")
            )
        except (exception.DNSException, OSError, EOFError, trio.BrokenResourceError):
            return

    async with trio.open_nursery() as nursery:
        for server in zone.servers:
            nursery.start_soon(ask, server)
    return responses
