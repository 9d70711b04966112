"""Applies the rules of `formation.vmm.disks.growth` to this node's VMs. An idle VM costs a few `stat` calls in each round."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import structlog
import trio
from msgspec.structs import replace

from formation.core.errors import FormationError, HostError
from formation.core.model.copies import RESTORING
from formation.core.model.sharing import is_growth_rejected
from formation.core.model.workload.use import DiskLimit
from formation.core.spec import VmRecord
from formation.core.units import GIB
from formation.pack.guest import AGENT_PROGRAM
from formation.state.change_feed import Level
from formation.vmm.disks import growth
from formation.vmm.guest.disk_cap import cap_program
from formation.vmm.hypervisor.hardware import DiskSpace
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.transition import Failed
from formation.vmm.service.capacity import Capacity

log = structlog.get_logger(__name__)

ROUND_S = 2.0
# What a VM holds is binding at once, but each report of it is replicated.
REPORT_PAUSE_S = 15.0
# Enlarging a file system by 64 GiB takes a few seconds under emulation.
GUEST_TIMEOUT_S = 60.0
RETRY_S_MAX = 300.0
# When a budget falls, the guest needs time to get its cap, and then still writes out its cache.
OVERRUN_DELAY_S, OVERRUN_BYTES_MAX = 15.0, 2 * GIB
# A guest that is over its budget may rely on an earlier cap until this many new ones have failed, or `GUEST_TIMEOUT_S` is over.
CAP_FAILURE_COUNT_MAX = 3
# For a file system that stays smaller than its device. The count is per process.
REGROW_PAUSE_S, REGROW_COUNT_MAX = 120.0, 10
OVERRUN_REASON = "its guest wrote more than the space that its node and its owner's limit allow"


@dataclass(slots=True, kw_only=True)
class _Guest:
    """What a process has been told, and what it may write."""

    allowed_bytes: int
    within_budget_s: float
    caps: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Maps each disk to its applied cap, which `growth.is_cap_outdated` checks."""
    told_bytes: dict[str, int] = field(default_factory=dict)
    """Maps each disk to the budget from which its last delivered cap was computed."""
    over_since_s: float = math.inf
    """Since when it has more than its present budget."""
    has_small_file_system: bool = False
    regrow_at_s: float = 0.0
    regrow_count: int = 0
    busy_until_s: float = 0.0
    failed_count: int = 0


@dataclass(eq=False, repr=False)
class DiskGrower:
    """Grows and limits the disks without a stated size."""

    context: LifecycleContext
    capacity: Capacity

    def __post_init__(self) -> None:
        self._guests: dict[BootedVm, _Guest] = {}
        self._reported_s: dict[str, float] = {}
        self.rooms: dict[str, tuple[int, DiskLimit]] = {}
        """VM id -> the bytes that its growing disks can still take together, and what limits them."""

    def room_of(self, vm_id: str) -> tuple[int, DiskLimit] | None:
        """Return what a local VM's growing disks can still take, and what limits them."""
        return self.rooms.get(vm_id)

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(ROUND_S)
            vm_ids = [vm_id for vm_id in self.context.ledger.vm_ids() if self._find(vm_id)]
            host, measured = await trio.to_thread.run_sync(self._measure, vm_ids) if vm_ids else ((0, 0), {})
            running, now_s = set(self.context.observer.running().values()), trio.current_time()
            self._guests = {vm: guest for vm, guest in self._guests.items() if vm in running}
            self._reported_s = {vm_id: at_s for vm_id, at_s in self._reported_s.items() if now_s < at_s + REPORT_PAUSE_S}
            self.rooms = {}
            self._follow_all(measured, host)

    def _follow_all(self, measured: Mapping[str, Mapping[str, DiskSpace]], host: tuple[int, int]) -> None:
        """Nothing awaits here, so no other claim of space can intervene. The sums are repeated only after a change."""
        capacity, accounts = None, dict[str, int | None]()
        found = [(record, disks) for vm_id, disks in measured.items() if disks and (record := self._find(vm_id))]
        grown_bytes = sum(
            disk.stored_bytes
            for record, disks in found
            for name, disk in disks.items()
            if growth.is_charged_by_use(record.spec, name)
        )
        host_bytes = growth.usable_bytes(free_bytes=host[0], total_bytes=host[1], grown_bytes=grown_bytes)
        for record, disks in found:
            capacity = capacity or self.capacity.disk_gib()
            if record.owner not in accounts:
                accounts[record.owner] = self.capacity.account_free_mib(record.owner)
            if self._follow(record, disks, host_bytes=host_bytes, capacity=capacity, account_free_mib=accounts[record.owner]):
                capacity, accounts = None, {}

    def _find(self, vm_id: str) -> VmRecord | None:
        record = self.context.state.view.vm(vm_id)
        is_here = record is not None and record.placement is not None and record.placement.node_id == self.context.node_id
        return record if is_here and record is not None and record.spec.growing_disks else None

    def _measure(self, vm_ids: list[str]) -> tuple[tuple[int, int], dict[str, Mapping[str, DiskSpace]]]:
        hypervisor = self.context.hypervisor
        return hypervisor.host_space(), {vm_id: hypervisor.measure_disks(vm_id) for vm_id in vm_ids}

    def _follow(
        self,
        record: VmRecord,
        disks: Mapping[str, DiskSpace],
        *,
        host_bytes: int,
        capacity: tuple[int, int],
        account_free_mib: int | None,
    ) -> bool:
        """Apply the rules to one VM, and return whether it now holds another amount."""
        context, spec, runtime = self.context, record.spec, self.context.observer.runtime(record.vm_id)
        growing = [disk for name, disk in disks.items() if growth.is_charged_by_use(spec, name)]
        sizes_gib = {} if is_growth_rejected(record.status.rest) else dict(spec.disk_sizes_gib)
        sizes_gib |= {name: max(disk.size_bytes // GIB, sizes_gib.get(name, 0)) for name, disk in disks.items()}
        fixed_gib = sum(size_gib for name, size_gib in sizes_gib.items() if not growth.is_charged_by_use(spec, name))
        held_gib = max(1, context.admission.held_disk_gib(record) - fixed_gib)
        stored_bytes, load_bytes = sum(disk.stored_bytes for disk in growing), sum(map(growth.load_bytes, growing))
        if spec.clone_of and (node := context.reservations.node(context.node_id)) is not None:
            host_bytes -= growth.spare_disk_gib(node.capacity.disk_gib) * GIB
            capacity = capacity[0] - context.reservations.kept_from_clones(node).disk_gib, capacity[1]
        budget = growth.budget_of(
            held_gib=held_gib,
            stored_bytes=stored_bytes,
            host_bytes=host_bytes,
            capacity=capacity,
            account_free_mib=account_free_mib,
        )
        budget_bytes = budget.size_gib * GIB
        room_bytes = budget_bytes - load_bytes
        self.rooms[record.vm_id] = max(0, room_bytes), budget.limit
        if (vm := runtime.live_vm) is not None and not runtime.is_asleep:
            first = _Guest(allowed_bytes=stored_bytes, within_budget_s=trio.current_time())
            guest = self._guests.setdefault(vm, first)
            if _has_overrun(guest, budget_bytes=budget_bytes, stored_bytes=stored_bytes, load_bytes=load_bytes):
                context.workers.spawn("stop after a disk overrun", self._stop, vm)
            # An incomplete disk cannot grow, and the pauses after such failures would delay the guest's caps.
            may_grow = runtime.doing is None and record.status.copy.activity != RESTORING
            self._update_guest(record, vm, guest, disks, budget_bytes=budget_bytes, room_bytes=room_bytes, may_grow=may_grow)
        if runtime.doing is not None or context.observer.fitted_revision(record.vm_id) != spec.revision:
            # That step decides what the VM holds.
            return False
        wanted_gib = growth.wanted_gib(growing, held_gib=held_gib, budget=budget)
        self._hold(record, fixed_gib + wanted_gib)
        return wanted_gib != held_gib

    def _hold(self, record: VmRecord, disk_gib: int) -> None:
        context = self.context
        has = (context.state.view.vm(record.vm_id, Level.OBSERVED) or record).status.has
        if has is None:
            return
        context.admission.hold_disk(record, disk_gib)
        if has.disk_gib != disk_gib and record.vm_id not in self._reported_s:
            self._reported_s[record.vm_id] = trio.current_time()
            try:
                context.reporter.report_size(record, replace(has, disk_gib=disk_gib))
            except FormationError as exc:
                log.warning("vm.size_not_reported", vm_id=record.vm_id, error=exc.message)

    def _update_guest(
        self,
        record: VmRecord,
        vm: BootedVm,
        guest: _Guest,
        disks: Mapping[str, DiskSpace],
        *,
        budget_bytes: int,
        room_bytes: int,
        may_grow: bool,
    ) -> None:
        if trio.current_time() < guest.busy_until_s or vm.is_paused or vm.stall_reason or not vm.agent.is_responsive:
            return
        own = {name: disks[name] for name in growth.writable_growing_disks(record.spec) if name in disks}
        guest.caps = {name: cap for name, cap in guest.caps.items() if name in own}
        guest.told_bytes = {name: told for name, told in guest.told_bytes.items() if name in own}
        caps, sizes_gib = {}, {}
        for name, disk in own.items():
            wanted_bytes = growth.reserved_bytes(disk, room_bytes=room_bytes)
            is_urgent = name not in guest.caps or (room_bytes < 0 and guest.told_bytes.get(name, 0) > budget_bytes)
            if is_urgent or growth.is_cap_outdated(disk, applied=guest.caps[name], wanted_bytes=wanted_bytes):
                caps[name] = wanted_bytes, growth.load_bytes(disk)
            size_gib = growth.device_gib(record.spec, name, disk, room_bytes=room_bytes)
            if may_grow and size_gib * GIB > disk.size_bytes:
                sizes_gib[name] = size_gib
        may_regrow = may_grow and guest.regrow_count < REGROW_COUNT_MAX and trio.current_time() >= guest.regrow_at_s
        if may_regrow and any(map(growth.has_small_file_system, own.values())):
            # The guest's resize has failed, or the node has restarted before it.
            guest.has_small_file_system, guest.regrow_at_s = True, trio.current_time() + REGROW_PAUSE_S
            guest.regrow_count += 1
        if caps or sizes_gib or guest.has_small_file_system:
            guest.busy_until_s = math.inf
            self.context.workers.spawn("disk limits", self._send, vm, guest, caps, sizes_gib, budget_bytes)

    async def _send(
        self, vm: BootedVm, guest: _Guest, caps: dict[str, tuple[int, int]], sizes_gib: dict[str, int], budget_bytes: int
    ) -> None:
        try:
            try:
                if caps:
                    await _run(vm, cap_program({name: cap[0] for name, cap in caps.items()}))
                    guest.caps |= caps
                    guest.told_bytes |= dict.fromkeys(caps, budget_bytes)
            finally:
                # A disk that its guest has formatted otherwise takes no cap, and must not keep the others from growing.
                await _grow(vm, guest, sizes_gib)
            guest.failed_count = 0
        except (FormationError, trio.TooSlowError) as exc:
            log.info("vm.disks_not_adjusted", vm_id=vm.vm_id, error=str(exc))
            guest.failed_count += 1
        finally:
            guest.busy_until_s = trio.current_time() + min(2 ** min(guest.failed_count, 10) - 1, RETRY_S_MAX)

    async def _stop(self, vm: BootedVm) -> None:
        log.warning("vm.disks_overrun", vm_id=vm.vm_id)
        self.context.post(vm, Failed(End(Cause.INVALID_REQUEST, OVERRUN_REASON)))
        catalog = self.context.observer.retention.catalog
        try:
            await catalog.put(vm.vm_id, replace(catalog.get(vm.vm_id), has_overrun=True))
            await vm.stop(ask_guest=False)
        except HostError as exc:
            log.warning("vm.overrun_not_ended", vm_id=vm.vm_id, error=exc.message)


def _has_overrun(guest: _Guest, *, budget_bytes: int, stored_bytes: int, load_bytes: int) -> bool:
    """A guest keeps what it wrote under an earlier budget, which lasts until it has a lower cap or does not take one."""
    guest.over_since_s = math.inf if load_bytes <= budget_bytes else min(guest.over_since_s, trio.current_time())
    over_s = trio.current_time() - guest.over_since_s
    if over_s >= (0 if guest.failed_count >= CAP_FAILURE_COUNT_MAX else GUEST_TIMEOUT_S):
        guest.told_bytes = {}
    budget_bytes = max((budget_bytes, *guest.told_bytes.values()))
    if load_bytes <= budget_bytes:
        guest.allowed_bytes, guest.within_budget_s = budget_bytes, trio.current_time()
    elif trio.current_time() >= guest.within_budget_s + OVERRUN_DELAY_S:
        guest.allowed_bytes = min(guest.allowed_bytes, load_bytes)
    return stored_bytes > max(budget_bytes, guest.allowed_bytes) + OVERRUN_BYTES_MAX


async def _grow(vm: BootedVm, guest: _Guest, sizes_gib: Mapping[str, int]) -> None:
    for name, size_gib in sizes_gib.items():
        guest.has_small_file_system = True
        await vm.grow_disk(name, size_gib)
        log.info("vm.disk_grown", vm_id=vm.vm_id, disk=name, size_gib=size_gib)
    if guest.has_small_file_system:
        # The second writes out the new size, from which the next cap is computed.
        for verb in ("grow", "sync"):
            await _run(vm, (AGENT_PROGRAM, "volumes", verb), may_fail=verb == "sync")
        guest.has_small_file_system, guest.caps = False, {}


async def _run(vm: BootedVm, program: tuple[str, ...], *, may_fail: bool = False) -> None:
    status, _ = await vm.agent.run(program, timeout_s=GUEST_TIMEOUT_S)
    if status and not may_fail:
        raise HostError(f"the guest's program exited with status {status}")
