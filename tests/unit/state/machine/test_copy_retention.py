"""The retention rule, applied after each point as the state machine applies it."""

from __future__ import annotations

from typing import Any

from formation.core.model.copies import CopyPolicy, Point
from formation.state.machine.copies.retention import DAY_MS, HOUR_MS, kept_reasons, retained

MINUTE_MS = 60_000


class History:
    def __init__(self, **policy: int) -> None:
        self.policy = CopyPolicy(**policy)
        self.points: tuple[Point, ...] = ()
        self.now_ms = 100 * DAY_MS
        self._count = 0

    def add(self, count: int = 1, *, every_ms: int = MINUTE_MS, **changes: Any) -> int:
        """Add points, and return the last one's number."""
        for _ in range(count):
            self._count += 1
            fields = {"fence": (1, 0), "holders": ("holder",), "runner": "runner"} | changes
            point = Point(
                number=self._count, root=bytes(32), taken_ms=0, recorded_ms=self.now_ms, size_bytes=1, image="", **fields
            )
            self.points = retained((*self.points, point), self.policy, pinned=(), now_ms=self.now_ms)
            self.now_ms += every_ms
        return self._count

    def has(self, number: int) -> bool:
        return any(point.number == number for point in self.points)

    def times(self, reason: str) -> list[int]:
        reasons = kept_reasons(self.points, self.policy, now_ms=self.now_ms)
        return [point.recorded_ms for point in self.points if reason in reasons.get(point.number, ())]


def test_default_keeps_a_day_of_hours_and_a_week_of_days() -> None:
    history = History()
    history.add(10 * 24 * 6, every_ms=10 * MINUTE_MS)
    assert history.times("hourly") == [history.now_ms - ago * HOUR_MS for ago in range(24, 0, -1)]
    assert history.times("daily") == [history.now_ms - ago * DAY_MS for ago in range(7, 0, -1)]
    assert len(history.points) == 24 + 6 + 5


def test_flood_displaces_nothing_that_has_a_period_of_its_own() -> None:
    history = History()
    history.add(3 * 60 + 30)
    before = [point.number for point in history.points]
    history.now_ms -= MINUTE_MS
    history.add(500, every_ms=1)
    assert all(map(history.has, before))
    assert len(history.points) == len(before) + 3


def test_idle_vm_keeps_its_history_and_the_state_in_which_it_idled() -> None:
    history = History()
    last = history.add(150)
    hourly = history.times("hourly")
    history.now_ms += 300 * DAY_MS
    history.add(120)
    assert history.times("hourly")[:3] == hourly
    assert history.has(last)


def test_rubbish_never_displaces_the_newest_verified_point_or_the_newest_copy() -> None:
    history = History(hourly=0, daily=0)
    verified, copied = history.add(is_verified=True), history.add(20)
    history.add(100, every_ms=HOUR_MS, holders=("runner",))
    assert history.has(verified)
    assert history.has(copied)
    assert not history.has(copied - 1)


def test_lost_point_gives_way_to_the_next_of_its_hour() -> None:
    history = History()
    lost, held = history.add(holders=()), history.add()
    history.add(30)
    assert history.has(held)
    assert not history.has(lost)


def test_last_point_of_a_placement_stays_for_a_day_whatever_fences_the_next_runner_takes() -> None:
    history = History(hourly=0, daily=0)
    last = history.add(30)
    for height in range(2, 100):
        history.add(fence=(height, 0), runner="faulty")
    history.add(22, every_ms=HOUR_MS, fence=(99, 0), runner="faulty")
    assert history.has(last)
    assert len(history.points) < 16
    history.add(3, every_ms=HOUR_MS, fence=(99, 0), runner="faulty")
    assert not history.has(last)
