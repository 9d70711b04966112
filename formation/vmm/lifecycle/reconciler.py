"""The reconciliation loop of one VM: observe, run the next step, repeat.

Each VM has one worker that calls `reconcile`. A slow step is cancelled when its goal changes or its lease expires. A retryable
failure is retried with backoff. A permanent or repeated one fails the generation (`VmFailed`), and the owner's next start
begins a new one. A step that signals or pauses a guest first drains it (`TrafficGate`).
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.event import (
    VmFailed,
    VmMoved,
    VmParked,
    VmPaused,
    VmScheduled,
    VmStopped,
    VmStopping,
)
from formation.core.files.formats import UnreadableFileError
from formation.core.ids import NodeId
from formation.core.model.workload.runs import RunOutcome
from formation.core.spec import Desired, VmRecord
from formation.core.units import format_duration
from formation.net.service import NetService
from formation.state.change_feed import Level
from formation.vmm.allocator.placement import Placer
from formation.vmm.dependencies import State
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.disks.volumes import NamedVolumes
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.leases import Leases
from formation.vmm.ledger import Ledger, LedgerEntry
from formation.vmm.lifecycle.admission import BAR_LIFTED, Admission
from formation.vmm.lifecycle.dependency_gate import DependencyGate, is_gated
from formation.vmm.lifecycle.disk_restore import DiskRestore
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.observer import GOAL_BY_DESIRED, VmObserver
from formation.vmm.lifecycle.provisioner import Provisioner
from formation.vmm.lifecycle.reporter import ReportError, StatusReporter, status_fields
from formation.vmm.lifecycle.sleeper import Sleeper
from formation.vmm.lifecycle.traffic import DRAIN_S_MAX, TrafficGate
from formation.vmm.migration.source import Migration
from formation.vmm.migration.target import MigrationTarget
from formation.vmm.plan import Goal, ReportedStatus, Step, next_step
from formation.vmm.runtime_state import RETRY_PAUSE_S_MIN

log = structlog.get_logger(__name__)

# More concurrent pulls would only share the bandwidth.
FETCH_CONCURRENCY_MAX = 4
# Concurrent process starts, which take under a second each. The guests then boot in parallel.
BOOT_CONCURRENCY_MAX = 4
# More steps than any valid plan has, so that a looping VM cannot monopolize the node.
ROUND_COUNT_MAX = 40
# When a lease ends, the guard signals the guest half a second after this node would. There is only time to stop new requests.
LAPSED_DRAIN_S_MAX = 0.25
# A surplus replica returns to the rotation if its stop is not certified within this time, because there may be no quorum.
PARK_DRAINED_S_MAX = 10.0

SPARE_REASON = "its service does not need it now"
# Failures of these steps fail the VM; all other steps are retried forever.
_FATAL_STEPS = frozenset({Step.FETCH, Step.ATTACH, Step.BOOT, Step.PAUSE})
# Only an overriding goal cancels these steps, because a shutdown request or a claim cannot be taken back.
_STUBBORN_STEPS = frozenset({Step.ADOPT, Step.CLAIM, Step.STOP, Step.PARK, Step.TAKE, Step.CONFIRM_POLICY})
# These steps signal or pause a guest, or may do so.
_DISRUPTIVE_STEPS = frozenset({Step.STOP, Step.KILL, Step.SHUT_DOWN, Step.PAUSE, Step.PARK, Step.MOVE, Step.FIT})
_OVERRIDING_GOALS = frozenset({Goal.GONE, Goal.ELSEWHERE, Goal.LAPSED})


class Reconciler:
    """Runs the steps that `next_step` chooses.

    Args:
      host_devices: assigns GPUs and dedicated CPUs; None if there are none.
      on_booted: called with each migrated process, so that it is watched.
      wake_at: schedules a reconciliation of a VM at a time on trio's clock.
      adopt: adopts a VM's process after a node restart; raises while one may still exist.
      on_retained: called after disks were retained, so that they count before the next claim.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        state: State,
        net: NetService,
        hypervisor: Hypervisor,
        ledger: Ledger,
        leases: Leases,
        migration: Migration,
        arrivals: MigrationTarget,
        host_devices: HostDevices | None,
        placer: Placer,
        admission: Admission,
        observer: VmObserver,
        reporter: StatusReporter,
        provisioner: Provisioner,
        disk_restore: DiskRestore,
        jobs: JobRunner,
        sleeper: Sleeper,
        volumes: NamedVolumes,
        traffic: TrafficGate,
        on_booted: Callable[[str, BootedVm], None],
        wake_at: Callable[[str, float], None],
        adopt: Callable[[str], Awaitable[None]],
        on_retained: Callable[[], Awaitable[None]],
    ) -> None:
        self._node_id = node_id
        self._state = state
        self._net = net
        self._hypervisor = hypervisor
        self._ledger = ledger
        self._leases = leases
        self._migration = migration
        self._arrivals = arrivals
        self._host_devices = host_devices
        self._placer = placer
        self._admission = admission
        self._on_retained = on_retained
        self._observer = observer
        self._reporter = reporter
        self._provisioner = provisioner
        self._jobs = jobs
        self._sleeper = sleeper
        self._volumes = volumes
        self._disk_restore = disk_restore
        self._traffic = traffic
        self._dependencies = DependencyGate(state=state, net=net, observer=observer, reporter=reporter, traffic=traffic)
        self._on_booted = on_booted
        self._wake_at = wake_at
        self._adopt = adopt
        self._fetching = trio.CapacityLimiter(FETCH_CONCURRENCY_MAX)
        self._booting = trio.CapacityLimiter(BOOT_CONCURRENCY_MAX)

    def interrupt(self, vm_id: str) -> None:
        """Cancel the current step if its goal no longer applies."""
        self._traffic.update(vm_id)
        runtime = self._observer.runtimes.get(vm_id)
        if runtime is None:
            return
        record = self._state.view.vm(vm_id)
        is_redefined = record is not None and runtime.note_boot_revision(record.spec.boot_revision)
        if runtime.doing is None:
            return
        step, was = runtime.doing
        if is_redefined and step in (Step.PREPARE, Step.FETCH):
            runtime.scope.cancel()
        goal = self._observer.goal(vm_id)
        if step is Step.SHUT_DOWN and not runtime.is_draining:
            # The lease's deadline bounds this step, and every next step needs the process gone.
            return
        if step is Step.WAKE:
            # It takes a moment, and has the VM's clients in hand.
            return
        is_stubborn = step in _STUBBORN_STEPS and not runtime.is_draining
        if goal is not None and goal is not was and (not is_stubborn or goal in _OVERRIDING_GOALS):
            runtime.scope.cancel()

    async def reconcile(self, vm_id: str) -> None:
        """Run steps until the VM has reached its goal or must wait."""
        await self._track_disks(vm_id)
        for _ in range(ROUND_COUNT_MAX):
            self._traffic.update(vm_id)
            goal = self._observer.goal(vm_id)
            if goal is None:
                await self._provisioner.return_devices(vm_id)
                return
            runtime = self._observer.runtime(vm_id)
            if goal not in (Goal.MOVING, Goal.UNDECIDED):
                self._migration.refuse(vm_id, ConflictError("the VM is not running on its node", hint="formation vm show"))
            step = next_step(goal, self._observer.observe(vm_id))
            if step is None or step is Step.WAIT or runtime.must_wait(goal):
                await self._provisioner.return_devices(vm_id)
                await self._follow_fence(vm_id, goal)
                self._sleeper.follow(vm_id)
                self._tidy(vm_id, goal)
                return
            await self._do_guarded(vm_id, goal, step)
        log.error("vm.runs_in_circles", vm_id=vm_id)

    async def _follow_fence(self, vm_id: str, goal: Goal) -> None:
        """Record the new lease of a stopped VM, so that its disks still count as current."""
        record, held = self._state.view.vm(vm_id), self._ledger.get(vm_id)
        if goal is Goal.STOPPED and held and record and record.placement and self._observer.goal(vm_id) is goal:
            with suppress(HostError):
                await self._ledger.add(vm_id, msgspec.structs.replace(held, fence=record.placement.fence))

    async def _track_disks(self, vm_id: str) -> None:
        """Record every spec that this node sees, so that it notices one that has gone back in time, or a new owner."""
        record, held = self._state.view.vm(vm_id), self._ledger.get(vm_id)
        if record is None or held is None:
            return
        try:
            await self._observer.retention.track(record)
            await self._admission.check_owner(record)
        except HostError as exc:
            log.warning("vm.disks_not_tracked", vm_id=vm_id, error=exc.message)

    async def _do_guarded(self, vm_id: str, goal: Goal, step: Step) -> None:
        runtime = self._observer.runtime(vm_id)
        log.debug("vm.step", vm_id=vm_id, step=step, goal=goal)
        record = self._state.view.vm(vm_id)
        boot_revision = 0 if record is None else record.spec.boot_revision
        runtime.note_boot_revision(boot_revision)
        is_disruptive = step in _DISRUPTIVE_STEPS and (step is not Step.FIT or self._is_snapshot_pending(vm_id))
        try:
            with trio.CancelScope() as runtime.scope:
                runtime.doing = (step, goal)
                if not is_disruptive or await self._drain(vm_id, goal, step):
                    await self._do(vm_id, step)
                    runtime.note_success(step)
        except FormationError as exc:
            # The failure of a definition that has been replaced says nothing about the present one.
            if (now := self._state.view.vm(vm_id)) is None or now.spec.boot_revision == boot_revision:
                await self._note_failure(vm_id, goal, step, exc)
        finally:
            runtime.doing, runtime.is_draining = None, False
            if is_disruptive:
                self._traffic.release(vm_id)

    async def _drain(self, vm_id: str, goal: Goal, step: Step) -> bool:
        """Drain a VM before a step. Returns whether that step is still the next one."""
        runtime = self._observer.runtime(vm_id)
        # A VM that this node no longer holds must stop at once, and only its holder can drain it.
        if runtime.vm is None or goal in (Goal.ELSEWHERE, Goal.UNPLACED, Goal.LEFT, Goal.PARKED):
            return True
        runtime.is_draining = True
        if goal is Goal.LEAVING or (goal is Goal.MOVING and not self._migration.is_requested(vm_id)):
            await self._traffic.wait_turn(vm_id)
        limit_s = LAPSED_DRAIN_S_MAX if goal is Goal.LAPSED else DRAIN_S_MAX
        await self._traffic.drain(vm_id, limit_s=limit_s, keeps_running=step in (Step.MOVE, Step.FIT))
        runtime.is_draining = False
        return self._observer.goal(vm_id) is goal and next_step(goal, self._observer.observe(vm_id)) is step

    def _is_snapshot_pending(self, vm_id: str) -> bool:
        record, fitted_revision = self._state.view.vm(vm_id), self._observer.fitted_revision(vm_id)
        return record is not None and any(snapshot.revision > fitted_revision for snapshot in record.spec.snapshots)

    async def _note_failure(self, vm_id: str, goal: Goal, step: Step, exc: FormationError) -> None:
        runtime, record = self._observer.runtime(vm_id), self._state.view.vm(vm_id)
        generation = record.spec.generation if record is not None else -1
        is_fatal = step in _FATAL_STEPS and not isinstance(exc, ReportError)
        is_retryable = exc.retryable or not is_fatal
        is_over = runtime.note_failure(step, goal, generation=generation, is_retryable=is_retryable)
        # A status reason has no separate hint, and only the operator can fix an unreadable file.
        reason = f"{exc.message}; {exc.hint}" if isinstance(exc, UnreadableFileError) else exc.message
        runtime.step_error = reason
        log.warning("vm.step_failed", vm_id=vm_id, step=step, error=reason, attempt=runtime.attempt_count)
        if step is Step.BOOT and record and (run := record.status.job.open_run) and not (runtime.permitted_run or runtime.vm):
            self._jobs.note_end(vm_id, run.number, RunOutcome.FAILED, reason)
        if is_fatal and is_over:
            runtime.fail(reason, generation=generation)
            return
        self._wake_at(vm_id, runtime.retry_at)
        # The first retry usually succeeds, so report the cause only from the second failure on.
        if record is not None and goal in GOAL_BY_DESIRED.values() and runtime.attempt_count > 1:
            await self._reporter.report_retry(record, step, f"{reason}; retrying")

    def _tidy(self, vm_id: str, goal: Goal) -> None:
        """Drop the in-memory state of VMs that do not concern this node, because there may be many."""
        if goal in (Goal.UNPLACED, Goal.ELSEWHERE, Goal.GONE) and not self._observer.is_held(vm_id):
            self._observer.runtimes.pop(vm_id, None)

    async def _do(self, vm_id: str, step: Step) -> None:
        record = self._state.view.vm(vm_id)
        if record is not None and is_gated(record, step):
            record = await self._dependencies.wait(record, step)
        match step:
            case Step.ADOPT:
                await self._adopt(vm_id)
            case Step.KILL:
                await self._kill(vm_id)
            case Step.SHUT_DOWN:
                await self._shut_down(vm_id)
            case Step.WAKE:
                await self._sleeper.wake(vm_id)
            case Step.REMOVE:
                await self._volumes.release(vm_id)
                await self._arrivals.drop(vm_id)
                await self._hypervisor.remove_vm(vm_id)
                await self._net.detach_nic(vm_id)
            case Step.RETAIN:
                await self._volumes.release(vm_id)
                await self._observer.retention.retain(vm_id)
                await self._on_retained()
                await self._arrivals.drop(vm_id)
                await self._net.detach_nic(vm_id)
            case Step.REPORT_GONE:
                await self._reporter.report_gone(vm_id)
            case Step.FORGET:
                await self._observer.retention.catalog.put(vm_id, None)
                await self._ledger.remove(vm_id)
                self._observer.runtimes.pop(vm_id, None)
            case _ if record is None:
                return  # Deleted or changed meanwhile; the next round handles that.
            case Step.CLAIM:
                await self._claim(record)
            case Step.CONFIRM_POLICY:
                if not await self._leases.confirm_policy(record):
                    raise ConflictError("the failover policy was not confirmed")
            case Step.BEGIN_RUN:
                await self._jobs.begin(record)
            case Step.END_RUN:
                await self._jobs.end(record)
            case Step.FAIL if record.spec.job is not None:
                await self._jobs.fail(record)
            case Step.ADMIT if record.spec.job is not None:
                if shortfall := self._admission.grant_start(record):
                    await self._jobs.reject(record, shortfall)
            case Step.ADMIT:
                if shortfall := self._admission.grant_start(record):
                    await self._reporter.report_rejected(
                        record, f"its node has no room to start it: {shortfall}", is_start=True
                    )
            case Step.REPORT_BARRED:
                await self._report_barred(record)
            case Step.HOLD:
                await self._provisioner.hold(record)
            case Step.RESTORE:
                await self._disk_restore.run(record)
            case Step.PREPARE:
                async with self._fetching:
                    await self._provisioner.prepare(record)
            case Step.FETCH:
                async with self._fetching:
                    await self._provisioner.fetch(record)
            case Step.ATTACH:
                await self._provisioner.attach(record)
            case Step.BOOT:
                async with self._booting:
                    await self._provisioner.boot(record)
            case Step.REPORT_READY:
                await self._reporter.report_ready(record)
            case Step.PAUSE:
                await self._running(vm_id).pause()
            case Step.RESUME:
                await self._running(vm_id).resume()
            case Step.SLEEP:
                await self._sleeper.sleep(record)
            case Step.REPORT_PAUSED:
                await self._reporter.report(VmPaused(**status_fields(record)), vm_id)
                self._observer.runtime(vm_id).note_reported(ReportedStatus.PAUSED, generation=record.spec.generation)
            case Step.MOVE:
                await self._move(record)
            case Step.SETTLE:
                await self._settle(record)
            case Step.TAKE:
                await self._take(record)
            case Step.FAIL:
                await self._fail(record)
            case Step.FIT:
                await self._provisioner.apply_changes(record)
            case Step.STOP:
                await self._stop(record)
            case Step.RELEASE:
                await self._leases.release(vm_id)
            case Step.PARK:
                await self._park(record)
            case Step.REPORT_LAPSED:
                await self._reporter.report_lapsed(record)
            case Step.REPORT_STOPPED:
                await self._reporter.report_stopped(record)

    async def _report_barred(self, record: VmRecord) -> None:
        reported = self._observer.reported(record.vm_id, record.spec.generation)
        is_start = record.spec.desired is Desired.RUNNING and reported in (ReportedStatus.NOTHING, ReportedStatus.FAILED)
        if reason := self._admission.bar_reason(record):
            await self._reporter.report_rejected(record, reason, is_start=is_start)
        else:
            await self._reporter.report_rejected(record, BAR_LIFTED.format(name=record.spec.name), is_start=False)

    async def _claim(self, record: VmRecord) -> None:
        runtime = self._observer.runtime(record.vm_id)
        # A VM whose lease expired here stays with its disks.
        is_ours = record.placement is not None and record.placement.node_id == self._node_id
        why = record.placement.why if is_ours and record.placement is not None else self._placer.choose(record)
        if why is None:
            return
        # Reserve the capacity now, so that concurrent claims cannot both use it. It stays reserved while the outcome is
        # unknown.
        runtime.claim_needs = record.spec.resources
        if not is_ours:
            runtime.granted = record.spec.resources
        try:
            is_held = await self._leases.claim(record.vm_id, why=why)
        finally:
            if not self._leases.is_claim_pending(record.vm_id):
                runtime.claim_needs = None
        if not is_held:
            # The state will soon show the winning claim. Back off in case it does not.
            runtime.pause(Goal.LAPSED if is_ours else Goal.CLAIM, RETRY_PAUSE_S_MIN)
            self._wake_at(record.vm_id, runtime.retry_at)
            return
        log.info("vm.placed", vm_id=record.vm_id, fence=self._observer.fence(record.vm_id))
        if self._observer.goal(record.vm_id) is Goal.LAPSED:
            raise HostError(
                "the new lease has already expired by this host's clock", hint="synchronize the nodes' clocks with NTP"
            )

    async def _move(self, record: VmRecord) -> None:
        runtime = self._observer.runtime(record.vm_id)
        # Whatever the outcome, the status must be reported again.
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        try:
            await self._migration.send(record, self._observer.running().get(record.vm_id))
        except FormationError as exc:
            runtime.remark = f"migration failed: {exc.message}"
            raise

    async def _settle(self, record: VmRecord) -> None:
        """Transfer the lease of a VM that is paused on two nodes, or find out which one holds it."""
        vm_id, runtime = record.vm_id, self._observer.runtime(record.vm_id)
        if record.placement is not None and record.placement.node_id != self._node_id:
            await self._arrivals.query_source(record)
        elif await self._migration.settle(vm_id, runtime.vm):
            runtime.remark = "migration failed: it was interrupted"
            runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)

    async def _take(self, record: VmRecord) -> None:
        runtime, placement = self._observer.runtime(record.vm_id), record.placement
        assert placement is not None
        came = await self._arrivals.take(record)
        if came.vm is not None and came.vm is not runtime.vm:
            self._on_booted(record.vm_id, came.vm)
        runtime.vm, runtime.is_stopping, runtime.granted = came.vm, False, None
        if self._host_devices is not None and came.vm is not None:
            await self._host_devices.welcome(record.vm_id, record.spec, running=self._observer.running().values())
        await self._observer.retention.note_received(record)
        # Any requested restore has already happened on the source.
        restored = record.spec.boot_generation
        held = LedgerEntry(name=record.spec.name, trace_id=record.trace_id, fence=placement.fence, restored=restored)
        await self._ledger.add(record.vm_id, held)
        holder = self._state.view.node(came.holder)
        whence = holder.name if holder is not None else came.holder
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        times = {"took_ms": came.took_ms, "stood_ms": came.stood_ms, "handed_ms": came.handed_ms}
        log.info("vm.came", vm_id=record.vm_id, holder=came.holder, **times)
        if came.vm is None:
            reason = f"migrated from {whence}, but its memory was lost; rebooting from its disks"
            await self._reporter.report(
                VmScheduled(**status_fields(record), node_id=self._node_id, reason=reason), record.vm_id
            )
            return
        self._reporter.report_local_ports(record)
        lease = self._net.lease(record.vm_id)
        took, stood = format_duration(came.took_ms / 1000), format_duration(came.stood_ms / 1000)
        # The timings are unknown if this node restarted meanwhile.
        how_long = f" in {took}; paused for {stood}" if came.took_ms else ""
        event = VmMoved(
            **status_fields(record),
            reason=f"live-migrated from {whence}{how_long}",
            address=lease.address if lease is not None else "",
            ports=lease.ports if lease is not None else (),
            boot_ms=came.vm.boot_ms or 0,
            from_node=came.holder,
            took_ms=came.took_ms,
            stood_ms=came.stood_ms,
        )
        await self._reporter.report(event, record.vm_id)
        runtime.note_reported(ReportedStatus.READY, generation=record.spec.generation)

    async def _fail(self, record: VmRecord) -> None:
        runtime = self._observer.runtime(record.vm_id)
        # Keep the disks, which may hold data, and the console log, which explains the failure.
        runtime.is_attached = False
        if not runtime.has_ended_itself:
            await self._net.detach_nic(record.vm_id)
        kind = VmStopped if runtime.has_ended_itself else VmFailed
        event = kind(trace_id=record.trace_id, generation=record.spec.generation, reason=runtime.failure)
        await self._reporter.report(event, record.vm_id)
        runtime.note_reported(
            ReportedStatus.STOPPED if runtime.has_ended_itself else ReportedStatus.FAILED, generation=record.spec.generation
        )
        runtime.failure = ""

    async def _stop(self, record: VmRecord) -> None:
        self._observer.runtime(record.vm_id).is_stopping = True
        await self._reporter.report(VmStopping(**status_fields(record)), record.vm_id)
        await self._end_guest(record)

    async def _end_guest(self, record: VmRecord) -> None:
        runtime = self._observer.runtime(record.vm_id)
        assert runtime.vm is not None
        runtime.is_stopping = True
        # Skip the graceful shutdown if a snapshot is about to replace the disks.
        how = await runtime.vm.stop(
            ask_guest=not self._provisioner.is_to_be_restored(record) and await self._can_hear(runtime.vm)
        )
        log.info("vm.stopped", vm_id=record.vm_id, how=how)
        runtime.vm = None

    async def _can_hear(self, vm: BootedVm) -> bool:
        """Resume a paused guest so that it can shut down. Returns False if that fails."""
        if vm.is_paused:
            try:
                await vm.resume()
            except FormationError as exc:
                log.warning("vm.not_resumed", vm_id=vm.vm_id, error=exc.message)
                return False
        return True

    async def _park(self, record: VmRecord) -> None:
        """Stop and release an unneeded replica. Without a quorum it keeps running, because the local state may be stale."""
        runtime, vm_id = self._observer.runtime(record.vm_id), record.vm_id
        if runtime.vm is not None:
            # If the replica is needed after all, report it as ready again.
            runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
            self._traffic.release(vm_id, after_s=PARK_DRAINED_S_MAX)
            # No timeout: the guest keeps running meanwhile, and retries would only queue more events.
            await self._reporter.report(VmStopping(**status_fields(record), reason=SPARE_REASON), vm_id, level=Level.CERTIFIED)
            if not await self._drain(vm_id, Goal.SPARE, Step.PARK) or runtime.vm is None:
                return
            await self._end_guest(record)
        await self._reporter.report(VmParked(**status_fields(record), reason=SPARE_REASON), vm_id)
        await self._leases.release(vm_id)
        log.info("vm.parked", vm_id=vm_id)

    async def _shut_down(self, vm_id: str) -> None:
        runtime = self._observer.runtime(vm_id)
        runtime.is_stopping = True
        # A VM whose placement is no longer this node's has no deadline here; its guard keeps the last one.
        deadline_s = self._leases.runs_until_s(vm_id) if self._observer.goal(vm_id) is Goal.LAPSED else math.inf
        if runtime.vm is not None and trio.current_time() < deadline_s:
            with trio.move_on_at(deadline_s):
                log.info("vm.stopped", vm_id=vm_id, how=await runtime.vm.stop(ask_guest=True))
        await self._kill(vm_id)

    async def _kill(self, vm_id: str) -> None:
        runtime = self._observer.runtime(vm_id)
        runtime.is_stopping = True
        if runtime.vm is not None:
            await runtime.vm.stop(ask_guest=False)
        runtime.vm = None

    def _running(self, vm_id: str) -> BootedVm:
        vm = self._observer.runtime(vm_id).vm
        if vm is None:
            raise HostError(f"the process of {vm_id} has exited")
        return vm
