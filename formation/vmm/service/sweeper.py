"""Reconciles all VMs regularly, to recover from lost events and dead nodes."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

import trio

from formation.core.spec import VmRecord
from formation.core.spec.containers import without_containers
from formation.vmm.allocator.autoscaler import Scaler
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.service.capacity import Capacity
from formation.vmm.service.guard_deadlines import GuardDeadlines
from formation.vmm.service.pins import Pins

# A chosen node that dies before its claim is replaced within one liveness timeout and one sweep.
SWEEP_S_MIN = 2.0
SWEEP_S_MAX = 4.0
# Unplaced VMs per sweep; each costs a pass over all nodes. Half are the oldest, and the rest take turns, because some accounts
# have hundreds of VMs that fit nowhere.
SWEEP_UNPLACED_COUNT_MAX = 256


@dataclass(eq=False, repr=False, kw_only=True)
class Sweeper:
    """Each sweep also refreshes what the reconciliations rely on."""

    context: LifecycleContext
    scaler: Scaler
    deadlines: GuardDeadlines
    pins: Pins
    jobs: JobRunner
    capacity: Capacity
    sharing: LocalSharing
    rng: random.Random
    is_in_the_way: bool = False
    """The other nodes wait for this one to claim a VM that its unpublished policy rejects."""
    _turn: int = 0
    """The next sweep continues at this position among the unplaced VMs."""

    async def run(self) -> None:
        """Sweep until cancelled."""
        while True:
            await self.sweep()
            await trio.sleep(self.rng.uniform(SWEEP_S_MIN, SWEEP_S_MAX))

    async def sweep(self) -> None:
        """Reconcile every VM that this node holds or might claim."""
        context = self.context
        self.scaler.invalidate()
        context.observer.refresh()
        self.deadlines.refresh()
        self.pins.refresh()
        vms = context.state.view.vms()
        # Skip standby replicas, so that they do not delay the other VMs.
        unplaced = [
            vm
            for vm in without_containers(vms)
            if (vm.placement is None or context.placer.may_take_over(vm)) and self.scaler.is_needed(vm)
        ]
        unplaced.sort(key=lambda vm: (vm.created_ms, vm.vm_id))
        ours = {vm.vm_id for vm in vms if vm.placement is not None and vm.placement.node_id == context.node_id}
        held = {*context.ledger.vm_ids(), *context.hypervisor.inventory(), *(lease.vm_id for lease in context.net.leases())}
        held.update(context.apps.logs.vm_ids)
        if context.host_devices is not None:
            held.update(context.host_devices.vm_ids())
        ours.update(context.state.view.deleted_at(context.node_id))
        for vm_id in sorted(ours | held) + [vm.vm_id for vm in self._whose_turn(unplaced)]:
            context.workers.schedule(vm_id)
        await self.jobs.sweep(vms, period_s=SWEEP_S_MAX)
        await self.capacity.count_unused_disks()
        self.sharing.publish()
        waiting = () if self.sharing.is_published else unplaced[:SWEEP_UNPLACED_COUNT_MAX]
        self.is_in_the_way = any(map(context.placer.is_in_the_way, waiting))
        await self._spread_secrets()

    async def spread_new_secrets(self) -> None:
        """Copy secrets to other nodes as soon as a definition names them, until cancelled."""
        while True:
            await self.context.secrets.wait_for_new_use()
            await self._spread_secrets()

    async def _spread_secrets(self) -> None:
        for digest, node_id in await self.context.secrets.sweep(self.context.placer.is_up):
            self.context.workers.spawn("copies of secrets", self.context.secrets.copy, digest, node_id)

    def _whose_turn(self, waiting: Sequence[VmRecord]) -> Sequence[VmRecord]:
        half = SWEEP_UNPLACED_COUNT_MAX // 2
        begin = max(half, self._turn) if self._turn < len(waiting) else half
        self._turn = begin + half
        return (*waiting[:half], *waiting[begin : self._turn])
