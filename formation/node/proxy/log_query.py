"""Parses the query of a request for a log."""

from __future__ import annotations

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import UsageError
from formation.node.http.event_query import parse_time_ms
from formation.node.http.route import RouteRequest
from formation.node.proxy.log_reader import KEPT_LINES_MAX, LOG_TAIL_LINES_MAX

# Keeps a count below 2**63.
COUNT_DIGITS_MAX = 18


def parse_tail(request: RouteRequest) -> int:
    """Return the `tail` parameter, or raise `UsageError` if it is invalid."""
    text = request.query.get("tail", "200")
    if text == "all":
        return KEPT_LINES_MAX
    tail = parse_count(text)
    if tail is None or tail > LOG_TAIL_LINES_MAX:
        raise UsageError(f"tail: {text[:20]!r} is not a line count from 0 to {LOG_TAIL_LINES_MAX}", hint="for example: -n 200")
    return tail


def parse_since_ms(request: RouteRequest, clock: Clock) -> int:
    """Return the `since` parameter in Unix milliseconds (0 if absent), or raise `UsageError` if it is invalid."""
    text = request.query.get("since", "")
    since_ms = parse_time_ms(text, now_ms=clock.now_ns() // NS_PER_MS) if text else 0
    if since_ms is None:
        raise UsageError(
            f"since: {text[:40]!r} is not a duration or time",
            hint="use a duration such as 10m, or a time such as 2026-01-31T12:00:00Z",
        )
    return since_ms


def parse_count(text: str) -> int | None:
    """Parse a non-negative integer from the query. Return None if it is invalid."""
    # Check ASCII and length first: `isdigit` accepts superscripts, and int() rejects those and more than 4,300 digits.
    return int(text) if text.isascii() and text.isdigit() and len(text) <= COUNT_DIGITS_MAX else None
