"""Derives the status of a VM that has a guest, and reads a guest's state back from its status after a node restart."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from formation.core.model.workload.reasons import IN_MAINTENANCE, STALLED, Reason, parse_reason
from formation.core.spec import VmPhase, VmSpec, VmStatus
from formation.vmm.guest.health import Health
from formation.vmm.hypervisor.interface import lacks_service
from formation.vmm.machine.states import Booting, Present, Service


class Notice(Enum):
    """The subjects of the notices in a running VM's reason. A notice lasts until the next generation, or the guest's end."""

    DEPENDENCIES = auto()
    FOLDER = auto()
    HOST = auto()
    KERNEL = auto()
    MEMORY = auto()
    MIGRATION = auto()
    PRESSURE = auto()
    SLEEP = auto()


_SHOWN_WHILE_BOOTING = (Notice.FOLDER, Notice.MIGRATION, Notice.PRESSURE)


class Status(NamedTuple):
    """What a VM's owner is told."""

    phase: VmPhase
    reason: str


def derive_status(guest: Present, notices: Mapping[Notice, str]) -> Status:
    """Return the status. The most serious part of its reason comes first, because `parse_reason` reads only that."""
    service, stall = guest.service, guest.vm.stall_reason
    if lacks_service(guest.vm):
        return Status(VmPhase.BOOTING, STALLED + stall if stall else "" if isinstance(guest, Booting) else IN_MAINTENANCE)
    # A crash explains a failing check, and a closed port does not.
    is_crashing = parse_reason(service.problem).is_failing
    troubles = (service.problem, service.check_error) if is_crashing else (service.check_error, service.problem)
    parts = [stall and STALLED + stall, *troubles]
    is_up = not isinstance(guest, Booting) and (service.health is Health.HEALTHY or service.has_passed)
    parts += [notices.get(subject, "") for subject in Notice if is_up or subject in _SHOWN_WHILE_BOOTING]
    return Status(VmPhase.RUNNING if is_up else VmPhase.BOOTING, "; ".join(filter(None, parts)))


def is_retrying(status: VmStatus) -> bool:
    """Whether a VM's start has failed so far, and its node or its guest keeps trying."""
    reason = parse_reason(status.reason)
    return reason is Reason.RESTARTING or (reason.is_failing and status.phase is VmPhase.BOOTING)


def new_service(spec: VmSpec) -> Service:
    """Return the state of a service that has just been booted. A job's check is not run."""
    is_checked = spec.health is not None and spec.job is None and not spec.is_in_maintenance
    return Service(health=Health.STARTING) if is_checked else Service()


def adopted_service(spec: VmSpec, reason: str, *, was_up: bool, has_passed: bool) -> Service:
    """Return the state of a service as it was last reported, so that a node restart alone changes no status."""
    kind = parse_reason(reason)
    if kind is Reason.UNHEALTHY:
        return Service(health=Health.UNHEALTHY, has_passed=has_passed, check_error=reason)
    return Service(
        health=Health.HEALTHY if was_up else new_service(spec).health,
        has_passed=has_passed,
        check_error=reason if kind is Reason.STARTING else "",
        problem=reason if kind.is_guest_report else "",
    )
