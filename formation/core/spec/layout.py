"""Turns the spec of a service's own VM into that of a container. Pure, and part of the replicated rules.

A client before version 0.4.0 describes every service as a VM. The `Layout` that its release finds says which are containers.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions, SharedMount
from formation.core.model.workload.member import Dependency
from formation.core.model.workload.sizing import MILLIS_PER_CPU
from formation.core.spec.architectures import architecture_of, image_fields, images_of
from formation.core.spec.containers import why_needs_vm
from formation.core.spec.definition import definition_of, with_definition
from formation.core.spec.legacy import OPTIONS_VARIABLE, unmarked
from formation.core.spec.records import Definition, VmSpec
from formation.core.spec.service_backups import private_volumes


class KeptOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A container's options, which an older client cannot name."""

    options: ContainerOptions
    stated_mib: int
    """The size from which they have their memory limit; 0: none."""

    @classmethod
    def of(cls, container: VmSpec) -> KeptOptions:
        """Return a container's present options."""
        return cls(options=options_of(container), stated_mib=_stated_mib(container))

    def applied_to(self, spec: VmSpec, app_vm: VmSpec) -> VmSpec:
        """Return an older client's spec as a container. That of a rollback may bring its own options. Raises `UsageError`."""
        if OPTIONS_VARIABLE in spec.env:
            spec = unmarked(spec, is_container=True)
            return container_spec(spec, app_vm, options_of(spec))
        # Version 0.2.0 gives every service a fixed size.
        is_resized = spec.sizing is not UNSET and _stated_mib(spec) != self.stated_mib
        options = replace(self.options, memory_limit_mib=_stated_mib(spec)) if is_resized else self.options
        return container_spec(spec, app_vm, options)


class Layout(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An app VM, and its containers by service."""

    app_vm: VmSpec
    containers: dict[str, KeptOptions]
    disks: dict[str, tuple[str, ...]]
    """By service, the volumes that it has to itself before the release or in it. The client attaches and detaches those."""

    def with_disks(self, added: Mapping[str, Sequence[str]]) -> Layout:
        """Return the layout with further `disks`."""
        services = sorted({*self.disks, *added})
        return replace(
            self, disks={each: tuple(sorted({*self.disks.get(each, ()), *added.get(each, ())})) for each in services}
        )

    def fitted(self, spec: VmSpec) -> VmSpec:
        """Return an older client's spec as a container if its service is one, or shares a volume. Raises `UsageError`."""
        kept = self.containers.get(spec.app.service if spec.app else "")
        is_wanted = kept or OPTIONS_VARIABLE in spec.env or (spec.guest and spec.guest.shared)
        if not is_wanted or why_needs_vm(spec) or architecture_of(self.app_vm) not in images_of(spec):
            return spec
        return (kept or KeptOptions(options=ContainerOptions(), stated_mib=0)).applied_to(spec, self.app_vm)


def layout_of(members: Sequence[VmSpec]) -> Layout | None:
    """Return the layout of an app's VMs; None if no app VM can stand for the file server that an older client expects."""
    app_vm = next((each for each in members if each.is_app_vm), None)
    mounts = [(each, mount) for each in members if each.guest for mount in each.guest.shared]
    # A file server gets the local files of a shared volume with its image.
    filled = {(mount.volume, each.app) for each, mount in mounts if mount.is_copied}
    if app_vm is None or any(not each.runs_in for each, _ in mounts) or len(dict(filled)) < len(filled):
        return None
    fields = {
        name: getattr(app_vm, name)
        for name in (*Definition.__struct_fields__, "name", "app", "disk_gib", "networks", "only_on")
    }
    containers = {each.app.service: KeptOptions.of(each) for each in members if each.runs_in and each.app}
    disks = {each.app.service: tuple(sorted(unshared_volumes(each, members))) for each in members if each.runs_in and each.app}
    return Layout(app_vm=VmSpec(**fields, is_app_vm=True), containers=containers, disks=disks)


def unshared_volumes(container: VmSpec, members: Sequence[VmSpec]) -> frozenset[str]:
    """Return the volumes that a container mounts, and no other service."""
    return private_volumes(container, [each for each in members if each.app != container.app])


def container_spec(spec: VmSpec, app_vm: VmSpec, options: ContainerOptions) -> VmSpec:
    """Return a VM's spec as a container's. Its volumes, and those of a file server, become mounts of the app VM's."""
    guest, sizing = spec.guest or GuestOptions(), spec.effective_sizing
    servers, copied = {each.server for each in guest.shared}, {each.volume for each in guest.copied}
    mounts = [replace(each, server=app_vm.name) for each in guest.shared]
    mounts += [
        SharedMount(
            server=app_vm.name, volume=each.name, path=each.path, is_read_only=each.is_read_only, is_copied=each.name in copied
        )
        for each in spec.volumes
    ]
    if not sizing.is_cpu_unlimited:
        sizing = replace(sizing, cpu_limit_millis=sizing.cpu_limit_millis or spec.vcpus * MILLIS_PER_CPU)
    architecture = architecture_of(app_vm)
    return replace(
        spec,
        **image_fields({architecture: images_of(spec)[architecture]}),
        runs_in=app_vm.name,
        guest=replace(guest, shared=tuple(mounts), container=options),
        depends_on=(Dependency(name=app_vm.name), *(each for each in spec.depends_on if each.name not in servers)),
        sizing=sizing,
        only_on=app_vm.only_on,
        volumes=(),
        named_volumes=(),
        copies=None,
        failover_s=0,
        when_cut_off=None,
        sleep_after_s=0,
        apart="",
        spread=spec.scaling.service if spec.scaling else "",
    )


def contained_definition(definition: Definition, container: VmSpec, app_vm: VmSpec, disks: Collection[str]) -> Definition:
    """Return a VM's definition as a container's. It omits its `disks`, so the mounts of those stay. Raises `UsageError`."""
    if architecture_of(app_vm) not in images_of(definition):
        return definition
    guest, present = definition.guest or GuestOptions(), container.guest or GuestOptions()
    served, copied = {each.volume for each in guest.shared}, {each.volume for each in guest.copied}
    kept = (replace(each, is_copied=each.volume in copied) for each in present.shared if each.volume in set(disks) - served)
    spec = with_definition(container, replace(definition, guest=replace(guest, shared=(*guest.shared, *kept))))
    return definition_of(KeptOptions.of(container).applied_to(spec, app_vm))


def options_of(container: VmSpec) -> ContainerOptions:
    """Return a container's options."""
    return (container.guest and container.guest.container) or ContainerOptions()


def _stated_mib(spec: VmSpec) -> int:
    return 0 if spec.has_memory_ceiling else spec.memory_mib
