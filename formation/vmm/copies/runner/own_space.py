"""Whether to attempt a point that only its runner would hold. Pure; times are seconds on one monotonic clock.

Such a point takes as much space as the data. Only an attempt shows whether it fits, and one that fails has filled the disk
in vain.
"""

from __future__ import annotations

import math

# Another attempt needs this much more space than the last one had.
GROWTH_FACTOR_MIN = 1.1
# The data may also have become smaller.
RETRY_S = 7 * 86_400.0


class OwnSpace:
    """Remembers the last attempt that ran out of space."""

    def __init__(self) -> None:
        self._too_small_bytes = 0.0
        self._retry_at_s = -math.inf

    def may_fit(self, budget_bytes: float, now_s: float) -> bool:
        """Whether an attempt with this much space could succeed."""
        return now_s >= self._retry_at_s or budget_bytes > self._too_small_bytes * GROWTH_FACTOR_MIN

    def note_failure(self, budget_bytes: float, now_s: float) -> None:
        """Record that this much space was not enough."""
        self._too_small_bytes, self._retry_at_s = max(0.0, budget_bytes), now_s + RETRY_S
