"""Forwards queries for external names to upstream resolvers.

Rules: (1) only local clients get here (`Responder`), so the node is not an open resolver; (2) identical concurrent queries are
sent only once; (3) the resolvers are tried in order, and `Upstream` handles the exchange with each.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from formation.net.dns.cache import UpstreamAnswer, UpstreamCache
from formation.net.dns.lan_names import search
from formation.net.dns.records import Kind
from formation.net.dns.upstream import Upstream
from formation.net.dns.wire import HEADER_SIZE_BYTES, Code, Question, write_code, write_upstream

# A recursive lookup takes about a second, and clients retry after five.
ANSWER_TIMEOUT_S = 2.0
ROUND_COUNT = 2
"""How many times the list of resolvers is tried."""
# Concurrent upstream queries; a browser sends a few dozen. Further queries get SERVFAIL, and clients retry.
ASKED_COUNT_MAX = 256
# DHCP and VPN clients change the host's resolvers while the node runs.
REFRESH_S = 5.0


class _PendingQuery:
    """An upstream query in progress."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.answer: UpstreamAnswer | None = None


class Forwarder:
    """A caching DNS forwarder.

    Args:
      find_resolvers: returns the (IP address, port) of each upstream resolver, in order of preference.
      find_domains: returns the search domains for names without a dot; None: such names are forwarded as they are.
    """

    def __init__(
        self, find_resolvers: Callable[[], Sequence[tuple[str, int]]], find_domains: Callable[[], Sequence[str]] | None = None
    ) -> None:
        self.asked_count = 0
        self.failed_count = 0
        self.resolvers = tuple(find_resolvers())
        self._find_resolvers, self._find_domains = find_resolvers, find_domains
        self._refresh_at_s = float("-inf")
        self._upstreams: dict[tuple[str, int], Upstream] = {}
        self._cache = UpstreamCache()
        self._under_way: dict[bytes, _PendingQuery] = {}

    @property
    def is_on(self) -> bool:
        """Whether any resolver is configured."""
        return bool(self.resolvers)

    async def respond(self, data: bytes, question: Question, *, size_max_bytes: int) -> bytes:
        """Return the response to a query for an external name, or SERVFAIL if the lookup fails."""
        # Include the label lengths: a label may contain dots, so one guest could otherwise poison another name's entry.
        name = b"".join(bytes((len(label),)) + label for label in question.labels)
        key = name + b"\0" + data[question.end - 4 : question.end] + question.wants
        kept = self._cache.get(key, now_s=trio.current_time())
        if kept is None:
            answer = await self._look_up(key, data, question)
            if answer is None:
                has_edns = question.edns_size_bytes > 0
                return write_code(data, Code.FAILED, end=question.end, has_edns=has_edns)
            kept = answer, 0
        foreign, age_s = kept
        records = foreign.aged(age_s)
        return write_upstream(data, question, records, code=foreign.code, counts=foreign.counts, size_max_bytes=size_max_bytes)

    async def _look_up(self, key: bytes, data: bytes, question: Question) -> UpstreamAnswer | None:
        asked = self._under_way.get(key)
        if asked is not None:
            await asked.done.wait()
            return asked.answer
        if len(self._under_way) >= ASKED_COUNT_MAX:
            return None
        asked = self._under_way[key] = _PendingQuery()
        self.asked_count += 1
        try:
            asked.answer = await self._resolve(data[HEADER_SIZE_BYTES : question.end], question)
            if asked.answer is None:
                self.failed_count += 1
            else:
                self._cache.put(key, asked.answer, now_s=trio.current_time())
        finally:
            del self._under_way[key]
            asked.done.set()
        return asked.answer

    async def _resolve(self, section: bytes, question: Question) -> UpstreamAnswer | None:
        if self._find_domains is not None and len(question.labels) == 1 and question.kind in (Kind.A, Kind.AAAA):
            return await search(section, question, self._find_domains(), lambda each: self._query_all(each, question))
        return await self._query_all(section, question)

    async def _query_all(self, section: bytes, question: Question) -> UpstreamAnswer | None:
        if trio.current_time() >= self._refresh_at_s:
            self._refresh_at_s = trio.current_time() + REFRESH_S
            self.resolvers = tuple(self._find_resolvers())
            self._upstreams = {place: self._upstreams.get(place) or Upstream(place) for place in self.resolvers}
        upstreams = tuple(self._upstreams.values())
        for round_index in range(ROUND_COUNT):
            for upstream in upstreams:
                answer = await upstream.query(section, question, is_retry=round_index > 0, timeout_s=ANSWER_TIMEOUT_S)
                if answer is not None:
                    return answer
        return None
