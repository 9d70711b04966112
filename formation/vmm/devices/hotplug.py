"""Applies spec changes to a running VM by hot-plug; the next start applies the rest.

Every operation is idempotent, because it is repeated after a crash. A change that fails does not block the others, and is
described in `HotplugResult.rest`. A VM grows only into its node's free capacity. A volume's file is deleted only after the
owner removed it and the guest released it. The guest agent mounts and grows file systems; without an agent, the next start
does.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.model.sharing import GROWTH_REJECTED
from formation.core.spec import Resources, VmSpec, VolumeSpec
from formation.core.units import MIB, format_size
from formation.pack.guest import AGENT_PROGRAM, LIFT_CPU_LIMIT_PROGRAM, SYNC_PROGRAM, access_of
from formation.vmm.devices.boot_request import as_disk
from formation.vmm.guest.exit_reason import last_line
from formation.vmm.hypervisor.hardware import ROOT_DISK, Size
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor

# A hot-plugged disk appears within 2 s under emulation; `volumes.c` waits 5 s for it.
GUEST_TIMEOUT_S = 15.0

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class HotplugResult:
    """The outcome of applying a spec."""

    has: Resources
    """The VM's resources now, or at its next start if it is stopped."""
    rest: str = ""
    """The changes that wait for the next start, with reasons; empty if none."""


async def drop_removed_volumes(
    hypervisor: Hypervisor, vm_id: str, spec: VmSpec, vm: BootedVm | None = None, *, removed: Collection[str] = ()
) -> str:
    """Delete the files of the volumes that the owner removed, unplugging them first if the VM is running.

    Args:
      removed: their names, from `DiskCatalog`. It is not enough that the spec lacks a volume.

    Returns:
      Why some volumes remain; empty if none does.
    """
    rest = []
    for name in sorted(_removed_volumes(hypervisor, vm_id, spec, removed)):
        try:
            if vm is not None:
                await unmount_volume(vm, name)
                await vm.remove_disk(name)
            await hypervisor.drop_volume(vm_id, name)
            log.info("vm.volume_removed", vm_id=vm_id, volume=name)
        except FormationError as exc:
            rest.append(f"volume {name} will be removed ({exc.message})")
    return "; ".join(rest)


async def unmount_volume(vm: BootedVm, name: str) -> None:
    """Unmount a volume in the guest, if it is mounted. Raises `FormationError`, for example if it is in use."""
    await run_in_guest(vm, "remove", name)


def _removed_volumes(hypervisor: Hypervisor, vm_id: str, spec: VmSpec, removed: Collection[str]) -> set[str]:
    return set(hypervisor.volumes(vm_id)).intersection(removed) - {volume.name for volume in spec.volumes}


async def apply_snapshots(
    hypervisor: Hypervisor,
    vm_id: str,
    spec: VmSpec,
    vm: BootedVm | None = None,
    *,
    memory_mib: int = 0,
    fitted_revision: int,
    removed: Collection[str] = (),
    reserve: Callable[[int], Awaitable[None]],
) -> tuple[str, ...]:
    """Take the newly requested snapshots, delete the removed ones, and return a message for each failure.

    Args:
      vm: the running VM; if None, only the disks are saved.
      memory_mib: the guest's memory, for the free space check.
      fitted_revision: the last applied spec revision. Older requests are not retried, because their moment has passed.
      removed: names of the snapshots that the owner removed, from `DiskCatalog`.
      reserve: called with `memory_mib` before each snapshot; raises `FormationError` if the owner may not use the space.
    """
    failures = []
    here = {snapshot.name for snapshot in await trio.to_thread.run_sync(hypervisor.snapshots, vm_id)}
    for name in sorted(here.intersection(removed) - {snapshot.name for snapshot in spec.snapshots}):
        try:
            await hypervisor.drop_snapshot(vm_id, name)
        except FormationError as exc:
            failures.append(f"snapshot {name} was not removed: {exc.message}")
    for requested in spec.snapshots:
        if requested.name in here or requested.revision <= fitted_revision:
            continue
        try:
            if vm is not None and spec.shares:
                raise ConflictError("cannot save the memory of a VM with shared directories", hint="stop the VM first")
            await reserve(memory_mib)
            await trio.to_thread.run_sync(partial(hypervisor.check_snapshot_space, vm_id, memory_mib=memory_mib))
            if vm is None:
                await hypervisor.keep_disks(vm_id, requested.name)
            else:
                await _sync_guest(vm)
                await vm.snapshot(hypervisor.snapshot_path(vm_id, requested.name))
            log.info("vm.snapshot_taken", vm_id=vm_id, snapshot=requested.name, has_memory=vm is not None)
        except FormationError as exc:
            failures.append(f"snapshot {requested.name} was not taken: {exc.message}")
    return tuple(failures)


async def apply_to_running(
    hypervisor: Hypervisor,
    vm: BootedVm,
    spec: VmSpec,
    *,
    had: Resources,
    shortfall: str,
    removed: Collection[str] = (),
    ceiling: Size | None = None,
) -> HotplugResult:
    """Apply a spec to a running VM.

    Args:
      had: its last known resources.
      shortfall: the capacity that the node lacks for the new spec; empty if it fits.
      removed: names of the volumes that the owner removed.
      ceiling: what the guest should see; None: the spec's size.
    """
    # Only the previous total is known, and a removed or growing disk can hide the growth of another disk.
    goes = _removed_volumes(hypervisor, vm.vm_id, spec, removed)
    grows = bool(goes or spec.growing_disks) or spec.resources.disk_gib != had.disk_gib
    rest = [await drop_removed_volumes(hypervisor, vm.vm_id, spec, vm, removed=removed)]
    if shortfall:
        return HotplugResult(has=had, rest="; ".join(text for text in (*rest, GROWTH_REJECTED + shortfall) if text))
    # Sort by path, so that nested mounts come after their parents.
    rest += [await _add_volume(vm, volume, grows=grows) for volume in sorted(spec.volumes, key=lambda volume: volume.path)]
    if grows:
        rest.append("" if spec.is_root_growing else await _grow(vm, ROOT_DISK, spec.disk_gib))
        rest.append(await _try(run_in_guest(vm, "grow"), "the file systems will grow"))
    # Dedicated CPUs are assigned at boot.
    vcpus = had.vcpus if spec.cpu_pin else (ceiling or spec).vcpus
    # virtiofsd would not see hot-plugged memory.
    wanted = Size(vcpus=vcpus, memory_mib=had.memory_mib if spec.shares else (ceiling or spec).memory_mib)
    size = await _resize(vm, wanted, had)
    # A ceiling is not part of the VM's size. A guest without vCPU hot-plug may have fewer than the VM now reserves.
    size = Size(
        vcpus=min(spec.vcpus, size.vcpus) if spec.has_cpu_ceiling else size.vcpus,
        memory_mib=spec.memory_mib if spec.has_memory_ceiling else size.memory_mib,
    )
    has = msgspec.structs.replace(spec.resources, vcpus=size.vcpus, memory_mib=size.memory_mib)
    if spec.sizing:
        # Nor is one that the guest keeps until its next boot, after its owner has fixed its size.
        most = Size(vcpus=max(had.vcpus, spec.vcpus), memory_mib=max(had.memory_mib, spec.memory_mib))
        has = msgspec.structs.replace(has, vcpus=min(size.vcpus, most.vcpus), memory_mib=min(size.memory_mib, most.memory_mib))
        if not (spec.sizing.cpu_limit_millis or spec.has_cpu_ceiling):
            await _try(_lift_cpu_limit(vm), "")
    if size.vcpus != spec.vcpus:
        rest.append(f"the VM still has {_vcpus(size.vcpus)}, not {spec.vcpus}")
    if size.memory_mib != spec.memory_mib:
        rest.append(f"the VM still has {_mib(size.memory_mib)} of memory, not {_mib(spec.memory_mib)}")
    return HotplugResult(has=has, rest="; ".join(text for text in rest if text))


async def _add_volume(vm: BootedVm, volume: VolumeSpec, *, grows: bool) -> str:
    name = volume.name
    missing = await _try(vm.add_disk(as_disk(volume)), f"volume {name} will be attached")
    if missing:
        return missing
    grown = await _grow(vm, name, volume.size_gib) if grows and not volume.is_growing else ""
    mounted = run_in_guest(vm, "add", name, volume.path, access_of(volume.is_read_only))
    return "; ".join(filter(None, (grown, await _try(mounted, f"volume {name} will be mounted at {volume.path}"))))


async def _grow(vm: BootedVm, name: str, size_gib: int) -> str:
    return await _try(vm.grow_disk(name, size_gib), f"disk {name} will grow to {size_gib}GiB")


async def _lift_cpu_limit(vm: BootedVm) -> None:
    with suppress(trio.TooSlowError):
        await vm.agent.run(LIFT_CPU_LIMIT_PROGRAM, timeout_s=GUEST_TIMEOUT_S)


async def _sync_guest(vm: BootedVm) -> None:
    """Ask the guest to flush its file systems. If it does not, the snapshot's disks are only crash-consistent."""
    try:
        status, _ = await vm.agent.run(SYNC_PROGRAM, timeout_s=GUEST_TIMEOUT_S)
    except (FormationError, trio.TooSlowError) as exc:
        log.info("vm.not_synced", vm_id=vm.vm_id, reason=str(exc))
    else:
        log.debug("vm.synced", vm_id=vm.vm_id, status=status)


async def run_in_guest(vm: BootedVm, *arguments: str) -> None:
    """Run `agent volumes` in the guest. Raises `FormationError` with the agent's message."""
    try:
        status, output = await vm.agent.run((AGENT_PROGRAM, "volumes", *arguments), timeout_s=GUEST_TIMEOUT_S)
    except trio.TooSlowError as exc:
        raise HostError(f"the guest did not respond within {GUEST_TIMEOUT_S:.0f} s") from exc
    if status:
        # Strip the volume name, which the caller adds itself.
        message = last_line(output.decode(errors="replace")).rpartition(": ")[2]
        raise HostError(message or f"the guest agent exited with status {status}")


async def _try(job: Awaitable[None], otherwise: str) -> str:
    """Run a change. Returns "" on success, and otherwise `otherwise` with the cause."""
    try:
        await job
    except FormationError as exc:
        return f"{otherwise} ({exc.message})"
    return ""


async def _resize(vm: BootedVm, wanted: Size, had: Resources) -> Size:
    try:
        return await vm.resize(wanted)
    except ConflictError:
        pass
    except FormationError as exc:
        log.warning("vm.not_resized", vm_id=vm.vm_id, error=exc.message)
    return Size(vcpus=had.vcpus, memory_mib=had.memory_mib)


def _vcpus(count: int) -> str:
    return "1 vCPU" if count == 1 else f"{count} vCPUs"


def _mib(mib: int) -> str:
    return format_size(mib * MIB)
