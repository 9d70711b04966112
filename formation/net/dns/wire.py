"""Parses untrusted DNS queries and builds authoritative answers. No I/O.

This path does not use dnspython, because it runs on the node's event loop for every query, including floods. It accepts only a
narrow subset (one uncompressed name, class IN, a few additional records of which only EDNS matters) and builds answers from
prebuilt bytes, without an object per name and record. Packets that are not queries get no response, so two servers cannot loop.

Repeated queries differ only in their id, so `Responder` caches whole answers by the remaining bytes until the zone's serial
changes, and most answers cost a lookup and a copy. If a name has several machines, the query's id selects their order.
Answers for clients on the mesh depend on the client, and bypass that cache.

| case | behaviour | source |
|---|---|---|
| mixed-case name | echoed unchanged | RFC 4343; draft-vixie-dnsext-dns0x20 |
| too large for UDP | omit additional records; if still too large, set TC | RFC 2181 section 9 |
| UDP size | the client's limit, at most 1,232 bytes, which avoids fragmentation | DNS flag day 2020 |
| ANY | one HINFO record | RFC 8482 |
| negative answer | SOA in the authority section, which gives the TTL | RFC 2308 |
"""

from __future__ import annotations

from collections import Counter
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from formation.net.dns.records import NAME_SIZE_MAX_BYTES, Kind, Record
from formation.net.dns.scope import Scope
from formation.net.dns.zone import TTL_NEGATIVE_S, LookupResult, Zone

HEADER_SIZE_BYTES = 12
UDP_SIZE_MIN_BYTES = 512
UDP_SIZE_MAX_BYTES = 1232
TCP_SIZE_MAX_BYTES = 65_535
# Enough for the longest name and some options.
QUESTION_SIZE_MAX_BYTES = 1232
# Additional records in a query: enough for OPT and a signature. Each costs time to parse.
FURTHER_COUNT_MAX = 4
# Cached answers, about 300 bytes each and stored up to twice. Nonexistent names can fill the cache, which is then cleared.
KEPT_COUNT_MAX = 16_384
_IN = 1
_QR, _AA, _TC, _RD, _RA, _CD = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080, 0x0010
_OPCODE = 0x7800
_DNSSEC_OK = 0x8000
# The header after the id (flags and four section counts), and the fields between a record's name and its data.
_HEADER = Struct("!5H")
_RECORD = Struct("!HHIH")
# A compression pointer to the name in the question.
_ASKED = 0xC000 | HEADER_SIZE_BYTES


class Code(IntEnum):
    """A response code (RFC 1035 section 4.1.1; RFC 6891)."""

    OK = 0
    FORMAT_ERROR = 1
    FAILED = 2
    NO_SUCH_NAME = 3
    NOT_IMPLEMENTED = 4
    REFUSED = 5
    BAD_VERSION = 16


class Question(NamedTuple):
    """A parsed query."""

    labels: tuple[bytes, ...]
    """The labels of the queried name, in lower case, with the top-level label last."""
    kind: int
    end: int
    """The offset at which the question section ends."""
    flags: int
    edns_size_bytes: int
    """The client's EDNS UDP size; 0 if it does not use EDNS."""
    is_dnssec_ok: bool
    has_options: bool
    """Whether the query has client-specific options or records, which prevent caching."""

    @property
    def wants(self) -> bytes:
        """The DNSSEC flags (DO and CD), which are part of the cache key."""
        return bytes((self.is_dnssec_ok, bool(self.flags & _CD)))


class BadQuestion(Exception):  # noqa: N818 - an invalid query, not an internal error
    """A query that is answered with an error code only."""

    def __init__(self, code: Code, end: int = 0, *, has_edns: bool = False) -> None:
        super().__init__(code.name)
        self.code = code
        self.end = end
        """The end of the question section; 0 if it cannot be echoed."""
        self.has_edns = has_edns


def read_question(data: bytes) -> Question | None:
    """Parse a query. Return None if the packet is not a query and must not be answered.

    Raises:
      BadQuestion: the query must be answered with an error code.
    """
    if len(data) < HEADER_SIZE_BYTES or data[2] & 0x80:
        return None
    flags = data[2] << 8 | data[3]
    if flags & _OPCODE:
        raise BadQuestion(Code.NOT_IMPLEMENTED)
    if data[4:10] != b"\0\1\0\0\0\0" or data[10] or data[11] > FURTHER_COUNT_MAX or len(data) > QUESTION_SIZE_MAX_BYTES:
        raise BadQuestion(Code.FORMAT_ERROR)
    labels, end = _read_labels(data)
    end += 4
    if end > len(data):
        raise BadQuestion(Code.FORMAT_ERROR)
    size, dnssec, has_options = _read_further(data, end, count=data[11])
    if data[end - 2] << 8 | data[end - 1] != _IN:
        raise BadQuestion(Code.REFUSED, end, has_edns=size > 0)
    return Question(labels, data[end - 4] << 8 | data[end - 3], end, flags, size, dnssec, has_options)


def _read_labels(data: bytes) -> tuple[tuple[bytes, ...], int]:
    """Return the question's labels in lower case, and the offset after the name."""
    labels, at = [], HEADER_SIZE_BYTES
    while at < len(data) and data[at]:
        # Compression pointers and extended label types are invalid in a question.
        if data[at] > 63:
            raise BadQuestion(Code.FORMAT_ERROR)
        labels.append(data[at + 1 : at + 1 + data[at]].lower())
        at += 1 + data[at]
    if at >= len(data) or at + 1 - HEADER_SIZE_BYTES > NAME_SIZE_MAX_BYTES:
        raise BadQuestion(Code.FORMAT_ERROR)
    return tuple(labels), at + 1


def _read_further(data: bytes, question_end: int, *, count: int) -> tuple[int, bool, bool]:
    """Parse the additional section. Return the EDNS size (or 0), the DO flag, and whether anything else is present."""
    at, size, dnssec, has_more = question_end, 0, False, False
    for _ in range(count):
        is_root = data[at : at + 1] == b"\0"
        if not is_root:
            # Only signatures have a non-root name, and they are not supported.
            raise BadQuestion(Code.NOT_IMPLEMENTED, question_end)
        record = data[at + 1 : at + 11]
        data_size = int.from_bytes(record[8:10], "big")
        at += 11 + data_size
        if len(record) < 10 or at > len(data):
            raise BadQuestion(Code.FORMAT_ERROR, question_end)
        if int.from_bytes(record[:2], "big") != Kind.OPT:
            has_more = True
            continue
        if size:
            raise BadQuestion(Code.FORMAT_ERROR, question_end)
        size = max(UDP_SIZE_MIN_BYTES, int.from_bytes(record[2:4], "big"))
        dnssec = bool(record[6] & 0x80)
        has_more |= data_size > 0
        if record[5]:
            raise BadQuestion(Code.BAD_VERSION, question_end, has_edns=True)
    if at != len(data):
        raise BadQuestion(Code.FORMAT_ERROR, question_end)
    return size, dnssec, has_more


def write_code(data: bytes, code: Code, *, end: int = 0, has_edns: bool = False, flags: int = 0) -> bytes:
    """Build a response without records.

    Args:
      data: the query packet.
      end: the end of its question section; 0 omits the question.
      flags: additional header flags.
    """
    asked = data[2] << 8 | data[3]
    flags |= _QR | asked & (_OPCODE | _RD | _CD) | code & 0xF
    counts = (1 if end else 0, 0, 0, 1 if has_edns else 0)
    return _header(data, flags, counts) + data[HEADER_SIZE_BYTES : end or HEADER_SIZE_BYTES] + (_opt(code) if has_edns else b"")


def write_truncated(data: bytes, question: Question, *, is_forwarded: bool = False) -> bytes:
    """Build an empty response with the TC flag, which makes the client retry over TCP."""
    # glibc discards an empty response that has neither flag, before it looks at TC.
    flags = _TC | (_RA if is_forwarded else _AA)
    return write_code(data, Code.OK, end=question.end, has_edns=question.edns_size_bytes > 0, flags=flags)


def write_answer(
    data: bytes, question: Question, found: LookupResult, *, soa: bytes, size_max_bytes: int, recurses: bool
) -> bytes:
    """Build an authoritative response.

    Args:
      data: the query packet.
      soa: the zone's SOA record data.
      size_max_bytes: a larger response is truncated.
      recurses: whether recursion is available to this client.
    """
    asked = data[HEADER_SIZE_BYTES : question.end]
    body = b"".join(_record(record, _ASKED) for record in found.answers)
    authority = b""
    if not found.answers and found.apex:
        apex = _ASKED + len(asked) - 4 - len(found.apex)
        authority = _record(Record(Kind.SOA, TTL_NEGATIVE_S, soa), apex)
    has_edns = question.edns_size_bytes > 0
    code = Code.OK if found.exists else Code.NO_SUCH_NAME
    opt = _opt(code, is_dnssec_ok=question.is_dnssec_ok) if has_edns else b""
    flags = _QR | _AA | question.flags & (_RD | _CD) | (_RA if recurses else 0) | code
    extra = [_record(record, 0) for record in found.extra]
    size = HEADER_SIZE_BYTES + len(asked) + len(body) + len(authority) + len(opt)
    if size > size_max_bytes:
        return write_truncated(data, question)
    if size + sum(map(len, extra)) > size_max_bytes:
        extra = []
    additional_count = len(extra) + 1 if has_edns else len(extra)
    counts = (1, len(found.answers), 1 if authority else 0, additional_count)
    return _header(data, flags, counts) + asked + body + authority + b"".join(extra) + opt


def write_upstream(
    data: bytes, question: Question, records: bytes, *, code: int, counts: tuple[int, int], size_max_bytes: int
) -> bytes:
    """Build a response from an upstream resolver's records.

    Args:
      data: the query packet.
      records: the answer and authority sections, as they followed the same question upstream.
      counts: the number of records in each of the two sections.
    """
    has_edns = question.edns_size_bytes > 0
    opt = _opt(0, is_dnssec_ok=question.is_dnssec_ok) if has_edns else b""
    if question.end + len(records) + len(opt) > size_max_bytes:
        return write_truncated(data, question, is_forwarded=True)
    flags = _QR | question.flags & (_RD | _CD) | _RA | code
    return _header(data, flags, (1, *counts, int(has_edns))) + data[HEADER_SIZE_BYTES : question.end] + records + opt


def write_question(identity: bytes, section: bytes, question: Question, *, has_edns: bool) -> bytes:
    """Build the query to send upstream.

    Args:
      identity: the two-byte query id.
      section: the question section to send.
      question: the client's query, whose DNSSEC flags are copied.
    """
    flags = _RD | question.flags & _CD
    opt = _opt(0, is_dnssec_ok=question.is_dnssec_ok) if has_edns else b""
    return _header(identity, flags, (1, 0, 0, int(has_edns))) + section + opt


def udp_size_max_bytes(question: Question) -> int:
    """Return the maximum size of a UDP response to this query."""
    return min(max(UDP_SIZE_MIN_BYTES, question.edns_size_bytes), UDP_SIZE_MAX_BYTES)


def _header(data: bytes, flags: int, counts: tuple[int, int, int, int]) -> bytes:
    return data[:2] + _HEADER.pack(flags, *counts)


def _record(record: Record, pointer: int) -> bytes:
    name = record.name or pointer.to_bytes(2, "big")
    return name + _RECORD.pack(record.kind, _IN, record.ttl_s, len(record.data)) + record.data


def _opt(code: int, *, is_dnssec_ok: bool = False) -> bytes:
    # RFC 6891 section 6.1.3: the TTL field holds the extended response code, the version and the flags.
    return b"\0" + _RECORD.pack(Kind.OPT, UDP_SIZE_MAX_BYTES, code >> 4 << 24 | (_DNSSEC_OK if is_dnssec_ok else 0), 0)


class BuiltResponse(NamedTuple):
    """A built response."""

    code: Code
    answer: bytes
    """The packet without its id."""
    may_keep: bool = False
    """Whether the response can be cached for other clients."""
    order_count: int = 1
    """The number of variants, of which the query id selects one."""


class Responder:
    """Answers queries from a zone.

    Args:
      recurses: whether local clients may resolve external names; `respond` then returns those queries for forwarding.
    """

    def __init__(self, zone: Zone, *, recurses: bool) -> None:
        self.counts: Counter[Code] = Counter()
        """Responses sent, by code."""
        self._zone = zone
        self._recurses = recurses
        self._kept: dict[bytes, BuiltResponse] = {}
        self._serial = 0
        self._soa = b""

    def respond(
        self, data: bytes, *, is_here: bool, is_stream: bool = False, scope: Scope | None = None
    ) -> bytes | Question | None:
        """Return the response to a packet, None to send nothing, or the parsed query if it must be forwarded.

        Args:
          scope: the view of a client on the mesh.
        """
        names = self._zone.names
        if self._serial != names.serial:
            self._serial, self._soa = names.serial, self._zone.soa()
            self._kept.clear()
        # One extra byte separates local from remote clients, which is cheaper than a tuple key.
        key = data[2:] + (b"\1" if is_here else b"\0")
        is_shared = scope is None and not is_stream
        made = self._kept.get(key) if is_shared else None
        if made is not None and made.order_count > 1:
            made = self._kept.get(key + _order(data, made.order_count))
        if made is None:
            fresh = self._make(data, is_here=is_here, is_stream=is_stream, scope=scope)
            if not isinstance(fresh, BuiltResponse):
                return fresh
            made = fresh
            if made.may_keep and is_shared:
                self._keep(key, data, made)
        self.counts[made.code] += 1
        return data[:2] + made.answer

    def _keep(self, key: bytes, data: bytes, made: BuiltResponse) -> None:
        if len(self._kept) >= KEPT_COUNT_MAX:
            self._kept.clear()
        self._kept[key] = made
        if made.order_count > 1:
            self._kept[key + _order(data, made.order_count)] = made

    def _make(self, data: bytes, *, is_here: bool, is_stream: bool, scope: Scope | None) -> BuiltResponse | Question | None:
        try:
            question = read_question(data)
        except BadQuestion as bad:
            return BuiltResponse(bad.code, write_code(data, bad.code, end=bad.end, has_edns=bad.has_edns)[2:])
        if question is None:
            return None
        recurses = self._recurses and is_here
        found = self._zone.find(question.labels, question.kind, is_here=is_here, seed=_seed(data), scope=scope)
        if found is None and scope is not None and scope.has_own_servers:
            recurses = False
        elif found is None and scope is not None and scope.is_offline:
            # musl ignores SERVFAIL, and would wait for its timeout.
            found = LookupResult(exists=False, apex=b"")
        if found is None and recurses:
            return question
        owner = self._zone.private_to(question.labels)
        may_keep = not question.has_options and owner is None
        if owner is not None and scope is not None and not scope.may_see(owner):
            # musl ignores REFUSED, and would wait for its timeout.
            found = LookupResult(exists=False, apex=b"")
        if found is None or (owner is not None and scope is None):
            refusal = write_code(data, Code.REFUSED, end=question.end, has_edns=question.edns_size_bytes > 0)
            return BuiltResponse(Code.REFUSED, refusal[2:], may_keep)
        size_max_bytes = TCP_SIZE_MAX_BYTES if is_stream else udp_size_max_bytes(question)
        answer = write_answer(data, question, found, soa=self._soa, size_max_bytes=size_max_bytes, recurses=recurses)
        code = Code.OK if found.exists else Code.NO_SUCH_NAME
        return BuiltResponse(code, answer[2:], may_keep, found.order_count)


def _seed(data: bytes) -> int:
    """Return the query id, which the client chose at random."""
    return data[0] << 8 | data[1]


def _order(data: bytes, order_count: int) -> bytes:
    return (_seed(data) % order_count).to_bytes(2, "big")
