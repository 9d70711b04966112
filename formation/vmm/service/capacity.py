"""Tells what this node offers to VMs, and what is left of it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio

from formation.core.ids import NodeId
from formation.core.model.sharing import OPEN_POLICY
from formation.core.spec import Resources
from formation.core.units import GIB
from formation.vmm.allocator.limits import NO_USAGE, Usage, free_disk_mib, policy_violation
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.allocator.scoring import NOTHING, free_of
from formation.vmm.copies.standby import standby_bytes
from formation.vmm.copies.stores import Stores
from formation.vmm.dependencies import State, node_name
from formation.vmm.disks.sets import DiskSets
from formation.vmm.hypervisor.interface import Hypervisor

# Each change of the capacity is published, so ordinary changes of the free space do not count.
CAPACITY_STEP_FACTOR = 1.25


@dataclass(eq=False, repr=False, kw_only=True)
class Capacity:
    """Retained disks and stored copies reduce the offer. Reservations reduce what is free."""

    node_id: NodeId
    state: State
    hypervisor: Hypervisor
    offer: Resources
    sharing: LocalSharing
    reservations: Reservations
    disks: DiskSets
    stores: Stores
    data_dir: Path
    _retained_gib: int = 0

    @property
    def current(self) -> Resources:
        """What this node offers to VMs, less the space that retained disks and stored copies take."""
        used_gib = self._retained_gib + self.stores.charged_bytes // GIB
        return msgspec.structs.replace(self.offer, disk_gib=max(0, self.offer.disk_gib - used_gib))

    def free(self, node_id: NodeId) -> Resources:
        """Return any node's capacity less what its VMs have reserved."""
        node = self.state.view.node(node_id)
        capacity = self.current if node_id == self.node_id else NOTHING if node is None else node.capacity
        return free_of(capacity, self.reservations.promises().get(node_id, NOTHING))

    async def stored_bytes(self) -> int:
        """Return the space that VMs, retained disks and copies take. It counts against the capacity, or is given up for it."""

        def measure() -> int:
            vms = map(self.hypervisor.measure_disks, self.hypervisor.inventory())
            return sum(disk.stored_bytes for disks in vms for disk in disks.values()) + standby_bytes(self.data_dir)

        return await trio.to_thread.run_sync(measure) + await self.disks.retained_bytes() + self.stores.charged_bytes

    def raise_disk_offer(self, disk_gib: int, *, is_first: bool = False) -> None:
        """Offer this much disk space, if it is clearly more than before."""
        if disk_gib > self.offer.disk_gib * (1 if is_first else CAPACITY_STEP_FACTOR):
            self.offer = msgspec.structs.replace(self.offer, disk_gib=disk_gib)

    def disk_violation(self, account: str, growth_mib: int) -> str:
        """Return why the sharing policy does not let an account store this much more; empty if it does."""
        if (policy := self.sharing.current.policy) == OPEN_POLICY:
            return ""
        self.reservations.count_unused_disks()
        name, used = node_name(self.state.view, self.node_id), self.reservations.usage(self.node_id)
        return policy_violation(policy, account, node_name=name, used=used, had=NO_USAGE, needs=Usage(disk_mib=growth_mib))

    def disk_gib(self) -> tuple[int, int]:
        """Return the disk capacity that nobody holds, and all of it."""
        return self.free(self.node_id).disk_gib, self.current.disk_gib

    def account_free_mib(self, owner: str) -> int | None:
        """Return what is left of an account's disk limit on this node; None if it has none."""
        return free_disk_mib(self.sharing.current.policy, owner, self.reservations.usage(self.node_id))

    async def count_unused_disks(self) -> None:
        """Measure the retained disks again, so that they count before the next claim."""
        self._retained_gib = -(-await self.disks.retained_bytes() // GIB)
        self.reservations.count_unused_disks()
