"""Pins the VMs that no other node could take over, so that they are never stopped for a lease.

A holder cannot simply ignore the lease of such a VM: while it is cut off, a node may join or the owner may lift a constraint.
It therefore records a pin, and the voters grant a pinned placement to no other node, as with failover off.

Rules:
1. The holder ignores the lease only while its final state says `PINNED`.
2. Only the holder ends a pin, apart from the owner's `vm.recovered`.
3. That takes two operations. The holder sends `NONE` only after it has seen `ENDING` and given the guard a deadline, so a
holder that restarts without a quorum never finds `PINNED` when the voters have released the VM.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.event.pins import Pin, VmPinned
from formation.core.failover import policy_of
from formation.core.ids import NodeId
from formation.core.spec import VmRecord, WhenCutOff
from formation.core.spec.containers import without_containers
from formation.state.change_feed import Level
from formation.vmm.dependencies import State
from formation.vmm.leases import CLAIM_DEADLINE_S, Leases

log = structlog.get_logger(__name__)


def next_pin(pin: Pin, *, is_wanted: bool) -> Pin:
    """Return the next step from `pin`, which is `pin` itself if nothing is to be done."""
    if is_wanted:
        return Pin.PINNED
    return Pin.ENDING if pin is Pin.PINNED else Pin.NONE


@dataclass(eq=False, repr=False, kw_only=True)
class Pins:
    """Keeps the pins of this node's VMs in step with the cluster."""

    node_id: NodeId
    state: State
    leases: Leases
    has_other_host: Callable[[VmRecord], bool]
    """Whether another member could take a VM over."""
    update_guard: Callable[[str], bool]
    """Gives a VM's guard its current deadline, and returns False if that failed."""

    def __post_init__(self) -> None:
        self._wanted = trio.Event()

    def refresh(self) -> None:
        """Request a check of all pins, without waiting for it."""
        self._wanted.set()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            if not self.state.view.has_level(VmPinned.since):
                continue
            for vm in without_containers(self.state.view.vms()):
                if vm.placement is not None and vm.placement.node_id == self.node_id:
                    try:
                        await self._step(vm.vm_id)
                    except (FormationError, trio.TooSlowError) as exc:
                        log.warning("vm.pin_not_changed", vm_id=vm.vm_id, reason=str(exc) or "no quorum")

    async def _step(self, vm_id: str) -> None:
        record, pin = self.state.view.vm(vm_id), self.state.view.pin(vm_id)
        if record is None or record.placement is None or record.placement.node_id != self.node_id:
            return
        wanted = next_pin(pin, is_wanted=self._is_wanted(record, pin))
        if wanted is pin or not (self.leases.holds(vm_id, record.placement) and self.state.status().has_quorum):
            return
        # The lease is about to count again, so it must be fresh.
        if wanted is Pin.ENDING and not await self.leases.confirm(vm_id):
            return
        if wanted is Pin.NONE and not self.update_guard(vm_id):
            return
        with trio.fail_after(CLAIM_DEADLINE_S):
            await self.state.append_event(VmPinned(pin=wanted), vm_id, level=Level.FINAL)
        log.info("vm.pin_changed", vm_id=vm_id, pin=wanted)
        if wanted is Pin.ENDING:
            self.refresh()

    def _is_wanted(self, record: VmRecord, pin: Pin) -> bool:
        # A node that every quorum needs ignores its leases anyway.
        is_needless = pin is Pin.NONE and self.leases.is_indispensable
        return policy_of(record.spec).when_cut_off is WhenCutOff.STOP and not is_needless and not self.has_other_host(record)
