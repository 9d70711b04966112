"""Ends the trials of this node's VMs: confirms a new definition that works, and reverts one that does not.

The trial itself is in the replicated state, so whichever node holds the VM runs it. Only its clock is kept here, and starts
again after a restart of the node or a failover. A verdict is sent until it is final, however long the quorum is away.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.event import VmTrialEnded
from formation.core.model.sharing import is_growth_rejected
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.model.workload.trial import REASON_LENGTH_MAX, TRIAL_TIMEOUT_S_OPEN, Trial
from formation.core.spec import Desired, VmPhase, VmRecord
from formation.core.spec.progress import Load, ProgressMeter, stable_s_of, start_timeout_s, works_for
from formation.core.units import format_duration
from formation.pack.guest import BUSYBOX_PROGRAM, old_root_path
from formation.state.change_feed import Level
from formation.vmm.devices.boot_request import boot_digest
from formation.vmm.guest.health import Health
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.states import Guest, Present, Running
from formation.vmm.machine.steps import Step, Trait
from formation.vmm.plan import Goal
from formation.vmm.runtime_state import RuntimeState

log = structlog.get_logger(__name__)

POLL_INTERVAL_S = 0.25
# After a verdict was void, which happens while the lease is being claimed again.
RETRY_PAUSE_S = 2.0
# What is left then is removed at the next boot.
CLEAN_UP_TIMEOUT_S = 600.0


@dataclass(slots=True, kw_only=True)
class _Progress:
    """What this node has seen of one trial."""

    trial: Trial
    waited_s: float = 0.0
    meter: ProgressMeter = field(default_factory=ProgressMeter)
    stable_s: float = 0.0
    guest: BootedVm | None = None
    """The process to which `stable_s` refers."""
    booted_ms: int = 0
    has_worked: bool = False
    failure: str = ""

    @property
    def is_open(self) -> bool:
        """Whether only the time without progress counts."""
        return self.trial.timeout_s == TRIAL_TIMEOUT_S_OPEN


class Trials:
    """Follows each trial in a task of its own, so that no slow step can delay a revert."""

    def __init__(self, context: LifecycleContext, *, load_of: Callable[[VmRecord], Load]) -> None:
        self._node_id, self._state, self._observer = context.node_id, context.state, context.observer
        self._spawn, self._load_of = context.workers.spawn, load_of
        self._following: set[str] = set()

    def follow(self, vm_id: str) -> None:
        """Follow a VM's trial, if it has one that this node must run. Idempotent."""
        if vm_id not in self._following and self._on_trial(vm_id) is not None:
            self._spawn("update trial", self._follow, vm_id)

    def _on_trial(self, vm_id: str) -> tuple[VmRecord, Trial] | None:
        record = self._state.view.vm(vm_id)
        if record is None or record.spec.trial is None or record.spec.desired is not Desired.RUNNING:
            return None
        is_here = record.placement is not None and record.placement.node_id == self._node_id
        return (record, record.spec.trial) if is_here and not record.spec.is_in_maintenance else None

    async def _follow(self, vm_id: str) -> None:
        if vm_id in self._following:
            return
        self._following.add(vm_id)
        progress: _Progress | None = None
        try:
            while (found := self._on_trial(vm_id)) is not None:
                record, trial = found
                if progress is None or progress.trial != trial:
                    progress = _Progress(trial=trial)
                if not progress.failure and self._observer.goal(vm_id) is Goal.RUNNING:
                    self._observe(record, progress)
                if progress.failure or progress.has_worked:
                    await self._end(record, progress)
                await trio.sleep(POLL_INTERVAL_S)
        finally:
            self._following.discard(vm_id)

    def _observe(self, record: VmRecord, progress: _Progress) -> None:
        """Advance a trial by one interval. Counting intervals keeps a stalled node from blaming the VM."""
        spec, runtime, digest = record.spec, self._observer.runtime(record.vm_id), boot_digest(record.spec)
        vm = runtime.live_vm if runtime.vm is not None and runtime.vm.recipe == digest else None
        if vm is not progress.guest:
            progress.guest, progress.stable_s, progress.has_worked = vm, 0.0, False
        if vm is not None:
            progress.booted_ms = progress.booted_ms or vm.started_ms
        status = (self._state.view.vm(record.vm_id, Level.OBSERVED) or record).status
        is_reported = status.generation == spec.generation
        if is_reported and status.phase is VmPhase.STOPPED and status.exit_status == 0:
            progress.has_worked = True
        elif runtime.setback is not None and runtime.setback.recipe == digest:
            progress.failure, progress.booted_ms = runtime.setback.reason, progress.booted_ms or runtime.setback.booted_ms
        elif is_reported and status.phase in (VmPhase.FAILED, VmPhase.STOPPED):
            progress.failure = status.reason or "the VM stopped"
        elif vm is not None and is_growth_rejected(status.rest) and _is_too_small(record):
            progress.failure = status.rest
        elif vm is not None and (failure := _service_failure(runtime.guest)):
            progress.failure = failure
        elif vm is not None and self._is_serving(record, runtime.guest):
            progress.stable_s += POLL_INTERVAL_S
            # Only the status of this revision shows whether the guest has got its new size.
            has_passed = _has_passed_check(runtime.guest) and is_reported and status.revision >= progress.trial.revision
            progress.has_worked = progress.stable_s >= stable_s_of(spec, has_passed_check=has_passed)
        elif self._is_timed(runtime) and not (vm is not None and self._makes_progress(record, progress)):
            progress.waited_s += POLL_INTERVAL_S
            timeout_s = start_timeout_s(spec) if progress.is_open else progress.trial.timeout_s
            if progress.waited_s >= timeout_s:
                cause = (vm and vm.agent.problem) or runtime.backoff.error or (status.reason if is_reported else "")
                late = f"it was not ready and healthy within {format_duration(timeout_s)}"
                progress.failure = f"{late}: {cause}" if cause else late

    def _makes_progress(self, record: VmRecord, progress: _Progress) -> bool:
        if not progress.is_open:
            return False
        working = (vm for vm in self._state.view.vms() if vm.owner == record.owner and works_for(vm.spec, record.spec))
        return progress.meter.advance({vm.vm_id: self._load_of(vm) for vm in working}, POLL_INTERVAL_S)

    def _is_timed(self, runtime: RuntimeState) -> bool:
        """Whether the present delay counts against the new definition."""
        failed = runtime.backoff.failed
        is_working = failed[0] is Step.RESTORE if failed else runtime.is_doing(Trait.UNTIMED)
        is_stalled = runtime.vm is not None and (runtime.vm.stall_reason or runtime.vm.is_paused)
        return self._state.status().has_quorum and not (is_working or is_stalled or runtime.dependency_wait)

    def _is_serving(self, record: VmRecord, guest: Guest) -> bool:
        if not isinstance(guest, Running) or guest.service.health is not Health.HEALTHY or guest.vm.stall_reason:
            return False
        is_listening = parse_reason(guest.vm.agent.problem) is not Reason.NOT_LISTENING
        if is_listening or record.spec.health is not None or not record.spec.host_ports:
            return True
        # Many services never open the ports that their image exposes, so that counts only if the previous one may have.
        was_listening = self._observer.retention.catalog.get(record.vm_id).was_listening
        return not (self._observer.is_established(record) if was_listening is None else was_listening)

    async def _end(self, record: VmRecord, progress: _Progress) -> None:
        assert record.placement is not None
        event = VmTrialEnded(
            fence=record.placement.fence,
            revision=progress.trial.revision,
            failure=progress.failure[:REASON_LENGTH_MAX],
            booted_ms=progress.booted_ms,
        )
        try:
            await self._state.append_event(event, record.vm_id, level=Level.FINAL)
        except FormationError as exc:
            log.warning("vm.trial_not_ended", vm_id=record.vm_id, error=exc.message)
            await trio.sleep(RETRY_PAUSE_S)
            return
        log.info("vm.trial_ended", vm_id=record.vm_id, revision=event.revision, failure=event.failure)
        old_root = progress.trial.previous_root_revision
        if not progress.failure and progress.guest is not None and old_root != record.spec.root_revision:
            self._spawn("removal of an old root", _remove_old_root, progress.guest, old_root)


def _service_failure(guest: Guest) -> str:
    """Return why a service has failed. One that has not been healthy yet gets the trial's whole time, as for a migration."""
    assert isinstance(guest, Present)
    service, problem = guest.service, guest.vm.agent.problem or guest.service.problem
    if (kind := parse_reason(problem)).is_failing or kind is Reason.WORKER_KILLED:
        return problem
    return service.check_error if service.has_passed and service.health is Health.UNHEALTHY else ""


def _has_passed_check(guest: Guest) -> bool:
    """A service also counts as healthy if its check cannot be run."""
    return isinstance(guest, Running) and guest.service.has_passed


def _is_too_small(record: VmRecord) -> bool:
    """Whether the guest booted without the vCPUs or memory that the new definition adds."""
    spec, previous, has = record.spec, record.spec.previous, record.status.has
    if previous is None or has is None or record.status.revision != spec.revision:
        return False
    return spec.vcpus > max(has.vcpus, previous.vcpus) or spec.memory_mib > max(has.memory_mib, previous.memory_mib)


async def _remove_old_root(vm: BootedVm, revision: int) -> None:
    try:
        await vm.agent.run((BUSYBOX_PROGRAM, "rm", "-rf", old_root_path(vm.vm_id, revision)), timeout_s=CLEAN_UP_TIMEOUT_S)
    except (FormationError, trio.TooSlowError) as exc:
        log.info("vm.old_root_kept", vm_id=vm.vm_id, reason=str(exc))
