"""A virtual clock and a sleep that cost a fraction of trio's own. Timers are most of what idle nodes do."""

import math
import random

import trio


class JumpingClock(trio.abc.Clock):
    def __init__(self):
        self._now_s = 0.0

    def start_clock(self):
        pass

    def current_time(self):
        return self._now_s

    def skip(self, duration_s):
        """Let time pass in which nothing runs, as if all machines were suspended."""
        self._now_s += duration_s

    def deadline_to_sleep_time(self, deadline):
        """Trio calls this only when all tasks wait."""
        if deadline == math.inf:
            return math.inf
        self._now_s = max(self._now_s, deadline)
        return 0


class TickingClock(JumpingClock):
    """Time passes between any two reads: usually a microsecond, and sometimes as long as a garbage collection takes."""

    STEP_S, PAUSE_S, PAUSE_CHANCE = 1e-6, 0.02, 0.001

    def __init__(self, seed):
        super().__init__()
        self._random = random.Random(f"ticks {seed}").random

    def current_time(self):
        self._now_s += self.PAUSE_S if self._random() < self.PAUSE_CHANCE else self.STEP_S
        return self._now_s


class _Timer:
    """Takes the place of a cancel scope among trio's deadlines, and wakes its task without an exception."""

    __slots__ = ("_registered_deadline", "_task")

    def __init__(self, task, duration_s):
        self._task, self._registered_deadline = task, task._runner.clock.current_time() + duration_s
        task._runner.deadlines.add(self._registered_deadline, self)

    def abort(self, _):
        self._task._runner.deadlines.remove(self._registered_deadline, self)
        self._registered_deadline = math.inf
        return trio.lowlevel.Abort.SUCCEEDED

    def _cancel(self, _):
        self.abort(None)
        trio.lowlevel.reschedule(self._task)


async def sleep(duration_s, _sleep=trio.sleep):
    if 0 < duration_s < math.inf:
        await trio.lowlevel.wait_task_rescheduled(_Timer(trio.lowlevel.current_task(), duration_s).abort)
        # A deadline may have passed at the same instant, and trio orders those by memory address.
        await trio.lowlevel.checkpoint_if_cancelled()
    else:
        await _sleep(duration_s)
