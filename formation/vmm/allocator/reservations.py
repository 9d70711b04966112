"""What is reserved on each node and for each account, and whether a VM may get more.

For other nodes this follows from the replicated state, and is advisory. For this node it is binding: it adds what the state
does not show yet (claims, incoming migrations and `RuntimeState.granted`), and uses the stored policy instead of the published
one. No method awaits, so a caller that checks and then reserves cannot be overtaken.

The memory, vCPUs and disk space of clones count only against other clones. `PressureMonitor` stops a clone when another VM has
taken them. Clones do count against their owner's limits, which would otherwise double.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

import msgspec

from formation.core.ids import NodeId
from formation.core.model.sharing import AMOUNT_MAX, OPEN_POLICY, Sharing, UnusedDisk
from formation.core.model.workload.sizing import MILLIS_PER_CPU
from formation.core.model.workload.sleep import is_sleeping
from formation.core.spec import NodeRecord, Resources, VmPhase, VmRecord, VmSpec, cpu_millis_of, with_cpu_millis
from formation.core.spec.containers import without_containers
from formation.core.spec.kept_data import is_disposable
from formation.core.units import MIB, format_size
from formation.releases import Capability
from formation.vmm.allocator.limits import (
    NO_USAGE,
    Usage,
    eviction_reason,
    policy_violation,
    reserved_by_old_node,
    snapshot_mib_of,
    usage_of,
)
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.allocator.scoring import NOTHING, add, describe_shortfall, fits, free_of, larger, less, promised
from formation.vmm.allocator.volumes import without_stored
from formation.vmm.copies.stores import Stores
from formation.vmm.dependencies import State, StateView
from formation.vmm.disks.growth import spare_disk_gib
from formation.vmm.disks.sets import DiskSets
from formation.vmm.host.memory import MemoryState
from formation.vmm.ledger import Ledger
from formation.vmm.migration.moves import Moves
from formation.vmm.runtime_state import RuntimeState


class Holding(NamedTuple):
    """What one VM holds on one node."""

    node_id: str
    owner: str
    resources: Resources
    """The part that counts against the node's capacity."""
    usage: Usage
    """The part that counts against the owner's limits."""
    lent: Resources = NOTHING
    """The further part that counts only against clones."""


class _Totals(NamedTuple):
    vms: tuple[VmRecord, ...]
    """The records from which the other fields are derived."""
    holdings: Mapping[str, Holding]
    promises: Mapping[str, Resources]
    old_promises: Mapping[str, Resources]
    """The same, as a node of version 0.1.0 counts."""
    used: Mapping[str, Mapping[str, Usage]]
    """The resources in use, keyed by node and then by account."""
    clone_ids: tuple[str, ...]


@dataclass(eq=False, repr=False, kw_only=True)
class Reservations:
    """Sums what VMs hold, and checks growth against capacity and sharing policies."""

    node_id: NodeId
    state: State
    runtimes: Mapping[str, RuntimeState]
    ledger: Ledger
    moves: Moves
    memory: MemoryState
    local_sharing: LocalSharing
    disks: DiskSets
    stores: Stores

    def __post_init__(self) -> None:
        self._cached: _Totals | None = None
        self._charged_vms: tuple[VmRecord, ...] | None = None
        """These are the records for which the unused disks were last counted."""

    def sharing(self, node_id: str) -> Sharing:
        """Return a node's sharing policy and unused disks."""
        if node_id != self.node_id:
            return self.state.view.sharing(node_id)
        # A transfer to another account counts as soon as the state shows it.
        if self.state.view.vms() is not self._charged_vms:
            self.count_unused_disks()
        return self.local_sharing.current

    def count_unused_disks(self) -> None:
        """Charge the stored copies, the retained disks and those of transferred VMs to their accounts."""
        view = self.state.view
        self._charged_vms = view.vms()
        records = filter(None, map(view.vm, self.ledger.vm_ids()))
        transferred = {vm.vm_id: charge for vm in records if (charge := self.transfer_charge(vm))}
        self.local_sharing.set_unused_disks(self.stores.charges() | self.disks.charges() | transferred)

    def transfer_charge(self, record: VmRecord) -> UnusedDisk | None:
        """Return the disk space of a transferred VM that still counts against its previous owner."""
        entry = self.disks.retention.catalog.get(record.vm_id)
        # The catalog may not have seen the transfer yet.
        account = entry.charged_to or entry.owner
        if account in ("", record.owner):
            return None
        usage = usage_of(self.held(record), snapshot_mib=self.snapshot_mib(record))
        return UnusedDisk(account, min(usage.disk_mib, AMOUNT_MAX))

    def held(self, record: VmRecord) -> Resources:
        """Return what a VM holds on the node where it is placed. A container holds nothing."""
        if record.placement is None or record.spec.runs_in:
            return NOTHING
        if record.placement.node_id != self.node_id:
            return reserved_by_old_node(record) if self._is_old(record.placement.node_id) else promised(record)
        runtime = self.runtimes.get(record.vm_id)
        if runtime is None:
            return promised(record)
        held = promised(record, has_process=runtime.must_adopt or runtime.vm is not None)
        if runtime.granted is None:
            return held
        return runtime.granted if record.status.has is None else larger(held, runtime.granted)

    def promises(self, *, but: str = "") -> dict[str, Resources]:
        """Return the resources reserved on each node, except for VM `but`. If that is a clone, it finds less free."""
        totals = self._totals()
        promises = {key: totals.old_promises[key] if self._is_old(key) else sum_ for key, sum_ in totals.promises.items()}
        record = self.state.view.vm(but) if but in totals.holdings else None
        if record is not None and record.placement is not None:
            node_id = record.placement.node_id
            counted = reserved_by_old_node(record) if self._is_old(node_id) else totals.holdings[but].resources
            promises[node_id] = less(promises[node_id], counted)
        for counted_here, actual in self._corrections(but):
            promises[self.node_id] = add(less(promises.get(self.node_id, NOTHING), counted_here.resources), actual.resources)
        if (asking := self.state.view.vm(but) if but else None) is not None and asking.spec.clone_of:
            for node in self.state.view.nodes():
                promises[node.node_id] = add(promises.get(node.node_id, NOTHING), self.kept_from_clones(node, but=but))
        return promises

    def kept_from_clones(self, node: NodeRecord, *, but: str = "") -> Resources:
        """Return what counts only against a clone on a node: the clones other than `but`, and the spare disk space."""
        spare = msgspec.structs.replace(NOTHING, disk_gib=spare_disk_gib(node.capacity.disk_gib))
        return add(self._lent(node.node_id, but=but), spare)

    def needed_from_clones(self) -> str:
        """Name a resource that the clones on this node hold although other VMs have reserved it; empty if there is none."""
        if (node := self.node(self.node_id)) is None:
            return ""
        lent, free = self._lent(self.node_id), free_of(node.capacity, self.promises().get(self.node_id, NOTHING))
        if lent.memory_mib > free.memory_mib:
            return "memory"
        return "disk space" if lent.disk_gib > free.disk_gib else ""

    def _lent(self, node_id: str, *, but: str = "") -> Resources:
        totals = self._totals()
        clones = (totals.holdings[vm_id] for vm_id in totals.clone_ids if vm_id != but)
        lent = reduce(add, (each.lent for each in clones if each.node_id == node_id), NOTHING)
        for counted, actual in self._corrections(but) if node_id == self.node_id else ():
            lent = add(less(lent, counted.lent), actual.lent)
        return lent

    def usage(self, node_id: str, *, but: str = "", but_disk: str = "") -> dict[str, Usage]:
        """Return each account's usage on a node, except for VM `but` and the retained set `but_disk`."""
        totals = self._totals()
        used = dict(totals.used.get(node_id, {}))
        if (holding := totals.holdings.get(but)) is not None and holding.node_id == node_id:
            used[holding.owner] -= holding.usage
        for counted, actual in self._corrections(but) if node_id == self.node_id else ():
            used[actual.owner] = used.get(actual.owner, NO_USAGE) - counted.usage + actual.usage
        for object_id, disk in self.sharing(node_id).unused_disks.items():
            if object_id not in (but, but_disk):
                used[disk.account] = used.get(disk.account, NO_USAGE) + Usage(disk_mib=disk.size_mib)
        return used

    def vm_counts(self, node_id: str) -> Counter[str]:
        """Return how many VMs each account has on a node."""
        return Counter(holding.owner for holding in self._totals().holdings.values() if holding.node_id == node_id)

    def violation(
        self,
        node: NodeRecord,
        vm_id: str,
        owner: str,
        *,
        had: Usage,
        needs: Usage,
        disk_id: str = "",
        as_published: bool = False,
    ) -> str:
        """Return why a node's policy does not let a VM grow from `had` to `needs` there; empty if it does.

        Args:
          disk_id: the retained set that becomes the VM's disks, and therefore does not count twice.
          as_published: apply the policy that other nodes know, even for this node.
        """
        policy = (self.state.view.sharing(node.node_id) if as_published else self.sharing(node.node_id)).policy
        if policy == OPEN_POLICY:
            return ""
        if vm_id in policy.evicted and (needs - had).has_growth:
            return eviction_reason(vm_id, node.name)
        used = self.usage(node.node_id, but=vm_id, but_disk=disk_id)
        used[owner] = used.get(owner, NO_USAGE) + had
        return policy_violation(policy, owner, node_name=node.name, used=used, had=had, needs=needs)

    def shortfall(self, record: VmRecord, *, had: Resources, needs: Resources, spec: VmSpec | None = None) -> str:
        """Return why a placed VM may not grow from the size `had` to `needs` on its node; empty if it may, or does not grow.

        Args:
          spec: the spec that asks for `needs`, if the record does not have it yet.
        """
        node = None if record.placement is None else self.node(record.placement.node_id)
        needs = without_stored(self.state.view, record.owner, record.spec, needs)
        if node is None or record.spec.runs_in or fits(needs, had):
            return ""
        snapshot_mib = self.snapshot_mib(record)
        disk_id = "" if record.spec.recovery is None else record.spec.recovery.disk_id
        before, after = usage_of(had, snapshot_mib=snapshot_mib), usage_of(needs, snapshot_mib=snapshot_mib)
        if violation := self.violation(node, record.vm_id, record.owner, had=before, needs=after, disk_id=disk_id):
            return violation
        # The capacity may have shrunk, but the VM keeps what it has.
        free = free_of(node.capacity, self.promises(but=record.vm_id).get(node.node_id, NOTHING))
        wanted = record.spec if spec is None else spec
        return describe_shortfall(wanted.reserved(needs), larger(free, record.spec.reserved(had)))

    def must_wait_for_memory(self, record: VmRecord) -> bool:
        """Whether a VM may not get a process now. Unless it is a clone, one with a stated reservation always may."""
        if record.spec.clone_of:
            return self.memory.is_low
        return record.spec.reserves_least and self.memory.is_exhausted

    def wake_shortfall(self, vm_id: str) -> str:
        """Return why a sleeping VM does not fit beside this node's other VMs that are awake; empty if it does.

        Only memory counts, because vCPUs share the host's CPUs anyway.
        """
        view, node = self.state.view, self.node(self.node_id)
        if node is None:
            return ""
        if (record := view.vm(vm_id)) is not None and self.must_wait_for_memory(record):
            return "the host is low on memory"
        used_mib = self.promises(but=vm_id).get(self.node_id, NOTHING).memory_mib
        for other_id, runtime in self.runtimes.items():
            if other_id == vm_id or runtime.vm is None:
                continue
            if (other := view.vm(other_id)) is None:
                used_mib += 0 if runtime.is_dormant else runtime.sleep.memory_mib
            elif runtime.is_dormant and not other.spec.clone_of:
                used_mib -= _share(other.spec.reserved(self.held(other)), runtime.sleep.reserved_percent).memory_mib
        free_mib = max(0, node.capacity.memory_mib - used_mib)
        needs_mib = (
            self.runtimes[vm_id].sleep.memory_mib if record is None else record.spec.reserved(self.held(record)).memory_mib
        )
        if needs_mib <= free_mib:
            return ""
        return f"it needs {format_size(needs_mib * MIB)} of memory, and {format_size(free_mib * MIB)} is free"

    def snapshot_mib(self, record: VmRecord) -> int:
        """Return the space of a VM's snapshots, including those that this node is taking."""
        runtime = self.runtimes.get(record.vm_id)
        return max(snapshot_mib_of(record), 0 if runtime is None else runtime.snapshot_mib)

    def node(self, node_id: str) -> NodeRecord | None:
        """Return a node's record."""
        return self.state.view.node(node_id)

    def _corrections(self, but: str) -> Iterator[tuple[Holding, Holding]]:
        """Yield (counted in the totals, actual) for the VMs of which this node knows more than the state shows."""
        view, holdings = self.state.view, self._totals().holdings
        incoming = dict(self.moves.promised())
        for vm_id, needs in ({key: runtime.claim_needs for key, runtime in self.runtimes.items()} | incoming).items():
            record, counted = view.vm(vm_id), holdings.get(vm_id)
            if vm_id == but or record is None or record.spec.runs_in:
                continue
            if counted is None or counted.node_id != self.node_id:
                counted = Holding(self.node_id, record.owner, NOTHING, NO_USAGE)
            if record.placement is not None and record.placement.node_id == self.node_id:
                runtime = self.runtimes.get(vm_id)
                percent = runtime.sleep.reserved_percent if runtime is not None and runtime.is_dormant else 100
                yield counted, _holding(self.node_id, record, self.held(record), self.snapshot_mib(record), percent)
            elif needs is not None:
                reserved = larger(needs, migrating_size(record)) if vm_id in incoming else needs
                yield counted, _holding(self.node_id, record, reserved, 0)

    def _is_old(self, node_id: str) -> bool:
        node = None if node_id == self.node_id else self.state.view.node(node_id)
        return node is not None and Capability.CHECKED_STARTS.is_absent_from(node.version)

    def _totals(self) -> _Totals:
        """Return totals over all VMs, cached per view because there may be thousands of pending VMs."""
        view = self.state.view
        vms = view.vms()
        if self._cached is not None and self._cached.vms is vms:
            return self._cached
        holdings: dict[str, Holding] = {}
        promises: dict[str, Resources] = {}
        old_promises: dict[str, Resources] = {}
        used: dict[str, dict[str, Usage]] = {}
        for vm in without_containers(vms):
            if vm.placement is not None:
                percent = vm.status.reserved_percent if is_sleeping(vm) else 100
                holding = _holding(vm.placement.node_id, vm, promised(vm), snapshot_mib_of(vm), percent)
                promises[holding.node_id] = add(promises.get(holding.node_id, NOTHING), holding.resources)
                old_promises[holding.node_id] = add(old_promises.get(holding.node_id, NOTHING), reserved_by_old_node(vm))
            elif node_id := parked_at(view, vm):
                # No node has checked this size, so it counts only against the owner.
                holding = Holding(node_id, vm.owner, NOTHING, Usage(disk_mib=usage_of(vm.spec.resources).disk_mib))
            else:
                continue
            holdings[vm.vm_id] = holding
            accounts = used.setdefault(holding.node_id, {})
            accounts[vm.owner] = accounts.get(vm.owner, NO_USAGE) + holding.usage
        clone_ids = tuple(vm_id for vm_id, holding in holdings.items() if holding.lent is not NOTHING)
        self._cached = _Totals(vms, holdings, promises, old_promises, used, clone_ids)
        return self._cached


def parked_at(view: StateView, record: VmRecord) -> str:
    """Return the node that keeps a standby replica's disks; empty if none does."""
    is_parked = record.placement is None and record.status.phase is VmPhase.STANDBY and not is_disposable(record.spec)
    last = view.claim(record.vm_id) if is_parked else None
    return "" if last is None else last.node_id


def migrating_size(record: VmRecord) -> Resources:
    """Return what a running VM needs on another node. It may still have more than its spec, until it restarts."""
    return larger(record.spec.resources, record.status.has or NOTHING)


def _holding(node_id: str, record: VmRecord, resources: Resources, snapshot_mib: int, percent: int = 100) -> Holding:
    """A VM's reservation counts against its node, with `percent` while it sleeps. Its size counts against its owner."""
    reserved = _share(record.spec.reserved(resources), percent)
    usage = usage_of(resources, snapshot_mib=snapshot_mib)
    if not record.spec.clone_of:
        return Holding(node_id, record.owner, reserved, usage)
    devices = msgspec.structs.replace(NOTHING, gpus=reserved.gpus, pinned_cpus=reserved.pinned_cpus)
    return Holding(node_id, record.owner, devices, usage, lent=less(reserved, devices))


def _share(resources: Resources, percent: int) -> Resources:
    if percent >= 100:
        return resources
    millis = cpu_millis_of(resources)
    step = 1 if millis % MILLIS_PER_CPU else MILLIS_PER_CPU
    smaller = msgspec.structs.replace(resources, memory_mib=resources.memory_mib * percent // 100)
    return with_cpu_millis(smaller, millis * percent // 100 // step * step)
