"""Drains and stops guests."""

from __future__ import annotations

import math

import structlog
import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.event import VmParked, VmStopping
from formation.core.model.workload.reasons import SPARE_REASON
from formation.core.spec import VmRecord
from formation.state.change_feed import Level
from formation.vmm.containers.handle import Container
from formation.vmm.hypervisor.interface import BootedVm, is_on_host
from formation.vmm.lifecycle.app_vm import stop_containers
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.observer import is_restore_pending
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.lifecycle.traffic import DRAIN_S_MAX, SHORT_DRAIN_S_MAX
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End, Failing
from formation.vmm.machine.steps import Step, Trait
from formation.vmm.machine.transition import Exited, Signal
from formation.vmm.plan import Goal, ReportedStatus, next_step

log = structlog.get_logger(__name__)

# When a lease ends, the guard signals the guest half a second after this node would. There is only time to stop new requests.
LAPSED_DRAIN_S_MAX = 0.25
# A surplus replica returns to the rotation if its stop is not certified within this time, because there may be no quorum.
PARK_DRAINED_S_MAX = 10.0


class Stopper:
    """Runs the steps that end a guest."""

    def __init__(self, context: LifecycleContext, jobs: JobRunner) -> None:
        self._context, self._observer, self._traffic = context, context.observer, context.traffic
        self._migration, self._jobs = context.migration, jobs

    async def drain(self, vm_id: str) -> bool:
        """Drain a VM for its current step. Returns whether that step is still the next one."""
        runtime = self._observer.runtime(vm_id)
        doing = runtime.doing
        assert doing is not None
        step, goal = doing.step, doing.goal
        # A VM that this node no longer holds must stop at once, and only its holder can drain it.
        if runtime.vm is None or goal in (Goal.ELSEWHERE, Goal.UNPLACED, Goal.LEFT, Goal.PARKED):
            return True
        doing.is_draining = True
        if goal is Goal.LEAVING or (goal is Goal.MOVING and not self._migration.is_requested(vm_id)):
            await self._traffic.wait_turn(vm_id)
        limit_s = LAPSED_DRAIN_S_MAX if goal is Goal.LAPSED else SHORT_DRAIN_S_MAX if step is Step.ABORT else DRAIN_S_MAX
        await self._traffic.drain(vm_id, limit_s=limit_s, keeps_running=Trait.KEEPS_RUNNING in step.traits)
        doing.is_draining = False
        return self._observer.goal(vm_id) is goal and next_step(goal, self._observer.observe(vm_id)) is step

    async def stop(self, record: VmRecord) -> None:
        """Report the stop, and shut the guest down."""
        await self._context.reporter.report(VmStopping(**status_fields(record)), record.vm_id)
        if record.spec.runs_in:
            # A snapshot may have brought back a container that was reported as stopped.
            self._observer.runtime(record.vm_id).note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        await self._end_gracefully(record)

    async def stop_to_move(self, record: VmRecord, reason: str) -> None:
        """Drain a guest that has served during its move so far, and shut it down unless the node's drain has ended."""
        await self._traffic.drain(record.vm_id)
        if self._observer.goal(record.vm_id) is not Goal.MOVING:
            raise UnavailableError("the move is no longer wanted", hint="formation vm show")
        await self._context.reporter.report(VmStopping(**status_fields(record), reason=reason), record.vm_id)
        await self._end_gracefully(record)

    async def park(self, record: VmRecord) -> None:
        """Stop and release an unneeded replica. Without a quorum it keeps running, because the local state may be stale."""
        runtime, vm_id, reporter = self._observer.runtime(record.vm_id), record.vm_id, self._context.reporter
        if runtime.vm is not None:
            # If the replica is needed after all, report it as ready again.
            runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
            self._traffic.release(vm_id, after_s=PARK_DRAINED_S_MAX)
            # No timeout: the guest keeps running meanwhile, and retries would only queue more events.
            await reporter.report(VmStopping(**status_fields(record), reason=SPARE_REASON), vm_id, level=Level.CERTIFIED)
            if not await self.drain(vm_id) or runtime.vm is None:
                return
            await self._end_gracefully(record)
        await reporter.report(VmParked(**status_fields(record), reason=SPARE_REASON), vm_id)
        await self._context.leases.release(vm_id)
        log.info("vm.parked", vm_id=vm_id)

    async def abort(self, vm_id: str) -> None:
        """Stop a failing guest. One that has not booted, or has ignored its job's timeout, would not respond to a request."""
        guest = self._observer.runtime(vm_id).guest
        assert isinstance(guest, Failing)
        # The guest keeps its exit status until that is recorded, unless it may no longer run here.
        if self._observer.goal(vm_id) not in (Goal.ELSEWHERE, Goal.UNPLACED, Goal.LAPSED):
            await self._jobs.report_exit(guest.vm, guest.end)
        is_responding = guest.end.cause in (Cause.UNHEALTHY, Cause.UNUSED) or guest.vm.agent.service_exit is not None
        # A changed permission or device restarts an app on the host, or one that goes there, although it works.
        is_responding |= guest.end.cause is Cause.INTERRUPTED and (is_on_host(guest.vm) or not isinstance(guest.vm, Container))
        if is_responding and not guest.vm.is_paused:
            await self.shut_down(vm_id)
        else:
            await self.end(vm_id, ask_guest=False)

    async def shut_down(self, vm_id: str) -> None:
        """Shut the guest down, and kill it at the end of its lease."""
        # A VM whose placement is no longer this node's has no deadline here; its guard keeps the last one.
        deadline_s = self._context.leases.runs_until_s(vm_id) if self._observer.goal(vm_id) is Goal.LAPSED else math.inf
        if trio.current_time() < deadline_s:
            with trio.move_on_at(deadline_s):
                await self.end(vm_id, ask_guest=True)
        await self.end(vm_id, ask_guest=False)

    async def end(self, vm_id: str, *, ask_guest: bool) -> None:
        """End the VM's guest, if it has one."""
        runtime = self._observer.runtime(vm_id)
        if (vm := runtime.vm) is not None:
            runtime.post(Signal.STOP_BEGAN)
            if ask_guest:
                await stop_containers(self._context, vm_id)
            log.info("vm.stopped", vm_id=vm_id, how=await vm.stop(ask_guest=ask_guest))
            runtime.post(Exited(End(Cause.REQUESTED)))

    async def _end_gracefully(self, record: VmRecord) -> None:
        vm = self._observer.runtime(record.vm_id).vm
        # Skip the graceful shutdown if a snapshot is about to replace the disks.
        is_discarded = is_restore_pending(self._context.ledger.get(record.vm_id), record.spec)
        await self.end(record.vm_id, ask_guest=vm is not None and not is_discarded and await _resume_for_shutdown(vm))


async def _resume_for_shutdown(vm: BootedVm) -> bool:
    """Resume a paused guest so that it can shut down. Returns False if that fails."""
    if vm.is_paused:
        try:
            await vm.resume()
        except FormationError as exc:
            log.warning("vm.not_resumed", vm_id=vm.vm_id, error=exc.message)
            return False
    return True
