"""What the changes of a VM mean for the spec of a container. Pure. Each of them restarts the container."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from msgspec.structs import replace

from formation.core.errors import ConflictError, NotFoundError
from formation.core.event import VmResized
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions, SharedMount
from formation.core.model.workload.sizing import FIXED, MILLIS_PER_CPU
from formation.core.spec import Definition, VmSpec, VolumeSpec
from formation.core.spec.containers import mounted_volumes

_Defined = TypeVar("_Defined", VmSpec, Definition)
_Mounts = tuple[SharedMount, ...]


def with_mount(spec: VmSpec, volume: VolumeSpec) -> VmSpec:
    """Return the spec with a mount of one of its app VM's volumes. Raises `ConflictError`."""
    if volume.name in mounted_volumes(spec) or any(each.path == volume.path for each in _guest_of(spec).shared):
        raise ConflictError(
            f"{spec.name} already has volume {volume.name}, or another one at {volume.path}",
            hint=f"formation vm volume list {spec.name}",
        )
    mount = SharedMount(server=spec.runs_in or "", volume=volume.name, path=volume.path, is_read_only=volume.is_read_only)
    return _with_mounts(spec, lambda mounts: (*(each for each in mounts if each.path != mount.path), mount))


def without_mounts(spec: VmSpec, name: str) -> VmSpec:
    """Return the spec without its mounts of a volume. Raises `NotFoundError`."""
    if name not in mounted_volumes(spec):
        raise NotFoundError(f"{spec.name} has no volume {name!r}", hint=f"formation vm volume list {spec.name}")
    return _with_mounts(spec, lambda mounts: tuple(each for each in mounts if each.volume != name))


def _with_mounts(spec: VmSpec, change: Callable[[_Mounts], _Mounts]) -> VmSpec:
    """As with a VM's volumes, neither a revert nor a rollback undoes the change."""

    def changed(defined: _Defined) -> _Defined:
        guest = _guest_of(defined)
        return replace(defined, guest=replace(guest, shared=change(guest.shared)))

    return replace(changed(spec), previous=spec.previous and changed(spec.previous))


def with_limits(spec: VmSpec, event: VmResized) -> VmSpec:
    """Return a resized container's spec, with the stated size as the limits of its cgroup."""
    if not (event.vcpus or event.memory_mib):
        return spec
    previous = spec.previous and _limited(spec.previous, event)
    return replace(_limited(spec, event), previous=previous, boot_revision=spec.revision + 1)


def _limited(defined: _Defined, event: VmResized) -> _Defined:
    if event.vcpus:
        defined = replace(defined, sizing=replace(defined.sizing or FIXED, cpu_limit_millis=event.vcpus * MILLIS_PER_CPU))
    if event.memory_mib:
        guest = _guest_of(defined)
        options = replace(guest.container or ContainerOptions(), memory_limit_mib=event.memory_mib)
        defined = replace(defined, guest=replace(guest, container=options))
    return defined


def with_kept_ceiling(app_vm: VmSpec, *, before: VmSpec) -> VmSpec:
    """Return a resized app VM. It reserves the stated size, but that is no limit, which would bind all of its services."""
    if not app_vm.sizing or not before.sizing:
        return app_vm
    kept = {"is_cpu_unlimited": before.sizing.is_cpu_unlimited, "is_memory_unlimited": before.sizing.is_memory_unlimited}
    return replace(app_vm, sizing=replace(app_vm.sizing, **kept))


def with_kept_options(spec: VmSpec, definition: Definition) -> Definition:
    """Return a container's next definition. One from a client before version 0.4.0 keeps the options that it cannot name."""
    guest = _guest_of(definition)
    return definition if guest.container else replace(definition, guest=replace(guest, container=_guest_of(spec).container))


def reach_of(defined: VmSpec | Definition) -> tuple[object, ...]:
    """Return the settings that decide what a container can see and do in its app VM."""
    guest = _guest_of(defined)
    options = replace(guest.container or ContainerOptions(), memory_limit_mib=0)
    return guest.shared, guest.bound, guest.copied, guest.sysctls, options


def _guest_of(defined: VmSpec | Definition) -> GuestOptions:
    return defined.guest or GuestOptions()
