"""The states of a guest. Each owns its data, so health and exit status vanish with their process."""

from __future__ import annotations

from dataclasses import dataclass

from formation.vmm.guest.health import Health
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.machine.restart import Cause


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """What is known about a guest's service in one boot. Without a health check, it is healthy."""

    health: Health = Health.HEALTHY
    has_passed: bool = False
    """Whether its check is known to have passed in this boot. Until then, no check may stop it."""
    is_suspect: bool = False
    """Its last check has failed. It stays awake for the verdict, because each wake starts the count anew."""
    check_error: str = ""
    problem: str = ""
    """The guest's report, as far as it may be published yet."""


@dataclass(frozen=True, slots=True)
class End:
    """Why a guest has ended, or must end."""

    cause: Cause
    reason: str = ""
    exit_status: int | None = None
    generation: int | None = None
    """That of the spec, for a guest that ended while the node was down."""


@dataclass(frozen=True)
class Unadopted:
    """A process from before the node restarted may exist."""


@dataclass(frozen=True)
class Absent:
    """There is no guest."""


@dataclass(frozen=True)
class Present:
    """The base of the states with a process or a saved guest."""

    vm: BootedVm
    service: Service


class Booting(Present):
    """The process runs, and the guest has not reported that it is ready."""


@dataclass(frozen=True)
class Running(Present):
    """The guest is ready. Its service is starting, healthy or unhealthy."""

    must_sleep: bool = False


class Paused(Present):
    """The owner or a migration has paused the guest."""


@dataclass(frozen=True)
class Saving(Present):
    """The guest's memory is being written to disk."""

    must_wake: bool = False


@dataclass(frozen=True)
class Asleep(Present):
    """The guest is on disk, and has no process."""

    must_wake: bool = False


class Waking(Present):
    """A new process is loading the guest."""


@dataclass(frozen=True)
class Failing(Present):
    """The guest is of no more use, and waits for the worker to stop it."""

    end: End


@dataclass(frozen=True)
class Stopping(Present):
    """The guest has been asked to shut down, or killed."""

    end: End


@dataclass(frozen=True)
class Ended:
    """The process is gone, and the restart policy has not been applied yet."""

    end: End
    last: BootedVm | None = None
    """None: it ended while the node was down."""


Guest = Unadopted | Absent | Booting | Running | Paused | Saving | Asleep | Waking | Failing | Stopping | Ended
