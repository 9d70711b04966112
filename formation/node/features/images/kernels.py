"""Tells how old the kernel is that this node's VMs boot, and which guests run an older one."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

from formation.core.clock import NS_PER_S
from formation.core.linux.architecture import ARCHITECTURES, Architecture
from formation.core.model.images.kernel import KernelBuild
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode
from formation.pack.kernel.store import KernelStore
from formation.pack.store.caches import DAY_S
from formation.vmm.devices.kernels import GuestKernels

# Debian publishes a kernel with security fixes about once a month.
UNCHECKED_DAYS_MAX = 30
UPDATE_COMMAND = "formation kernel update"


@dataclass(frozen=True, slots=True)
class BootKernel:
    """The oldest kernel that a boot on this node gets."""

    kernel: KernelBuild
    checked_s: float | None = None
    """The last Unix time at which Debian had no newer one."""

    def age_days(self, now_s: float) -> int:
        """Return the days since it was built."""
        return _days(datetime.fromisoformat(self.kernel.built).replace(tzinfo=UTC).timestamp(), now_s)

    def unchecked_days(self, now_s: float) -> int:
        """Return the days for which it may have lacked security updates."""
        return self.age_days(now_s) if self.checked_s is None else _days(self.checked_s, now_s)


def _days(then_s: float, now_s: float) -> int:
    return max(0, int((now_s - then_s) // DAY_S))


def architectures_in_use(local: LocalNode, guest_kernels: GuestKernels) -> list[Architecture]:
    """Return the architecture that this node offers, and any other that its VMs have."""
    kernels = (guest_kernels.last(vm.vm_id) for vm in local.placed_vms())
    used = {kernel.architecture for kernel in kernels if kernel}
    return [each for each in ARCHITECTURES if each is local.settings.architecture or each.name in used]


def boot_kernel(
    local: LocalNode,
    guest_kernels: GuestKernels,
    kernel_store: KernelStore,
    architecture: Architecture,
    built_in: tuple[KernelBuild, float] | None = None,
) -> BootKernel | None:
    """Return the node's update or else the oldest kernel of its VMs' images and of `built_in`; None if there is none."""
    if update := kernel_store.newest(architecture.name):
        return BootKernel(update.kernel, update.checked_s)
    kernels = filter(None, (guest_kernels.last(vm.vm_id) for vm in local.placed_vms()))
    found = [BootKernel(*built_in)] if built_in else []
    found += [BootKernel(kernel) for kernel in kernels if kernel.architecture == architecture.name]
    return min(found, key=lambda one: one.kernel.order, default=None)


def kernel_problems(
    local: LocalNode, guest_kernels: GuestKernels, kernel_store: KernelStore, *, set_up_s: float
) -> Iterator[Problem]:
    """Report VMs whose kernel has not been checked for too long. The time before the node was set up does not count."""
    now_s = local.clock.now_ns() / NS_PER_S
    if _days(set_up_s, now_s) <= UNCHECKED_DAYS_MAX or not any(guest_kernels.last(vm.vm_id) for vm in local.placed_vms()):
        return
    for architecture in architectures_in_use(local, guest_kernels):
        if (found := boot_kernel(local, guest_kernels, kernel_store, architecture)) and found.unchecked_days(
            now_s
        ) > UNCHECKED_DAYS_MAX:
            text = (
                f"the VMs on {local.settings.name} may lack security updates: their kernel was built {found.age_days(now_s)} "
                f"days ago, and was not checked in the last {UNCHECKED_DAYS_MAX} days"
            )
            yield Problem(kind="kernel", subject=architecture.name, text=text, hint=UPDATE_COMMAND)
