"""How much of its size a VM reserves, and whether it may use more.

A spec's `vcpus` and `memory_mib` are the VM's *size*. The size counts against its owner's limits, and is all that a program
knows that ignores `Sizing`. The *reservation* counts against the node's capacity. The *ceiling* is what the guest sees: the
size, or more if the owner has set no limit. The node chooses it at each boot (`formation.vmm.devices.ceiling`).
"""

from __future__ import annotations

from typing import Annotated

import msgspec

MILLIS_PER_CPU = 1000
# The smallest limit that Docker accepts, and that the kernel can enforce in a period of 100 ms.
CPU_LIMIT_MILLIS_MIN = 10
USUAL_CEILING_MIB = 4096
"""Enough for the largest popular images."""
# Far above the size of any VM.
_AMOUNT_MAX = 1 << 20

_Amount = Annotated[int, msgspec.Meta(ge=0, le=_AMOUNT_MAX)]


class Sizing(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """With the defaults, a VM reserves its size and may use no more."""

    reserved_cpu_millis: _Amount = 0
    """Thousandths of a vCPU; 0, or more than the size: all vCPUs."""
    reserved_memory_mib: _Amount = 0
    """0, or more than the size: all memory."""
    cpu_limit_millis: _Amount = 0
    """Thousandths of a vCPU to which the guest throttles its service; 0: it does not."""
    is_cpu_unlimited: bool = False
    is_memory_unlimited: bool = False

    def resized(self, *, cpu: bool, memory: bool) -> Sizing:
        """Return the sizing after the owner has stated the size of these resources, which fixes them."""
        sizing = self
        if cpu:
            sizing = msgspec.structs.replace(sizing, reserved_cpu_millis=0, cpu_limit_millis=0, is_cpu_unlimited=False)
        return msgspec.structs.replace(sizing, reserved_memory_mib=0, is_memory_unlimited=False) if memory else sizing


FIXED = Sizing()


def format_cpus(cpu_millis: int) -> str:
    """Format thousandths of a vCPU as a number of vCPUs, such as `0.1` or `2`."""
    return f"{cpu_millis / MILLIS_PER_CPU:.3f}".rstrip("0").removesuffix(".")


def format_vcpus(cpu_millis: int) -> str:
    """Like `format_cpus`, with the unit."""
    return f"{format_cpus(cpu_millis)} vCPU{'' if cpu_millis == MILLIS_PER_CPU else 's'}"


def usual_ceiling_mib(*, is_app_vm_with_shares: bool) -> int:
    """Return the memory with which a guest without a limit boots, unless its host is small or large."""
    # A guest with shared directories cannot get more memory while it runs.
    return 2 * USUAL_CEILING_MIB if is_app_vm_with_shares else USUAL_CEILING_MIB
