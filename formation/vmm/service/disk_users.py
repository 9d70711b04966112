"""Connects the disks on this node to the VMs that use them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from formation.core.event import VmFitted
from formation.core.ids import NodeId
from formation.core.model.sharing import GROWTH_REJECTED
from formation.core.spec import VmPhase
from formation.vmm.allocator.scoring import NOTHING
from formation.vmm.dependencies import State
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.machine.steps import Trait
from formation.vmm.migration.moves import Moves
from formation.vmm.runtime_state import RuntimeState

_STARTING = (VmPhase.PENDING, VmPhase.PLACING, VmPhase.FETCHING, VmPhase.ATTACHING, VmPhase.BOOTING)


@dataclass(eq=False, repr=False, kw_only=True)
class DiskUsers:
    """Reads only the VMs' runtime state, so the code for disks need not depend on the life cycle."""

    node_id: NodeId
    state: State
    runtimes: Mapping[str, RuntimeState]
    moves: Moves

    def uses_disks(self, vm_id: str) -> bool:
        """Whether a VM has, or is about to get, a process on this node."""
        runtime = self.runtimes.get(vm_id)
        is_open = runtime is not None and (runtime.is_doing(Trait.OPENS_DISKS) or runtime.live_vm is not None)
        return is_open or self.moves.is_receiving(vm_id)

    def may_have_guest(self, vm_id: str) -> bool:
        """Like `uses_disks`, but including a process that is not adopted yet, or has just migrated here."""
        runtime = self.runtimes.get(vm_id)
        is_busy = runtime is not None and (runtime.must_adopt or runtime.doing is not None)
        return is_busy or self.uses_disks(vm_id) or self.moves.has_come(vm_id)

    def is_any_starting(self) -> bool:
        """Whether a VM or container on this node is on its way to being ready."""
        records = filter(None, map(self.state.view.vm, self.runtimes))
        return any(vm.placement and vm.placement.node_id == self.node_id and vm.status.phase in _STARTING for vm in records)

    async def report_discarded(self, vm_id: str) -> None:
        """Release the disk space of an evicted VM whose disks were deleted."""
        record, runtime = self.state.view.vm(vm_id), self.runtimes.get(vm_id)
        if runtime is not None:
            runtime.granted, runtime.snapshot_mib = None, 0
        if record is not None and record.placement is not None and record.placement.node_id == self.node_id:
            rest = f"{GROWTH_REJECTED}its disks were removed after its eviction"
            event = VmFitted(**status_fields(record), revision=record.spec.revision, has=NOTHING, rest=rest)
            await self.state.append_event(event, vm_id)
