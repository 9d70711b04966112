"""Derives a service's health from the results of its health check. Does no I/O.

A service is *starting* until its first success, then *healthy*, and *unhealthy* after `retries` consecutive failures. Before
its first success it is checked often, so that it becomes ready soon. Failures then count only after `start_period_s`, and once
per interval. The guest agent runs the check, so it does not depend on where ports are published.
"""

from __future__ import annotations

from enum import StrEnum

from formation.core.health import HealthCheck
from formation.core.model.guest_exec import confined
from formation.pack.guest import AGENT_PROGRAM

# A check costs an emulated guest tens of milliseconds.
START_INTERVAL_S = 1.0
# Most services are healthy just after they have opened their ports. The pause grows from this to `START_INTERVAL_S`.
FIRST_INTERVAL_S = 0.25
# After the start period, the pause grows to this share of the time since, up to the check's interval.
LATE_INTERVAL_SHARE = 0.1
# Failing checks must neither slow a start down, nor look like its progress. So they rest for nine times their duration.
REST_FACTOR = 9
# A check that hangs uses no CPU, and a quick start must not wait for a long rest.
REST_S_MAX = 10.0
REST_AGE_SHARE_MAX = 0.25


class Health(StrEnum):
    """A service's health state."""

    STARTING = "starting"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"


class HealthTracker:
    """Tracks the health of one VM process's service."""

    __slots__ = ("_check", "_counts_at_s", "_failed_count", "_has_passed", "_late_at_s", "_started_at_s", "state")

    def __init__(self, check: HealthCheck, *, now_s: float, state: Health = Health.STARTING) -> None:
        """Start tracking. `now_s` is monotonic; `state` is that from before a node restart, a migration or a sleep."""
        self._check, self._started_at_s = check, now_s
        self._late_at_s = now_s + check.start_period_s
        self._counts_at_s = now_s + max(check.start_period_s, check.interval_s)
        self._has_passed = state is Health.HEALTHY
        self._failed_count = 0
        self.state = state

    def note(self, *, is_healthy: bool, now_s: float) -> bool:
        """Record a check's result, and return whether the state changed."""
        before = self.state
        if is_healthy:
            self._failed_count, self._has_passed, self.state = 0, True, Health.HEALTHY
        elif self._has_passed or now_s >= self._counts_at_s:
            self._counts_at_s = now_s + self._check.interval_s
            self._failed_count += 1
            if self._failed_count >= self._check.retries:
                self.state = Health.UNHEALTHY
        return self.state is not before

    def forgive(self) -> None:
        """Forget the recent failures, because the guest was paused."""
        self._failed_count = 0

    def pause_s(self, now_s: float, *, took_s: float = 0.0) -> float:
        """How long to wait after a check that has taken `took_s`."""
        if self._has_passed:
            return self._check.interval_s
        age_s = now_s - self._started_at_s
        early_s = min(max(FIRST_INTERVAL_S, age_s / 2), START_INTERVAL_S)
        usual_s = min(max(early_s, (now_s - self._late_at_s) * LATE_INTERVAL_SHARE), self._check.interval_s)
        return max(usual_s, min(REST_FACTOR * took_s, REST_AGE_SHARE_MAX * age_s, REST_S_MAX))


def check_program(check: HealthCheck) -> tuple[str, ...]:
    """Return the command that runs the check in the guest; status 0 means healthy."""
    if check.command:
        return confined(check.command)
    return (AGENT_PROGRAM, "connect", str(check.port), *((check.path,) if check.path else ()))
