"""Derives the spec of an app VM from those of its containers. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.container import SHARES_DIRECTORY
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.sizing import MILLIS_PER_CPU, Sizing
from formation.core.share import NODE_ID_LABEL, ShareSpec
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.definition import replicas_of
from formation.core.spec.merged_settings import COPY_FIELDS, PLACEMENT_KEYS, merged
from formation.core.spec.mirrors import mirror_of, written_host_paths
from formation.core.spec.records import MEMORY_MIB_MAX, VCPUS_MAX, VmSpec, VolumeSpec, WhenCutOff, cpu_millis_of

# An idle emulated guest takes 0.005 cores.
RESERVED_CPU_MILLIS = 20
# The fixed part of what a guest's kernel takes.
GUEST_OVERHEAD_MIB = 96
# The guest also holds crun, its libraries and further kernel modules in memory.
_MEMORY_MIB_MIN = 256


def with_containers(app_vm: VmSpec, containers: Sequence[VmSpec], disks: Mapping[str, VolumeSpec]) -> VmSpec:
    """Return an app VM with the volumes, shares, node and size that its containers need. `disks` has the named volumes.

    It keeps its mirror while a container writes to a host folder.
    """
    volumes = exported({name for spec in containers for name in mounted_volumes(spec)} & disks.keys(), disks)
    if written_host_paths(containers):
        volumes += tuple(each for each in app_vm.volumes if each.name == mirror_of(app_vm))
    shares = sorted((each for spec in containers for each in spec.shares), key=lambda each: (each.name, not each.is_read_only))
    union = {each.name: replace(each, path=f"{SHARES_DIRECTORY}/{each.name}") for each in shares}
    tied = {key: value for spec in containers for key, value in spec.require.items() if key == NODE_ID_LABEL}
    # Two runs of a job must not overlap, nor two writers to a NAS.
    must_stop = app_vm.failover_s and any((spec.job and spec.job.schedule) or spec.nas_mounts for spec in containers)
    if app_vm.guest and app_vm.on_host:
        shares_pids = any(spec.on_host and spec.on_host.shares_pids for spec in containers)
        app_vm = replace(app_vm, guest=replace(app_vm.guest, on_host=OnHost(shares_pids=shares_pids)), sleep_after_s=0)
    return replace(
        _sized(app_vm, [replica for spec in containers for replica in replicas_of(spec)]),
        volumes=volumes,
        named_volumes=tuple(each.name for each in volumes),
        copies=(app_vm.copies or CopyPolicy()) if volumes else None,
        shares=tuple(union.values()),
        require=app_vm.require | tied,
        when_cut_off=WhenCutOff.STOP if must_stop else app_vm.when_cut_off,
        sleep_after_s=0 if union or any(spec.has_attachments for spec in containers) else app_vm.sleep_after_s,
    )


def why_shares_need_boot(app_vm: VmSpec, shares: Collection[ShareSpec]) -> str:
    """Return why only a boot can give an app VM these other shares; empty if its node may add them while it runs."""
    if not app_vm.shares:
        # A server maps the guest's memory, which is private in a VM that can sleep and move.
        return "it gets its first host directory"
    if not set(app_vm.shares) <= set(shares):
        return "it loses a host directory, or its access to one changes"
    if app_vm.clone_of or app_vm.is_sealed:
        # A clone's copies of the folders are laid over them once for each boot.
        return "it is a clone, and gets a further host directory"
    # A revert would leave the guest with them.
    return "its last update is on trial" if app_vm.trial is not None else ""


def exported(names: Iterable[str], disks: Mapping[str, VolumeSpec]) -> tuple[VolumeSpec, ...]:
    """Return volumes as an app VM or a file server mounts them."""
    return tuple(replace(disks[name], path=f"{EXPORTS_DIRECTORY}/{name}", is_read_only=False) for name in sorted(names))


def named_disks(specs: Iterable[VmSpec]) -> dict[str, VolumeSpec]:
    """Return the named volumes of these VMs. A later VM's version counts."""
    return {each.name: each for spec in specs for each in spec.volumes if each.name in spec.named_volumes}


def with_policies(holder: VmSpec, specs: Sequence[VmSpec]) -> VmSpec:
    """Return a VM with the strictest placement and protection of those whose data it gets."""
    deciding = [spec for spec in specs if spec.volumes or spec.shares] or specs
    failover_s, copies = min(spec.failover_s for spec in deciding), None
    if policies := [spec.copies for spec in deciding if spec.copies]:
        copies = CopyPolicy(
            **{name: merged(key, [getattr(each, name) for each in policies]) for key, name in COPY_FIELDS.items()}
        )
    choices = {spec.when_cut_off for spec in deciding}
    placement = {key: merged(key, [getattr(spec, key) for spec in specs]) or getattr(holder, key) for key in PLACEMENT_KEYS}
    when_cut_off = choices.pop() if failover_s and len(choices) == 1 else None
    return replace(holder, **placement, copies=copies, failover_s=failover_s, when_cut_off=when_cut_off)


def _sized(app_vm: VmSpec, containers: Sequence[VmSpec]) -> VmSpec:
    """Reserve the memory that separate VMs would, with one kernel and without the jobs. The stated size is a minimum.

    The VM has no limit of its own, so that a further container or a stand-in needs no restart.
    """
    lasting = [replace(spec, runs_in=UNSET) for spec in containers if spec.job is None]
    cpu_millis = _reserved_cpu_millis(lasting)
    reserved_mib = max(app_vm.memory_mib, _with_one_kernel(spec.reserved().memory_mib for spec in lasting))
    limits_mib = [spec.memory_mib for spec in containers if not spec.has_memory_ceiling]
    others_mib = max((spec.memory_mib for spec in containers if spec.has_memory_ceiling), default=0)
    vcpus = max(app_vm.vcpus, math.ceil(cpu_millis / MILLIS_PER_CPU), *(spec.vcpus for spec in containers))
    return replace(
        app_vm,
        vcpus=min(vcpus, VCPUS_MAX),
        memory_mib=min(max(_MEMORY_MIB_MIN, reserved_mib, _with_one_kernel([*limits_mib, others_mib])), MEMORY_MIB_MAX),
        sizing=Sizing(
            reserved_cpu_millis=min(cpu_millis, VCPUS_MAX * MILLIS_PER_CPU),
            reserved_memory_mib=min(reserved_mib, MEMORY_MIB_MAX),
            is_cpu_unlimited=True,
            is_memory_unlimited=True,
        ),
        disk_gib=max(app_vm.disk_gib, sum(spec.disk_gib for spec in containers if not spec.is_root_growing)),
        is_root_growing=any(spec.is_root_growing for spec in containers) or UNSET,
    )


def _reserved_cpu_millis(specs: Sequence[VmSpec]) -> int:
    """Reservations add up. Limits do not, because services that are busy at once only slow each other down."""
    amounts = [(cpu_millis_of(spec.reserved()), spec.effective_sizing.cpu_limit_millis) for spec in specs]
    total = sum(RESERVED_CPU_MILLIS if reserved == limit else reserved for reserved, limit in amounts)
    return max(total, RESERVED_CPU_MILLIS, *(reserved for reserved, _ in amounts))


def _with_one_kernel(sizes_mib: Iterable[int]) -> int:
    return GUEST_OVERHEAD_MIB + sum(max(0, size_mib - GUEST_OVERHEAD_MIB) for size_mib in sizes_mib)
