"""Decides which services get the `Sizing` and the growing disks of their files. Pure.

A VM that was created without one keeps its fixed size, so an upgrade restarts nothing. It gets one when its file changes that
size, or when it is recreated. So does its root disk, while a volume stays as it is until its owner lets it grow.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.observed import Observed
from formation.core.app import ServiceRelease
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.sizing import FIXED
from formation.core.own_names import own_volume
from formation.core.spec import ROOT_DISK, VmSpec
from formation.core.units import format_names
from formation.releases import Capability

# Version 0.2.0 gave one of these to a service without a limit, depending on its image.
_FORMER_DEFAULTS_MIB = (512, 1024, 2048, 4096)
_NAMED_COUNT_MAX = 3


def with_usable_sizes(
    services: Sequence[ServiceRelease], observed: Observed, *, recreated: Collection[str]
) -> tuple[list[ServiceRelease], list[str]]:
    """Return the services with the sizes that they get, and notes on those that differ from their files."""
    found = []
    fixed = []
    notes: list[str] = []
    for written in services:
        if written.spec.runs_in:
            found.append(written)
            continue
        has = next((vm.spec for vm in observed.regular_members(written.name)), None)
        service = replace(written, spec=_with_real_growth(written.spec, has, observed, is_recreated=written.name in recreated))
        notes += _growth_notes(written, service.spec, observed)
        if observed.nodes_without_sizing:
            service = _for_older_nodes(service, notes)
        kept = None if has is None else _with_fixed_size(service.spec, has)
        if observed.nodes_without_sizing:
            had_mib = has.memory_mib if has is not None and service.spec.has_memory_ceiling else 0
            kept = kept or replace(service.spec, sizing=UNSET, memory_mib=max(service.spec.memory_mib, had_mib))
        elif service.name in recreated:
            kept = None
        found.append(service if kept is None else replace(service, spec=kept))
        if kept is not None and service.spec.effective_sizing != FIXED:
            fixed.append(service.name)
    if not fixed:
        return found, notes
    names = format_names(fixed, count_max=_NAMED_COUNT_MAX)
    if older := observed.nodes_without_sizing:
        nodes = format_names(older, count_max=_NAMED_COUNT_MAX)
        notes.append(
            f"the size of {names} is fixed until {nodes} runs version {Capability.SIZING.since}; x-formation.memory sets it"
        )
    else:
        notes.append(f"the size of {names} stays fixed; to let it follow the file and its use: formation up --force-recreate")
    return found, notes


def _growth_notes(written: ServiceRelease, actual: VmSpec, observed: Observed) -> Iterator[str]:
    """Yield a note for each disk that grows although the file gives it a fixed size."""
    for name in actual.growing_disks:
        if name not in written.spec.growing_disks:
            disk = "the root disk" if name == ROOT_DISK else f"volume {own_volume(name, observed.origins)}"
            yield f"{disk} of {written.name} keeps growing beyond its size"


def _for_older_nodes(service: ServiceRelease, notes: list[str]) -> ServiceRelease:
    """Return a service without the ulimits and redirects that older nodes do not support, and add notes on them."""
    version = Capability.SIZING.since
    guest = service.spec.guest
    if guest and guest.ulimits:
        guest = replace(guest, ulimits=UNSET)
        service = replace(service, spec=replace(service.spec, guest=None if guest == GuestOptions() else guest))
        notes.append(f"the ulimits of {service.name} do not apply until all nodes run version {version}")
    if any(route.redirects is True for route in service.routes):
        notes.append(f"https_redirect of {service.name} does not apply until all nodes run version {version}")
    return replace(service, routes=tuple(replace(route, redirects=UNSET) for route in service.routes))


def _with_real_growth(wanted: VmSpec, has: VmSpec | None, observed: Observed, *, is_recreated: bool) -> VmSpec:
    """Return the spec with the disks that exist as they are. The file decides whether a new one grows."""
    may_grow = not observed.nodes_without_sizing
    own = {volume.name: volume for volume in has.volumes} if has else {}
    volumes = []
    for volume in wanted.volumes:
        found = observed.volumes.get(volume.name) if volume.name in wanted.named_volumes else own.get(volume.name)
        is_growing = found.is_growing if found else may_grow and volume.is_growing
        volumes.append(replace(volume, is_growing=is_growing or UNSET))
    is_root_growing = (has and has.is_root_growing) or ((has is None or is_recreated) and may_grow and wanted.is_root_growing)
    return replace(wanted, volumes=tuple(volumes), is_root_growing=bool(is_root_growing) or UNSET)


def _with_fixed_size(wanted: VmSpec, has: VmSpec) -> VmSpec | None:
    """Return the spec with the size of a VM that has no `Sizing`; None if it has one, or the file asks for another size."""
    is_default = wanted.effective_sizing.is_memory_unlimited and has.memory_mib in _FORMER_DEFAULTS_MIB
    is_enough = has.memory_mib >= wanted.effective_sizing.reserved_memory_mib
    has_wanted_memory = has.memory_mib == wanted.memory_mib or (is_default and is_enough)
    if has.sizing is UNSET and has.vcpus == wanted.vcpus and has_wanted_memory:
        return replace(wanted, memory_mib=has.memory_mib, sizing=UNSET)
    return None
