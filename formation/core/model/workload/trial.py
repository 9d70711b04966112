"""Trials: after an update, a VM's node either confirms the new definition or returns to the previous one."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.health import HealthCheck

# A service that crashes or turns unhealthy this soon after it became ready has failed. Swarm waits 5 s, and Nomad 10 s.
STABLE_S = 10.0
# For an app's service without a health check. With the swap to its stand-in, an update then waits less than 10 s.
APP_STABLE_S = 7.0
# Enough for the first boot of a cloud image under emulation, and less than the 5 minutes for which commands wait.
TRIAL_TIMEOUT_S_DEFAULT = 240
TRIAL_TIMEOUT_S_MAX = 86_400
# Stands for "no limit was given", in a form that older releases can store: the node then applies `core.spec.progress`.
TRIAL_TIMEOUT_S_OPEN = TRIAL_TIMEOUT_S_MAX - 1
REASON_LENGTH_MAX = 512

TrialTimeout = Annotated[int, msgspec.Meta(ge=0, le=TRIAL_TIMEOUT_S_MAX)]
"""Seconds in which a new definition must become ready and healthy; 0: there is no trial."""


class Trial(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A definition that has not proved to work yet."""

    revision: int
    """The spec revision that brought the definition."""
    timeout_s: TrialTimeout
    previous_boot_revision: int
    previous_root_revision: int
    """A revert writes this value and `previous_boot_revision` back to the spec."""


class Revert(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A definition that failed its trial."""

    revision: int
    reason: str
    node_id: str
    """The node that ran the trial, and has its console log."""
    booted_ms: int
    """When the definition was booted, by that node's clock; 0: it never was."""
    reverted_ms: int


def default_trial_timeout_s(health: HealthCheck | None) -> int:
    """Return a limit that leaves a service the whole start period of its health check."""
    return TRIAL_TIMEOUT_S_DEFAULT + (0 if health is None else health.start_period_s)
