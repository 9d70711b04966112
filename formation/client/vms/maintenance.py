"""Boots a VM without its service, so that commands can reach its files.

A VM in maintenance has all its mounts and its network. Its phase stays `booting`, so it gets no traffic and meets nobody's
dependency. Any start, stop, restart or update ends the maintenance, and its node stops a guest that nobody uses.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import msgspec

from formation.api.vms import GET_VM, LIST_VMS, ShownVm
from formation.client.intents import network_id_of, sign_and_submit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.polling import SHORT_INTERVAL_S
from formation.client.vms.updates import Vm, spec_of
from formation.client.vms.waiting import OnTick, await_vm
from formation.core.errors import ConflictError, FormationError
from formation.core.event import VmDesired
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase, VmRecord, VmStatus

# A first boot may have to fetch its image, for which its node allows ten minutes.
OPEN_TIMEOUT_S = 900.0
# A guest without a service stops within seconds, unless it has much to write to a slow disk.
CLOSE_TIMEOUT_S = 120.0
_RESTING = (VmPhase.STOPPED, VmPhase.FAILED)
# With these reasons, a VM that is still `booting` has a guest that runs commands.
_GUEST_REASONS = (Reason.STARTING, Reason.UNHEALTHY, Reason.MAINTENANCE)


def open_event(vm: Vm) -> VmDesired:
    """Return the event that boots a VM in maintenance. A service that is running stops first."""
    spec = spec_of(vm)
    generation = spec.generation + 1
    return VmDesired(
        desired=Desired.RUNNING, generation=generation, boot_generation=spec.boot_generation, maintenance_generation=generation
    )


def close_event(vm: Vm, desired: Desired = Desired.STOPPED) -> VmDesired:
    """Return the event that ends the maintenance: an ordinary stop, or with `RUNNING` a boot with the service."""
    spec = spec_of(vm)
    return VmDesired(desired=desired, generation=spec.generation + 1, boot_generation=spec.boot_generation)


def is_open(vm: Vm) -> bool:
    """Whether a VM has booted in maintenance, and runs commands."""
    spec, status = spec_of(vm), _status_of(vm)
    return spec.is_in_maintenance and status.generation == spec.generation and parse_reason(status.reason) is Reason.MAINTENANCE


def open_failure(vm: Vm) -> str:
    """Return why a VM that was asked to boot in maintenance is not going to; empty if it has, or still may."""
    spec, status = spec_of(vm), _status_of(vm)
    if not spec.is_in_maintenance:
        return "another request has started, stopped or changed it"
    return (status.reason or f"it is {status.phase}") if _is_resting(vm) else ""


def runs_commands(vm: Vm) -> bool:
    """Whether a VM has a guest that runs commands, with or without its service. A sleeping one wakes for them."""
    spec, status = spec_of(vm), _status_of(vm)
    if spec.desired is not Desired.RUNNING or status.generation != spec.generation:
        return False
    kind = parse_reason(status.reason)
    is_up = status.phase is VmPhase.BOOTING and (kind in _GUEST_REASONS or kind.is_guest_report)
    return is_up or status.phase is VmPhase.RUNNING


@contextmanager
def opened(
    api: Client,
    signer: Signer,
    vm_id: str,
    *,
    timeout_s: float = OPEN_TIMEOUT_S,
    on_tick: OnTick | None = None,
    is_in_use: Callable[[], bool] | None = None,
) -> Iterator[ShownVm]:
    """Yield a VM's API record once it runs commands.

    A guest that runs, or is about to, is used as it is. Otherwise the VM boots in maintenance, and stops again afterwards, also
    after an error. A schedule, or the retries of a failing boot, then continue. A stopped file server runs for as long.

    Args:
      on_tick: called with the VM's API record while waiting for the boot.
      is_in_use: asked at the end. If so, the guest is left for its node to stop.

    Raises:
      ConflictError: the VM is paused, or a member runs a version before 0.3.0.
      FormationError: the VM cannot boot.
      QuorumError: the timeout expired.
    """
    deadline_s = time.monotonic() + timeout_s
    wait = partial(await_vm, api, vm_id, on_tick=on_tick, interval_s=SHORT_INTERVAL_S)
    vm = wait(lambda each: not _is_about_to_run(each), what="has not booted", timeout_s=timeout_s)
    spec = spec_of(vm)
    if spec.desired is Desired.PAUSED and not _is_resting(vm):
        raise ConflictError(f"cannot open {own_name(spec.name)}: it is paused", hint=f"formation vm resume {spec.name}")
    if runs_commands(vm):
        yield vm
        return
    is_scheduled = spec.job is not None and bool(spec.job.schedule)
    goes_on = spec.desired is Desired.RUNNING and not spec.is_in_maintenance and (is_scheduled or not _is_resting(vm))
    event, submit = open_event(vm), partial(sign_and_submit, api, signer, network_id_of(api))
    servers = _stopped_servers(api, vm)
    try:
        for server in servers:
            submit(close_event(server, Desired.RUNNING), server["vm_id"])
        submit(event, vm_id)
        vm = wait(
            lambda each: _has_outcome(each, event), what="has not booted", timeout_s=max(0, deadline_s - time.monotonic())
        )
        if not is_open(vm):
            raise FormationError(
                f"cannot open {own_name(spec.name)}: {open_failure(vm)}", hint=f"formation vm logs {spec.name}"
            )
        yield vm
    finally:
        vm = api.fetch(GET_VM, vm_id)
        is_ours = spec_of(vm).is_in_maintenance and spec_of(vm).generation == event.generation
        if is_ours and not (is_in_use is not None and is_open(vm) and is_in_use()):
            submit(close_event(vm, Desired.RUNNING if goes_on else Desired.STOPPED), vm_id)
            if not goes_on and vm["placement"]:
                wait(lambda each: _has_stopped(each, event), what="has not stopped", timeout_s=CLOSE_TIMEOUT_S, on_tick=None)
        for server in servers:
            if (unused := _if_unused(api, server)) is not None:
                submit(close_event(unused), server["vm_id"])


def _servers_of(vm: Vm) -> set[str]:
    options = spec_of(vm).guest
    return {mount.server for mount in (options.shared if options is not None else ())}


def _own_vms(api: Client, vm: ShownVm) -> list[ShownVm]:
    return [each for each in api.fetch(LIST_VMS) if each["owner"] == vm["owner"]]


def _stopped_servers(api: Client, vm: ShownVm) -> list[ShownVm]:
    """Return the file servers that must start before a VM can mount its shared volumes."""
    names = _servers_of(vm)
    servers = [each for each in _own_vms(api, vm) if each["spec"]["name"] in names] if names else []
    return [each for each in servers if spec_of(each).desired is Desired.STOPPED or _is_resting(each)]


def _if_unused(api: Client, server: ShownVm) -> ShownVm | None:
    """Return the record of a server that was started once since `server` was read, unless a VM needs it."""
    vms, before = _own_vms(api, server), spec_of(server)
    if any(before.name in _servers_of(each) and spec_of(each).desired is not Desired.STOPPED for each in vms):
        return None
    return next(
        (each for each in vms if each["vm_id"] == server["vm_id"] and spec_of(each).generation == before.generation + 1), None
    )


def _status_of(vm: Vm) -> VmStatus:
    return vm.status if isinstance(vm, VmRecord) else msgspec.convert(vm["status"], VmStatus)


def _is_resting(vm: Vm) -> bool:
    status = _status_of(vm)
    return status.generation == spec_of(vm).generation and status.phase in _RESTING


def _is_about_to_run(vm: ShownVm) -> bool:
    """Whether a boot is under way that nothing holds up."""
    is_held_up = parse_reason(_status_of(vm).reason) in (Reason.RESTARTING, Reason.WAITING)
    is_wanted = spec_of(vm).desired is Desired.RUNNING and vm["phase"] != VmPhase.STANDBY
    return is_wanted and not (is_held_up or _is_resting(vm) or runs_commands(vm))


def _has_outcome(vm: ShownVm, event: VmDesired) -> bool:
    return spec_of(vm).generation >= event.generation and (is_open(vm) or bool(open_failure(vm)))


def _has_stopped(vm: ShownVm, event: VmDesired) -> bool:
    spec = spec_of(vm)
    return spec.generation > event.generation and (_is_resting(vm) or spec.desired is not Desired.STOPPED)
