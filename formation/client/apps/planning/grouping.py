"""Turns the services of a release into containers and back, and gives the app VM what its containers need. Pure.

A container keeps the size that its own VM would have, so a release can be regrouped without its files.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.client.apps.planning.release import replicas_of
from formation.compose.mapping.size import GUEST_OVERHEAD_MIB, RESERVED_CPU_MILLIS
from formation.compose.names import anonymous_volume_name
from formation.core.app import ServiceRelease, volume_paths
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.container import SHARES_DIRECTORY, ContainerOptions
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, SharedMount
from formation.core.model.workload.member import Condition, Dependency
from formation.core.model.workload.sizing import MILLIS_PER_CPU, Sizing
from formation.core.share import NODE_ID_LABEL
from formation.core.spec import FAILOVER_S_DEFAULT, MEMORY_MIB_MAX, VCPUS_MAX, VmSpec, VolumeSpec, WhenCutOff, cpu_millis_of
from formation.core.spec.architectures import architecture_of
from formation.core.spec.checks import why_cannot_sleep
from formation.core.spec.layout import container_spec, options_of

# The guest also holds crun, its libraries and further kernel modules in memory.
_MEMORY_MIB_MIN = 256


def as_container(service: ServiceRelease, app_vm: VmSpec, options: ContainerOptions) -> ServiceRelease:
    """Return a service as a container."""
    base_image = service.base_image and service.bases[architecture_of(app_vm)]
    return replace(service, spec=container_spec(service.spec, app_vm, options), base_image=base_image, other_base_images=UNSET)


def as_separate_vm(service: ServiceRelease, app_vm: VmSpec, *, server: VmSpec | None = None) -> ServiceRelease:
    """Return a container as a VM with its volumes, except those of a file server, and with its app VM's policies."""
    spec, guest, sizing = service.spec, service.spec.guest or GuestOptions(), service.spec.effective_sizing
    disks, served = {each.name: each for each in app_vm.volumes}, server.named_volumes if server else ()
    shared = tuple(replace(each, server=server.name) for each in guest.shared if server and each.volume in served)
    own = (each for each in guest.shared if each.volume not in served)
    volumes = tuple(replace(disks[each.volume], path=each.path, is_read_only=each.is_read_only) for each in own)
    copied = tuple(each for each in guest.copied if each.volume not in served)
    guest, has_data = replace(guest, shared=shared, copied=copied, container=UNSET), bool(volumes or spec.shares)
    spec = replace(
        spec,
        runs_in=UNSET,
        runs_in_id=UNSET,
        guest=None if guest == GuestOptions() else guest,
        depends_on=tuple(each for each in spec.depends_on if each.name != app_vm.name),
        sizing=sizing if sizing.cpu_limit_millis % MILLIS_PER_CPU else replace(sizing, cpu_limit_millis=0),
        volumes=volumes,
        named_volumes=tuple(each.name for each in volumes),
        copies=app_vm.copies if volumes else None,
        failover_s=app_vm.failover_s or (0 if has_data else FAILOVER_S_DEFAULT),
        when_cut_off=None if spec.job else app_vm.when_cut_off,
        sleep_after_s=0 if why_cannot_sleep(spec) else app_vm.sleep_after_s,
    )
    if server and shared:
        awaited = Dependency(name=server.name, condition=Condition.HEALTHY)
        spec = replace(spec, networks=(*spec.networks, *server.networks), depends_on=(awaited, *spec.depends_on))
    return replace(service, spec=spec)


def with_borrowed_volumes(container: VmSpec, lender: VmSpec, *, is_read_only: bool) -> VmSpec:
    """Add the volumes that another container's image declares. They replace those of its own image, but no other mount."""
    guest = container.guest
    assert guest is not None
    assert guest.container is not UNSET
    stated = [each for each in guest.shared if not _is_anonymous(container, each)]
    taken = {
        each.path for mounts in (stated, guest.tmpfs, guest.copied, guest.bound or (), container.shares) for each in mounts
    }
    borrowed = {
        each.path: replace(each, is_read_only=each.is_read_only or is_read_only)
        for each in (lender.guest.shared if lender.guest else ())
        if _is_anonymous(lender, each) and each.path not in taken
    }
    shared = (*(each for each in guest.shared if each.path not in borrowed), *borrowed.values())
    options = replace(guest.container, unfilled_paths=(*guest.container.unfilled_paths, *borrowed))
    return replace(container, guest=replace(guest, shared=shared, container=options))


def with_containers(app_vm: VmSpec, containers: Sequence[VmSpec], disks: Mapping[str, VolumeSpec]) -> VmSpec:
    """Return an app VM with the volumes, shares, node and size that its containers need. `disks` has the named volumes."""
    volumes = exported({name for spec in containers for name in volume_paths(spec)} & disks.keys(), disks)
    shares = sorted((each for spec in containers for each in spec.shares), key=lambda each: (each.name, not each.is_read_only))
    union = {each.name: replace(each, path=f"{SHARES_DIRECTORY}/{each.name}") for each in shares}
    tied = {key: value for spec in containers for key, value in spec.require.items() if key == NODE_ID_LABEL}
    # Two runs of a job must not overlap.
    must_stop = app_vm.failover_s and any(spec.job and spec.job.schedule for spec in containers)
    return replace(
        _sized(app_vm, [replica for spec in containers for replica in replicas_of(spec)]),
        volumes=volumes,
        named_volumes=tuple(each.name for each in volumes),
        copies=(app_vm.copies or CopyPolicy()) if volumes else None,
        shares=tuple(union.values()),
        require=app_vm.require | tied,
        when_cut_off=WhenCutOff.STOP if must_stop else app_vm.when_cut_off,
        sleep_after_s=0 if union else app_vm.sleep_after_s,
    )


def exported(names: Iterable[str], disks: Mapping[str, VolumeSpec]) -> tuple[VolumeSpec, ...]:
    """Return volumes as an app VM or a file server mounts them."""
    return tuple(replace(disks[name], path=f"{EXPORTS_DIRECTORY}/{name}", is_read_only=False) for name in sorted(names))


def named_disks(specs: Iterable[VmSpec]) -> dict[str, VolumeSpec]:
    """Return the named volumes of these VMs. A later VM's version counts."""
    return {each.name: each for spec in specs for each in spec.volumes if each.name in spec.named_volumes}


def namespace_owners(spec: VmSpec) -> set[str]:
    """Return the names of the containers whose namespaces this one joins."""
    options = options_of(spec)
    return {options.network_of, options.pid_of, options.ipc_of} - {""}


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


def _is_anonymous(spec: VmSpec, mount: SharedMount) -> bool:
    return spec.app is not None and mount.volume == anonymous_volume_name(spec.app.app, spec.app.service, mount.path)
