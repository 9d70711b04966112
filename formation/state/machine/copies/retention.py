"""Which points of a backup set are kept. Pure.

Periods are measured in consensus time, and each keeps its *first* point. A faulty runner can therefore displace history only
as fast as time passes, however many points it records. Only periods that have a point count, so an idle VM keeps its history.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise

from formation.core.model.copies import CopyPolicy, Point

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
# The newest points, so that one that was just taken can still be named or fetched when the next arrives.
NEWEST_COUNT = 3
# Copy intervals that keep a point, to undo a mistake of the last few minutes.
INTERVAL_COUNT = 5
# Earlier placements that keep their last point. A runner can give itself new fences, so each has a share.
FENCE_COUNT_MAX = 12
FENCE_PER_RUNNER_COUNT_MAX = 3


def retained(points: Sequence[Point], policy: CopyPolicy, *, pinned: Collection[int], now_ms: int) -> tuple[Point, ...]:
    """Return the points to keep, oldest first.

    Args:
      points: oldest first.
      pinned: the numbers of the points that a VM or volume would start from.
    """
    reasons = kept_reasons(points, policy, now_ms=now_ms)
    return tuple(point for point in points if point.number in reasons or point.number in pinned)


def kept_reasons(points: Sequence[Point], policy: CopyPolicy, *, now_ms: int) -> dict[int, tuple[str, ...]]:
    """Return the rules that keep each point, by its number. Points that no rule keeps are absent."""
    hourly, daily = _first_of_periods(points, HOUR_MS, policy.hourly), _first_of_periods(points, DAY_MS, policy.daily)
    rules = {
        "named": [point for point in points if point.name],
        "newest": points[-1:],
        "daily": daily,
        "hourly": hourly,
        "idle": list(before_idle_time(points, {point.number for point in (*hourly, *daily)})),
        "recent": [*points[-NEWEST_COUNT:-1], *_first_of_periods(points, policy.every_s * 1000, INTERVAL_COUNT)],
        "verified": [point for point in points if point.is_verified and point.holders][-1:],
        "copy": [point for point in points if point.copy_holders][-1:],
        "placement": list(_around_new_fences(points, now_ms)),
    }
    reasons: dict[int, tuple[str, ...]] = {}
    for reason, kept in rules.items():
        for number in {point.number for point in kept}:
            reasons[number] = (*reasons.get(number, ()), reason)
    return reasons


def _first_of_periods(points: Sequence[Point], period_ms: int, count: int) -> list[Point]:
    """Return the first point of each of the last `count` periods that have one. A lost point gives way to a held one."""
    first: dict[int, Point] = {}
    for point in points:
        period = point.recorded_ms // period_ms
        if period not in first or (point.holders and not first[period].holders):
            first[period] = point
    return list(first.values())[-count:] if count else []


def before_idle_time(points: Sequence[Point], history: Collection[int]) -> Iterator[Point]:
    """Yield the points that stayed the newest for hours. They are the backups of the time in which the VM was idle."""
    for point, after in pairwise(points):
        if after.number in history and after.number == point.number + 1 and after.recorded_ms - point.recorded_ms > HOUR_MS:
            yield point


def _around_new_fences(points: Sequence[Point], now_ms: int) -> Iterator[Point]:
    """Yield the last point of each earlier placement for a day, and its successor, which dates the change."""
    changes = [
        (point, after)
        for point, after in pairwise(points)
        if point.fence != after.fence and now_ms - after.recorded_ms < DAY_MS
    ]
    counts: Counter[str] = Counter()
    for point, after in reversed(changes):
        if counts[point.runner] < FENCE_PER_RUNNER_COUNT_MAX and counts.total() < FENCE_COUNT_MAX:
            counts[point.runner] += 1
            yield from (point, after)
