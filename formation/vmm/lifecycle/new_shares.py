"""Gives a running app VM the shares that its spec has gained, or restarts it.

The guest's mounts are the record of what it has, so this can be repeated after a node restart. They are untrusted, but only
choose among the shares of the spec. A container waits until its shares are mounted.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import structlog
import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.spec import VmRecord
from formation.pack.guest import access_of
from formation.vmm.devices.folders.layout import lay_out_additions
from formation.vmm.devices.hotplug import run_in_guest
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.observer import is_outdated
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.transition import Failed

log = structlog.get_logger(__name__)

_PENDING = "new host directories will be mounted"


async def add_new_shares(context: LifecycleContext, record: VmRecord, vm: BootedVm) -> str:
    """Mount the shares that an app VM lacks. Return why that has to wait; empty if it does not."""
    spec, devices = record.spec, context.host_devices
    if not (spec.is_app_vm and spec.shares) or devices is None or is_outdated(vm, spec):
        return ""
    context.apps.follow(record.vm_id)
    if (guest := context.apps.guests.get(record.vm_id)) is None:
        return ""
    try:
        await guest.read_mounts()
        present = {share.name for share in spec.shares if share.path in guest.mounted}
        if len(present) == len(spec.shares):
            return ""
        if not present:
            # The first one comes with a boot.
            return f"{_PENDING} (the guest did not list its mounts)"
        # Without all of its folders, the app VM would not come back from a restart.
        shares = await devices.resolve_shares(record.owner, spec)
    except FormationError as exc:
        return f"{_PENDING} ({exc.message})"
    try:
        await mount_additions(vm, shares, present=present)
    except FormationError as exc:
        log.warning("vm.shares_not_added", vm_id=record.vm_id, error=exc.message)
        context.post(vm, Failed(End(Cause.INTERRUPTED, f"it restarts for a new host directory: {exc.message}")))
    else:
        log.info("vm.shares_added", vm_id=record.vm_id, count=len(shares) - len(present))
    return ""


async def mount_additions(vm: BootedVm, shares: Sequence[Share], *, present: Collection[str]) -> None:
    """Serve and mount those of an app VM's shares that are not `present`. Raises `FormationError`."""
    added = await trio.to_thread.run_sync(lay_out_additions, shares, present)
    if added is None:
        raise ConflictError("it overlaps one that is in use")
    for share in added.served:
        await vm.add_share(share)
    origins = {name: (outer, path) for name, outer, path in added.parts}
    arguments: list[str] = []
    for each in shares:
        if each.name not in present:
            arguments += (each.name, access_of(each.is_read_only), *origins.get(each.name, (each.name, ".")))
    await run_in_guest(vm, "share", *arguments)
