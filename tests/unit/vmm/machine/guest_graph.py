"""Every transition of the guest's state machine, found by applying every event to every reachable state."""

from functools import cache
from typing import NamedTuple

from formation.vmm.guest.health import Health
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import Absent, End, Service
from formation.vmm.machine.transition import Exited, Failed, HealthChanged, ProblemChanged, Saved, Signal, Started, apply


class Process(NamedTuple):
    boot_ms: int | None
    stall_reason: str = ""
    recipe: str = ""


EVENTS = (
    *Signal,
    Started(Process(None), Service(health=Health.STARTING)),
    Started(Process(1), Service()),
    Saved(Process(1), Service()),
    HealthChanged(Health.STARTING, "error"),
    *(HealthChanged(Health.HEALTHY, has_passed=flag) for flag in (False, True)),
    *(HealthChanged(Health.UNHEALTHY, "error", may_restart=flag) for flag in (False, True)),
    ProblemChanged("problem"),
    Failed(End(Cause.BOOT_FAILED)),
    Exited(End(Cause.CRASHED)),
)


@cache
def transitions():
    """Return (state, event, next state) for each event that changes a state."""
    found, seen, waiting = [], {Absent()}, [Absent()]
    for before in waiting:
        for event in EVENTS:
            if (after := apply(before, event)) != before:
                found.append((before, event, after))
            if after not in seen:
                seen.add(after)
                waiting.append(after)
    return found
