"""The moves of VMs to and from this node that are in progress.

The source and the target of a move write this table. Placement, reservations and the retention of disks only read it, so they
need not know those two, which in turn depend on them.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

import trio

from formation.core.failover import is_handed_over
from formation.core.ids import NodeId
from formation.core.spec import Placement, Resources, VmRecord
from formation.vmm.dependencies import State
from formation.vmm.disks.retention import Handover
from formation.vmm.hypervisor.interface import Arrival
from formation.vmm.ledger import Ledger
from formation.vmm.migration.stall_detector import STALL_S_MAX, StallDetector
from formation.vmm.migration.wire import (
    RESERVATION_S,
    TOKEN_SIZE_BYTES,
    TransferDone,
)

# The lease transfer normally becomes final much sooner, in one consensus round.
ASK_AFTER_S = 2.0


@dataclass(slots=True)
class IncomingVm:
    """A VM that is being received, or has arrived while the source still holds its lease."""

    holder: NodeId
    record: VmRecord
    token: bytes = field(default_factory=partial(secrets.token_bytes, TOKEN_SIZE_BYTES))
    pulse: StallDetector = field(default_factory=partial(StallDetector, still_s_max=STALL_S_MAX))
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    """Set when the receiving task has finished."""
    arrival: Arrival | None = None
    whole: TransferDone | None = None
    """Set when this node acknowledges the complete transfer."""
    whole_s: float = 0.0


class Moves:
    """Combines what this process knows with what the ledger has kept from before a restart."""

    def __init__(self, node_id: NodeId, state: State, ledger: Ledger) -> None:
        self.node_id, self.state, self.ledger = node_id, state, ledger
        self.incoming: dict[str, IncomingVm] = {}
        self._reserved_until_s: dict[str, float] = {}
        self._handed_over: dict[str, tuple[Handover, tuple[int, int]]] = {}
        """This has the target and the fence of each lease transfer that this process has sent, by VM id."""

    def reserve(self, vm_id: str) -> None:
        """Keep capacity for a VM that will arrive without its memory."""
        self._reserved_until_s[vm_id] = trio.current_time() + RESERVATION_S

    def note_handover(self, vm_id: str, handover: Handover) -> None:
        """Note that a VM's lease is about to be transferred."""
        self._handed_over = {other: known for other, known in self._handed_over.items() if other in self.ledger}
        if (held := self.ledger.get(vm_id)) is not None:
            self._handed_over[vm_id] = (handover, held.fence)

    def promised(self) -> Iterator[tuple[str, Resources]]:
        """Yield (VM id, reserved resources) for each incoming VM."""
        records = (*self._reserved(), *(coming.record for coming in self.incoming.values()))
        return ((record.vm_id, record.spec.resources) for record in records)

    def is_receiving(self, vm_id: str) -> bool:
        """Whether the VM is being transferred, or has just arrived and its lease transfer is expected."""
        coming = self.incoming.get(vm_id)
        return coming is not None and (coming.whole is None or trio.current_time() < coming.whole_s + ASK_AFTER_S)

    def is_awaited(self, vm_id: str, placement: Placement) -> bool:
        """Whether the VM's current holder may still transfer its lease to this node."""
        held = self.ledger.get(vm_id)
        if held is None or not held.comes_from or not placement.expires_ms:
            return False
        return (placement.node_id, placement.fence) == (held.comes_from, held.fence)

    def has_come(self, vm_id: str) -> bool:
        """Whether a VM that this node now holds was migrated here and has not been resumed yet."""
        held = self.ledger.get(vm_id)
        return held is not None and held.comes_from != ""

    def is_unused_copy(self, vm_id: str) -> bool:
        """Whether the VM's files here are a copy on which no guest has run, so that the source still has the original."""
        held, placement = self.ledger.get(vm_id), self.state.view.claim(vm_id)
        if vm_id in self.incoming:
            return True
        # After a restart of this node, only an unchanged placement proves that the VM was never taken here.
        return (
            held is not None and placement is not None and (placement.node_id, placement.fence) == (held.comes_from, held.fence)
        )

    def moved_to(self, vm_id: str) -> Handover | None:
        """Return where this process has transferred the VM with the disks that are here, if that node still holds it."""
        handover, fence = self._handed_over.get(vm_id, (None, None))
        held, placement = self.ledger.get(vm_id), self.state.view.claim(vm_id)
        if handover is None or held is None or (held.goes_to, held.fence) != (handover.to, fence):
            return None
        return handover if placement and placement.node_id == handover.to and is_handed_over(placement) else None

    def _reserved(self) -> Iterator[VmRecord]:
        """Yield the VMs for which this node has reserved capacity."""
        for vm_id, until_s in list(self._reserved_until_s.items()):
            record = self.state.view.vm(vm_id)
            is_elsewhere = record is not None and record.placement is not None and record.placement.node_id != self.node_id
            if record is not None and is_elsewhere and trio.current_time() < until_s:
                yield record
            else:
                self._reserved_until_s.pop(vm_id, None)
