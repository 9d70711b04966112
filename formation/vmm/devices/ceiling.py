"""Chooses the vCPUs and memory that a guest sees, if its owner has set no limit. Pure.

Memory that a guest does not use costs its host only the page descriptors, 1/64 of it. An operator's limits keep their meaning:
an account with a limit of vCPUs gets only those that count against it, and no VM sees more memory than its account may use.
"""

from __future__ import annotations

from formation.core.model.sharing import SharingPolicy
from formation.core.model.workload.sizing import USUAL_CEILING_MIB, usual_ceiling_mib
from formation.core.spec import Resources, VmSpec
from formation.vmm.hypervisor.hardware import Size

# Each vCPU is a thread on the host and a timer in the guest, and few services at home use more.
VCPU_COUNT_MAX = 4
APP_VM_VCPU_COUNT_MAX = 8
# A host with more than 32 GiB gives an eighth of its offer, up to this.
MEMORY_MIB_MAX = 16_384
_LARGE_HOST_SHARE = 1 / 8
# The rest stays for the other VMs, whatever one of them does.
_SMALL_HOST_SHARE = 3 / 4
_MEMORY_STEP_MIB = 256
# An app VM's guest grows once it uses half of its memory, so the rest lasts until more is plugged in.
_APP_VM_HEADROOM = 2


def app_vm_memory_mib(used_mib: int) -> int:
    """Return the memory for an app VM that uses this much. An idle app pays for no more page descriptors than one service."""
    return (used_mib * _APP_VM_HEADROOM // USUAL_CEILING_MIB + 1) * USUAL_CEILING_MIB


def ceiling_of(spec: VmSpec, owner: str, policy: SharingPolicy, *, offer: Resources | None, peak_mib: int = 0) -> Size:
    """Return the size of a VM's guest.

    Args:
      offer: the node's capacity. None: the guest was booted on another node, so return the most that it may have.
      peak_mib: the most memory that an app VM has used.
    """
    vcpus, memory_mib = APP_VM_VCPU_COUNT_MAX if spec.is_app_vm else VCPU_COUNT_MAX, MEMORY_MIB_MAX
    if offer is not None:
        vcpus = min(vcpus, offer.vcpus, offer.pinned_cpus or offer.vcpus)
        usual_mib = max(_usual_memory_mib(spec, peak_mib), offer.memory_mib * _LARGE_HOST_SHARE)
        share_mib = int(min(memory_mib, usual_mib, offer.memory_mib * _SMALL_HOST_SHARE))
        memory_mib = share_mib // _MEMORY_STEP_MIB * _MEMORY_STEP_MIB
    for limits in (policy.limits_of(owner), *(() if owner in policy.accounts else (policy.others_total,))):
        if limits is None or limits.vcpus is not None:
            vcpus = 0
        if limits is None or limits.memory_mib is not None:
            memory_mib = min(memory_mib, (limits and limits.memory_mib) or 0)
    return Size(
        vcpus=max(spec.vcpus, vcpus) if spec.has_cpu_ceiling else spec.vcpus,
        memory_mib=max(spec.memory_mib, memory_mib) if spec.has_memory_ceiling else spec.memory_mib,
    )


def _usual_memory_mib(spec: VmSpec, peak_mib: int) -> int:
    if not spec.is_app_vm:
        return USUAL_CEILING_MIB
    return max(app_vm_memory_mib(peak_mib), usual_ceiling_mib(is_app_vm_with_shares=bool(spec.shares)))
