"""Hybrid logical clock (HLC) timestamps, and the wall clock interface.

A timestamp is one integer: 48 bits of milliseconds since the Unix epoch, then a 16-bit counter.
Source: Kulkarni et al. 2014, "Logical Physical Clocks".
"""

from __future__ import annotations

from typing import NewType, Protocol

Hlc = NewType("Hlc", int)

COUNTER_BITS = 16
NS_PER_MS = 1_000_000
NS_PER_S = 1_000_000_000
# A time that leads a clock by more than this shows that a clock is wrong or was set. A smaller lead is waited out.
STEP_MS_MIN = 2_000


class Clock(Protocol):
    """A wall clock for I/O code. Pure state machines take `now_ns` as an argument instead."""

    def now_ns(self) -> int:
        """Nanoseconds since the Unix epoch."""


class SystemClock:
    """The host's wall clock."""

    def now_ns(self) -> int:
        """Nanoseconds since the Unix epoch."""
        import time

        return time.time_ns()


def hlc_at(now_ns: int) -> Hlc:
    """Return the lowest timestamp in the millisecond that contains `now_ns`."""
    return Hlc((now_ns // NS_PER_MS) << COUNTER_BITS)


def hlc_ms(hlc: int) -> int:
    """Return a timestamp's milliseconds since the Unix epoch."""
    return hlc >> COUNTER_BITS


def hlc_tick(last: int, now_ns: int) -> Hlc:
    """Return the timestamp for a new event: later than `last`, and not behind the wall clock.

    The counter overflows into the milliseconds, so timestamps still increase after 65,536 events in one millisecond.
    """
    return Hlc(max(last + 1, hlc_at(now_ns)))
