"""Parses and validates the query of `GET /v1/events`. Pure.

| name | value | repeatable |
|---|---|---|
| `topic`, `record`, `level` | a value of the enum | yes |
| `account` | an account id, or a label that only one account has | yes |
| `node` | name, id or prefix of the node that wrote the block | yes |
| `object`, `trace` | an id | no |
| `since` | a cursor, a position, a duration before now, or an RFC 3339 time with a zone | no |
| `follow` | 0 ends the stream at the current position | no |

An event must match every filter, and any one value of a repeated filter. Unknown filters are rejected rather than ignored.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import TypeVar

from formation.core.errors import UsageError
from formation.core.event import RecordKind, Topic
from formation.core.units import parse_duration_s
from formation.state.change_feed import ChangeFilter, Cursor, Level, parse_cursor

# Values per filter. A client that needs more should filter the events itself.
VALUE_COUNT_MAX = 32
# Longer than any id. Values are echoed in error messages.
VALUE_LENGTH_MAX = 256
NAMES = ("topic", "record", "level", "account", "node", "object", "trace", "since", "follow")
REPEATED = ("topic", "record", "level", "account", "node")
_MS_PER_S = 1000

E = TypeVar("E", bound=StrEnum)


@dataclass(frozen=True, slots=True, kw_only=True)
class EventQuery:
    """A validated event query."""

    wanted: ChangeFilter
    since: Cursor | None = None
    since_ms: int | None = None
    """Set if `since` was a time. If neither field is set, the stream starts now."""
    follow: bool = True


def parse_event_query(
    items: Iterable[tuple[str, str]],
    *,
    now_ms: int,
    find_node: Callable[[str], str],
    find_account: Callable[[str], str],
) -> EventQuery:
    """Parse the query parameters.

    Args:
      items: names and values in order; a name may repeat.
      now_ms: the time that durations count back from.
      find_node, find_account: resolve a value to an id.

    Raises:
      UsageError: a name or value is invalid.
      NotFoundError, ConflictError: from `find_node` or `find_account`.
    """
    given: dict[str, list[str]] = {}
    for name, value in items:
        if name not in NAMES:
            raise UsageError(f"unknown filter {name[:40]!r}", hint=_suggestion(name, NAMES))
        values = given.setdefault(name, [])
        values.append(value)
        if len(values) > VALUE_COUNT_MAX:
            raise UsageError(
                f"{name} may be given at most {VALUE_COUNT_MAX} times", hint="GET /v1/openapi.json describes the API"
            )
        if len(value) > VALUE_LENGTH_MAX:
            raise UsageError(
                f"{name}: the value has {len(value)} characters, the limit is {VALUE_LENGTH_MAX}", hint="pass an id or a name"
            )
    since, since_ms = _parse_since(given.get("since", [""])[0], now_ms=now_ms)
    accounts, nodes = given.get("account"), given.get("node")
    return EventQuery(
        wanted=ChangeFilter(
            topics=_kinds(given.get("topic"), Topic, "topic"),
            records=_kinds(given.get("record"), RecordKind, "record"),
            levels=_kinds(given.get("level"), Level, "level"),
            accounts=None if accounts is None else frozenset(map(find_account, accounts)),
            node_ids=None if nodes is None else frozenset(map(find_node, nodes)),
            object_id=given.get("object", [""])[0],
            trace_id=given.get("trace", [""])[0],
        ),
        since=since,
        since_ms=since_ms,
        follow=given.get("follow", ["1"])[0] not in ("0", "false"),
    )


def _kinds(values: Sequence[str] | None, kind: type[E], name: str) -> frozenset[E] | None:
    if values is None:
        return None
    known = [member.value for member in kind]
    for value in values:
        if value not in known:
            raise UsageError(f"{name}: unknown value {value[:40]!r}", hint=_suggestion(value, known))
    return frozenset(map(kind, values))


def _suggestion(value: str, known: Sequence[str]) -> str:
    near = difflib.get_close_matches(value, known, n=1)
    return (f"did you mean {near[0]}? " if near else "") + f"one of: {', '.join(known)}"


def _parse_since(text: str, *, now_ms: int) -> tuple[Cursor | None, int | None]:
    if not text:
        return None, None
    cursor = parse_cursor(text)
    if cursor is not None:
        return cursor, None
    at_ms = parse_time_ms(text, now_ms=now_ms)
    if at_ms is None:
        raise UsageError(
            f"since: {text[:40]!r} is not a cursor, duration or time",
            hint="use an event's `cursor`, a duration such as 10m, or a time such as 2026-01-31T12:00:00Z",
        )
    return None, at_ms


def parse_time_ms(text: str, *, now_ms: int) -> int | None:
    """Parse a duration before now (`10m`) or an RFC 3339 time into Unix milliseconds. Return None if it is neither."""
    try:
        return max(0, now_ms - int(parse_duration_s(text, what="since") * _MS_PER_S))
    except (UsageError, OverflowError):
        pass
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        return None
    # A time without a zone would mean a different moment on each node.
    return None if at.tzinfo is None else max(0, int(at.timestamp() * _MS_PER_S))
