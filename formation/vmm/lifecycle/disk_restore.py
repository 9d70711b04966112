"""Gives a VM that has no disks on this node those of its head point, and reports how old they are."""

from __future__ import annotations

from functools import partial

import msgspec
import structlog
import trio

from formation.core.clock import NS_PER_MS
from formation.core.errors import ConflictError
from formation.core.event import GrowthInherited, VmScheduled, VmStopped
from formation.core.failover import failover_source, is_handed_over
from formation.core.model.workload.reasons import RESTORED
from formation.core.spec import VmRecord
from formation.core.units import format_duration
from formation.state.change_feed import Level
from formation.vmm.allocator.scoring import NOTHING
from formation.vmm.copies.restorer import LostGrowthError, Restored, Restorer
from formation.vmm.ledger import LedgerEntry
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.plan import ReportedStatus

log = structlog.get_logger(__name__)


class DiskRestore:
    """The step that restores a VM's disks."""

    def __init__(self, context: LifecycleContext, restorer: Restorer) -> None:
        self._node_id, self._ledger = context.node_id, context.ledger
        self._admission, self._observer, self._reporter = context.admission, context.observer, context.reporter
        self._clock, self._mirrors = context.clock, context.mirrors
        self._restorer = restorer

    async def run(self, record: VmRecord) -> None:
        """Make one attempt. The VM has either all of its disks afterwards or none, even after a crash."""
        vm_id, spec, retention = record.vm_id, record.spec, self._observer.retention
        head = retention.head_to_restore(record)
        if head is None or record.placement is None:
            return
        # A snapshot that the owner asked to restore stayed with the previous disks.
        held = LedgerEntry(
            name=spec.name, trace_id=record.trace_id, fence=record.placement.fence, restored=spec.boot_generation
        )
        await self._ledger.add(vm_id, held)
        try:
            restored = await self._restorer.restore_head(record, head, reserve=partial(self._reserve, record))
        except LostGrowthError as exc:
            await self._reporter.report(GrowthInherited(disks=exc.disks), vm_id, level=Level.FINAL)
            return
        notice = self._notice(record, restored, is_own=head.set_id == vm_id)
        # If only the disks were missing, the host folders have newer data than the point.
        if record.status.has is None and (mirror := self._mirrors.volume_of(record)) is not None:
            await self._mirrors.notes.note(mirror, "restored")
        with trio.CancelScope(shield=True):
            point = msgspec.structs.replace(head, number=restored.point.number)
            await retention.install(record, restored.folder, point, notice=notice)
            await self._restorer.finish(record)
        log.info("vm.disks_restored", vm_id=vm_id, point=restored.point.number, skipped=restored.skipped)
        if self._observer.reported(vm_id, spec.generation) in (ReportedStatus.STOPPED, ReportedStatus.FAILED):
            await self._reporter.report(VmStopped(**status_fields(record), reason=notice), vm_id)
            self._observer.runtime(vm_id).note_reported(ReportedStatus.STOPPED, generation=spec.generation)
        else:
            await self._reporter.report(VmScheduled(**status_fields(record), node_id=self._node_id, reason=notice), vm_id)

    def _reserve(self, record: VmRecord, disk_gib: int) -> None:
        if shortfall := self._admission.grant(record, msgspec.structs.replace(NOTHING, disk_gib=disk_gib)):
            raise ConflictError(f"its disks do not fit on the node: {shortfall}", hint="formation account usage")

    def _notice(self, record: VmRecord, restored: Restored, *, is_own: bool) -> str:
        placement, point = record.placement, restored.point
        assert placement is not None
        age = format_duration(max(0, self._clock.now_ns() // NS_PER_MS - point.taken_ms) // 1000)
        if is_handed_over(placement) and point.fence < placement.fence:
            cause = "it was moved while stopped"
        elif record.status.has is not None:
            cause = "its disks were missing on its node"
        elif source := failover_source(placement):
            cause = f"failover from {source}"
        else:
            cause = "its owner recovered it" if is_own else "the point is a backup of another VM"
        notes = [f"{RESTORED} {point.number}, which was {age} old: {cause}"]
        if restored.skipped:
            notes.append(f"skipped {restored.skipped}")
        return "; ".join(notes)
