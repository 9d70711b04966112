"""Chooses the vCPUs and memory that a guest sees, if its owner has set no limit. Pure.

Memory that a guest does not use costs its host only the page descriptors, 1/64 of it. An operator's limits keep their meaning:
an account with a limit of vCPUs gets only those that count against it, and no VM sees more memory than its account may use.
"""

from __future__ import annotations

from formation.core.model.sharing import SharingPolicy
from formation.core.spec import Resources, VmSpec
from formation.vmm.hypervisor.hardware import Size

# Each vCPU is a thread on the host and a timer in the guest, and few services at home use more.
VCPU_COUNT_MAX = 4
# Enough for the largest popular images. A host with more than 32 GiB gives an eighth of its offer, up to the maximum.
MEMORY_MIB_USUAL = 4096
MEMORY_MIB_MAX = 16_384
_LARGE_HOST_SHARE = 1 / 8
# The rest stays for the other VMs, whatever one of them does.
_SMALL_HOST_SHARE = 3 / 4
_MEMORY_STEP_MIB = 256


# An app VM gets the usual amount once for each of these in its reservation, which grows with its services. The descriptors
# then take at most a quarter of the reservation, and a small app pays for no more of them than one VM.
_APP_VM_STEP_MIB = 256


def ceiling_of(spec: VmSpec, owner: str, policy: SharingPolicy, *, offer: Resources | None) -> Size:
    """Return the size of a VM's guest.

    Args:
      offer: the node's capacity. None: the guest was booted on another node, so return the most that it may have.
    """
    vcpus, memory_mib = VCPU_COUNT_MAX, MEMORY_MIB_MAX
    if offer is not None:
        vcpus = min(vcpus, offer.vcpus, offer.pinned_cpus or offer.vcpus)
        step_count = spec.reserved(is_awake=True).memory_mib // _APP_VM_STEP_MIB if spec.is_app_vm else 1
        usual_mib = max(MEMORY_MIB_USUAL * max(1, step_count), offer.memory_mib * _LARGE_HOST_SHARE)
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
