"""Maps each step to the code that runs it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import assert_never

import trio

from formation.core.errors import ConflictError, HostError
from formation.core.event import VmPaused
from formation.core.spec import Desired, VmRecord
from formation.vmm.containers.handle import Container
from formation.vmm.copies.service import Copies
from formation.vmm.dependencies import Pack
from formation.vmm.disks.integrity import DiskIntegrity
from formation.vmm.disks.volumes import NamedVolumes
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.admission import BAR_LIFTED
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.disk_restore import DiskRestore
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.provisioner import Provisioner
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.lifecycle.sleeper import Sleeper
from formation.vmm.lifecycle.steps.container import ContainerSteps
from formation.vmm.lifecycle.steps.data_gate import DataGate
from formation.vmm.lifecycle.steps.dependency_gate import DependencyGate, is_gated
from formation.vmm.lifecycle.steps.folder_trials import FolderTrials
from formation.vmm.lifecycle.steps.handover import Handover
from formation.vmm.lifecycle.steps.restarts import Restarts
from formation.vmm.lifecycle.steps.stopping import Stopper
from formation.vmm.lifecycle.supervisor import ProcessSupervisor
from formation.vmm.machine.steps import Step
from formation.vmm.plan import ReportedStatus

# More concurrent pulls would only share the bandwidth.
FETCH_CONCURRENCY_MAX = 4
# Concurrent process starts, which take under a second each. The guests then boot in parallel.
BOOT_CONCURRENCY_MAX = 4


class StepRunner:
    """Runs any step.

    Args:
      on_started: called with each new process.
      on_retained: called after disks were retained, so that they count before the next claim.
    """

    def __init__(
        self,
        context: LifecycleContext,
        *,
        pack: Pack,
        volumes: NamedVolumes,
        integrity: DiskIntegrity,
        copies: Copies,
        trials: FolderTrials,
        sleep_reserved_percent: int,
        on_started: Callable[[BootedVm], None],
        on_retained: Callable[[], Awaitable[None]],
    ) -> None:
        self._context, self._volumes, self._on_retained = context, volumes, on_retained
        self.jobs = jobs = JobRunner(context)
        self.supervisor = supervisor = ProcessSupervisor(context, jobs, on_started=on_started)
        self.provisioner = Provisioner(context, supervisor, pack=pack, volumes=volumes, integrity=integrity)
        self.sleeper = Sleeper(context, self.provisioner, supervisor, reserved_percent=sleep_reserved_percent)
        self._handover = Handover(context, supervisor)
        self.stopper, self.restarts = Stopper(context, jobs), Restarts(context, jobs)
        self._containers = ContainerSteps(context, supervisor, copies)
        self._disk_restore = DiskRestore(context, copies.restorer)
        self.data_gate = DataGate(context, integrity)
        self._dependencies = DependencyGate(context, self._containers, trials)
        self._fetching, self._booting = trio.CapacityLimiter(FETCH_CONCURRENCY_MAX), trio.CapacityLimiter(BOOT_CONCURRENCY_MAX)

    async def run(self, vm_id: str, step: Step) -> None:
        """Run a step once. Raises `FormationError`."""
        context = self._context
        record = context.state.view.vm(vm_id)
        if record is not None and is_gated(record, step):
            if record.spec.runs_in:
                await self._containers.take_pending_snapshots(record)
            record = await self._dependencies.wait(record, step)
        match step:
            case Step.ADOPT if record is not None and record.spec.runs_in:
                await self._containers.adopt(record)
            case Step.ADOPT:
                await self.supervisor.adopt(vm_id)
            case Step.ABORT:
                await self.stopper.abort(vm_id)
            case Step.REAP:
                await self.restarts.reap(vm_id)
            case Step.WAIT:
                return
            case Step.KILL:
                await self.stopper.end(vm_id, ask_guest=False)
            case Step.SHUT_DOWN:
                await self.stopper.shut_down(vm_id)
            case Step.WAKE if isinstance(container := context.observer.runtime(vm_id).vm, Container):
                if (app := context.state.view.vm(container.app.vm_id)) is not None:
                    await self.sleeper.request_wake(app)
            case Step.WAKE:
                await self.sleeper.wake(vm_id)
            case Step.REMOVE:
                await self._volumes.release(vm_id)
                await context.arrivals.drop(vm_id)
                await context.hypervisor.remove_vm(vm_id)
                await context.net.detach_nic(vm_id)
            case Step.RETAIN:
                await self._volumes.release(vm_id)
                await context.observer.retention.retain(vm_id)
                await self._on_retained()
                await context.arrivals.drop(vm_id)
                await context.net.detach_nic(vm_id)
            case Step.REPORT_GONE:
                context.apps.note_deleted(vm_id)
                await context.reporter.report_gone(vm_id)
            case Step.FORGET:
                await context.observer.retention.catalog.put(vm_id, None)
                await context.ledger.remove(vm_id)
                await context.apps.logs.remove(vm_id)
                context.observer.runtimes.pop(vm_id, None)
            case _ if record is None:
                return  # Deleted or changed meanwhile; the next round handles that.
            case Step.CLAIM:
                await self._handover.claim(record)
            case Step.CONFIRM_POLICY:
                if not await context.leases.confirm_policy(record):
                    raise ConflictError("the failover policy was not confirmed")
            case Step.BEGIN_RUN:
                await self.jobs.begin(record)
            case Step.END_RUN:
                await self.jobs.end(record)
            case Step.FAIL if record.spec.active_job is not None:
                await self.jobs.fail(record)
            case Step.ADMIT:
                await self._admit(record)
            case Step.REPORT_BARRED:
                await self._report_barred(record)
            case Step.HOLD:
                await self.provisioner.hold(record)
            case Step.RESTORE:
                await self._disk_restore.run(record)
            case Step.PREPARE:
                async with self._fetching:
                    await self.provisioner.prepare(record)
            case Step.FETCH:
                async with self._fetching:
                    await self.provisioner.fetch(record)
            case Step.ATTACH:
                await self.provisioner.attach(record)
            case Step.BOOT if record.spec.runs_in:
                await self._containers.boot(record)
            case Step.BOOT:
                async with self._booting:
                    await self.provisioner.boot(record)
            case Step.REPORT_STARTING:
                await context.reporter.report_starting(record)
            case Step.REPORT_READY:
                await context.reporter.report_ready(record)
            case Step.PAUSE:
                await self._running(vm_id).pause()
            case Step.RESUME:
                await self._running(vm_id).resume()
            case Step.SLEEP:
                await self.sleeper.sleep(record)
            case Step.REPORT_PAUSED:
                await context.reporter.report(VmPaused(**status_fields(record)), vm_id)
                context.observer.runtime(vm_id).note_reported(ReportedStatus.PAUSED, generation=record.spec.generation)
            case Step.MOVE:
                await self._handover.move(record, shut_down=partial(self.stopper.stop_to_move, record))
            case Step.SETTLE:
                await self._handover.settle(record)
            case Step.TAKE:
                await self._handover.take(record)
            case Step.FAIL:
                await self.restarts.fail(record)
            case Step.FIT if record.spec.runs_in:
                await self._containers.fit(record)
            case Step.FIT:
                await self.provisioner.apply_changes(record)
            case Step.STOP:
                await self.stopper.stop(record)
            case Step.RELEASE:
                await context.leases.release(vm_id)
            case Step.PARK:
                await self.stopper.park(record)
            case Step.REPORT_LAPSED:
                await context.reporter.report_lapsed(record)
            case Step.REPORT_STOPPED:
                await context.reporter.report_stopped(record)
            case _:
                assert_never(step)

    async def _admit(self, record: VmRecord) -> None:
        if not (shortfall := self._context.admission.grant_start(record)):
            self._context.reporter.report_granted(record)
            return
        reason = f"its node has no room to start it: {shortfall}"
        if record.spec.active_job is not None:
            await self.jobs.reject(record, reason)
        elif record.status.has is None and self._context.observer.is_retried(record):
            # The VM is new on this node, as after a failover, so this is not the rejection of an owner's start.
            raise ConflictError(reason)
        else:
            await self._context.reporter.report_rejected(record, reason, is_start=True)

    async def _report_barred(self, record: VmRecord) -> None:
        context = self._context
        reported = context.observer.reported(record.vm_id, record.spec.generation)
        is_start = record.spec.desired is Desired.RUNNING and reported in (ReportedStatus.NOTHING, ReportedStatus.FAILED)
        if reason := context.admission.bar_reason(record):
            await context.reporter.report_rejected(record, reason, is_start=is_start)
        else:
            await context.reporter.report_rejected(record, BAR_LIFTED.format(name=record.spec.name), is_start=False)

    def _running(self, vm_id: str) -> BootedVm:
        vm = self._context.observer.runtime(vm_id).vm
        if vm is None:
            raise HostError(f"the process of {vm_id} has exited")
        return vm
