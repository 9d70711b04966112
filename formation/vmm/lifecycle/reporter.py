"""Reports the status of this node's VMs to the cluster, and records what was reported.

An event that the state rejects never fails the VM; the next reconciliation reports it again (`ReportError`).
"""

from __future__ import annotations

from typing import Any

import msgspec
import structlog

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import FormationError
from formation.core.event import (
    Event,
    LocalPortsLeased,
    NetLeased,
    VmBooted,
    VmFailed,
    VmFitted,
    VmGone,
    VmReady,
    VmScheduled,
    VmStopped,
    VmStopping,
)
from formation.core.ids import NodeId
from formation.core.model.workload.reasons import FETCHING, LAPSED_REASON, reports_fetching
from formation.core.spec import Desired, Resources, VmPhase, VmRecord
from formation.core.spec.containers import enclosing_vm_id, mounted_volumes
from formation.net.service import NetService
from formation.state.change_feed import Level
from formation.vmm.allocator.scoring import fits
from formation.vmm.containers.handle import Container
from formation.vmm.dependencies import State
from formation.vmm.devices.published_ports import GuestPorts
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.ledger import Ledger, LedgerEntry
from formation.vmm.lifecycle.observer import VmObserver
from formation.vmm.machine.states import Present
from formation.vmm.machine.status import Notice, derive_status
from formation.vmm.machine.steps import Step, Trait
from formation.vmm.plan import Goal, ReportedStatus
from formation.vmm.runtime_state import Failure

log = structlog.get_logger(__name__)


class ReportError(FormationError):
    """The state rejected a status event; the next reconciliation retries it."""

    retryable = True


class StatusReporter:
    """Writes VM status events."""

    def __init__(
        self, *, node_id: NodeId, state: State, net: NetService, ledger: Ledger, observer: VmObserver, clock: Clock
    ) -> None:
        self._node_id = node_id
        self._state = state
        self._net = net
        self._ledger = ledger
        self._observer = observer
        self._clock = clock

    async def report(self, event: Event, vm_id: str, *, level: Level = Level.OBSERVED) -> None:
        """Append an event and wait for it. Raises `ReportError`."""
        try:
            await self._state.append_event(event, vm_id, level=level)
        except FormationError as exc:
            raise ReportError(exc.message, hint=exc.hint) from exc

    def report_nowait(self, event: Event, vm_id: str) -> None:
        """Append a progress event without waiting. Raises `ReportError`."""
        if (runtime := self._observer.runtimes.get(vm_id)) is not None:
            runtime.has_queued_progress = True
        try:
            self._state.append_event_nowait(event, vm_id)
        except FormationError as exc:
            raise ReportError(exc.message, hint=exc.hint) from exc

    def report_granted(self, record: VmRecord) -> None:
        """Lower the size in an admitted VM's status to that in its spec. Raises `ReportError`.

        A stopped VM's status shows a size that was never checked. In any later phase, a restarted node takes it as granted.
        """
        status = (self._state.view.vm(record.vm_id, Level.OBSERVED) or record).status
        if status.has is None:
            return
        granted = msgspec.structs.replace(record.spec.resources, disk_gib=status.has.disk_gib)
        if not fits(status.has, granted):
            self.report_size(record, granted)

    def report_size(self, record: VmRecord, has: Resources) -> None:
        """Change only the size in a VM's status. Raises `ReportError`."""
        status = (self._state.view.vm(record.vm_id, Level.OBSERVED) or record).status
        kept = {name: getattr(status, name) for name in ("generation", "reason", "revision", "rest", "snapshots", "unkept")}
        self.report_nowait(VmFitted(**kept, trace_id=record.trace_id, has=has), record.vm_id)

    def report_fetching(self, record: VmRecord, progress: str) -> None:
        """Show how far a VM's image has arrived, or with no progress stop showing it. Raises `ReportError`."""
        status = (self._state.view.vm(record.vm_id, Level.OBSERVED) or record).status
        text = progress and FETCHING + progress
        if self._observer.runtime(record.vm_id).vm is None:
            self.report_nowait(VmScheduled(**status_fields(record), node_id=self._node_id, reason=text), record.vm_id)
        elif status.phase in (VmPhase.RUNNING, VmPhase.BOOTING):
            # The guest of the previous definition still runs, and keeps its status.
            parts = (*(part for part in status.reason.split("; ") if not reports_fetching(part)), text)
            kept = {name: getattr(status, name) for name in ("generation", "address", "ports")}
            kept |= {"trace_id": record.trace_id, "reason": "; ".join(filter(None, parts))}
            is_up = status.phase is VmPhase.RUNNING
            self.report_nowait(VmReady(**kept, boot_ms=status.boot_ms) if is_up else NetLeased(**kept), record.vm_id)

    def report_local_ports(self, record: VmRecord) -> None:
        """Report the VM's ports on the loopback address, if they have changed. Raises `ReportError`."""
        lease, shown = self._net.lease(record.vm_id), self._state.view.vm(record.vm_id, Level.OBSERVED)
        if lease is not None and shown is not None and lease.local_ports != shown.status.local_ports:
            self.report_nowait(LocalPortsLeased(**status_fields(record), local_ports=lease.local_ports), record.vm_id)

    async def report_retry(self, record: VmRecord, step: Step, reason: str) -> None:
        """Report why a step keeps failing."""
        runtime, shown = self._observer.runtime(record.vm_id), self._state.view.vm(record.vm_id, Level.OBSERVED)
        reported = self._observer.reported(record.vm_id, record.spec.generation)
        is_shown = shown is not None and shown.status.reason == reason and not runtime.has_queued_progress
        if reported in (ReportedStatus.STOPPED, ReportedStatus.FAILED) or is_shown:
            return
        runtime.has_queued_progress = False
        event: Event
        if step in (Step.ADOPT, Step.WAKE) and record.spec.desired is not Desired.RUNNING:
            event = VmStopping(**status_fields(record), reason=reason)
        elif Trait.PROVISIONS in step.traits:
            event = VmScheduled(**status_fields(record), node_id=self._node_id, reason=reason)
        elif step in (Step.STOP, Step.KILL):
            event = VmStopping(**status_fields(record), reason=reason)
        else:
            return
        try:
            await self.report(event, record.vm_id)
            runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        except FormationError as exc:
            log.warning("vm.trouble_not_said", vm_id=record.vm_id, error=exc.message)

    async def report_starting(self, record: VmRecord) -> None:
        """Report why a guest is not ready yet."""
        runtime = self._observer.runtime(record.vm_id)
        assert isinstance(runtime.guest, Present)
        reason = derive_status(runtime.guest, runtime.notices).reason
        await self.report(VmBooted(**status_fields(record), reason=reason), record.vm_id)
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation, reason=reason)

    async def report_ready(self, record: VmRecord) -> None:
        """Configure a ready guest's ports, and report its status. It stays `booting` until its health check has passed."""
        vm_id, runtime, generation = record.vm_id, self._observer.runtime(record.vm_id), record.spec.generation
        assert runtime.vm is not None
        try:
            ports_notice = "" if runtime.is_asleep else await self._configure_ports(runtime.vm)
        except FormationError as exc:
            raise ReportError(exc.message, hint=exc.hint) from exc
        if not isinstance(guest := runtime.guest, Present):
            return
        self.report_local_ports(record)
        status, lease, boot_ms = derive_status(guest, runtime.notices), self._net.lease(vm_id), guest.vm.boot_ms or 0
        address, ports = ("", ()) if lease is None else (lease.address, lease.ports)
        # A failure here means that a requested change, such as a pause, did not work.
        failure = runtime.failure.reason if runtime.failure.generation == generation else ""
        reason = failure or "; ".join(filter(None, (status.reason, self._disk_notice(record), ports_notice)))
        shown = (self._state.view.vm(vm_id, Level.OBSERVED) or record).status
        is_shown = (shown.phase, shown.address, shown.reason) == (status.phase, address, reason)
        fields: dict[str, Any] = status_fields(record) | {"address": address, "ports": ports, "reason": reason}
        if not is_shown or self._observer.reported(vm_id, generation) is not ReportedStatus.READY:
            is_up = status.phase is VmPhase.RUNNING
            await self.report(VmReady(**fields, boot_ms=boot_ms) if is_up else NetLeased(**fields), vm_id)
            if is_up:
                took_ms = self._clock.now_ns() // NS_PER_MS - record.created_ms
                log.info("vm.ready", vm_id=vm_id, fence=self._observer.fence(vm_id), boot_ms=boot_ms, since_created_ms=took_ms)
        runtime.note_reported(ReportedStatus.READY, generation=generation, reason=status.reason)
        runtime.failure = Failure()

    def _disk_notice(self, record: VmRecord) -> str:
        """Return how old a VM's restored data is, or that it is lost. A container's data is on its app VM's disks."""
        with_data = self._state.view.vm(enclosing_vm_id(record)) if mounted_volumes(record.spec) else None
        return self._observer.retention.notice(with_data or record)

    async def _configure_ports(self, vm: BootedVm) -> str:
        if not isinstance(vm, Container):
            return await self._net.configure_ports(vm.vm_id, GuestPorts(vm))
        return "" if vm.is_dormant else await self._observer.apps.networks.configure_ports(vm.app.process, vm.vm_id)

    async def report_stopped(self, record: VmRecord) -> None:
        """Report that the VM has stopped, on request or because it lost its memory while paused."""
        runtime = self._observer.runtime(record.vm_id)
        reason = runtime.notices.pop(Notice.MIGRATION, "")
        if record.spec.desired is Desired.PAUSED:
            why = (
                LAPSED_REASON
                if self._observer.goal(record.vm_id) is Goal.LAPSED
                else runtime.failure.reason or "its process exited"
            )
            reason = f"the paused VM lost its memory: {why}"
        kind: type[VmStopped | VmFailed] = VmStopped
        if (job := record.spec.job) is not None and (run := record.status.job.run_of(record.spec.generation)) is not None:
            # A schedule goes on after a failed run.
            kind, reason = VmStopped if job.schedule or run.exit_status == 0 else VmFailed, reason or run.result
        await self.report(kind(**status_fields(record), reason=reason), record.vm_id)
        runtime.note_reported(ReportedStatus.STOPPED, generation=record.spec.generation)
        runtime.failure = Failure()

    async def report_rejected(self, record: VmRecord, reason: str, *, is_start: bool) -> None:
        """Report that this node does not let the VM run. A start fails, so that its owner need not wait."""
        kind, status = (VmFailed, ReportedStatus.FAILED) if is_start else (VmStopped, ReportedStatus.STOPPED)
        await self.report(kind(**status_fields(record), reason=reason), record.vm_id)
        self._observer.runtime(record.vm_id).note_reported(status, generation=record.spec.generation)
        log.info("vm.rejected", vm_id=record.vm_id, reason=reason)

    async def report_lapsed(self, record: VmRecord) -> None:
        """Report an expired lease as `scheduled`, not `failed`, because the VM will be placed here again."""
        runtime = self._observer.runtime(record.vm_id)
        await self.report(VmScheduled(**status_fields(record), node_id=self._node_id, reason=LAPSED_REASON), record.vm_id)
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation, is_lapse=True)

    async def report_restart(self, record: VmRecord, reason: str) -> None:
        """Report why the VM exited and when it restarts, so that it no longer appears ready."""
        self._observer.runtime(record.vm_id).note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        try:
            await self.report(VmScheduled(**status_fields(record), node_id=self._node_id, reason=reason), record.vm_id)
        except FormationError as exc:
            log.warning("vm.restart_not_said", vm_id=record.vm_id, error=exc.message)

    async def report_gone(self, vm_id: str) -> None:
        """Report that nothing of a deleted VM is left here."""
        held = self._ledger.get(vm_id) or LedgerEntry(name="", trace_id="")
        await self.report(VmGone(trace_id=held.trace_id, name=held.name), vm_id)
        self._observer.note_gone(vm_id)


def status_fields(record: VmRecord) -> dict[str, Any]:
    """Return the fields that all VM status events share."""
    return {"trace_id": record.trace_id, "generation": record.spec.generation}
