"""Delays each boot of a VM until its dependencies allow it (`start_order`) and its host folders are there, and reports why.

The wait comes right before the process starts, so no deadline runs meanwhile. A running or migrating guest is never affected.
A container first waits for its app VM and its permissions, and last for its mounts. None of these waits has a limit.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import structlog
import trio

from formation.core.errors import HostError
from formation.core.event import NetLeased
from formation.core.model.workload.reasons import WAITING_PREFIX
from formation.core.share import is_folder
from formation.core.spec import VmRecord
from formation.core.spec.access import required_access
from formation.core.units import format_duration
from formation.vmm.devices.folders.offers import FolderMissingError
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.reporter import ReportError, status_fields
from formation.vmm.lifecycle.steps.container import ContainerSteps
from formation.vmm.lifecycle.steps.folder_trials import FolderTrials
from formation.vmm.machine.start_order import Unmet, dependencies_of, find_unmet
from formation.vmm.machine.status import Notice
from formation.vmm.machine.steps import Step
from formation.vmm.plan import Goal, next_step

log = structlog.get_logger(__name__)

# For what raises no event here, such as the start of a dependency on another node.
POLL_S = 0.25
# Each check of a folder reads the host's mounts.
FOLDER_POLL_S = 2.0
# A dependency that keeps changing must not fill the log with status events.
REPORT_INTERVAL_S_MIN = 5.0
# Dependencies named in one status reason.
NAMED_COUNT_MAX = 3


def is_gated(record: VmRecord, step: Step) -> bool:
    """Whether a step must wait for a VM's dependencies. A job waits before it opens its run, which spends a tick."""
    if record.spec.runs_in:
        return step in (Step.BEGIN_RUN, Step.BOOT)
    has_needs = bool(dependencies_of(record.spec)) or any(map(is_folder, record.spec.shares))
    return has_needs and step is (Step.BOOT if record.spec.active_job is None else Step.BEGIN_RUN)


class DependencyGate:
    """Holds VMs back before their boot."""

    def __init__(self, context: LifecycleContext, containers: ContainerSteps, trials: FolderTrials) -> None:
        self._trials = trials
        self._folders = context.host_devices.folders if context.host_devices else None
        self._state, self._net, self._observer = context.state, context.net, context.observer
        self._reporter, self._traffic, self._containers = context.reporter, context.traffic, containers

    async def wait(self, record: VmRecord, step: Step) -> VmRecord | None:
        """Wait until a VM may boot, and return its current record; None if it has changed, and must be planned again."""
        vm_id, runtime = record.vm_id, self._observer.runtime(record.vm_id)
        began_s = report_at_s = trio.current_time()
        reported = ""
        try:
            while True:
                current, now_s = self._state.view.vm(vm_id), trio.current_time()
                if current is None or current.spec != record.spec or not self._is_next(vm_id, step):
                    return None
                if (
                    obstacle := (self._containers.vm_obstacle(current) or self._missing_access(current))
                    if current.spec.runs_in
                    else ""
                ):
                    began_s = now_s
                unmet = self._find_unmet(current, step)
                awaited = [each for each in unmet if now_s - began_s < each.wait_s_max]
                missing = "" if obstacle or awaited else await self._missing_mount(current)
                if not (obstacle or awaited or missing):
                    break
                reason = runtime.dependency_wait = WAITING_PREFIX + (obstacle or missing or _describe(awaited))
                if reason != reported and now_s >= report_at_s:
                    log.info("vm.waits_for_dependencies", vm_id=vm_id, reason=reason)
                    report_at_s = now_s + REPORT_INTERVAL_S_MIN
                    with suppress(ReportError):
                        self._report(current, reason)
                        reported = reason
                if missing:
                    await trio.sleep(FOLDER_POLL_S)
                else:
                    with trio.move_on_after(POLL_S):
                        await self._traffic.announcer.wait_change()
        finally:
            runtime.dependency_wait = ""
        if reported:
            # The boot may take long to report anything, as when it checks disks or waits for its turn.
            with suppress(ReportError):
                self._report(current, "")
        if unmet:
            remark = f"booted after waiting {format_duration(now_s - began_s)} in vain for {_describe(unmet)}"
            log.warning("vm.dependencies_unmet", vm_id=vm_id, reason=remark)
            runtime.notices[Notice.DEPENDENCIES] = remark
        return current

    def _missing_access(self, record: VmRecord) -> str:
        access = self._net.access
        missing = [each for each in required_access(record.spec) if not access.allows(record, each)]
        return f"a permission, which this command gives on its node: {access.command(record, missing[0])}" if missing else ""

    def _find_unmet(self, record: VmRecord, step: Step) -> list[Unmet]:
        if step is Step.BOOT and record.spec.active_job is not None:
            return []
        view = self._state.view
        return find_unmet(record, view.vms(), has_run=view.has_run, presence_of=self._traffic.presence)

    async def _missing_mount(self, record: VmRecord) -> str:
        # Files come back before a mirror is written back, which decides about any that are state.
        try:
            await self._trials.prepare(record)
        except HostError as exc:
            return exc.message
        if record.spec.runs_in:
            return await self._containers.missing_mount(record)
        try:
            if self._folders is not None:
                await self._folders.resolve(record.owner, record.spec.shares)
        except FolderMissingError as exc:
            return exc.message
        return ""

    def _is_next(self, vm_id: str, step: Step) -> bool:
        goal = self._observer.goal(vm_id)
        return goal is Goal.RUNNING and next_step(goal, self._observer.observe(vm_id)) is step

    def _report(self, record: VmRecord, reason: str) -> None:
        """Repeat the last status, with a reason."""
        lease = self._net.lease(record.vm_id)
        address, ports = ("", ()) if lease is None else (lease.address, lease.ports)
        self._reporter.report_nowait(
            NetLeased(**status_fields(record), address=address, ports=ports, reason=reason), record.vm_id
        )


def _describe(unmet: Sequence[Unmet]) -> str:
    more = f" and {len(unmet) - NAMED_COUNT_MAX} more" if len(unmet) > NAMED_COUNT_MAX else ""
    return ", ".join(each.text for each in unmet[:NAMED_COUNT_MAX]) + more
