"""When a VM's next point is due. Pure; all times are seconds on one monotonic clock.

Intervals count from the start of one capture to the start of the next. So while a transfer takes less than an interval,
everything that was committed two intervals ago is in a copy.
"""

from __future__ import annotations

import math

# The share of its time for which a guest may be paused.
PAUSE_SHARE_MAX = 0.02
# That of services which are paused for their mirror. With an hourly backup, whose two pauses take longer, it stays below 1 %.
SERVICES_PAUSE_SHARE_MAX = 0.009
# This much pause is allowed at once, so that one slow capture does not stretch the interval.
PAUSE_BURST_S = 1.0
# The same for services. It covers one pause that runs out, as when a disk has to spin up, and a usual one.
SERVICES_PAUSE_BURST_S = 11.0
# 1, 2, 4, … 60 s after failures.
RETRY_PAUSE_S_MIN = 1.0
RETRY_PAUSE_S_MAX = 60.0


class Cadence:
    """The schedule of one VM's captures. The first is due at once."""

    def __init__(self) -> None:
        self.retry_at_s = -math.inf
        """Nothing is attempted before this time."""
        self._started_s = -math.inf
        self._paid_until_s = -math.inf
        """The pauses so far are within their share at this time."""
        self._is_hurried = False
        self._failure_count = 0

    def due_s(self, every_s: float) -> float:
        """Return when the next capture should start."""
        return max(-math.inf if self._is_hurried else self._started_s + every_s, self._paid_until_s)

    def is_stretched(self, every_s: float) -> bool:
        """Whether pauses delay the next capture noticeably."""
        return self._paid_until_s > self._started_s + 1.5 * every_s

    def hurry(self) -> None:
        """Make a capture due without waiting for the interval."""
        self._is_hurried = True

    def note_start(self, now_s: float) -> None:
        """Record that a capture starts."""
        self._started_s, self._is_hurried = now_s, False

    def note_pause(self, pause_s: float, *, share_max: float = PAUSE_SHARE_MAX, burst_s: float = PAUSE_BURST_S) -> None:
        """Record how long the last capture paused the guest."""
        earliest_s = self._started_s - burst_s / share_max
        self._paid_until_s = max(self._paid_until_s, earliest_s) + pause_s / share_max

    def note_failure(self, now_s: float) -> None:
        """Back off."""
        self.retry_at_s = now_s + min(RETRY_PAUSE_S_MIN * 2 ** min(self._failure_count, 16), RETRY_PAUSE_S_MAX)
        self._failure_count += 1

    def note_success(self) -> None:
        """Reset the backoff."""
        self._failure_count = 0
