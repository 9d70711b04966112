"""What an owner has decided about an app's unattended updates, and the times at which they may begin. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Literal

import msgspec

from formation.core.errors import UsageError
from formation.core.health import COMMAND_LENGTH_MAX
from formation.core.model.workload.schedule import find_zone
from formation.core.units import format_count, format_duration

ALWAYS = "always"
WINDOW_DEFAULT = "03:00-05:00"
# The period of Docker Hub's pull limit. A check is one HEAD request for each tag, which that limit does not count.
EVERY_S_DEFAULT = 6 * 3600
EVERY_S_MIN, EVERY_S_MAX = 60, 24 * 3600
WAIT_DAYS_MAX = 90
START_TIMEOUT_S_MAX = 24 * 3600
# The download and the rehearsal must fit into it.
_WINDOW_LENGTH_MIN = timedelta(minutes=30)
_DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_DAY, _TIME = f"(?:{'|'.join(_DAYS)})", "([01]?[0-9]|2[0-3]|24(?=:00)):([0-5][0-9])"
_WINDOW = re.compile(rf"(?:({_DAY}(?:,{_DAY}){{0,6}}) )?{_TIME}-{_TIME}")


class UpdatePolicy(msgspec.Struct, frozen=True, kw_only=True):
    """When and how an app takes the new images of its tags. Every member of the cluster can read it."""

    mode: Literal["notify", "apply"] = "apply"
    window: str = WINDOW_DEFAULT
    """Such as `sat,sun 23:00-02:00`, where the days are those on which it opens; or `always`."""
    time_zone: str = ""
    """The zone of the window. Empty: that of the machine on which updates are turned on."""
    every_s: int = EVERY_S_DEFAULT
    """The time between two requests to a registry about a tag."""
    wait_days: int = 0
    """How long a tag must have meant the same new image."""
    check_service: str = ""
    check: tuple[str, ...] = ()
    """A command that must succeed in `check_service`."""
    excluded: tuple[str, ...] = ()
    """The services that keep their images."""
    allows_unrehearsed: bool = False
    """An update that cannot be rehearsed is applied anyway."""
    updates_kernel: bool = False
    start_timeout_s: int = 0
    """How long a new version may take to start, with its migration. 0: as long as it makes progress."""

    def __str__(self) -> str:
        when = "at any time" if self.window == ALWAYS else f"within {self.window} ({self.time_zone})"
        conditions = (
            f"after {format_count(self.wait_days, 'day')}" if self.wait_days else "",
            f"with a check in {self.check_service}" if self.check else "",
            f"if they start within {format_duration(self.start_timeout_s)}" if self.start_timeout_s else "",
            "even if they cannot be rehearsed" if self.allows_unrehearsed else "",
            "including the kernel" if self.updates_kernel else "",
        )
        parts = (
            *((f"apply {when}", *conditions) if self.mode == "apply" else ("notify only",)),
            f"except for {' and '.join(self.excluded)}" if self.excluded else "",
            f"looking for them every {format_duration(self.every_s)}" if self.every_s != EVERY_S_DEFAULT else "",
        )
        return ", ".join(filter(None, parts))

    def is_open(self, now_ms: int) -> bool:
        """Whether a time is within the window."""
        return self.window == ALWAYS or any(start_ms <= now_ms < end_ms for start_ms, end_ms in self._periods(now_ms))

    def next_opening_ms(self, now_ms: int) -> int | None:
        """Return when the window next opens; None if it never closes."""
        if self.window == ALWAYS:
            return None
        return next(start_ms for start_ms, _ in self._periods(now_ms) if start_ms > now_ms)

    def _periods(self, now_ms: int) -> Iterator[tuple[int, int]]:
        """Yield the windows from yesterday to next week. One keeps its length when the clocks change, so none is skipped."""
        days, start, length = _parse_window(self.window)
        now = datetime.fromtimestamp(now_ms // 1000, find_zone(self.time_zone or "UTC"))
        midnight = now.replace(hour=0, minute=0, second=0)
        for day in (midnight + timedelta(days=count) for count in range(-1, len(_DAYS) + 1)):
            if _DAYS[day.weekday()] in days:
                start_ms = int((day + start).timestamp()) * 1000
                yield start_ms, start_ms + int(length.total_seconds()) * 1000


def check_policy(policy: UpdatePolicy) -> UpdatePolicy:
    """Return a policy, or raise UsageError."""
    if policy.mode not in ("notify", "apply"):
        raise UsageError(f"{policy.mode!r} is not a mode of updates", hint="choose notify or apply")
    check_window(policy.window)
    find_zone(policy.time_zone or "UTC")
    if not EVERY_S_MIN <= policy.every_s <= EVERY_S_MAX:
        raise UsageError(f"cannot look for updates every {policy.every_s} s", hint="choose a time from 1m to 24h")
    if not 0 <= policy.wait_days <= WAIT_DAYS_MAX:
        raise UsageError(f"updates cannot wait for {policy.wait_days} days", hint=f"choose 0 to {WAIT_DAYS_MAX}")
    if not 0 <= policy.start_timeout_s <= START_TIMEOUT_S_MAX:
        raise UsageError(f"a start cannot be limited to {policy.start_timeout_s} s", hint="choose up to 24h, or 0 for no limit")
    if bool(policy.check) != bool(policy.check_service):
        raise UsageError("a check needs both a service and a command", hint="give both, or neither")
    if sum(map(len, policy.check)) > COMMAND_LENGTH_MAX:
        raise UsageError(f"the check is longer than {COMMAND_LENGTH_MAX} characters", hint="mount it as a script")
    return policy


def check_window(text: str) -> str:
    """Return a window, or raise UsageError."""
    if text != ALWAYS:
        _parse_window(text)
    return text


def shell_check(command: str) -> tuple[str, ...]:
    """Return the `check` that runs a command in the service's shell."""
    return ("/bin/sh", "-c", command.strip()) if command.strip() else ()


def _parse_window(text: str) -> tuple[tuple[str, ...], timedelta, timedelta]:
    """Return the days, the start and the length."""
    if (found := _WINDOW.fullmatch(text.lower())) is None:
        raise UsageError(f"{text[:64]!r} is not a time window", hint=f"write {WINDOW_DEFAULT}, 'sat,sun 23:00-02:00' or always")
    start, end = (timedelta(hours=int(found[index]), minutes=int(found[index + 1])) for index in (2, 4))
    length = end - start if end >= start else end - start + timedelta(days=1)
    if length < _WINDOW_LENGTH_MIN:
        raise UsageError(f"the window {text} is shorter than 30 minutes", hint="leave time for a download and a rehearsal")
    return tuple(found[1].split(",")) if found[1] else _DAYS, start, length
