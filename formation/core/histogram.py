"""A histogram with Prometheus-style buckets."""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate

# A request takes about 1 ms on a LAN and 100 ms across a continent. After 10 s, a user considers it failed.
LATENCY_BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Histogram:
    """Counts values in buckets with ascending upper `bounds`, plus one bucket for larger values."""

    __slots__ = ("_counts", "bounds", "sum")

    def __init__(self, bounds: tuple[float, ...] = LATENCY_BOUNDS_S) -> None:
        self.bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def note(self, value: float) -> None:
        """Record one value."""
        self._counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    def cumulative(self) -> tuple[int, ...]:
        """Return the number of values at or below each bound, followed by the total."""
        return tuple(accumulate(self._counts))
