"""Turns the responses of one VM's log into lines, without repeating any when a request is resumed. Pure.

A stored line has the time at which it was written, and a followed line the slightly later time at which it was sent. A resumed
request therefore starts a little early, and the lines that it repeats are recognised by their text.
"""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from formation.core.units import KIB

# The rest of a longer line is dropped.
LINE_SIZE_MAX_BYTES = 64 * KIB
# The most lines that a node returns.
TAIL_COUNT_MAX = 10_000
OVERLAP_MS = 2000
# A guest prints this on its console at each boot.
SHELL_OFFER = re.compile(r"formation: \S+: press Enter for a shell")
_STAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z) ")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def format_time(time_ms: int) -> str:
    """Format a line's time as the node does: `2026-01-31T12:00:00.000Z`."""
    return (_EPOCH + time_ms * _MILLISECOND).isoformat(timespec="milliseconds").replace("+00:00", "Z")


class LogCursor:
    """The position in one VM's log."""

    def __init__(self) -> None:
        self._first_ms = self._last_ms = 0
        self._recent: deque[tuple[int, int]] = deque(maxlen=TAIL_COUNT_MAX)
        """The time and hash of the newest lines."""
        self._repeated: Counter[int] = Counter()
        self._repeated_until_ms = -1
        self._rest = b""

    def resume(self) -> str:
        """Begin a request, and return its `since`; empty if no line has been seen."""
        self._rest = b""
        if not self._recent:
            return ""
        since_ms = max(self._last_ms - OVERLAP_MS, self._first_ms, self._recent[0][0])
        self._repeated = Counter(key for time_ms, key in self._recent if time_ms >= since_ms)
        self._repeated_until_ms = self._last_ms
        return format_time(since_ms)

    def feed(self, data: bytes) -> Iterator[tuple[int, str]]:
        """Yield the time and text of each new line that this piece of the response completes."""
        *lines, rest = (self._rest + data).split(b"\n")
        self._rest = rest[:LINE_SIZE_MAX_BYTES]
        for line in lines:
            time_ms, text = self._parse(line[:LINE_SIZE_MAX_BYTES])
            if time_ms <= self._repeated_until_ms and self._repeated[hash(text)] > 0:
                self._repeated[hash(text)] -= 1
                continue
            self._first_ms = self._first_ms if self._recent else time_ms
            self._last_ms = time_ms
            self._recent.append((time_ms, hash(text)))
            yield time_ms, text

    def finish(self) -> Iterator[tuple[int, str]]:
        """Yield the unfinished last line of a response that has ended."""
        return self.feed(b"\n" if self._rest else b"")

    def _parse(self, line: bytes) -> tuple[int, str]:
        time_ms, found = self._last_ms, _STAMP.match(line)
        if found:
            try:
                time_ms = max(0, (datetime.fromisoformat(found[1].decode()) - _EPOCH) // _MILLISECOND)
            except ValueError:
                found = None
        return time_ms, line[found.end() if found else 0 :].rstrip(b"\r").decode(errors="replace")
