"""Measures the memory of the host and its VMs, and carries out what `Relief` decides."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.model.workload.reasons import DISPLACED, OVER_RESERVATION
from formation.core.spec import VmRecord, cpu_millis_of
from formation.core.units import MIB, format_size
from formation.pack.guest.memory import KILL_LARGEST_PROGRAM, RECLAIM_PROGRAM, SPARED_STATUS
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.allocator.pressure import (
    OVERHEAD_MIB,
    Action,
    Pool,
    Relief,
    Remedy,
    VmMemory,
    clone_to_stop,
    is_low,
    pools_of,
)
from formation.vmm.devices.ceiling import app_vm_memory_mib
from formation.vmm.host.memory import HostMemory, MemoryState
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.hypervisor.sleeping import SleepingVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.status import Notice
from formation.vmm.machine.transition import Failed
from formation.vmm.sandbox.limits import MEMORY_ALLOWANCE_MIB

log = structlog.get_logger(__name__)

# The kernel's own killer is the backstop for a guest that is faster than this; see `BootedVm.set_priority`.
POLL_S = 1.0
TIGHT_POLL_S = 0.25
REQUEST_TIMEOUT_S = 10.0
# How long a VM's status tells of a kill. Its events keep the record.
NOTICE_S = 24 * 3600.0
# Other nodes learn the borrowed memory in these steps, so that it is not sent again for each small change.
BORROWED_STEP_MIB = 128


class PressureMonitor:
    """Protects the node, and the VMs within their reservations.

    Args:
      read_host: returns the host's memory, or None if it is unknown. Blocks.
      offer_mib: the memory that the node offers to VMs.
      memory: gets the results.
    """

    def __init__(
        self,
        context: LifecycleContext,
        *,
        read_host: Callable[[], HostMemory | None],
        offer_mib: int,
        sharing: LocalSharing,
        memory: MemoryState,
    ) -> None:
        self._context, self._observer = context, context.observer
        self._read_host, self._offer_mib, self._sharing, self._memory = read_host, offer_mib, sharing, memory
        self._relief = Relief()
        self._priorities: dict[BootedVm, tuple[int, bool]] = {}
        """Process -> the CPU reservation and the flag that were last applied to it."""
        self._notices_until_s: dict[str, float] = {}
        self._displaced: set[BootedVm] = set()
        """A killed process that does not exit must not keep the node from its other remedies."""

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                guests, view = self._observer.running(), self._context.state.view
                records = {vm: record for vm in guests.values() if (record := view.vm(vm.vm_id)) is not None}
                host, vms = await trio.to_thread.run_sync(self._measure, records)
                pools = list(pools_of(vms, host=host, offer_mib=self._offer_mib, policy=self._sharing.current.policy))
                if self._memory.is_low != is_low(host):
                    log.warning("node.memory_changed", is_low=is_low(host), available_mib=host and host.available_mib)
                self._memory.is_low, self._memory.is_exhausted = is_low(host), is_low(host) and pools[-1].victim is None
                borrowed_mib = sum(vm.borrowed_mib for vm in vms if not vm.is_clone)
                self._memory.borrowed_mib = borrowed_mib // BORROWED_STEP_MIB * BORROWED_STEP_MIB
                if any(vm.is_clone for vm in vms) and await self._displace_clone(pools, guests):
                    # Its memory may be enough, so no other VM pays before the next measurement.
                    await trio.sleep(TIGHT_POLL_S)
                    continue
                for action in self._relief.step(pools, now_s=trio.current_time()):
                    nursery.start_soon(self._act, guests[action.vm.vm_id], action)
                self._grow_app_vms(vms)
                self._expire_notices()
                await trio.sleep(TIGHT_POLL_S if any(pool.is_tight and pool.victim for pool in pools) else POLL_S)

    def _measure(self, records: Mapping[BootedVm, VmRecord]) -> tuple[HostMemory | None, list[VmMemory]]:
        found, applied, self._priorities = [], self._priorities, {}
        # Without a sizing, every VM has reserved all that it can use.
        for vm, record in records.items() if any(each.spec.sizing or each.spec.clone_of for each in records.values()) else ():
            spec = record.spec
            reserved = spec.reserved(record.status.has, is_awake=True)
            # The process may have just exited.
            with suppress(FormationError):
                used_mib = vm.footprint().memory_bytes // MIB
                # A guest keeps its ceiling until its next boot, even if its owner has fixed its size since.
                has_ceiling = bool(spec.sizing) and used_mib > reserved.memory_mib + MEMORY_ALLOWANCE_MIB
                memory = VmMemory(
                    vm_id=vm.vm_id,
                    owner=record.owner,
                    used_mib=used_mib,
                    reserved_mib=reserved.memory_mib,
                    size_mib=spec.memory_mib,
                    may_borrow=spec.may_borrow_memory or has_ceiling,
                    is_clone=bool(spec.clone_of) and not isinstance(vm, SleepingVm) and vm not in self._displaced,
                )
                found.append(memory)
                cpu_millis = 0 if spec.clone_of else cpu_millis_of(reserved)
                is_expendable = memory.borrowed_mib > 0 or bool(spec.clone_of)
                self._priorities[vm] = cpu_millis, is_expendable
                if (spec.sizing or spec.clone_of) and applied.get(vm) != self._priorities[vm]:
                    vm.set_priority(cpu_millis=cpu_millis, is_expendable=is_expendable)
        return self._read_host(), found

    async def _displace_clone(self, pools: Sequence[Pool], guests: Mapping[str, BootedVm]) -> bool:
        """Stop a clone if other VMs need its resources, and return whether one was stopped. Saving it would take too long."""
        context = self._context
        needed = (
            "disk space" if context.placer.conditions.is_full(context.node_id) else context.reservations.needed_from_clones()
        )
        if (clone := clone_to_stop(pools, is_needed=bool(needed) or self._memory.is_low)) is None:
            return False
        vm, reason = guests[clone.vm_id], DISPLACED + (needed or "memory")
        self._displaced = {vm, *self._displaced.intersection(guests.values())}
        log.warning("vm.clone_displaced", vm_id=vm.vm_id, reason=reason)
        context.post(vm, Failed(End(Cause.DISPLACED, reason)))
        with suppress(FormationError):
            await vm.stop(ask_guest=False)
        return True

    async def _act(self, vm: BootedVm, action: Action) -> None:
        remedy, memory, pool = action
        if remedy is Remedy.RECLAIM:
            log.info("vm.cache_reclaimed", vm_id=vm.vm_id, used_mib=memory.used_mib, left_mib=pool.left_mib)
            await _request(vm, RECLAIM_PROGRAM)
            return
        if remedy is Remedy.KILL_PROCESS:
            status = await _request(vm, (*KILL_LARGEST_PROGRAM, str(memory.used_mib - OVERHEAD_MIB)))
            if status == SPARED_STATUS:
                log.info("vm.memory_already_freed", vm_id=vm.vm_id, used_mib=memory.used_mib)
                return
        what = "its largest process" if remedy is Remedy.KILL_PROCESS else "the VM"
        used, reserved = format_size(memory.used_mib * MIB), format_size(memory.reserved_mib * MIB)
        reason = f"{OVER_RESERVATION}{pool.name} ran out of memory, so {what} was killed"
        reason += f" (it used {used}, and reserves {reserved})"
        log.warning("vm.killed_for_memory", vm_id=vm.vm_id, reason=reason)
        if remedy is Remedy.KILL_VM:
            self._context.post(vm, Failed(End(Cause.CRASHED, reason)))
            # The worker may be busy, or wait for a quorum.
            with suppress(FormationError):
                await vm.stop(ask_guest=False)
            return
        self._observer.runtime(vm.vm_id).notices[Notice.PRESSURE] = reason
        self._notices_until_s[vm.vm_id] = trio.current_time() + NOTICE_S
        self._context.workers.schedule(vm.vm_id)

    def _grow_app_vms(self, vms: Iterable[VmMemory]) -> None:
        """Have their workers raise the ceilings that their services are about to fill together."""
        for vm in vms:
            record, runtime = self._context.state.view.vm(vm.vm_id), self._observer.runtimes.get(vm.vm_id)
            if record is None or runtime is None or not record.spec.is_app_vm:
                continue
            provisions = runtime.provisions
            if app_vm_memory_mib(vm.used_mib) > app_vm_memory_mib(provisions.peak_memory_mib):
                provisions.peak_memory_mib, provisions.must_refit = vm.used_mib, True
                self._context.workers.schedule(vm.vm_id)

    def _expire_notices(self) -> None:
        for vm_id in [vm_id for vm_id, until_s in self._notices_until_s.items() if trio.current_time() >= until_s]:
            del self._notices_until_s[vm_id]
            if (runtime := self._observer.runtimes.get(vm_id)) is not None and runtime.notices.pop(Notice.PRESSURE, ""):
                self._context.workers.schedule(vm_id)


async def _request(vm: BootedVm, program: tuple[str, ...]) -> int | None:
    """Run a program in a guest, and return its status if it ends. The next measurements show whether it has helped."""
    try:
        status, _ = await vm.agent.run(program, timeout_s=REQUEST_TIMEOUT_S)
    except (FormationError, trio.TooSlowError):
        return None
    return status
