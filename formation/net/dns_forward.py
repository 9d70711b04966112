"""Asks resolvers for names of others.

Rules: (1) only who is on this machine gets here (`dns_wire`): nobody can use a node to flood others; (2) each question leaves
from a port of its own that the kernel rolls, with an id and with capitals that we roll, and only what comes from the resolver
that was asked, to that port, with both, is an answer: whoever cannot see the question guesses in vain (RFC 5452,
draft-vixie-dnsext-dns0x20); (3) what several ask at once is asked once.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Sequence

import structlog
import trio

from formation.net.dns_foreign import Foreign, ForeignCache, read_foreign, vary_letters, write_kept
from formation.net.dns_wire import (
    HEADER_SIZE_BYTES,
    TCP_SIZE_MAX_BYTES,
    UDP_SIZE_MAX_BYTES,
    Code,
    Question,
    write_code,
    write_question,
)

log = structlog.get_logger(__name__)

# A resolver that has to ask around takes a second; clients themselves ask again after five.
ANSWER_TIMEOUT_S = 2.0
ROUND_COUNT = 2
"""How often all resolvers are asked, one after the other."""
# At once; a browser asks some dozens. Beyond it the answer is that it failed, and clients ask again.
ASKED_COUNT_MAX = 256
_LETTER_COUNT_MAX = 255


class _Asked:
    """A question that is under way."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.answer: Foreign | None = None


class Forwarder:
    """Looks names up at others.

    Args:
      resolvers: (IP address, port) of each, the best first.
    """

    def __init__(self, resolvers: Sequence[tuple[str, int]]) -> None:
        self.asked_count = 0
        self.failed_count = 0
        self.resolvers = tuple(resolvers)
        self._cache = ForeignCache()
        self._under_way: dict[bytes, _Asked] = {}

    @property
    def is_on(self) -> bool:
        """Whether there is anybody to ask."""
        return bool(self.resolvers)

    async def respond(self, data: bytes, question: Question, *, size_max_bytes: int) -> bytes:
        """The answer to a packet whose question is for others; at worst that it failed."""
        # With their lengths: a label may have dots in it, and what one guest hears of it must not be told to others of theirs.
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
        return write_kept(data, question, foreign, age_s=age_s, size_max_bytes=size_max_bytes)

    async def _look_up(self, key: bytes, data: bytes, question: Question) -> Foreign | None:
        asked = self._under_way.get(key)
        if asked is not None:
            await asked.done.wait()
            return asked.answer
        if len(self._under_way) >= ASKED_COUNT_MAX:
            return None
        asked = self._under_way[key] = _Asked()
        self.asked_count += 1
        try:
            asked.answer = await self._ask_all(data, question)
            if asked.answer is None:
                self.failed_count += 1
            else:
                self._cache.put(key, asked.answer, now_s=trio.current_time())
        finally:
            del self._under_way[key]
            asked.done.set()
        return asked.answer

    async def _ask_all(self, data: bytes, question: Question) -> Foreign | None:
        for resolver in self.resolvers * ROUND_COUNT:
            section = vary_letters(data[HEADER_SIZE_BYTES : question.end], secrets.randbits(_LETTER_COUNT_MAX))
            packet = write_question(secrets.token_bytes(2), section, question)
            with trio.move_on_after(ANSWER_TIMEOUT_S):
                try:
                    answer = await _ask_datagram(resolver, packet, section)
                    if answer.is_cut:
                        answer = await _ask_stream(resolver, packet, section) or answer
                except (OSError, trio.BrokenResourceError) as exc:
                    log.debug("dns.resolver_silent", resolver=resolver[0], reason=str(exc))
                    continue
                if answer.code not in (Code.FAILED, Code.REFUSED):
                    return answer
        return None


async def _ask_datagram(resolver: tuple[str, int], packet: bytes, section: bytes) -> Foreign:
    """Waits for the answer for as long as the caller lets it."""
    family = socket.AF_INET6 if ":" in resolver[0] else socket.AF_INET
    with trio.socket.socket(family, socket.SOCK_DGRAM) as line:
        # Connected, so that the kernel drops what others send there.
        await line.connect(resolver)
        await line.send(packet)
        while True:
            data = await line.recv(UDP_SIZE_MAX_BYTES + 1)
            answer = read_foreign(data, section) if data[:2] == packet[:2] else None
            if answer is not None:
                return answer


async def _ask_stream(resolver: tuple[str, int], packet: bytes, section: bytes) -> Foreign | None:
    async with await trio.open_tcp_stream(*resolver) as stream:
        await stream.send_all(len(packet).to_bytes(2, "big") + packet)
        received = bytearray()
        while len(received) < 2 or len(received) < 2 + int.from_bytes(received[:2], "big"):
            data = await stream.receive_some(TCP_SIZE_MAX_BYTES)
            if not data:
                return None
            received += data
    return read_foreign(bytes(received[2:]), section) if received[2:4] == packet[:2] else None
