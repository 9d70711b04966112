"""Writes the deadlines at which the guards of running VMs end them."""

from __future__ import annotations

from collections.abc import Collection

import structlog

from formation.core.errors import HostError
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.leases import shutdown_grace_s
from formation.vmm.lifecycle.context import LifecycleContext

log = structlog.get_logger(__name__)

# A guard asks its guest to shut down this much later than a running node would.
GUARD_DELAY_S = 0.5


class Guards:
    """Writes the guards' files, and remembers what they contain."""

    def __init__(self, hypervisor: Hypervisor) -> None:
        self._hypervisor = hypervisor
        self._guarded: dict[str, tuple[BootedVm, float, float]] = {}
        """VM id -> (process, deadline, shutdown grace) as last written for its guard."""

    def extend(self, vm_id: str, until_s: float) -> bool:
        """Give a guard a new deadline, and return whether it was written."""
        self._guarded.pop(vm_id, None)
        try:
            self._hypervisor.extend_lease(vm_id, until_s)
        except HostError as exc:
            # The guard kills the VM at the previous deadline, and this node then boots it again.
            log.error("vm.lease_not_written", vm_id=vm_id, error=exc.message)
            return False
        return True

    def set(self, vm: BootedVm, until_s: float, grace_s: float) -> None:
        """Give a guard a deadline and a grace period, unless it has them."""
        vm_id = vm.vm_id
        if self._guarded.get(vm_id) == (vm, until_s, grace_s) or not self.extend(vm_id, until_s):
            return
        try:
            self._hypervisor.set_shutdown_grace(vm_id, grace_s)
        except HostError as exc:
            log.error("vm.lease_not_written", vm_id=vm_id, error=exc.message)
        else:
            self._guarded[vm_id] = (vm, until_s, grace_s)

    def keep_only(self, running: Collection[str]) -> None:
        """Forget the guards of all other VMs."""
        self._guarded = {vm_id: known for vm_id, known in self._guarded.items() if vm_id in running}


class GuardDeadlines:
    """Keeps the guards in step with the leases."""

    def __init__(self, context: LifecycleContext, guards: Guards) -> None:
        self._state, self._guards = context.state, guards
        self._leases, self._observer = context.leases, context.observer

    def refresh(self) -> None:
        """Update the guards of all running VMs. A committee change can give deadlines to VMs that had none."""
        self._leases.refresh()
        running = self._observer.running()
        self._guards.keep_only(running)
        for process in running.values():
            self.update(process)

    def enforce(self, vm_id: str) -> bool:
        """Give a VM's guard its deadline now, and return whether it has it. A VM without a process has no guard."""
        until_s = self._leases.guard_deadline_s(vm_id)
        return until_s is not None and self._guards.extend(vm_id, until_s)

    def update(self, vm: BootedVm) -> None:
        """Give a guard its deadline and grace period if they changed without a renewal: by a policy, or by an upgrade."""
        vm_id = vm.vm_id
        record, until_s = self._state.view.vm(vm_id), self._leases.guard_deadline_s(vm_id)
        if record is None or until_s is None:
            return
        # If the node is running, it requests the shutdown before the guard does.
        grace_s = max(0.0, shutdown_grace_s(record.spec) - GUARD_DELAY_S)
        self._guards.set(vm, until_s, grace_s)
