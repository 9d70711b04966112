"""Turns the services of a release into containers and back, and gives the app VM what its containers need. Pure.

A container keeps the size that its own VM would have, so a release can be regrouped without its files.
"""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.contents import shared_mounts
from formation.compose.names import anonymous_volume_name
from formation.core.app import ServiceRelease
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions, SharedMount
from formation.core.model.workload.member import Condition, Dependency
from formation.core.model.workload.sizing import MILLIS_PER_CPU
from formation.core.spec import FAILOVER_S_DEFAULT, VmSpec
from formation.core.spec.architectures import architecture_of
from formation.core.spec.checks import why_cannot_sleep
from formation.core.spec.layout import container_spec, options_of


def as_container(service: ServiceRelease, app_vm: VmSpec, options: ContainerOptions) -> ServiceRelease:
    """Return a service as a container."""
    base_image = service.base_image and service.bases[architecture_of(app_vm)]
    return replace(service, spec=container_spec(service.spec, app_vm, options), base_image=base_image, other_base_images=UNSET)


def as_separate_vm(service: ServiceRelease, app_vm: VmSpec, *, server: VmSpec | None = None) -> ServiceRelease:
    """Return a container as a VM with its volumes, except those of a file server, and with its app VM's policies."""
    spec = service.spec
    guest = spec.guest or GuestOptions()
    sizing = spec.effective_sizing
    disks = {each.name: each for each in app_vm.volumes}
    served = server.named_volumes if server else ()
    shared = tuple(replace(each, server=server.name) for each in guest.shared if server and each.volume in served)
    own = (each for each in guest.shared if each.volume not in served)
    volumes = tuple(replace(disks[each.volume], path=each.path, is_read_only=each.is_read_only) for each in own)
    copied = tuple(each for each in guest.copied if each.volume not in served)
    guest = replace(guest, shared=shared, copied=copied, container=UNSET)
    has_data = bool(volumes or spec.shares)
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
    taken: set[str] = set()
    for mounts in (stated, guest.tmpfs, guest.copied, guest.bound or (), container.shares, container.nas_mounts):
        taken.update(mount.path for mount in mounts)
    lent = [mount for mount in shared_mounts(lender) if _is_anonymous(lender, mount) and mount.path not in taken]
    borrowed = {mount.path: replace(mount, is_read_only=mount.is_read_only or is_read_only) for mount in lent}
    shared = (*(each for each in guest.shared if each.path not in borrowed), *borrowed.values())
    options = replace(guest.container, unfilled_paths=(*guest.container.unfilled_paths, *borrowed))
    return replace(container, guest=replace(guest, shared=shared, container=options))


def namespace_owners(spec: VmSpec) -> set[str]:
    """Return the names of the containers whose namespaces this one joins."""
    options = options_of(spec)
    return {options.network_of, options.pid_of, options.ipc_of} - {""}


def _is_anonymous(spec: VmSpec, mount: SharedMount) -> bool:
    return spec.app is not None and mount.volume == anonymous_volume_name(spec.app.app, spec.app.service, mount.path)
