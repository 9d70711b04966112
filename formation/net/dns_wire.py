"""DNS packets: a question's bytes in, an answer's bytes out. Pure; whatever comes is hostile.

A question is read once and strictly: one name without pointers, class IN, at most a few further records, of which only EDNS
(OPT) means anything. What is no question gets no answer at all, so that two servers never talk to each other for ever.

Theory of operation. A client's question differs from the one before it, and from others' of the same name, only in its id. So
`Responder` keeps whole answers by the question's bytes without the id, until the zone's serial rises: most answers cost a
look-up and a copy. Where several machines are behind a name, the question's id, which its asker rolled, chooses among several
answers.

| what | how | source |
|---|---|---|
| name in capitals and small letters | given back as it came | RFC 4343; draft-vixie-dnsext-dns0x20 |
| too large for UDP | additional records left out, then none and the bit TC: ask by TCP | RFC 2181 section 9 |
| size over UDP | what the client takes, 1,232 at most: it passes everywhere in one piece | DNS flag day 2020 |
| ANY | one HINFO | RFC 8482 |
| nothing there | SOA in the authority section, which says for how long that is true | RFC 2308 |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from formation.net.dns_records import NAME_SIZE_MAX_BYTES, Kind, Record
from formation.net.zone import TTL_NEGATIVE_S, Found, Zone

HEADER_SIZE_BYTES = 12
UDP_SIZE_MIN_BYTES = 512
UDP_SIZE_MAX_BYTES = 1232
TCP_SIZE_MAX_BYTES = 65_535
# A question with its longest name and some options; more is no question.
QUESTION_SIZE_MAX_BYTES = 1232
# OPT and a signature; each costs time to read.
FURTHER_COUNT_MAX = 4
# Answers kept; some 300 bytes each, twice. Names that nobody has could fill any number: then all of them are made anew.
KEPT_COUNT_MAX = 16_384
_IN = 1
_QR, _AA, _TC, _RD, _RA, _CD = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080, 0x0010
_OPCODE = 0x7800
_DNSSEC_OK = 0x8000
# Flags and counts of the four sections, behind the id; and what stands between a record's name and its data.
_HEADER = Struct("!5H")
_RECORD = Struct("!HHIH")
# Points to the name in the question.
_ASKED = 0xC000 | HEADER_SIZE_BYTES


class Code(IntEnum):
    """What an answer says of itself (RFC 1035 section 4.1.1; RFC 6891)."""

    OK = 0
    FORMAT_ERROR = 1
    FAILED = 2
    NO_SUCH_NAME = 3
    NOT_IMPLEMENTED = 4
    REFUSED = 5
    BAD_VERSION = 16


class Question(NamedTuple):
    """What is asked."""

    labels: tuple[bytes, ...]
    """In lower case, the top one last."""
    kind: int
    end: int
    """Where the question ends in its packet."""
    flags: int
    edns_size_bytes: int
    """What the asker takes over UDP; 0: it speaks no EDNS."""
    is_dnssec_ok: bool
    has_options: bool
    """It says more than others who ask the same would."""

    @property
    def wants(self) -> bytes:
        """What else than name, kind and class makes an answer another one: signatures wanted, or left unchecked."""
        return bytes((self.is_dnssec_ok, bool(self.flags & _CD)))


class BadQuestion(Exception):  # noqa: N818 - no error of ours: it is answered
    """No question that can be answered but with this code."""

    def __init__(self, code: Code, end: int = 0, *, has_edns: bool = False) -> None:
        super().__init__(code.name)
        self.code = code
        self.end = end
        """Where the question section ends; 0: it cannot be repeated."""
        self.has_edns = has_edns


def read_question(data: bytes) -> Question | None:
    """The question in a packet; None: it is none, and nothing is said.

    Raises:
      BadQuestion: it deserves no answer but a code.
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
    """(labels in lower case, where the name ends)."""
    labels, at = [], HEADER_SIZE_BYTES
    while at < len(data) and data[at]:
        # Pointers and what else the two top bits may mean have no place in a question.
        if data[at] > 63:
            raise BadQuestion(Code.FORMAT_ERROR)
        labels.append(data[at + 1 : at + 1 + data[at]].lower())
        at += 1 + data[at]
    if at >= len(data) or at + 1 - HEADER_SIZE_BYTES > NAME_SIZE_MAX_BYTES:
        raise BadQuestion(Code.FORMAT_ERROR)
    return tuple(labels), at + 1


def _read_further(data: bytes, question_end: int, *, count: int) -> tuple[int, bool, bool]:
    """(size that the asker takes or 0, whether it wants DNSSEC, whether there is more) of the additional records."""
    at, size, dnssec, has_more = question_end, 0, False, False
    for _ in range(count):
        is_root = data[at : at + 1] == b"\0"
        if not is_root:
            # Signatures have names. We check none, and whoever needs that hears it.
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
    """An answer that is a code and nothing else.

    Args:
      data: the question's packet.
      end: where its question section ends; 0: it is not repeated.
      flags: further ones.
    """
    asked = data[2] << 8 | data[3]
    flags |= _QR | asked & (_OPCODE | _RD | _CD) | code & 0xF
    counts = (1 if end else 0, 0, 0, 1 if has_edns else 0)
    return _header(data, flags, counts) + data[HEADER_SIZE_BYTES : end or HEADER_SIZE_BYTES] + (_opt(code) if has_edns else b"")


def write_truncated(data: bytes, question: Question) -> bytes:
    """Nothing but: ask by TCP."""
    return write_code(data, Code.OK, end=question.end, has_edns=question.edns_size_bytes > 0, flags=_TC)


def write_answer(data: bytes, question: Question, found: Found, *, soa: bytes, size_max_bytes: int, recurses: bool) -> bytes:
    """The answer from our own zone.

    Args:
      data: the question's packet.
      soa: the zone's.
      size_max_bytes: beyond it the answer is cut.
      recurses: whether this asker could also ask for names of others.
    """
    asked = data[HEADER_SIZE_BYTES : question.end]
    body = b"".join(_record(record, _ASKED) for record in found.answers)
    authority = b""
    if not found.answers:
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
    counts = (1, len(found.answers), 1 if authority else 0, len(extra) + has_edns)
    return _header(data, flags, counts) + asked + body + authority + b"".join(extra) + opt


def write_foreign(
    data: bytes, question: Question, records: bytes, *, code: int, counts: tuple[int, int], size_max_bytes: int
) -> bytes:
    """The answer that another server gave.

    Args:
      data: the question's packet.
      records: answer and authority, as they stood behind this question there.
      counts: of both.
    """
    has_edns = question.edns_size_bytes > 0
    opt = _opt(0, is_dnssec_ok=question.is_dnssec_ok) if has_edns else b""
    if question.end + len(records) + len(opt) > size_max_bytes:
        return write_truncated(data, question)
    flags = _QR | question.flags & (_RD | _CD) | _RA | code
    return _header(data, flags, (1, *counts, int(has_edns))) + data[HEADER_SIZE_BYTES : question.end] + records + opt


def write_question(identity: bytes, section: bytes, question: Question) -> bytes:
    """The packet with which a question is passed on.

    Args:
      identity: two bytes.
      section: what is asked, as it shall stand there.
      question: what our asker said besides.
    """
    flags = _RD | question.flags & _CD
    return _header(identity, flags, (1, 0, 0, 1)) + section + _opt(0, is_dnssec_ok=question.is_dnssec_ok)


def udp_size_max_bytes(question: Question) -> int:
    """What an answer to it may have over UDP."""
    return min(max(UDP_SIZE_MIN_BYTES, question.edns_size_bytes), UDP_SIZE_MAX_BYTES)


def _header(data: bytes, flags: int, counts: tuple[int, int, int, int]) -> bytes:
    return data[:2] + _HEADER.pack(flags, *counts)


def _record(record: Record, pointer: int) -> bytes:
    name = record.name or pointer.to_bytes(2, "big")
    return name + _RECORD.pack(record.kind, _IN, record.ttl_s, len(record.data)) + record.data


def _opt(code: int, *, is_dnssec_ok: bool = False) -> bytes:
    # RFC 6891 section 6.1.3: where other records have their time to live are a code's upper bits, a version, and flags.
    return b"\0" + _RECORD.pack(Kind.OPT, UDP_SIZE_MAX_BYTES, code >> 4 << 24 | (_DNSSEC_OK if is_dnssec_ok else 0), 0)


class Made(NamedTuple):
    """An answer to a question."""

    code: Code
    answer: bytes
    """Without its id."""
    may_keep: bool = False
    """Others will ask the very same."""
    order_count: int = 1
    """Answers there are, of which the asker's id chooses one."""


class Responder:
    """Answers questions from a zone.

    Args:
      recurses: whether askers on this machine may have names of others looked up; then `respond` gives those questions back.
    """

    def __init__(self, zone: Zone, *, recurses: bool) -> None:
        self.counts: Counter[Code] = Counter()
        """Of answers given, by code."""
        self._zone = zone
        self._recurses = recurses
        self._kept: dict[bytes, Made] = {}
        self._serial = 0
        self._soa = b""

    def respond(
        self, data: bytes, *, is_here: bool, is_stream: bool = False, accounts: Collection[str] = ()
    ) -> bytes | Question | None:
        """The answer to a packet; None: nothing is said; the question itself: it is for others to answer.

        Args:
          accounts: whose names on the mesh the asker is told.
        """
        names = self._zone.names
        if self._serial != names.serial:
            self._serial, self._soa = names.serial, self._zone.soa()
            self._kept.clear()
        # What came is told apart by one more byte, which costs less than a tuple.
        key = data[2:] + (b"\1" if is_here else b"\0")
        made = None if is_stream else self._kept.get(key)
        if made is not None and made.order_count > 1:
            made = self._kept.get(key + _order(data, made.order_count))
        if made is None:
            fresh = self._make(data, is_here=is_here, is_stream=is_stream, accounts=accounts)
            if not isinstance(fresh, Made):
                return fresh
            made = fresh
            if made.may_keep and not is_stream:
                self._keep(key, data, made)
        self.counts[made.code] += 1
        return data[:2] + made.answer

    def _keep(self, key: bytes, data: bytes, made: Made) -> None:
        if len(self._kept) >= KEPT_COUNT_MAX:
            self._kept.clear()
        self._kept[key] = made
        if made.order_count > 1:
            self._kept[key + _order(data, made.order_count)] = made

    def _make(self, data: bytes, *, is_here: bool, is_stream: bool, accounts: Collection[str]) -> Made | Question | None:
        try:
            question = read_question(data)
        except BadQuestion as bad:
            return Made(bad.code, write_code(data, bad.code, end=bad.end, has_edns=bad.has_edns)[2:])
        if question is None:
            return None
        recurses = self._recurses and is_here
        found = self._zone.find(question.labels, question.kind, is_here=is_here, seed=_seed(data))
        if found is None and recurses:
            return question
        owner = self._zone.private_to(question.labels)
        may_keep = not question.has_options and owner is None
        if found is None or (owner is not None and owner not in accounts):
            refusal = write_code(data, Code.REFUSED, end=question.end, has_edns=question.edns_size_bytes > 0)
            return Made(Code.REFUSED, refusal[2:], may_keep)
        size_max_bytes = TCP_SIZE_MAX_BYTES if is_stream else udp_size_max_bytes(question)
        answer = write_answer(data, question, found, soa=self._soa, size_max_bytes=size_max_bytes, recurses=recurses)
        code = Code.OK if found.exists else Code.NO_SUCH_NAME
        return Made(code, answer[2:], may_keep, found.order_count)


def _seed(data: bytes) -> int:
    """What the asker rolled: the packet's id."""
    return data[0] << 8 | data[1]


def _order(data: bytes, order_count: int) -> bytes:
    return (_seed(data) % order_count).to_bytes(2, "big")
