"""Turns a replica's CPU time readings into occasional usage reports for the autoscaler.

Every node stores these reports, so one is sent only when usage has changed by a twentieth of the service's target, and at most
once per `MEASURE_INTERVAL_S`. A replica with a constant load sends none.
"""

from __future__ import annotations

from collections import deque

from formation.core.scaling import Scaling

# Equal to the shortest cooldown, so decisions use fresh data. At most four operations per replica and minute.
MEASURE_INTERVAL_S = 15.0
# Reporting resolution, as a fraction of the target; see `KEPT_PERCENT`.
STEPS_PER_TARGET = 20


class Meter:
    """One replica's readings since its process was started or adopted."""

    __slots__ = ("_last", "_readings", "_reported")

    def __init__(self, *, told: tuple[int, int] | None, now_s: float) -> None:
        """Start from the (percent, peak percent) that the state already has, if any."""
        self._reported = told
        self._last: tuple[float, float] | None = None
        """(CPU seconds, time) of the latest reading."""
        self._readings: deque[tuple[float, int]] = deque(() if told is None else ((now_s, told[1]),))
        """(time, percent), for at most a day."""

    def read(self, cpu_s: float, *, now_s: float, vcpus: float, scaling: Scaling) -> tuple[int, int] | None:
        """Record a reading. Returns (percent, peak percent) to report, or None if the change is too small.

        Args:
          cpu_s: CPU time that the process has used or waited for since it started.
          now_s: monotonic time.
        """
        last, self._last = self._last, (cpu_s, now_s)
        if last is None or now_s <= last[1] or cpu_s < last[0]:
            return None
        percent = min(100, round(100 * (cpu_s - last[0]) / (now_s - last[1]) / vcpus))
        self._readings.append((now_s, percent))
        while self._readings[0][0] <= now_s - scaling.cooldown_in_s:
            self._readings.popleft()
        peak = max(reading for _, reading in self._readings)
        step = max(1.0, scaling.target_cpu_percent / STEPS_PER_TARGET)
        if self._reported is not None and abs(percent - self._reported[0]) < step and abs(peak - self._reported[1]) < step:
            return None
        return percent, peak

    def note_reported(self, report: tuple[int, int]) -> None:
        """Record that the state accepted a report."""
        self._reported = report
