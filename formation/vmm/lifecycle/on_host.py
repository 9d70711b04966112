"""Decides whether an app VM runs on the host's kernel. Its spec only asks for that; if this node declines, it runs in a VM."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import msgspec
import trio

from formation.core.linux.architecture import NATIVE
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.access import HOST_KERNEL
from formation.core.model.workload.reasons import IN_VM, NOT_ALLOWED_ON_HOST
from formation.core.spec import VmRecord
from formation.core.spec.architectures import running_architecture
from formation.pack.guest import vm_config_cpio
from formation.pack.manifest import BUSYBOX, ImageManifest
from formation.vmm.devices.boot_request import guest_config
from formation.vmm.hypervisor.interface import BootedVm, BootRequest, HostBoot, is_on_host
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.status import Notice
from formation.vmm.machine.transition import Failed

# A transfer to another account also ends the permission.
POLL_S = 5.0


async def why_in_vm(context: LifecycleContext, record: VmRecord) -> str:
    """Return why an app VM that asks for the host does not get it; empty if it does."""
    access = context.net.access
    if why := await context.hypervisor.why_not_on_host():
        return f"its node cannot run it on the host: {why}"
    if HOST_KERNEL not in access.on_host(record):
        return f"{NOT_ALLOWED_ON_HOST}; run there: sudo {access.command(record, HOST_KERNEL)}"
    if running_architecture(record.spec) != NATIVE.name:
        return f"its images are not for {NATIVE.name}"
    backups, own = context.state.view.backup_set(record.vm_id), {"", context.node_id, *access.owner_nodes(record.owner)}
    if backups is not None and any(point.runner not in own for point in backups.points):
        return "another account's node has run it, so the host's kernel must not mount its disks"
    return ""


def request_on_host(context: LifecycleContext, record: VmRecord, request: BootRequest, image: ImageManifest) -> BootRequest:
    """Turn a VM's request into one for the host. The runtime is root there, so no image or spec configures it."""
    spec = record.spec
    assert spec.on_host is not None
    config = replace(
        guest_config(record.vm_id, spec, request.nic, None),
        env={},
        options=GuestOptions(),
        process=None,
        job=None,
        is_on_host=True,
        trims_cache=False,
        cpu_limit_millis=0,
    )
    boot = HostBoot(
        shares_pids=spec.on_host.shares_pids and not spec.clone_of,
        has_cpu_limit=not spec.effective_sizing.is_cpu_unlimited,
        has_memory_limit=not spec.effective_sizing.is_memory_unlimited,
        connect_mesh=partial(context.net.plug, record.vm_id),
    )
    bare = msgspec.structs.replace(image.config, entrypoint=(), env=(), users=(), expose=(), user="", workdir="/", base=BUSYBOX)
    archive = vm_config_cpio(config, msgspec.structs.replace(image, config=bare, layers=()))
    return replace(request, on_host=boot, config_cpio=archive, may_sleep=False)


async def follow_permission(context: LifecycleContext, vm: BootedVm, record: VmRecord) -> None:
    """Restart an app VM once its permission for the host has been withdrawn, or given after its boot."""
    access = context.net.access
    was_allowed = is_on_host(vm) or HOST_KERNEL in access.on_host(record)
    while True:
        current = context.state.view.vm(record.vm_id) or record
        is_allowed = HOST_KERNEL in access.on_host(current)
        if is_on_host(vm) and not is_allowed:
            context.post(vm, Failed(End(Cause.INTERRUPTED, "its node no longer allows it on the host")))
        elif is_allowed and not was_allowed and current.spec.on_host:
            if why := await why_in_vm(context, current):
                context.observer.runtime(vm.vm_id).notices[Notice.HOST] = IN_VM + why
                context.workers.schedule(vm.vm_id)
                return
            context.post(vm, Failed(End(Cause.INTERRUPTED, "its node now allows it on the host")))
        with trio.move_on_after(POLL_S):
            await access.changed.wait()
