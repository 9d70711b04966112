"""Parses and caches answers from upstream resolvers. No I/O.

dnspython's wire parser validates the names and walks the records. The answer and authority records are passed on as the
original bytes at their original offset, so their compression pointers and any record type stay valid, and only their TTLs are
reduced by their age. The additional section is dropped, because no client needs it and it cannot be trusted.
"""

from __future__ import annotations

from typing import NamedTuple

import dns.exception
import dns.flags
import dns.wire

from formation.net.dns.records import Kind
from formation.net.dns.wire import Code

KEPT_COUNT_MAX = 4_096
# Larger answers are rare and are fetched over TCP each time.
KEPT_SIZE_MAX_BYTES = 4_096
# TTLs are capped at one day (RFC 8767 section 4).
KEPT_S_MAX = 86_400
# Failures are cached briefly, so that a broken zone is not queried for every client (RFC 2308 section 7).
FAILURE_KEPT_S = 5
FAILURE_CODES = frozenset({Code.FORMAT_ERROR, Code.FAILED, Code.NOT_IMPLEMENTED, Code.REFUSED})
"""The response codes that describe the resolver and not the name, so that another attempt may succeed."""
_RECORD_COUNT_MAX = 512
# Labels in all record names of one answer. With compression, a hostile answer could otherwise make the parser read 65,000.
_LABEL_COUNT_MAX = 16 * _RECORD_COUNT_MAX


class UpstreamAnswer(NamedTuple):
    """The part of an upstream answer that is passed on to clients."""

    code: int
    is_cut: bool
    """Whether the answer was truncated."""
    counts: tuple[int, int]
    """The numbers of answer and authority records."""
    records: bytes
    times: tuple[int, ...]
    """The offsets of the TTL fields in `records`."""
    ttl_s: int
    """The smallest TTL."""

    def aged(self, age_s: int) -> bytes:
        """Return the records with their TTLs reduced by `age_s`."""
        records = bytearray(self.records)
        for at in self.times if age_s else ():
            left_s = max(0, int.from_bytes(records[at : at + 4], "big") - age_s)
            records[at : at + 4] = left_s.to_bytes(4, "big")
        return bytes(records)


def read_upstream(data: bytes, asked: bytes) -> UpstreamAnswer | None:
    """Parse an upstream answer. Return None if it is malformed or answers a different question.

    Args:
      asked: the question section exactly as it was sent, including letter case.
    """
    try:
        return _parse(dns.wire.Parser(data), asked)
    except dns.exception.DNSException:
        return None


def _parse(parser: dns.wire.Parser, asked: bytes) -> UpstreamAnswer | None:
    _, flags, question_count, answer_count, authority_count, _ = parser.get_struct("!6H")
    code = flags & 0xF
    # Servers omit the question from the response to a query that they cannot parse or do not serve.
    is_rejection = question_count == 0 and code in FAILURE_CODES
    if not (flags & dns.flags.QR and (is_rejection or (question_count == 1 and parser.get_bytes(len(asked)) == asked))):
        return None
    if is_rejection or flags & dns.flags.TC:
        # A truncated answer may end in the middle of a record (RFC 2181 section 9).
        return UpstreamAnswer(code, not is_rejection, (0, 0), b"", (), 0)
    if answer_count + authority_count > _RECORD_COUNT_MAX:
        return None
    start, times, ttl_s, label_count = parser.current, [], KEPT_S_MAX, 0
    for _ in range(answer_count + authority_count):
        label_count += len(parser.get_name(decompress=True))
        if label_count > _LABEL_COUNT_MAX:
            return None
        kind, _ = parser.get_struct("!HH")
        times.append(parser.current - start)
        ttl_s = min(ttl_s, parser.get_uint32())
        record = parser.get_counted_bytes(2)
        if not answer_count and kind == Kind.SOA:
            # RFC 2308 section 5: the SOA's last field caps the TTL of a negative answer.
            ttl_s = min(ttl_s, int.from_bytes(record[-4:], "big"))
    records = parser.wire[start : parser.current]
    ttl_s = min(ttl_s, FAILURE_KEPT_S) if not times or code not in (Code.OK, Code.NO_SUCH_NAME) else ttl_s
    return UpstreamAnswer(code, False, (answer_count, authority_count), records, tuple(times), ttl_s)


def vary_letters(asked: bytes, bits: int) -> bytes:
    """Randomise the letter case of a question's name (DNS 0x20). Each letter takes one bit, lowest first; 0 is upper case."""
    name = bytearray(asked[:-4])
    for at, byte in enumerate(name):
        # Label lengths are below 64, so they are never mistaken for letters.
        if 65 <= byte & 0xDF <= 90:
            name[at] = byte & 0xDF | (bits & 1) << 5
            bits >>= 1
    return bytes(name) + asked[-4:]


class UpstreamCache:
    """A cache of upstream answers that respects their TTLs."""

    def __init__(self) -> None:
        self._kept: dict[bytes, tuple[UpstreamAnswer, float]] = {}

    def __len__(self) -> int:
        return len(self._kept)

    def put(self, key: bytes, foreign: UpstreamAnswer, *, now_s: float) -> None:
        """Cache an answer unless it is truncated, too large or has a TTL of 0."""
        if foreign.ttl_s and len(foreign.records) <= KEPT_SIZE_MAX_BYTES and not foreign.is_cut:
            self._kept.pop(key, None)
            if len(self._kept) >= KEPT_COUNT_MAX:
                # Evict the oldest entry. Popular names are soon cached again.
                del self._kept[next(iter(self._kept))]
            self._kept[key] = foreign, now_s

    def get(self, key: bytes, *, now_s: float) -> tuple[UpstreamAnswer, int] | None:
        """Return an unexpired answer and its age in seconds."""
        foreign, came_s = self._kept.get(key, (None, 0.0))
        if foreign is None:
            return None
        age_s = int(now_s - came_s)
        if age_s < foreign.ttl_s:
            return foreign, age_s
        del self._kept[key]
        return None
