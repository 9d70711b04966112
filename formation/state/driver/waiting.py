"""Waits for the replica's deadlines, for new changes, and for writes to reach a level."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush

import trio

from formation.core.clock import NS_PER_S, Clock
from formation.core.errors import (
    UsageError,
)
from formation.state.change_feed import ChangeFilter, Level, Row
from formation.state.log.block import LANE_ID_SIZE_BYTES, LaneId
from formation.state.replica.pending_writes import Token
from formation.state.replica.replica import Replica

# The longest sleep. Deadlines use the wall clock, which may be set during a sleep.
CLOCK_POLL_S = 1.0


class Timers:
    """Wall-clock deadlines that the replica requested with `WakeAt`. The task wakes only when one is due."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._read_ns = 0
        self._wakes: list[int] = []
        self._commit_ns: int | None = None
        self._sleep: trio.CancelScope | None = None

    def add(self, at_ns: int) -> None:
        """Add a deadline, in nanoseconds since the Unix epoch."""
        heappush(self._wakes, at_ns)
        if self._wakes[0] == at_ns:
            self._reschedule()

    def set_commit_deadline(self, at_ns: int | None) -> None:
        """Replace the deadline of the journal's lazy records; None once a commit has taken them."""
        if at_ns != self._commit_ns:
            self._commit_ns = at_ns
            self._reschedule()

    def _now_ns(self) -> int:
        """Read the clock. If it was set back, replace all deadlines with a tick, at which the replica requests new ones."""
        before_ns, self._read_ns = self._read_ns, self._clock.now_ns()
        if self._read_ns < before_ns:
            self._wakes, self._commit_ns = [self._read_ns], None
        return self._read_ns

    def _next_ns(self) -> int | None:
        if not self._wakes:
            return self._commit_ns
        return self._wakes[0] if self._commit_ns is None else min(self._wakes[0], self._commit_ns)

    def _reschedule(self) -> None:
        now_ns = self._now_ns()
        if self._sleep is None:
            return
        if (at_ns := self._next_ns()) is None:
            self._sleep.deadline = math.inf
        else:
            left_s = max(0.0, (at_ns - now_ns) / NS_PER_S)
            self._sleep.deadline = trio.current_time() + min(left_s, CLOCK_POLL_S)

    async def run(self, on_due: Callable[[], None]) -> None:
        """Call `on_due` whenever deadlines have passed, until cancelled."""
        while True:
            with trio.CancelScope() as scope:
                self._sleep = scope
                self._reschedule()
                await trio.sleep(math.inf)
            self._sleep = None
            now_ns, at_ns = self._now_ns(), self._next_ns()
            if at_ns is None or at_ns > now_ns:
                continue
            while self._wakes and self._wakes[0] <= now_ns:
                heappop(self._wakes)
            if self._commit_ns is not None and self._commit_ns <= now_ns:
                self._commit_ns = None
            on_due()


@dataclass(slots=True, eq=False)
class _Reader:
    wanted: ChangeFilter
    position: int
    woken: trio.Event


class FeedWaiters:
    """Readers that have reached the end of the feed. Rows that cannot match a reader's filter do not wake it."""

    def __init__(self) -> None:
        self._readers: dict[_Reader, None] = {}

    async def wait(self, position: int, wanted: ChangeFilter) -> int:
        """Wait for a row after `position` that may match. Return the position up to which nothing matched."""
        reader = _Reader(wanted, position, trio.Event())
        self._readers[reader] = None
        try:
            await reader.woken.wait()
        finally:
            del self._readers[reader]
        return reader.position

    def note_published(self, rows: Sequence[Row], *, last_position: int) -> None:
        """Wake the readers that may want one of the feed's new rows, and move the others past them."""
        for reader in self._readers:
            if reader.woken.is_set() or any(map(reader.wanted.may_hold, rows)):
                reader.woken.set()
            else:
                reader.position = max(reader.position, last_position)

    def wake_all(self) -> None:
        """Wake every reader, because the feed was replaced."""
        for reader in self._readers:
            reader.woken.set()


class LevelWaiters:
    """Tasks that wait for a write to be certified or final. `replica` returns the current replica."""

    def __init__(self, replica: Callable[[], Replica]) -> None:
        self._replica = replica
        self._events: dict[tuple[LaneId, int, Level], trio.Event] = {}

    async def wait(self, token: Token, level: Level) -> None:
        """Wait until a write has reached a level. Raises UsageError if the token is malformed."""
        lane = lane_of(token)
        while not self.has_reached(lane, token.seq, level):
            at = (lane, token.seq, level)
            event = self._events.setdefault(at, trio.Event())
            try:
                await event.wait()
            except trio.Cancelled:
                # The last waiter to leave removes the entry; otherwise entries would accumulate while there is no quorum.
                if not event.statistics().tasks_waiting:
                    self._events.pop(at, None)
                raise

    def has_reached(self, lane: LaneId, seq: int, level: Level) -> bool:
        """Whether a block has reached CERTIFIED or FINAL."""
        if level is Level.FINAL:
            return self._replica().final_seq(lane) >= seq
        return self._replica().certified_seq(lane) >= seq

    def release(self) -> None:
        """Wake the tasks whose level has been reached."""
        for at in [at for at in self._events if self.has_reached(*at)]:
            self._events.pop(at).set()


def lane_of(token: Token) -> LaneId:
    """Return a token's lane. Raises UsageError if the token is malformed."""
    try:
        lane = bytes.fromhex(token.lane)
    except ValueError:
        lane = b""
    if len(lane) != LANE_ID_SIZE_BYTES or token.seq < 1:
        raise UsageError("invalid write token", hint="pass the token exactly as the node returned it")
    return LaneId(lane)
