"""The one decision whether a VM boots again after its guest has ended, or could not be started."""

from __future__ import annotations

from enum import Enum, auto

from formation.core.spec import Restart

# 1, 2, 4, … 32, 60 s, with Docker's cap: a crash loop does not overload the node, and a VM is back soon after a repair.
RESTART_PAUSE_S_MIN = 1.0
RESTART_PAUSE_S_MAX = 60.0
_DOUBLING_COUNT_MAX = 6
# Running this long resets the restart count.
RESTART_FORGIVEN_AFTER_S = 600.0


class Cause(Enum):
    """Why a VM has no guest."""

    REQUESTED = auto()
    """The node stopped it, for the VM's goal."""
    CRASHED = auto()
    POWERED_OFF = auto()
    UNHEALTHY = auto()
    BOOT_FAILED = auto()
    """The guest did not become ready, or a step before its boot kept failing."""
    SERVICE_EXITED = auto()
    """The guest has applied the owner's policy for the service, which the VM's policy must not undo."""
    INVALID_REQUEST = auto()
    """The owner has named disks that the VM cannot have, so only another request can help."""
    INTERRUPTED = auto()
    """A container has ended with its app VM, or for a change of that. It starts again whatever its policy."""
    DISPLACED = auto()
    """It is part of a clone, and other VMs need its resources."""
    UNUSED = auto()
    """The guest was in maintenance, and nobody ran a command in it."""


def decide_restart(policy: Restart, cause: Cause, *, has_worked: bool, attempts: int) -> float | None:
    """Return the seconds until the next boot; None if the VM stays down until its owner starts it.

    Args:
      has_worked: this is not a plain VM's first start, whose owner waits for the result.
      attempts: the restarts since the last long run. No number of them ends the retries.
    """
    if policy is Restart.NEVER or not has_worked or cause in (Cause.SERVICE_EXITED, Cause.INVALID_REQUEST, Cause.DISPLACED):
        return None
    if cause is Cause.POWERED_OFF and policy is not Restart.ALWAYS:
        return None
    return restart_pause_s(attempts)


def restart_pause_s(attempts: int) -> float:
    """Return the pause before a boot that follows this many restarts."""
    return min(RESTART_PAUSE_S_MIN * 2.0 ** min(attempts, _DOUBLING_COUNT_MAX), RESTART_PAUSE_S_MAX)
