"""Resolves a name without a dot, such as `nas`, with the host's search domains, as Docker does.

A guest does not get those domains itself, because they change when it moves.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from formation.net.dns.cache import FAILURE_KEPT_S, UpstreamAnswer
from formation.net.dns.records import write_name
from formation.net.dns.wire import HEADER_SIZE_BYTES, Code, Question

# Each costs an upstream query.
DOMAIN_COUNT_MAX = 3
_DOMAIN = re.compile(r"(?=.{1,189}\Z)[\w-]{1,63}(\.[\w-]{1,63})*", re.ASCII)
_QUESTION_POINTER = struct.pack("!H", 0xC000 | HEADER_SIZE_BYTES)


def search_domains(path: Path = Path("/etc/resolv.conf")) -> list[str]:
    """Return the host's search domains. As in resolv.conf(5), the last line counts."""
    try:
        lines = re.findall(r"(?m)^(?:search|domain)[ \t]([^#;\n]*)", path.read_text(errors="replace"))
    except OSError:
        return []
    names = (word.removesuffix(".") for line in lines[-1:] for word in line.split())
    return list(filter(_DOMAIN.fullmatch, names))[:DOMAIN_COUNT_MAX]


async def search(
    section: bytes, question: Question, domains: Iterable[str], ask: Callable[[bytes], Awaitable[UpstreamAnswer | None]]
) -> UpstreamAnswer:
    """Look up the addresses of a single label in each domain, and then by itself. `ask` sends a question section upstream."""
    label, kind_and_class = section[:-5], section[-4:]
    for suffix in (*map(write_name, domains), b"\0"):
        if (answer := await ask(label + suffix + kind_and_class)) is None:
            break
        if answer.code == Code.OK:
            return _renamed(answer, question.kind)
    # systemd-resolved refuses a single label, and musl would then wait for its timeout.
    return UpstreamAnswer(Code.NO_SUCH_NAME, False, (0, 0), b"", (), FAILURE_KEPT_S)


def _renamed(answer: UpstreamAnswer, kind: int) -> UpstreamAnswer:
    """Keep only the addresses, under the name that the client has asked for."""
    records, times = b"", []
    for ttl_at in answer.times[: answer.counts[0]]:
        found_kind, size = struct.unpack_from("!H6xH", answer.records, ttl_at - 4)
        if found_kind == kind:
            times.append(len(records) + len(_QUESTION_POINTER) + 4)
            records += _QUESTION_POINTER + answer.records[ttl_at - 4 : ttl_at + 6 + size]
    return answer._replace(counts=(len(times), 0), records=records, times=tuple(times))
