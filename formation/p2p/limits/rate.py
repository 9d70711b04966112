"""Fixed-window rate limiter with a total and a per-key limit. No I/O.

A fixed window allows twice the limit around a boundary, which no caller minds. In exchange, only a bounded set of counters is
kept, and it is cleared with each window.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable

WINDOW_S = 60.0


class Rate:
    """A rate limit for one kind of request.

    Args:
      count_max: requests per window in total.
      per_key_max: requests per window for one key, so that no caller uses up the others' share.
    """

    __slots__ = ("_begun_s", "_count_max", "_counts", "_per_key_max", "_total_count")

    def __init__(self, *, count_max: int, per_key_max: int) -> None:
        assert 0 < per_key_max <= count_max
        self._count_max = count_max
        self._per_key_max = per_key_max
        self._begun_s = float("-inf")
        self._counts: Counter[Hashable] = Counter()
        self._total_count = 0

    def take(self, key: Hashable, *, now_s: float) -> bool:
        """Count a request and return whether it is allowed. Rejected requests are not counted. `now_s` is monotonic."""
        if now_s - self._begun_s >= WINDOW_S:
            self._begun_s, self._total_count = now_s, 0
            self._counts.clear()
        if self._counts[key] >= self._per_key_max or self._total_count >= self._count_max:
            return False
        self._counts[key] += 1
        self._total_count += 1
        return True
