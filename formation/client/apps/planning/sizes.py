"""Decides which services get the `Sizing` of their files. Pure.

A VM that was created without one keeps its fixed size, so an upgrade restarts nothing. It gets one when its file changes that
size, or when it is recreated.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.client.apps.planning.observed import Observed
from formation.core.app import ServiceRelease
from formation.core.model.workload.sizing import FIXED, SIZING_SINCE
from formation.core.spec import VmSpec
from formation.core.units import format_names

# Version 0.2.0 gave one of these to a service without a limit, depending on its image.
_FORMER_DEFAULTS_MIB = (512, 1024, 2048, 4096)
_NAMED_COUNT_MAX = 3


def with_usable_sizes(
    services: Sequence[ServiceRelease], observed: Observed, *, recreated: Collection[str]
) -> tuple[list[ServiceRelease], list[str]]:
    """Return the services with the sizes that they get, and notes on those that differ from their files."""
    found, fixed = [], []
    for service in services:
        has = next((vm.spec for vm in observed.members(service.name) if not vm.spec.stands_in_for), None)
        kept = None if has is None else _with_fixed_size(service.spec, has)
        if observed.nodes_without_sizing:
            kept = kept or replace(service.spec, sizing=UNSET)
        elif service.name in recreated:
            kept = None
        found.append(service if kept is None else replace(service, spec=kept))
        fixed += [service.name] if kept is not None and service.spec.effective_sizing != FIXED else []
    if not fixed:
        return found, []
    names = format_names(fixed, count_max=_NAMED_COUNT_MAX)
    if older := observed.nodes_without_sizing:
        nodes = format_names(older, count_max=_NAMED_COUNT_MAX)
        return found, [f"the size of {names} is fixed until {nodes} runs version {SIZING_SINCE}; x-formation.memory sets it"]
    return found, [f"the size of {names} stays fixed; to let it follow the file and its use: formation up --force-recreate"]


def _with_fixed_size(wanted: VmSpec, has: VmSpec) -> VmSpec | None:
    """Return the spec with the size of a VM that has no `Sizing`; None if it has one, or the file asks for another size."""
    is_default = wanted.effective_sizing.is_memory_unlimited and has.memory_mib in _FORMER_DEFAULTS_MIB
    is_enough = has.memory_mib >= wanted.effective_sizing.reserved_memory_mib
    if (
        has.sizing is UNSET
        and has.vcpus == wanted.vcpus
        and (has.memory_mib == wanted.memory_mib or (is_default and is_enough))
    ):
        return replace(wanted, memory_mib=has.memory_mib, sizing=UNSET)
    return None
