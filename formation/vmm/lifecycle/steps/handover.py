"""Brings a VM to this node or away from it: claims and migrations."""

from __future__ import annotations

from collections.abc import Iterable

import structlog

from formation.core.errors import FormationError, HostError
from formation.core.event import VmMoved, VmScheduled
from formation.core.spec import VmPhase, VmRecord
from formation.core.spec.containers import containers_of
from formation.core.spec.layout import options_of
from formation.core.units import format_duration
from formation.state.change_feed import Level
from formation.vmm.dependencies import node_name
from formation.vmm.disks.growth import grown_size
from formation.vmm.ledger import LedgerEntry
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.lifecycle.supervisor import ProcessSupervisor
from formation.vmm.machine.states import Present, Service
from formation.vmm.machine.status import Notice, derive_status, new_service
from formation.vmm.machine.transition import Started
from formation.vmm.migration.source import ShutDown
from formation.vmm.migration.target import MigrationResult
from formation.vmm.plan import Goal, ReportedStatus
from formation.vmm.runtime_state import RETRY_PAUSE_S_MIN

log = structlog.get_logger(__name__)

_MIGRATED = "live-migrated"
# The connection ends with the move, and the guest's kernel repeats only some kinds of call.
_CIFS_CAVEAT = ", and a call to a CIFS volume at that moment may have failed"


class Handover:
    """Runs the steps CLAIM, MOVE, SETTLE and TAKE."""

    def __init__(self, context: LifecycleContext, supervisor: ProcessSupervisor) -> None:
        self._context, self._node_id, self._state = context, context.node_id, context.state
        self._net, self._ledger, self._leases = context.net, context.ledger, context.leases
        self._observer, self._reporter = context.observer, context.reporter
        self._placer, self._migration, self._arrivals = context.placer, context.migration, context.arrivals
        self._host_devices, self._supervisor = context.host_devices, supervisor

    async def claim(self, record: VmRecord) -> None:
        """Claim the VM's lease."""
        runtime = self._observer.runtime(record.vm_id)
        # A VM whose lease expired here stays with its disks.
        is_ours = record.placement is not None and record.placement.node_id == self._node_id
        why = record.placement.why if is_ours and record.placement is not None else self._observer.claim_reason(record)
        if why is None:
            return
        # Reserve the capacity now, so that concurrent claims cannot both use it. It stays reserved while the outcome is
        # unknown.
        runtime.claim_needs = grown_size(record)
        if not is_ours:
            runtime.granted = runtime.claim_needs
        try:
            is_held = await self._leases.claim(record.vm_id, why=why)
        finally:
            if not self._leases.is_claim_pending(record.vm_id):
                runtime.claim_needs = None
        if not is_held:
            # The state will soon show the winning claim. Back off in case it does not.
            self._context.back_off(record.vm_id, Goal.LAPSED if is_ours else Goal.CLAIM, RETRY_PAUSE_S_MIN)
            return
        log.info("vm.placed", vm_id=record.vm_id, fence=self._observer.fence(record.vm_id))
        if self._observer.goal(record.vm_id) is Goal.LAPSED:
            raise HostError(
                "the new lease has already expired by this host's clock", hint="synchronize the nodes' clocks with NTP"
            )

    async def move(self, record: VmRecord, *, shut_down: ShutDown) -> None:
        """Send the VM to another node."""
        runtime = self._observer.runtime(record.vm_id)
        # Whatever the outcome, the status must be reported again.
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        try:
            await self._migration.send(record, runtime.live_vm, shut_down=shut_down)
        except FormationError as exc:
            runtime.notices[Notice.MIGRATION] = f"migration failed: {exc.message}"
            raise

    async def settle(self, record: VmRecord) -> None:
        """Transfer the lease of a VM that is paused on two nodes, or find out which one holds it."""
        vm_id, runtime = record.vm_id, self._observer.runtime(record.vm_id)
        if record.placement is not None and record.placement.node_id != self._node_id:
            await self._arrivals.query_source(record)
        elif await self._migration.settle(vm_id, runtime.vm):
            runtime.notices[Notice.MIGRATION] = "migration failed: it was interrupted"
            runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)

    async def take(self, record: VmRecord) -> None:
        """Resume a VM that was migrated here, and report its arrival."""
        runtime, placement = self._observer.runtime(record.vm_id), record.placement
        assert placement is not None
        came = await self._arrivals.take(record)
        if came.vm is not None and came.vm is not runtime.vm:
            # The status is still the source's, which reports `running` only after the check has passed in this boot.
            has_passed = record.spec.health is not None and record.status.phase is VmPhase.RUNNING
            runtime.post(Started(came.vm, Service(has_passed=True) if has_passed else new_service(record.spec)))
            self._supervisor.watch_soon(came.vm)
        runtime.granted = None
        if self._host_devices is not None and came.vm is not None:
            await self._host_devices.welcome(record.vm_id, record.spec, running=self._observer.running().values())
        await self._observer.retention.note_received(record)
        # Any requested restore has already happened on the source.
        restored = record.spec.boot_generation
        held = LedgerEntry(name=record.spec.name, trace_id=record.trace_id, fence=placement.fence, restored=restored)
        await self._ledger.add(record.vm_id, held)
        whence = node_name(self._state.view, came.holder)
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        times = {"took_ms": came.took_ms, "stood_ms": came.stood_ms, "handed_ms": came.handed_ms}
        log.info("vm.came", vm_id=record.vm_id, holder=came.holder, **times)
        if came.vm is None:
            reason = f"migrated from {whence}, but its memory was lost; rebooting from its disks"
            await self._reporter.report(
                VmScheduled(**status_fields(record), node_id=self._node_id, reason=reason), record.vm_id
            )
            return
        container_ids = await self._context.apps.networks.receive(came.vm) if record.spec.is_app_vm else ()
        self._reporter.report_local_ports(record)
        took, stood = format_duration(came.took_ms / 1000), format_duration(came.stood_ms / 1000)
        # The timings are unknown if this node restarted meanwhile.
        how_long = f" in {took}; paused for {stood}" if came.took_ms else ""
        caveat = _CIFS_CAVEAT if _uses_cifs(containers_of(record.vm_id, self._state.view.vms())) else ""
        reason = runtime.notices[Notice.MIGRATION] = f"{_MIGRATED} from {whence}{how_long}{caveat}"
        for container_id in container_ids:
            self._report_container(container_id, came, reason)
        if isinstance(runtime.guest, Present) and derive_status(runtime.guest, {}).phase is VmPhase.BOOTING:
            await self._reporter.report_starting(record)
            return
        event = self._moved_event(record, came, reason=reason, boot_ms=came.vm.boot_ms or 0)
        await self._reporter.report(event, record.vm_id)
        runtime.note_reported(ReportedStatus.READY, generation=record.spec.generation, reason=reason)

    def _report_container(self, vm_id: str, came: MigrationResult, notice: str) -> None:
        """Replace the source's address and ports in a container's status, before a client learns that the move is over."""
        shown = self._state.view.vm(vm_id, Level.OBSERVED)
        if shown is None or shown.status.phase is not VmPhase.RUNNING or shown.status.generation != shown.spec.generation:
            return
        self._observer.runtime(vm_id).notices[Notice.MIGRATION] = notice
        kept = (part for part in shown.status.reason.split("; ") if part and not part.startswith((_MIGRATED, "paused for")))
        event = self._moved_event(shown, came, reason="; ".join((*kept, notice)), boot_ms=shown.status.boot_ms)
        self._reporter.report_local_ports(shown)
        self._reporter.report_nowait(event, vm_id)

    def _moved_event(self, record: VmRecord, came: MigrationResult, *, reason: str, boot_ms: int) -> VmMoved:
        lease = self._net.lease(record.vm_id)
        return VmMoved(
            **status_fields(record),
            reason=reason,
            address=lease.address if lease is not None else "",
            ports=lease.ports if lease is not None else (),
            boot_ms=boot_ms,
            from_node=came.holder,
            took_ms=came.took_ms,
            stood_ms=came.stood_ms,
        )


def _uses_cifs(containers: Iterable[VmRecord]) -> bool:
    return any(mount.volume.protocol == "cifs" for each in containers for mount in options_of(each.spec).nas_mounts)
