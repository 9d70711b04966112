"""How long a start may take, and whether a service that is not ready yet makes progress, as in a migration. Pure.

The evidence is what nodes measure anyway: CPU use, and the growth of data. A dependency's work counts too, because a service
is idle while its database migrates. Log output does not count, because a service that waits in vain often logs each attempt.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from formation.core.model.workload.trial import APP_STABLE_S, STABLE_S
from formation.core.spec import VmSpec
from formation.core.units import MIB

# An emulated guest boots in under a minute.
START_TIMEOUT_S = 300.0
# An endless loop looks like progress too.
PROGRESS_S_MAX = 2 * 3600.0
# A service's figure includes its health checks, which take at most a tenth of the time until one has passed.
BUSY_CPU_PERCENT = 20
# More than a log file gains during a start.
GROWTH_BYTES_MIN = 16 * MIB
# The figures of a disk are this late at most.
GROWTH_LASTS_S = 45.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """One measurement of a service. Zero also stands for a figure that is unknown."""

    cpu_percent: int = 0
    data_bytes: int = 0

    @property
    def is_busy(self) -> bool:
        """Whether it computes."""
        return self.cpu_percent >= BUSY_CPU_PERCENT


def start_timeout_s(spec: VmSpec) -> float:
    """Return how long a service may be without progress before it is healthy, if its owner has given no limit."""
    return START_TIMEOUT_S + (spec.health.start_period_s if spec.health else 0)


def stable_s_of(spec: VmSpec, *, has_passed_check: bool) -> float:
    """Return how long a new version must stay up once it is ready. In an app, a passed health check is the evidence."""
    if spec.app is None:
        return STABLE_S
    return 0.0 if has_passed_check else APP_STABLE_S


def works_for(other: VmSpec, spec: VmSpec) -> bool:
    """Whether a VM's work may be that of a service of the same account. That of its app VM includes unrelated services."""
    name = other.scaling.service if other.scaling else other.name
    return other.name == spec.name or (not other.is_app_vm and any(each.name == name for each in spec.depends_on))


class ProgressMeter:
    """Follows one start."""

    __slots__ = ("_growth_left_s", "_marks_bytes", "progress_s")

    def __init__(self) -> None:
        self.progress_s = 0.0
        """The time with progress so far."""
        self._growth_left_s = 0.0
        self._marks_bytes: dict[str, int] = {}

    def advance(self, loads: Mapping[str, Load], elapsed_s: float) -> bool:
        """Note the loads of the VMs that work for the service, by id. Return whether the elapsed time counts as progress."""
        self._growth_left_s -= elapsed_s
        for vm_id, load in loads.items():
            if load.data_bytes and load.data_bytes >= self._marks_bytes.setdefault(vm_id, load.data_bytes) + GROWTH_BYTES_MIN:
                self._marks_bytes[vm_id], self._growth_left_s = load.data_bytes, GROWTH_LASTS_S
        is_working = self._growth_left_s > 0 or any(load.is_busy for load in loads.values())
        if not is_working or self.progress_s >= PROGRESS_S_MAX:
            return False
        self.progress_s += elapsed_s
        return True
