"""Describes a VM's vCPUs and memory for its owner."""

from __future__ import annotations

from formation.core.model.workload.sizing import MILLIS_PER_CPU, format_vcpus
from formation.core.spec.records import VmSpec, cpu_millis_of
from formation.core.units import MIB, format_size


def describe_size(spec: VmSpec) -> str:
    """Return a text such as `2 vCPUs, 1GiB`, or `CPU and memory as needed (reserves 0.02 vCPUs, 128MiB)`."""
    reserved = spec.reserved()
    cpu_millis = spec.effective_sizing.cpu_limit_millis or spec.vcpus * MILLIS_PER_CPU
    cpus = "CPU as needed" if spec.has_cpu_ceiling else format_vcpus(cpu_millis)
    memory = "memory as needed" if spec.has_memory_ceiling else format_size(spec.memory_mib * MIB)
    text = "CPU and memory as needed" if spec.has_cpu_ceiling and spec.has_memory_ceiling else f"{cpus}, {memory}"
    reserves = [format_vcpus(cpu_millis_of(reserved))] if spec.has_cpu_ceiling or cpu_millis_of(reserved) < cpu_millis else []
    if spec.has_memory_ceiling or reserved.memory_mib < spec.memory_mib:
        reserves.append(format_size(reserved.memory_mib * MIB))
    return f"{text} (reserves {', '.join(reserves)})" if reserves else text
