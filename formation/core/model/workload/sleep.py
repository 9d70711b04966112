"""Sleep: an idle VM is saved to disk, and resumes at the next connection.

To the cluster a sleeping VM is running: it keeps its phase, lease, ports, names and routes. Only a flag in its status differs.
"""

from __future__ import annotations

from typing import Protocol

from formation.core.errors import UsageError

# A VM that is idle for longer is better stopped.
SLEEP_AFTER_S_MAX = 7 * 86_400
SLOW_HINT = "its node continues; run the command again to wait for it"
"""Marks the error of a request that has outlasted a node's response time. Clients repeat such a request."""
SLEEPING = "sleeping"
"""Shown to users in place of the phase."""


class _Status(Protocol):
    @property
    def phase(self) -> str: ...
    @property
    def is_asleep(self) -> bool: ...


class _Record(Protocol):
    """A `VmRecord`, whose module is in a higher layer."""

    @property
    def status(self) -> _Status: ...


def is_sleeping(record: _Record) -> bool:
    """Whether the VM's node last reported it as asleep."""
    return record.status.is_asleep and record.status.phase == "running"


def check_sleep_after(sleep_after_s: int) -> int:
    """Return the idle time, or raise UsageError if it is out of range."""
    if type(sleep_after_s) is not int or not 0 <= sleep_after_s <= SLEEP_AFTER_S_MAX:
        raise UsageError(f"sleep_after: {sleep_after_s!r} seconds is out of range", hint="give 1s to 7d, or off")
    return sleep_after_s
