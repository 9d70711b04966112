"""Controls the speed of object transfers, and detects peers that are too slow. Time is in seconds on trio's clock."""

from __future__ import annotations

from collections import deque

import trio

from formation.vmm.copies.objects.wire import ID_COUNT_MAX

# Sizes are unknown until objects arrive. Two blocks take 0.2 s at 20 Mbit/s.
WINDOW_COUNT_FIRST = 2
# The delay that a transfer may add to a link's queue, besides one round trip. LEDBAT (RFC 6817) has the same target.
QUEUE_DELAY_S = 0.1
# 100 kbit/s, as for images.
RATE_MIN_BYTES_PER_S = 12_500
# One block at the minimum rate, and a stall of 20 s.
PATIENCE_S = 45.0
# An object costs a disk access however small it is.
OBJECT_COST_MIN_BYTES = 4096


class Window:
    """The number of objects to have in flight: as many as arrived in the last two round trips and `QUEUE_DELAY_S`.

    The window at least doubles in each round trip until the link is full. From then on it keeps the link's queue short, so
    that votes and lease renewals on other connections are not delayed, whatever the link's speed.

    Each level of a tree needs a new window, because the rate of small index pages says nothing about that of blocks.
    """

    def __init__(self, *, round_trip_s: float, now_s: float, first_count: int) -> None:
        self._first_count = first_count
        self._horizon_s = 2 * round_trip_s + QUEUE_DELAY_S
        self._started_s = now_s
        self._arrivals: deque[float] = deque(maxlen=ID_COUNT_MAX)

    def note_arrival(self, now_s: float) -> None:
        """Count an object."""
        self._arrivals.append(now_s)

    def size(self, now_s: float) -> int:
        """Return the current window."""
        while self._arrivals and self._arrivals[0] < now_s - self._horizon_s:
            self._arrivals.popleft()
        is_new = now_s < self._started_s + 2 * self._horizon_s
        return min(len(self._arrivals) + self._first_count, ID_COUNT_MAX) if is_new else max(len(self._arrivals), 1)


class Patience:
    """A deadline that progress extends, so that a peer which trickles fails like one that stalls."""

    def __init__(self, *, now_s: float, rate_bytes_per_s: float = RATE_MIN_BYTES_PER_S, limit_s: float = PATIENCE_S) -> None:
        self._rate_bytes_per_s, self._limit_s = rate_bytes_per_s, limit_s
        self.deadline_s = now_s + limit_s

    def note_progress(self, size_bytes: int, now_s: float) -> None:
        """Extend the deadline by the time that these bytes may take."""
        self.deadline_s = min(self.deadline_s + size_bytes / self._rate_bytes_per_s, now_s + self._limit_s)


class RateLimit:
    """A limit that several tasks share in the order of their calls. A rate of 0 is unlimited."""

    def __init__(self, rate_bytes_per_s: int) -> None:
        self.rate_bytes_per_s = rate_bytes_per_s
        self._free_at_s = 0.0

    async def wait(self, size_bytes: int) -> None:
        """Wait until the earlier bytes have had their time, and account for these."""
        if not self.rate_bytes_per_s:
            return
        # Time that was lost to scheduling is made up, but an idle period earns no burst.
        start_s = max(self._free_at_s, trio.current_time() - QUEUE_DELAY_S)
        self._free_at_s = start_s + size_bytes / self.rate_bytes_per_s
        await trio.sleep_until(start_s)
