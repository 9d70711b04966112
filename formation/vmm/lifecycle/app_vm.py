"""What an app VM's own steps and watchers do about its containers. For any other VM, these functions do nothing."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.spec import Desired, VmRecord
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.mirrors import uses_folders
from formation.state.change_feed import Level
from formation.supervision import supervise
from formation.vmm.containers.app_guest import AppGuest
from formation.vmm.containers.handle import Container
from formation.vmm.containers.upkeep import Upkeep
from formation.vmm.hypervisor.host_shutdown import StopOrder
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.observer import is_outdated
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.steps import Step, Trait
from formation.vmm.machine.transition import Failed

POLL_S = 0.05
# A guest that has just been woken or adopted lists its containers within a second. Without the list, it stops them itself.
LIST_WAIT_S_MAX = 10.0
# After this long, a step that waits for the start or the replacement of a container fails, and is retried.
SETTLE_WAIT_S_MAX = 60.0
# A deleted container delays a shutdown by at most this, because its owner can no longer see or kill it.
LEFTOVER_WAIT_S_MAX = 10.0
# Each attempt to attach a volume may check or restore it, and is reported to the cluster.
REFIT_PAUSE_S_MIN = 5.0
REFIT_PAUSE_S_MAX = 300.0


async def watch_containers(context: LifecycleContext, vm: BootedVm) -> None:
    """Keep a ready process connected to its containers, and their network current, until cancelled."""
    apps = context.apps
    apps.follow(vm.vm_id)
    if (upkeep := apps.upkeeps.get(vm.vm_id)) is None:
        return
    if context.hypervisor.file_servers(vm.vm_id):
        # A withdrawal must close those, also if no container that uses them runs.
        context.attachments().nas_client(upkeep.guest)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervise, "container network", apps.networks.follow, vm)
        nursery.start_soon(supervise, "container upkeep", upkeep.run, partial(_is_stray, context, upkeep))
        nursery.start_soon(supervise, "container volumes", _retry_volumes, context, upkeep.guest)
        while True:
            context.post(vm, Failed(End(Cause.CRASHED, await upkeep.guest.serve(vm))))


async def _retry_volumes(context: LifecycleContext, guest: AppGuest) -> None:
    """Apply an app VM's pending changes again while a container may wait for them. Another VM leaves those to its next boot."""
    pause_s = REFIT_PAUSE_S_MIN
    while True:
        await trio.sleep(pause_s)
        if not _is_volume_awaited(context, guest.vm_id):
            pause_s = REFIT_PAUSE_S_MIN
        elif guest.is_reachable:
            guest.runtime.provisions.must_refit = True
            context.workers.schedule(guest.vm_id)
            pause_s = min(2 * pause_s, REFIT_PAUSE_S_MAX)


def _is_volume_awaited(context: LifecycleContext, vm_id: str) -> bool:
    if (record := context.state.view.vm(vm_id)) is None or not record.status.rest:
        return False
    records = context.apps.records(vm_id)
    users = (context.observer.runtimes.get(each.vm_id) for each in records if mounted_volumes(each.spec) or each.spec.shares)
    return any(runtime is not None and runtime.dependency_wait for runtime in users)


@asynccontextmanager
async def holding_containers(context: LifecycleContext, vm_id: str, step: Step) -> AsyncIterator[None]:
    """Keep a VM's containers from starting and stopping during a step that needs that. Raises `FormationError`."""
    guest = context.apps.guests.get(vm_id)
    if guest is None or Trait.HOLDS_CONTAINERS not in step.traits:
        yield
        return
    upkeep = context.apps.upkeeps[vm_id]
    if not await _wait_until(lambda: guest.process.has_ended or _is_settled(context, guest, step), SETTLE_WAIT_S_MAX):
        raise UnavailableError("its containers are still being started or replaced", hint="try again when they run")
    guest.is_held = True
    try:
        if step is Step.MOVE and not guest.is_suspended:
            # The target has only the layers of the current images.
            await upkeep.tidy(partial(_is_stray, context, upkeep))
        elif step is Step.FIT and (record := context.state.view.vm(vm_id)) is not None:
            await _stop_in_order(context, _losing_data(context, record, guest))
        yield
    finally:
        guest.is_held, guest.mounted = False, set()


def _losing_data(context: LifecycleContext, record: VmRecord, guest: AppGuest) -> list[Container]:
    """Return the running containers whose volumes or host folders are about to leave, or to get other content."""
    usable, records = usable_volumes(context, record), context.apps.records(record.vm_id)
    restored = {each.vm_id for each in records if uses_folders(each.spec) and context.mirrors.is_being_restored(record)}
    return [one for one in guest.containers.values() if one.vm_id in restored or not usable.issuperset(one.note.volumes)]


def _is_settled(context: LifecycleContext, guest: AppGuest, step: Step) -> bool:
    if guest.starting or not guest.is_listed:
        return False
    specs = {record.vm_id: record.spec for record in context.apps.records(guest.vm_id)} if step is Step.MOVE else {}
    running = ((guest.containers[vm_id], spec) for vm_id, spec in specs.items() if vm_id in guest.containers)
    return not any(spec.desired is Desired.STOPPED or is_outdated(container, spec) for container, spec in running)


def usable_volumes(context: LifecycleContext, record: VmRecord) -> set[str]:
    """Return the names of those of an app VM's volumes that are neither leaving, nor about to get other content."""
    retention = context.observer.retention
    named = {volume.name: retention.named_volume(record, volume.name) for volume in record.spec.volumes}
    taken = {name for name, volume in named.items() if volume is None or volume.taken_ms}
    return taken.difference(retention.unreleased(record.vm_id), record.spec.returning or ())


async def stop_containers(context: LifecycleContext, vm_id: str) -> None:
    """Stop a VM's containers before its shutdown, so that their last output and their exit statuses are kept."""
    guest = context.apps.guests.get(vm_id)
    if guest is None or guest.is_suspended or guest.process.boot_ms is None:
        return
    if await _wait_until(lambda: guest.process.has_ended or (guest.is_listed and not guest.starting), LIST_WAIT_S_MAX):
        with suppress(UnavailableError):
            await _stop_in_order(context, tuple(guest.containers.values()))
            if (record := context.state.view.vm(vm_id)) is not None and not guest.process.has_ended:
                await context.mirrors.settle(record, guest.process)


async def _stop_in_order(context: LifecycleContext, containers: Collection[Container]) -> None:
    """Stop containers after their dependents. Each starts again as soon as it can, whatever its restart policy."""
    order = StopOrder((each.vm_id for each in containers), context.observer.retention.catalog.dependents())

    async def stop(container: Container) -> None:
        await order.wait_turn(container.vm_id)
        container.is_interrupted = True
        with suppress(FormationError):
            with trio.move_on_after(LEFTOVER_WAIT_S_MAX if _is_leftover(context, container) else math.inf):
                await container.stop(ask_guest=True)
            await container.stop(ask_guest=False)
        order.note_end(container.vm_id)

    async with trio.open_nursery() as nursery:
        for container in containers:
            nursery.start_soon(stop, container)
    if not all(each.has_ended for each in containers):
        raise UnavailableError("one of its containers does not stop", hint="formation vm restart")


def _is_leftover(context: LifecycleContext, container: Container) -> bool:
    """Whether a container without volumes has been deleted from an app VM that stays, as an update's stand-in is."""
    view = context.state.view
    return not container.note.volumes and view.vm_is_deleted(container.vm_id) and view.vm(container.app.vm_id) is not None


def _is_stray(context: LifecycleContext, upkeep: Upkeep, vm_id: str) -> bool:
    """Whether a container in a guest has no record there, and no worker that is stopping it."""
    view, runtime = context.state.view, context.observer.runtimes.get(vm_id)
    if runtime is not None and runtime.vm is not None and runtime.vm is upkeep.guest.containers.get(vm_id):
        return False
    if (record := view.vm(vm_id, Level.OBSERVED)) is not None:
        return record.spec.runs_in_id != upkeep.guest.vm_id
    return view.vm(vm_id) is None and (vm_id in upkeep.deleted or view.vm_is_deleted(vm_id) or context.observer.is_caught_up)


async def _wait_until(is_done: Callable[[], bool], timeout_s: float) -> bool:
    with trio.move_on_after(timeout_s):
        while not is_done():  # noqa: ASYNC110 - several workers contribute to this state
            await trio.sleep(POLL_S)
    return is_done()
