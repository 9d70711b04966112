"""Desired and observed state of the VMs on this node: the two inputs of `next_step`.

Both are recomputed on each call from the replicated state, the ledger, the hypervisor and the network service. Only what cannot
be observed again is kept in the VM's `RuntimeState`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.failover import failover_source, is_handed_over
from formation.core.ids import NodeId
from formation.core.model.workload.gate import Gate, gate_of, gates_of
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.model.workload.runs import due_tick
from formation.core.spec import ROOT_DISK, Cordon, Desired, Placement, VmPhase, VmRecord, VmSpec
from formation.net.service import NetService
from formation.state.change_feed import Level
from formation.vmm.allocator.autoscaler import Scaler
from formation.vmm.allocator.placement import Placer
from formation.vmm.containers.app_vms import AppVms
from formation.vmm.containers.handle import Container, is_dormant
from formation.vmm.dependencies import State
from formation.vmm.devices.boot_request import boot_digest
from formation.vmm.disks.retention import Retention
from formation.vmm.eviction import is_idle, may_begin_elsewhere
from formation.vmm.guest.health import Health
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.leases import Leases
from formation.vmm.ledger import Ledger, LedgerEntry
from formation.vmm.lifecycle.admission import Admission
from formation.vmm.machine.restart import Cause, decide_restart
from formation.vmm.machine.start_order import has_ever_run
from formation.vmm.machine.states import Absent, Asleep, Booting, Ended, Failing, Present, Running, Stopping
from formation.vmm.machine.status import derive_status, is_retrying
from formation.vmm.migration.moves import Moves
from formation.vmm.migration.source import Migration
from formation.vmm.plan import AppVmState, Goal, Observed, ReportedStatus
from formation.vmm.runtime_state import RuntimeState

# A state that has been in sync with a quorum for this long has caught up: a VM that it lacks does not exist.
CAUGHT_UP_AFTER_S = 20.0
GOAL_BY_DESIRED = {Desired.RUNNING: Goal.RUNNING, Desired.PAUSED: Goal.PAUSED, Desired.STOPPED: Goal.STOPPED}
# With any other goal, an app VM's worker ends its guest, and the containers with it.
_CONTAINING_GOALS = (Goal.RUNNING, Goal.PAUSED, Goal.MOVING, Goal.NEW_POLICY)
_ABOUT_GUEST = (Reason.STARTING, Reason.UNHEALTHY, Reason.STALLED, Reason.MAINTENANCE)
_STATUS_BY_PHASE = {
    VmPhase.RUNNING: ReportedStatus.READY,
    VmPhase.PAUSED: ReportedStatus.PAUSED,
    VmPhase.STOPPED: ReportedStatus.STOPPED,
    VmPhase.FAILED: ReportedStatus.FAILED,
}


@dataclass(eq=False, repr=False, kw_only=True)
class VmObserver:
    """Computes the goal and the observed state of each VM."""

    node_id: NodeId
    state: State
    net: NetService
    hypervisor: Hypervisor
    ledger: Ledger
    leases: Leases
    migration: Migration
    moves: Moves
    retention: Retention
    runtimes: dict[str, RuntimeState]
    """The in-memory state by VM id."""
    placer: Placer
    scaler: Scaler
    admission: Admission
    apps: AppVms
    clock: Clock

    def __post_init__(self) -> None:
        self._level_since_s = math.inf
        self._reported_gone: set[str] = set()
        """Deleted VMs whose `vm.gone` event is not final yet."""

    def runtime(self, vm_id: str) -> RuntimeState:
        """Return the VM's in-memory state, creating it if needed."""
        return self.runtimes.get(vm_id) or self.runtimes.setdefault(vm_id, RuntimeState())

    def running(self) -> dict[str, BootedVm]:
        """Return the VMs with a live process, by id. Containers have none."""
        found = ((vm_id, runtime.live_vm) for vm_id, runtime in self.runtimes.items())
        return {vm_id: vm for vm_id, vm in found if vm is not None and not isinstance(vm, Container)}

    def refresh(self) -> None:
        """Record whether the state is in sync with a quorum. Call it regularly."""
        status = self.state.status()
        is_level = status.has_quorum and status.is_level
        self._level_since_s = min(self._level_since_s, trio.current_time()) if is_level else math.inf

    @property
    def is_caught_up(self) -> bool:
        """Whether a VM that the state lacks does not exist."""
        return trio.current_time() >= self._level_since_s + CAUGHT_UP_AFTER_S

    def goal(self, vm_id: str) -> Goal | None:
        """Return the VM's desired state on this node; None if the VM is unknown."""
        view = self.state.view
        if view.vm_is_deleted(vm_id):
            return Goal.GONE
        record = view.vm(vm_id)
        if record is None:
            is_unknown = self.is_caught_up and view.vm(vm_id, Level.OBSERVED) is None
            return Goal.ELSEWHERE if is_unknown and self.is_held(vm_id) else None
        if record.spec.runs_in_id:
            return self._container_goal(record, record.spec.runs_in_id)
        if vm_id in self.apps.logs.vm_ids:
            # Its app VM was deleted. What the container has left here is cleared before the VM is placed.
            return Goal.ELSEWHERE
        if record.placement is None:
            return self._unplaced_goal(vm_id, record)
        if record.placement.node_id != self.node_id:
            if self.moves.is_awaited(vm_id, record.placement):
                return Goal.UNDECIDED
            # Leftovers from an earlier placement are cleared first, and never become the VM's disks.
            is_ours_next = not self.is_held(vm_id) and self.placer.is_lost(record) and self.claim_reason(record) is not None
            return Goal.CLAIM if is_ours_next else Goal.ELSEWHERE
        held, recovery = self.ledger.get(vm_id), record.spec.recovery
        if held is not None and recovery is not None and held.fence < recovery.fence:
            # The local files predate the recovery.
            return Goal.ELSEWHERE
        if held is not None and self._has_been_away(held, vm_id, record.placement):
            return Goal.ELSEWHERE
        return self._held_goal(vm_id, record, record.placement)

    def _container_goal(self, record: VmRecord, app_vm_id: str) -> Goal:
        if not self._is_placed_here(record):
            return Goal.ELSEWHERE
        return Goal.LAPSED if self.goal(app_vm_id) is Goal.LAPSED else self._desired_goal(record)

    def _is_placed_here(self, record: VmRecord) -> bool:
        return record.placement is not None and record.placement.node_id == self.node_id

    def runs_containers(self, app_vm_id: str) -> bool:
        """Whether an app VM keeps its guest for now."""
        return self.goal(app_vm_id) in _CONTAINING_GOALS

    def _app_vm_state(self, record: VmRecord | None, vm: BootedVm | None) -> AppVmState | None:
        if not isinstance(vm, Container):
            return AppVmState.BUSY if record is not None and record.spec.runs_in else None
        guest, goal = self.apps.guests.get(vm.app.vm_id), self.goal(vm.app.vm_id)
        if guest is None or goal not in _CONTAINING_GOALS:
            return AppVmState.BUSY
        if guest.is_reachable:
            return AppVmState.REACHABLE
        if guest.is_paused and goal is Goal.PAUSED:
            return AppVmState.PAUSED
        return AppVmState.ASLEEP if guest.is_asleep else AppVmState.BUSY

    def must_adopt(self, record: VmRecord) -> bool:
        """Whether a VM may run here without this process knowing it, as just after a node restart."""
        return self.runtime(record.vm_id).must_adopt or self._must_adopt_container(record)

    def _must_adopt_container(self, record: VmRecord) -> bool:
        runtime = self.runtime(record.vm_id)
        if not (record.spec.runs_in and self._is_placed_here(record) and isinstance(runtime.guest, Absent)):
            return False
        return not runtime.is_surveyed or self.apps.find(record) is not None

    def claim_reason(self, record: VmRecord) -> str | None:
        """Return why this node should claim a VM; None if it should not."""
        return self.placer.choose(record) if self.scaler.is_needed(record) else None

    def has_left(self, vm_id: str) -> bool:
        """Whether this node has given up a VM's lease on purpose."""
        return self.goal(vm_id) is Goal.LEFT

    def _has_been_away(self, held: LedgerEntry, vm_id: str, placement: Placement) -> bool:
        """Whether a stopped VM was moved here from a node that took a point after the local files were last used."""
        if not is_handed_over(placement) or held.comes_from or held.fence == placement.fence:
            return False
        backup_set = self.state.view.backup_set(vm_id)
        newest = backup_set.points[-1] if backup_set is not None and backup_set.points else None
        return newest is not None and newest.runner != self.node_id and newest.fence > held.fence

    def _held_goal(self, vm_id: str, record: VmRecord, placement: Placement) -> Goal:
        may_run, holds = self.leases.may_run(vm_id, placement), self.leases.holds(vm_id, placement)
        has_come, has_process = self.moves.has_come(vm_id), self.runtime(vm_id).vm is not None
        if may_run and self.migration.is_undecided(vm_id):
            return Goal.UNDECIDED
        if not has_come and self.placer.is_stranded(record):
            return Goal.STRANDED if holds else Goal.LEFT
        if record.spec.next_failover is not None and (may_run or not (has_process or has_come)):
            return Goal.NEW_POLICY
        if may_run and self.scaler.is_surplus(record):
            return Goal.SPARE
        is_leaving = self.placer.is_leaving(record) and not has_come
        if may_run and holds and self._shall_move(record, is_leaving=is_leaving):
            return Goal.MOVING
        if is_leaving and may_begin_elsewhere(record) and not self._moves_soon(record):
            return Goal.LEAVING if holds else Goal.LEFT
        if not may_run:
            return Goal.LAPSED
        is_running = has_process and not self.runtime(vm_id).is_asleep
        # A lease from before this process is live only by the wall clock, which may be behind after a power cut.
        if not (is_running or has_come or self.leases.is_verified):
            return Goal.UNVERIFIED
        return self._desired_goal(record)

    def _desired_goal(self, record: VmRecord) -> Goal:
        if self.admission.bar_reason(record):
            return Goal.BARRED
        return Goal.STOPPED if self._has_nothing_to_run(record) else GOAL_BY_DESIRED[record.spec.desired]

    def due_tick(self, record: VmRecord) -> int | None:
        """Return the tick for which a job should run now, 0 for a requested run, or None."""
        if record.spec.active_job is None or record.spec.desired is not Desired.RUNNING:
            return None
        now_ms = self.clock.now_ns() // NS_PER_MS
        is_held = bool(record.spec.clone_of) or gate_of(record, gates_of(self.state.view.workflows())) is not Gate.OPEN
        return due_tick(
            record.spec.active_job, record.status.job, generation=record.spec.generation, now_ms=now_ms, is_held=is_held
        )

    def _has_nothing_to_run(self, record: VmRecord) -> bool:
        if record.spec.active_job is None or record.status.job.open_run is not None:
            return False
        return self.runtime(record.vm_id).live_vm is None and self.due_tick(record) is None

    def _may_boot_run(self, record: VmRecord) -> bool:
        """Whether this process has opened a job's run for its current spec, and has not tried to boot it."""
        run, permitted = record.status.job.open_run, self.runtime(record.vm_id).job.permitted_run
        return run is not None and (run.number, run.generation) == (permitted, record.spec.generation)

    def _unplaced_goal(self, vm_id: str, record: VmRecord) -> Goal:
        is_next = record.spec.desired is Desired.RUNNING and self.claim_reason(record) is not None
        if not is_next and vm_id not in self.ledger:
            return Goal.UNPLACED
        if self.retention.has_unplaced_disks(record):
            # The guest stops first, because only a boot reports again that it has its named volumes.
            return Goal.CLAIM if is_next and self.runtime(vm_id).vm is None else Goal.PARKED
        is_parked = record.status.phase is VmPhase.STANDBY
        if self.placer.parked_at(record) == self.node_id:
            return Goal.CLAIM if is_next else Goal.PARKED
        # Clear the leftovers of a standby replica, or from before a recovery, before the VM may return.
        is_stale = (is_parked or record.spec.recovery is not None) and self.is_held(vm_id)
        return Goal.CLAIM if is_next and not is_stale else Goal.UNPLACED

    def _shall_move(self, record: VmRecord, *, is_leaving: bool) -> bool:
        vm_id = record.vm_id
        if self.migration.is_restarting(vm_id):
            return self._continues_restart(record)
        if self.runtime(vm_id).vm is None:
            return not self.moves.has_come(vm_id) and self._moves_stopped(record)
        return (is_leaving or self.migration.is_requested(vm_id)) and self._can_move(record)

    def _continues_restart(self, record: VmRecord) -> bool:
        """Whether a move with a restart is still wanted. A guest that ends by itself is left to its restart policy."""
        guest = self.runtime(record.vm_id).guest
        has_failed = isinstance(guest, Failing | Stopping | Ended) and guest.end.cause is not Cause.REQUESTED
        return self.placer.cordon is Cordon.DRAINING and self.migration.may_restart(record) and not has_failed

    def _can_move(self, record: VmRecord) -> bool:
        vm = self.runtime(record.vm_id).vm
        # An outdated VM restarts first, because the target would assume that it matches the current spec.
        is_current = vm is not None and vm.recipe in ("", boot_digest(record.spec))
        return record.spec.desired is Desired.RUNNING and vm is not None and is_current and self.migration.is_able(record, vm)

    def _moves_stopped(self, record: VmRecord) -> bool:
        """Whether a stopped VM is to be moved, on request or by a drain. Only a request takes it away from its shares."""
        is_requested = self.migration.is_requested(record.vm_id)
        if not (is_requested or self.placer.cordon is Cordon.DRAINING) or not self.is_at_rest(record):
            return False
        if self.migration.why_not_stopped(record):
            return False
        return is_requested or (not record.spec.shares and self.placer.decide(record).node_id is not None)

    def is_at_rest(self, record: VmRecord) -> bool:
        """Whether a VM that is placed here is stopped, and its disks are as its spec requests."""
        runtime = self.runtime(record.vm_id)
        is_stopped = is_idle(record) and record.status.job.open_run is None and runtime.vm is None and not runtime.must_adopt
        is_fitted = self.fitted_revision(record.vm_id) == record.spec.revision
        return is_stopped and is_fitted and self.retention.head_to_restore(record) is None

    def _moves_soon(self, record: VmRecord) -> bool:
        """Whether a VM that is not running has disks here that it can migrate with once it runs."""
        if is_retrying(record.status):
            return False
        has_run_here = record.status.boot_ms > 0 and record.vm_id in self.hypervisor.inventory()
        return has_run_here and not self.migration.why_not(record.vm_id)

    def is_held(self, vm_id: str) -> bool:
        """Whether the VM may have resources on this node."""
        if vm_id in self.ledger or vm_id in self.apps.logs.vm_ids:
            return True
        return self.net.lease(vm_id) is not None or vm_id in self.hypervisor.inventory()

    def note_gone(self, vm_id: str) -> None:
        """Record that this node has reported the VM as gone."""
        self._reported_gone = {vm_id, *filter(self.state.view.vm_is_deleted, self._reported_gone)}

    def _must_report_gone(self, vm_id: str) -> bool:
        """Whether this node must still report a deleted VM as gone, even if it did nothing but claim it."""
        view = self.state.view
        placement = view.claim(vm_id) if view.vm_is_deleted(vm_id) and vm_id not in self._reported_gone else None
        return placement is not None and placement.node_id == self.node_id

    def observe(self, vm_id: str) -> Observed:
        """Return the VM's observed state on this node."""
        runtime = self.runtime(vm_id)
        record = self.state.view.vm(vm_id)
        generation = record.spec.generation if record is not None else -1
        guest, vm = runtime.guest, runtime.live_vm
        held = self.ledger.get(vm_id)
        placement = record.placement if record is not None else None
        is_gathered = record is None or runtime.provisions.gathered == boot_digest(record.spec)
        is_to_be_restored = record is not None and is_restore_pending(held, record.spec)
        has_files = vm_id in self.hypervisor.inventory()
        reported = self.reported(vm_id, generation)
        is_down = reported in (ReportedStatus.STOPPED, ReportedStatus.FAILED)
        is_serving = vm is not None and reported is ReportedStatus.READY and not (runtime.is_asleep or is_dormant(vm))
        is_address_stale = is_serving and self._is_address_stale(vm_id, generation)
        is_job = record is not None and record.spec.active_job is not None
        is_run_open = record is not None and record.status.job.open_run is not None
        may_boot_run = record is not None and self._may_boot_run(record)
        if record is not None and is_job and is_down:
            # The generation of a job does not change between its runs.
            is_over = record.spec.desired is not Desired.RUNNING or self._has_nothing_to_run(record)
            reported = ReportedStatus.STOPPED if is_over else ReportedStatus.NOTHING
        return Observed(
            app_vm=self._app_vm_state(record, vm),
            must_begin_run=is_job and not may_boot_run,
            must_end_run=is_run_open and vm is None and not may_boot_run,
            is_held=self.is_held(vm_id) or isinstance(vm, Container) or self._must_report_gone(vm_id),
            is_recorded=held is not None and placement is not None and held.fence == placement.fence,
            is_admitted=record is None or bool(record.spec.runs_in) or self.admission.granted(record).vcpus > 0,
            has_image=runtime.provisions.image is not None and is_gathered,
            has_nic=self.net.lease(vm_id) is not None,
            has_files=has_files,
            must_restore=record is not None and vm is None and self.retention.head_to_restore(record) is not None,
            must_retain=isinstance(vm, Container) or (has_files and self.retention.must_retain(vm_id)),
            is_attached=runtime.provisions.is_attached and is_gathered,
            is_coming=self.moves.is_receiving(vm_id),
            has_come=self.moves.has_come(vm_id),
            must_adopt=runtime.must_adopt if record is None else self.must_adopt(record),
            must_abort=isinstance(guest, Failing),
            must_reap=isinstance(guest, Ended) or vm is not runtime.vm,
            is_crashing=isinstance(guest, Booting) and parse_reason(guest.service.problem).is_failing,
            is_stopping=isinstance(guest, Stopping),
            has_process=vm is not None,
            is_ready=isinstance(guest, Present)
            and not isinstance(guest, Booting)
            and guest.service.health is not Health.STARTING,
            is_paused=vm is not None and vm.is_paused,
            is_asleep=vm is not None and runtime.is_asleep,
            must_sleep=isinstance(guest, Running) and guest.must_sleep,
            must_wake=isinstance(guest, Asleep) and guest.must_wake,
            is_outdated=vm is not None and record is not None and (is_outdated(vm, record.spec) or is_to_be_restored),
            is_prepared=vm is None
            or record is None
            or not vm.recipe
            or boot_digest(record.spec) in (vm.recipe, runtime.provisions.prepared),
            is_fitted=record is None
            or (self.fitted_revision(vm_id) == record.spec.revision and not runtime.provisions.must_refit),
            failure=runtime.failure.reason if runtime.failure.generation == generation else "",
            said=reported,
            is_status_stale=is_address_stale or (record is not None and self._is_reason_stale(record)),
            is_gone_reported=vm_id in self._reported_gone,
            is_lapse_reported=runtime.reported.is_lapse,
            is_bar_reported=record is not None and is_down and self._is_bar_shown(record),
            is_bar_outdated=record is not None and is_down and self._is_bar_outdated(record),
        )

    def _is_bar_outdated(self, record: VmRecord) -> bool:
        if parse_reason(record.status.reason) is not Reason.BARRED or self.admission.bar_reason(record):
            return False
        shown = self.state.view.vm(record.vm_id, Level.OBSERVED)
        return shown is not None and parse_reason(shown.status.reason) is Reason.BARRED

    def _is_bar_shown(self, record: VmRecord) -> bool:
        reason = self.admission.bar_reason(record)
        shown = self.state.view.vm(record.vm_id, Level.OBSERVED) if reason else None
        return shown is not None and shown.status.reason == reason

    def _is_address_stale(self, vm_id: str, generation: int) -> bool:
        """Whether a ready VM's ports must be configured again, or the node restarted before it reported their address."""
        if self.net.has_stale_ports(vm_id):
            return True
        if self.runtime(vm_id).reported.generation == generation:
            return False
        lease, shown = self.net.lease(vm_id), self.state.view.vm(vm_id, Level.OBSERVED)
        return lease is not None and shown is not None and shown.status.address != lease.address

    def reported(self, vm_id: str, generation: int) -> ReportedStatus:
        """Return the last status reported for this generation, from memory or from the state."""
        runtime, shown = self.runtime(vm_id), self.state.view.vm(vm_id, Level.OBSERVED)
        if runtime.reported.generation == generation:
            status = runtime.reported.status
            if (
                status is not ReportedStatus.UNDER_WAY
                and shown
                and shown.spec.runs_in
                and shown.status.phase is VmPhase.PLACING
            ):
                # Its app VM has a new placement on this node.
                return ReportedStatus.NOTHING
        elif shown is None or shown.status.generation != generation or shown.status.since_ms == 0:
            return ReportedStatus.NOTHING
        else:
            status = _STATUS_BY_PHASE.get(shown.status.phase, ReportedStatus.UNDER_WAY)
        return ReportedStatus.NOTHING if status is ReportedStatus.STOPPED and self._is_stop_replaced(vm_id) else status

    def _is_stop_replaced(self, vm_id: str) -> bool:
        """Whether a start has the generation of the stop before it, because it came through a node that had missed the stop."""
        record = self.state.view.vm(vm_id)
        if record is None or record.spec.desired is not Desired.RUNNING or record.spec.job is not None:
            return False
        return self.retention.catalog.get(vm_id).stopped_generation == record.spec.generation

    def reported_reason(self, record: VmRecord) -> str:
        """Return the part of the last reported reason that describes the guest, from memory or from the state."""
        reported = self.runtime(record.vm_id).reported
        if reported.generation == record.spec.generation:
            return reported.reason
        shown = (self.state.view.vm(record.vm_id, Level.OBSERVED) or record).status
        kind = parse_reason(shown.reason)
        is_about_guest = kind.is_guest_report or kind in _ABOUT_GUEST
        return shown.reason if is_about_guest and shown.generation == record.spec.generation else ""

    def _is_reason_stale(self, record: VmRecord) -> bool:
        runtime = self.runtime(record.vm_id)
        guest = runtime.guest
        return isinstance(guest, Present) and derive_status(guest, runtime.notices).reason != self.reported_reason(record)

    def is_established(self, record: VmRecord) -> bool:
        """Whether a VM's restart policy applies: it is a service of an app, or it has run before, on any node."""
        if record.spec.job is not None or record.spec.is_in_maintenance:
            return False
        # A new placement starts without a status, so its cause is the evidence.
        has_failed_over = record.placement is not None and bool(failover_source(record.placement))
        is_known = record.spec.app is not None or has_failed_over or record.spec.recovery is not None
        return is_known or has_ever_run(record, self.state.view.vms(), self.state.view.has_run)

    def is_retried(self, record: VmRecord) -> bool:
        """Whether a VM is booted again if its boot fails."""
        has_worked = self.is_established(record)
        return decide_restart(record.spec.restart, Cause.BOOT_FAILED, has_worked=has_worked, attempts=0) is not None

    def fitted_revision(self, vm_id: str) -> int:
        """Return the last applied spec revision, from memory or from the state."""
        runtime = self.runtime(vm_id)
        if runtime.provisions.fitted_revision is not None:
            return runtime.provisions.fitted_revision
        shown = self.state.view.vm(vm_id, Level.OBSERVED)
        return 0 if shown is None else shown.status.revision

    def fence(self, vm_id: str) -> tuple[int, int] | None:
        """Return the fence of the VM's placement, for log messages."""
        placement = (record := self.state.view.vm(vm_id)) and record.placement
        return placement.fence if placement else None


def is_restore_pending(held: LedgerEntry | None, spec: VmSpec) -> bool:
    """Whether the owner's request to restore a snapshot has not been carried out on this node yet."""
    # For a container, its app VM does that.
    return bool(spec.restore) and not spec.runs_in and held is not None and held.restored < spec.boot_generation


def is_outdated(vm: BootedVm, spec: VmSpec) -> bool:
    """Whether the VM must be restarted to match its spec."""
    if ROOT_DISK in (spec.returning or ()):
        return True
    # Capped at the spec's generation, because otherwise the next process would be outdated too.
    return vm.generation < min(spec.boot_generation, spec.generation) or vm.recipe not in ("", boot_digest(spec))
