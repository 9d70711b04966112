"""Parses the output of HAProxy's `show stat`, which is untrusted, because a visitor may have compromised the process."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field

INTERNAL_FRONTEND = "decrypt"
"""Receives the HTTPS connections that another frontend has already accepted and counted."""
# These names go back into commands.
_SLOT = re.compile(r"[ht][0-9]{1,6}")
_NAME = re.compile(r"[a-z0-9_.]{1,100}")
_NUMBER = re.compile(r"[0-9]{1,19}")
# HAProxy only ever appends columns.
_CURRENT, _STATUS = 4, 17
_FRONTEND_REFUSALS = ("dcon", "dreq", "ereq", "ssl_failed_handshake")
_BACKEND_REFUSALS = ("dreq", "econ", "eresp")


@dataclass(frozen=True, slots=True)
class Server:
    """A server in a slot."""

    slot: str
    name: str
    is_enabled: bool
    request_count: int
    """Requests and TCP connections in flight. Idle connections do not count."""


@dataclass(slots=True, kw_only=True)
class Statistics:
    """The state of one HAProxy process."""

    servers: list[Server] = field(default_factory=list)
    slots: list[str] = field(default_factory=list)
    busy_slots: set[str] = field(default_factory=set)
    frontends: set[str] = field(default_factory=set)
    """The frontends that accept connections."""
    client_count: int = 0
    guest_count: int = 0
    totals: Counter[str] = field(default_factory=Counter)
    """The `connections`, `requests` and `refused` since the process started."""


def parse_statistics(text: str) -> Statistics:
    """Parse the CSV. Rows and values that make no sense are ignored.

    Raises:
      ValueError: the text is not statistics.
    """
    header, *lines = text.split("\n")
    if not header.startswith("# pxname,svname,"):
        raise ValueError("HAProxy did not answer with statistics")
    columns, seen = header.split(","), Statistics()
    for line in lines:
        cells = line.split(",", _STATUS + 1)
        if len(cells) <= _STATUS or not _NAME.fullmatch(cells[0]):
            continue
        proxy, name, current, status = cells[0], cells[1], _number(cells[_CURRENT]), cells[_STATUS]
        if name == "FRONTEND":
            _add_frontend(seen, proxy, dict(zip(columns, line.split(","), strict=False)))
        elif name == "BACKEND":
            row = dict(zip(columns, cells, strict=False))
            seen.totals["refused"] += sum(_number(row.get(column, "")) for column in _BACKEND_REFUSALS)
            if _SLOT.fullmatch(proxy):
                seen.slots.append(proxy)
                seen.busy_slots.update([proxy] if current else [])
                seen.guest_count += current
        elif _SLOT.fullmatch(proxy) and _NAME.fullmatch(name):
            seen.servers.append(Server(proxy, name, not status.startswith("MAINT"), current))
    return seen


def _add_frontend(seen: Statistics, name: str, row: dict[str, str]) -> None:
    if row.get("status") != "STOP":
        seen.frontends.add(name)
    seen.totals["requests"] += _number(row.get("req_tot", ""))
    seen.totals["refused"] += sum(_number(row.get(column, "")) for column in _FRONTEND_REFUSALS)
    if name != INTERNAL_FRONTEND:
        seen.client_count += _number(row.get("scur", ""))
        seen.totals["connections"] += _number(row.get("stot", ""))


def _number(text: str) -> int:
    return int(text) if _NUMBER.fullmatch(text) else 0
