"""Maps a service's limits and reservations to its VM's size and `Sizing`.

As in Docker, a service without a limit may use what the host has. It reserves little, unless its file asks for more.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from formation.compose.mapping.draft import Draft
from formation.compose.mapping.key_check import EXTENSION
from formation.core.model.workload.sizing import CPU_LIMIT_MILLIS_MIN, MILLIS_PER_CPU, Sizing
from formation.core.spec import MEMORY_MIB_MAX, VCPUS_MAX
from formation.core.spec.app_vm import GUEST_OVERHEAD_MIB, RESERVED_CPU_MILLIS
from formation.core.units import MIB

# An idle guest with a small service.
RESERVED_MEMORY_MIB = 128
# The size of a service without a limit. It counts against an account's limit.
MEMORY_MIB_DEFAULT = 512
# A GPU needs all of the guest's memory to stay resident, so such a VM has exactly its size.
GPU_MEMORY_MIB_DEFAULT = 4096
# A limit is for the service alone. The guest's kernel takes a fixed part, and 64 bytes for each page of 4 KiB.
_PAGE_OVERHEAD = 1 / 64
_MEMORY_STEP_MIB = 64
_LIMITED_MEMORY_MIB_MIN = 256
# Docker's minimum.
_CONTAINER_MEMORY_MIB_MIN = 6
_CPU_PERIOD_DEFAULT_US = 100_000
_RESOURCES = ("deploy", "resources")


def map_size(draft: Draft) -> None:
    """Size the VM by the service's `x-formation`, else by its limits, else by the top level's `x-formation`."""
    draft.fields["sizing"] = _map_memory(draft, _map_cpus(draft))
    for name, high, key in (("vcpus", VCPUS_MAX, "cpus"), ("memory_mib", MEMORY_MIB_MAX, "memory")):
        if draft.fields[name] > high:
            draft.error(draft.node, f"its limit for {key} is more than a service can have", f"set {key} in {EXTENSION}")
            draft.fields |= {name: high, "sizing": Sizing()}
    if "disk" in draft.settings:
        draft.fields["disk_gib"] = draft.setting("disk")


def memory_limit_mib(draft: Draft) -> int:
    """Return the limit of a container's memory, with the precedence of `map_size`; 0: it has none."""
    limit_bytes = draft.node.value_at(*_RESOURCES, "limits", "memory") or draft.node.value_at("mem_limit", default=0)
    if limit_bytes > 0 and not draft.own_setting("memory"):
        return int(max(_CONTAINER_MEMORY_MIB_MIN, math.ceil(limit_bytes / MIB)))
    return int(draft.fields["memory_mib"]) if "memory" in draft.settings else 0


def _map_cpus(draft: Draft) -> Sizing:
    value = draft.node.value_at
    quota = value("cpu_quota", default=0) / (value("cpu_period") or _CPU_PERIOD_DEFAULT_US)
    limits = (draft.own_setting("cpus"), value(*_RESOURCES, "limits", "cpus"), value("cpus"), value("cpu_count"), quota)
    limit = next((_millis(limit) for limit in limits if limit and limit > 0), 0)
    reserved = _millis(value(*_RESOURCES, "reservations", "cpus", default=0))
    size = limit or max(_millis(draft.setting("cpus", 1)), reserved)
    draft.fields["vcpus"] = math.ceil(size / MILLIS_PER_CPU)
    if not limit and "cpus" not in draft.settings:
        return Sizing(reserved_cpu_millis=max(reserved, RESERVED_CPU_MILLIS), is_cpu_unlimited=True)
    throttle = limit if limit % MILLIS_PER_CPU else 0
    return Sizing(reserved_cpu_millis=reserved if 0 < reserved < size else throttle, cpu_limit_millis=throttle)


def _map_memory(draft: Draft, sizing: Sizing) -> Sizing:
    value = draft.node.value_at
    limit_mib = _with_overhead(value(*_RESOURCES, "limits", "memory") or value("mem_limit", default=0))
    reserved_mib = _with_overhead(value(*_RESOURCES, "reservations", "memory") or value("mem_reservation", default=0))
    default_mib = draft.setting("memory") or (GPU_MEMORY_MIB_DEFAULT if draft.setting("gpus") else MEMORY_MIB_DEFAULT)
    size_mib = draft.fields["memory_mib"] = draft.own_setting("memory") or limit_mib or max(default_mib, reserved_mib)
    if not limit_mib and "memory" not in draft.settings:
        return replace(sizing, reserved_memory_mib=reserved_mib or RESERVED_MEMORY_MIB, is_memory_unlimited=True)
    return replace(sizing, reserved_memory_mib=reserved_mib if reserved_mib < size_mib else 0)


def _millis(cpus: float) -> int:
    return max(CPU_LIMIT_MILLIS_MIN, round(min(cpus, VCPUS_MAX + 1) * MILLIS_PER_CPU)) if cpus > 0 else 0


def _with_overhead(size_bytes: int) -> int:
    """Return the memory of a guest that leaves this much to its service; 0 for 0."""
    if size_bytes <= 0:
        return 0
    needed_mib = size_bytes / MIB * (1 + _PAGE_OVERHEAD) + GUEST_OVERHEAD_MIB
    return max(_LIMITED_MEMORY_MIB_MIN, math.ceil(needed_mib / _MEMORY_STEP_MIB) * _MEMORY_STEP_MIB)
