"""The events of a guest, and the only function that changes its state.

Watchers post what they see, and the VM's worker posts what it does. An event that does not apply to a state changes nothing.
"""

from __future__ import annotations

from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple

from formation.vmm.guest.health import Health
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import (
    Absent,
    Asleep,
    Booting,
    End,
    Ended,
    Failing,
    Guest,
    Paused,
    Present,
    Running,
    Saving,
    Service,
    Stopping,
    Unadopted,
    Waking,
)


class Signal(Enum):
    """The events that carry no data."""

    NODE_STARTED = auto()
    READY = auto()
    PAUSED = auto()
    RESUMED = auto()
    CHECK_FAILED = auto()
    """A healthy service has failed a check, and has retries left."""
    IDLE = auto()
    TRAFFIC_ARRIVED = auto()
    SAVE_BEGAN = auto()
    WAKE_BEGAN = auto()
    ABANDONED = auto()
    """A sleep or a wake has failed, or is no longer wanted."""
    STOP_BEGAN = auto()
    CLEARED = auto()
    """Nothing is left to do for the last guest."""


class Started(NamedTuple):
    """The VM has a process: by a boot, an adoption, a migration or a wake."""

    vm: BootedVm
    service: Service


class Saved(NamedTuple):
    """The guest is on disk."""

    vm: BootedVm
    service: Service


class HealthChanged(NamedTuple):
    """The health check has a new verdict."""

    health: Health
    error: str = ""
    has_passed: bool = False
    """False for a service that counts as healthy only because it cannot be checked."""
    may_restart: bool = False


class ProblemChanged(NamedTuple):
    """The guest has reported a problem, or withdrawn it."""

    problem: str


class Failed(NamedTuple):
    """The guest cannot boot, or its service has ended for good."""

    end: End


class Exited(NamedTuple):
    """The process is gone."""

    end: End


GuestEvent = Signal | Started | Saved | HealthChanged | ProblemChanged | Failed | Exited


def apply(guest: Guest, event: GuestEvent) -> Guest:
    """Return the state after an event."""
    if isinstance(guest, Present):
        return _apply_to_present(guest, event) or guest
    match guest, event:
        case Absent(), Signal.NODE_STARTED:
            return Unadopted()
        case Unadopted(), Saved(vm, service):
            return Asleep(vm, service)
        case Unadopted(), Exited(end):
            return Ended(end)
        case Unadopted() | Absent(), Started(vm, service):
            return Booting(vm, service) if vm.boot_ms is None else Running(vm, service)
        case _, Signal.CLEARED:
            return Absent()
    return guest


def _apply_to_present(guest: Present, event: GuestEvent) -> Guest | None:
    vm, service = guest.vm, guest.service
    match guest, event:
        case (Booting(), Signal.READY) | (Paused(), Signal.RESUMED):
            return Running(vm, service)
        case Booting() | Running() | Paused() | Waking(), Started() as started:
            # A wake, or the end of a migration that a node restart has interrupted.
            return Running(started.vm, started.service)
        case Running(), Signal.PAUSED:
            return Paused(vm, service)
        case Booting() | Running() as awake, ProblemChanged(problem):
            return replace(awake, service=replace(service, problem=problem))
        case Running() as running, HealthChanged() as change:
            return _change_health(running, change)
        case Booting() | Running() | Paused(), Failed(end):
            return Failing(vm, service, end)
        case Failing(end=end), Signal.STOP_BEGAN:
            return Stopping(vm, service, end)
        case Booting() | Running() | Paused() | Asleep(), Signal.STOP_BEGAN:
            return Stopping(vm, service, End(Cause.REQUESTED))
        case Failing(end=end) | Stopping(end=end), Exited():
            return Ended(end, vm)
        case Booting() | Running() | Paused(), Exited(end):
            return Ended(end, vm)
    return _apply_to_sleep(guest, event)


def _apply_to_sleep(guest: Present, event: GuestEvent) -> Guest | None:
    vm, service = guest.vm, guest.service
    match guest, event:
        case Running(), Signal.CHECK_FAILED:
            return Running(vm, replace(service, is_suspect=True))
        case Running(), Signal.IDLE if service.health is Health.HEALTHY and not service.is_suspect:
            return Running(vm, service, must_sleep=True)
        case Running(), Signal.SAVE_BEGAN:
            return Saving(vm, service)
        case Running() | Saving(), Signal.ABANDONED:
            return Running(vm, service)
        case Saving(must_wake=must_wake), Saved() as saved:
            return Asleep(saved.vm, saved.service, must_wake)
        case Saving() | Asleep() as resting, Signal.TRAFFIC_ARRIVED:
            return replace(resting, must_wake=True)
        case Asleep(), Signal.WAKE_BEGAN:
            return Waking(vm, service)
        case Asleep() | Waking(), Signal.ABANDONED:
            # A wake that has failed is tried again.
            return Asleep(vm, service, must_wake=isinstance(guest, Waking))
        case Asleep() | Waking(), Signal.CLEARED:
            return Absent()
    return None


def _change_health(guest: Running, change: HealthChanged) -> Guest:
    has_passed = guest.service.has_passed or change.has_passed
    service = replace(guest.service, health=change.health, has_passed=has_passed, is_suspect=False, check_error=change.error)
    if change.health is Health.UNHEALTHY and has_passed and change.may_restart:
        return Failing(guest.vm, service, End(Cause.UNHEALTHY, change.error))
    return Running(guest.vm, service, guest.must_sleep and change.health is Health.HEALTHY)
