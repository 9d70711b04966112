"""Answers one order's `dns-01` challenge (RFC 8555 section 8.4).

The node waits until the zone's name servers have the record, but asks the authority even if it never sees it: a home's router
may block or rewrite DNS queries, and only the authority's view counts. The waits double with each failed order, because some
providers take many minutes, and one address of a server may stand for many machines.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import trio

from formation.core.units import format_duration
from formation.net.ingress.control import Place
from formation.net.ingress.domains.name_servers import find_zone, values_at
from formation.net.ingress.domains.store import ChallengeRecord

PROPAGATION_S, POLL_S = 120.0, 3.0
# The wait after the record was seen.
SETTLE_S = 10.0
# Other hostnames' orders wait meanwhile, so the longest wait is about a quarter of an hour.
DOUBLING_COUNT_MAX = 3


class Records(Protocol):
    """Creates and removes challenge records."""

    async def create_challenge(self, record: ChallengeRecord) -> None:
        """Create a record. Raises `FormationError`."""

    async def remove_challenge(self, record: ChallengeRecord) -> None:
        """Remove a record, or leave it for a later attempt."""


class DnsChallenge:
    """The challenge records of one order.

    Args:
      failure_count: the orders that have failed in a row before this one.
    """

    def __init__(self, domain: str, records: Records, resolvers: Sequence[Place], *, failure_count: int) -> None:
        self.diagnosis = ""
        """Why the authority will probably not find the record, and the fix; empty if nothing is known."""
        self._domain = domain
        self._records = records
        self._resolvers = resolvers
        self._factor: int = 2 ** min(failure_count, DOUBLING_COUNT_MAX)
        self._shown: list[ChallengeRecord] = []

    async def show(self, values: dict[str, str]) -> None:
        """Replace the TXT records, by name, and wait until they can be seen. Raises `FormationError`."""
        while self._shown:
            await self._records.remove_challenge(self._shown.pop())
        for name, value in values.items():
            self._shown.append(record := ChallengeRecord(domain=self._domain, name=name, value=value))
            await self._records.create_challenge(record)
            await self._wait_visible(record)

    async def _wait_visible(self, record: ChallengeRecord) -> None:
        timeout_s = PROPAGATION_S * self._factor
        deadline_s = trio.current_time() + timeout_s
        zone = await find_zone(record.name, self._resolvers)
        while True:
            found = await values_at(zone, record.name, "TXT")
            lagging = sorted(server for server, values in found.items() if record.value not in values)
            if (found and not lagging) or trio.current_time() >= deadline_s:
                break
            await trio.sleep(POLL_S)
        if lagging:
            self.diagnosis = (
                f"the TXT record {record.name} did not reach the name servers of {zone.name} ({', '.join(lagging)}) within "
                f"{format_duration(timeout_s)}; check that they are the provider's, and that the credentials may change it"
            )
        await trio.sleep(SETTLE_S * self._factor)
