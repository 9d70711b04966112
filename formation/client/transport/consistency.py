"""Decides when a client asks its node to catch up with the cluster: on its first request, and after any write in this process
that the node may not have. Other requests are served from the node's state without a round trip to the voters.
"""

from __future__ import annotations

import threading

HEADER = "Formation-Consistency"
CURRENT, LOCAL = "current", "local"
LATEST_INTENT_HEADER = "Formation-Latest-Intent"
_TIME_DIGIT_COUNT_MAX = 15


def parse_times_ms(header: str) -> dict[str, int]:
    """Return the times in a list of `ACCOUNT=TIME`, without any malformed item."""
    items = (item.strip().partition("=") for item in header.split(","))
    return {account: int(text) for account, _, text in items if text.isdecimal() and len(text) <= _TIME_DIGIT_COUNT_MAX}


class Consistency:
    """Tracks whether one client's node has all writes of this process."""

    _lock = threading.Lock()
    _write_count = 0
    """The writes of all clients in this process."""

    def __init__(self) -> None:
        self._seen_count = -1

    def begin(self) -> tuple[str, int]:
        """Return the header's value for a request, and the mark to pass to `note_current`."""
        count = Consistency._write_count
        return LOCAL if self._seen_count == count else CURRENT, count

    def note_current(self, mark: int) -> None:
        """Record that the node caught up for the request that began at `mark`."""
        with self._lock:
            self._seen_count = max(self._seen_count, mark)

    def note_write(self, *, is_applied_here: bool) -> None:
        """Record a write. `is_applied_here` tells whether this client's node is known to have it."""
        with self._lock:
            if is_applied_here and self._seen_count == Consistency._write_count:
                self._seen_count += 1
            Consistency._write_count += 1
