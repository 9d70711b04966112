"""Adopts hypervisor processes at node start, and watches them. The watchers only post events, and never stop a guest."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from formation.core.clock import NS_PER_MS
from formation.core.errors import FormationError, HostError
from formation.core.model.workload.reasons import Reason, parse_reason, reports_move_with_restart
from formation.core.model.workload.runs import TIMEOUT_EXIT_STATUS
from formation.core.share import ShareSpec, is_folder
from formation.core.spec import Desired, VmPhase, VmRecord
from formation.core.spec.sealing import host_shares
from formation.pack.guest import OVERDUE_PROGRAM
from formation.state.change_feed import Level
from formation.supervision import contain
from formation.vmm.containers.handle import Container
from formation.vmm.devices.folders.events import forward_events
from formation.vmm.devices.folders.faults import CHECK_INTERVAL_S, find_division, find_fault
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.eviction import shall_run
from formation.vmm.guest.exit_reason import TIMED_OUT, ServiceExit, printable
from formation.vmm.hypervisor.interface import BootedVm, is_on_host, lacks_service
from formation.vmm.hypervisor.sleeping import SleepingVm
from formation.vmm.lifecycle.app_vm import watch_containers
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.health_monitor import watch_health
from formation.vmm.lifecycle.ipv4_monitor import watch_ipv4
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.maintenance import watch_use
from formation.vmm.lifecycle.observer import is_outdated
from formation.vmm.lifecycle.on_host import follow_permission
from formation.vmm.lifecycle.problem_monitor import watch_problems
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import Booting, End, Running, Service
from formation.vmm.machine.status import Notice, adopted_service
from formation.vmm.machine.transition import Exited, Failed, ProblemChanged, Saved, Signal, Started
from formation.vmm.plan import ReportedStatus
from formation.vmm.secret_uses import digests_of

log = structlog.get_logger(__name__)

# Most processes respond at once, but a hung one blocks its slot until the deadline.
ADOPT_CONCURRENCY_MAX = 16
# Under emulation, systemd takes 20 s and a first cloud-init boot 80 s, against 5 s for our own init.
OWN_INIT_FACTOR = 5
# An adopted guest that is still booting gets at least this long, however long the node was down.
ADOPTED_READY_DEADLINE_S_MIN = 20.0
# Time that a guest waits for a CPU, as when all VMs start at once, extends its boot deadline up to this factor.
STARVED_FACTOR_MAX = 10
# Each restart in a row adds one boot deadline, up to this factor.
RETRIED_FACTOR_MAX = 5
# A shorter extension is not worth waiting for.
_STARVED_S_MIN = 1.0
# A guest that only waits for an exposed port reports ready within a second of being asked to stop waiting.
OVERDUE_DEADLINE_S = 20.0
# For changes that raise no event: a stall, and the readiness of a guest that has reported a failure before.
POLL_S = 0.5
# A transfer to another account also ends a VM's right to its host folders.
OWNER_POLL_S = 5.0
# Console lines shown with the reason when a guest never became ready.
CONSOLE_TAIL_LINES = 3

_LOST_REASON = "the hypervisor process was gone when the node restarted"


async def wait_end(vm: BootedVm) -> End:
    """Wait until a process has exited, and return why."""
    reason = await vm.wait_exit()
    if (ended := vm.agent.service_exit) is not None:
        return End(Cause.SERVICE_EXITED, ended.reason, ended.status)
    if isinstance(vm, Container) and vm.is_interrupted:
        return End(Cause.INTERRUPTED, "its app VM stopped, or gave up one of its volumes")
    if vm.boot_ms is None:
        return End(Cause.BOOT_FAILED, reason)
    return End(Cause.POWERED_OFF if parse_reason(reason) is Reason.POWERED_OFF else Cause.CRASHED, reason)


class ProcessSupervisor:
    """Watches the processes of all VMs on this node. `on_started` is called with each new one."""

    def __init__(self, context: LifecycleContext, jobs: JobRunner, *, on_started: Callable[[BootedVm], None]) -> None:
        self._folders = context.host_devices.folders if context.host_devices else None
        self._context, self._node_id, self._state = context, context.node_id, context.state
        self._net, self._hypervisor, self._observer = context.net, context.hypervisor, context.observer
        self._clock, self._jobs, self._on_started = context.clock, jobs, on_started
        self._adopting = trio.CapacityLimiter(ADOPT_CONCURRENCY_MAX)

    async def adopt_all(self) -> None:
        """Adopt the processes from before this node restarted."""
        async with trio.open_nursery() as nursery:
            for vm_id in self._hypervisor.inventory():
                nursery.start_soon(contain, "VM adoption", self._try_adopt, vm_id)

    async def _try_adopt(self, vm_id: str) -> None:
        try:
            await self.adopt(vm_id)
        except FormationError as exc:
            # The VM's worker keeps retrying, and does nothing else until it succeeds.
            log.error("vm.not_adopted", vm_id=vm_id, error=exc.message)

    async def adopt(self, vm_id: str) -> None:
        """Adopt a VM's process, or establish that there is none. Raises `FormationError` if there may be one."""
        runtime = self._observer.runtime(vm_id)
        runtime.post(Signal.NODE_STARTED)
        async with self._adopting:
            vm = await self._hypervisor.adopt_vm(vm_id)
        record = self._state.view.vm(vm_id)
        if vm is None:
            end = None if record is None else self._find_missed_end(record)
            runtime.post(Signal.CLEARED if end is None else Exited(end))
        elif isinstance(vm, SleepingVm):
            runtime.post(Saved(vm, self.adopted_service(record, vm)))
        else:
            runtime.post(Started(vm, self.adopted_service(record, vm)))
            if self._was_stopping_to_move(vm_id):
                # Otherwise its end would look like the guest's own choice, after which the VM stays down.
                runtime.post(Signal.STOP_BEGAN)
            self._context.workers.spawn_supervised("guest monitoring", self._watch, vm)

    def _was_stopping_to_move(self, vm_id: str) -> bool:
        shown = self._state.view.vm(vm_id, Level.OBSERVED)
        return shown is not None and shown.status.phase is VmPhase.STOPPING and reports_move_with_restart(shown.status.reason)

    def adopted_service(self, record: VmRecord | None, vm: BootedVm) -> Service:
        """Return the state of an adopted guest's service."""
        passed_boot_ms = self._observer.retention.catalog.get(vm.vm_id).passed_boot_ms
        has_passed = passed_boot_ms == vm.started_ms
        if not passed_boot_ms and record is not None and record.spec.health is not None:
            # Versions before 0.3.0 did not store it, but reported a failing check in the status.
            status = (self._state.view.vm(vm.vm_id, Level.OBSERVED) or record).status
            has_passed = status.phase is VmPhase.RUNNING and not parse_reason(status.reason).is_failing
        if record is None or isinstance(vm, SleepingVm):
            return Service(has_passed=has_passed)
        was_up = self._observer.reported(vm.vm_id, record.spec.generation) in (ReportedStatus.READY, ReportedStatus.PAUSED)
        return adopted_service(record.spec, self._observer.reported_reason(record), was_up=was_up, has_passed=has_passed)

    async def remember(self, record: VmRecord) -> None:
        """Store what a health check and a trial must know about a guest after a node restart. Raises `HostError`."""
        guest, catalog = self._observer.runtime(record.vm_id).guest, self._observer.retention.catalog
        if not isinstance(guest, Running) or lacks_service(guest.vm):
            return
        entry = catalog.get(record.vm_id)
        if guest.service.has_passed:
            entry = replace(entry, passed_boot_ms=guest.vm.started_ms)
        if record.spec.trial is None or (entry.was_listening is None and is_outdated(guest.vm, record.spec)):
            entry = replace(entry, was_listening=parse_reason(guest.vm.agent.problem) is not Reason.NOT_LISTENING)
        await catalog.put(record.vm_id, entry)

    def _find_missed_end(self, record: VmRecord) -> End | None:
        """Return how a guest ended while the node was down, if the restart policy applies to that."""
        if record.spec.desired is Desired.STOPPED or record.spec.active_job is not None:
            return None
        if record.placement is None or record.placement.node_id != self._node_id:
            return None
        shown = self._state.view.vm(record.vm_id, Level.OBSERVED) or record
        if shown.status.exit_status is not None and shall_run(shown):
            # Its service had ended for good, and only the report of the stop is missing.
            return End(Cause.SERVICE_EXITED, exit_status=shown.status.exit_status, generation=shown.spec.generation)
        if self._clock.now_ns() // NS_PER_MS > record.placement.expires_ms:
            # The guard killed the VM when its lease expired. It is claimed and booted again, here or elsewhere.
            return None
        # A VM that was booting just boots again. One that was running has lost its memory, which is reported.
        was_ready = self._observer.reported(record.vm_id, record.spec.generation) is ReportedStatus.READY
        lost = End(Cause.CRASHED, _LOST_REASON, generation=record.spec.generation)
        return lost if was_ready or record.spec.desired is Desired.PAUSED else None

    def watch_soon(self, vm: BootedVm) -> None:
        """Watch a new process in the background until it exits."""
        self._context.workers.spawn_supervised("guest monitoring", self._watch, vm)
        if not isinstance(vm, Container):
            self._on_started(vm)

    async def _watch(self, vm: BootedVm) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_service_exit, vm)
            nursery.start_soon(watch_problems, self._context, vm)
            nursery.start_soon(self._watch_guest, vm, nursery)
            nursery.start_soon(self._watch_folders, vm)
            record = self._state.view.vm(vm.vm_id)
            if isinstance(vm, Container) and record and (record.spec.has_attachments or is_on_host(vm)):
                nursery.start_soon(self._watch_attachments, vm, record)
            elif record and record.spec.is_app_vm and (record.spec.on_host or is_on_host(vm)):
                nursery.start_soon(follow_permission, self._context, vm, record)
            self._context.post(vm, Exited(await wait_end(vm)))
            nursery.cancel_scope.cancel()
        if record and record.spec.on_host and is_on_host(vm) and (guest := self._context.apps.guest_of(record)):
            await self._context.attachments().release(record, guest)

    async def _watch_folders(self, vm: BootedVm) -> None:
        """Forward the changes in a guest's host folders, report their faults, and end the guest once one is withdrawn."""
        record, folders = self._state.view.vm(vm.vm_id), self._folders
        if record is None or folders is None or not record.spec.shares:
            return
        specs = tuple(filter(is_folder, record.spec.shares))
        if not (specs or record.spec.is_app_vm):
            return
        async with trio.open_nursery() as nursery:
            # Each container has its own watches. On the host, the kernel reports the changes itself.
            if not (record.spec.is_app_vm or is_on_host(vm)):
                nursery.start_soon(forward_events, vm, partial(folders.resolve, record.owner, specs))
            nursery.start_soon(self._report_folder_faults, vm, record, folders, specs)
            while not (gone := [spec for spec in specs if folders.find(self._owner(record), spec) is None]):
                with trio.move_on_after(OWNER_POLL_S):
                    await folders.changed.wait()
                specs = tuple(dict.fromkeys((*specs, *self._added_folders(vm))))
            nursery.cancel_scope.cancel()
        while True:
            # Like an unhealthy guest, it may shut down in order. A save ignores the event.
            self._context.post(vm, Failed(End(Cause.UNHEALTHY, f"the host folder at {gone[0].path} is no longer offered")))
            await trio.sleep(POLL_S)

    def _added_folders(self, vm: BootedVm) -> tuple[ShareSpec, ...]:
        """Return the host folders that a running app VM may have got since its boot."""
        record = self._state.view.vm(vm.vm_id)
        if record is None or not record.spec.is_app_vm or is_outdated(vm, record.spec):
            return ()
        return tuple(filter(is_folder, record.spec.shares))

    async def _report_folder_faults(
        self, vm: BootedVm, record: VmRecord, folders: FolderOffers, specs: tuple[ShareSpec, ...]
    ) -> None:
        runtime = self._observer.runtime(vm.vm_id)

        def report(fault: str) -> None:
            if isinstance(runtime.guest, Booting | Running) and fault != runtime.notices.get(Notice.FOLDER, ""):
                runtime.notices[Notice.FOLDER] = fault
                self._context.workers.schedule(vm.vm_id)

        # The servers were laid out at the boot, so a new offer changes nothing.
        division = "" if isinstance(vm, Container) else await find_division(folders, record.owner, specs)
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            if record.spec.is_app_vm:
                if (current := self._added_folders(vm)) and current != specs:
                    specs, division = current, division or await find_division(folders, record.owner, current)
                report(division)
            elif isinstance(runtime.guest, Booting | Running):
                wanted = tuple(filter(is_folder, host_shares(record.spec)))
                report(await find_fault(folders, self._owner(record), wanted, vm.agent, on_silence=report) or division)

    async def _watch_attachments(self, container: Container, record: VmRecord) -> None:
        """Serve a container's NAS volumes and serial devices, and end it once it has lost one."""
        if (guest := self._context.apps.guest_of(record)) is None:
            return
        loss = await self._context.attachments().serve(record, guest, container)
        log.warning("vm.attachment_lost", vm_id=record.vm_id, reason=loss)
        while True:
            self._context.post(container, Failed(End(Cause.INTERRUPTED, loss)))
            await trio.sleep(POLL_S)

    def _owner(self, record: VmRecord) -> str:
        return (self._state.view.vm(record.vm_id) or record).owner

    async def _watch_service_exit(self, vm: BootedVm) -> None:
        with trio.move_on_after(self._jobs.time_left_s(vm)):
            await vm.agent.service_ended.wait()
        ended = vm.agent.service_exit or ServiceExit(TIMEOUT_EXIT_STATUS, TIMED_OUT)
        log.info("vm.service_exited", vm_id=vm.vm_id, run=vm.run, status=ended.status)
        # A guest that is being saved ignores the event, and the save may fail.
        while True:
            self._context.post(vm, Failed(End(Cause.SERVICE_EXITED, ended.reason, ended.status)))
            await trio.sleep(POLL_S)

    async def _watch_guest(self, vm: BootedVm, nursery: trio.Nursery) -> None:
        if isinstance(self._observer.runtime(vm.vm_id).guest, Booting):
            if failure := await self._wait_ready(vm):
                self._context.post(vm, Failed(End(Cause.BOOT_FAILED, failure)))
                return
            self._context.post(vm, ProblemChanged(vm.agent.problem or ""))
            self._context.post(vm, Signal.READY)
        if not isinstance(vm, Container):
            nursery.start_soon(self._context.kernels.identify, vm)
        if (record := self._state.view.vm(vm.vm_id)) is not None and record.spec.is_app_vm:
            nursery.start_soon(watch_containers, self._context, vm)
        nursery.start_soon(partial(watch_ipv4, vm, self._state, is_on_mesh=partial(self._is_on_mesh, vm.vm_id)))
        if lacks_service(vm):
            await watch_use(self._context, vm)
        elif record is not None:
            await watch_health(self._context, vm, record.spec, partial(self._context.secrets.find, record))

    def _is_on_mesh(self, vm_id: str) -> bool:
        """Whether the VM has a mesh interface, or other nodes assume so because this node is on the mesh."""
        lease, node = self._net.lease(vm_id), self._state.view.node(self._node_id)
        return (lease is not None and lease.mesh is not None) or (node is not None and node.has_vm_mesh)

    async def _wait_ready(self, vm: BootedVm) -> str:
        """Wait for the guest to become ready. Returns why it will not, or "".

        A VM that would be booted again keeps its guest for as long as that responds. The guest restarts its service sooner and
        more cheaply, and a slow start is not cut off.
        """
        runtime = self._observer.runtime(vm.vm_id)
        # A guest of another architecture than the node's may be emulated although the others are not.
        deadline_s = max(self._hypervisor.capabilities.ready_deadline_s, vm.capabilities.ready_deadline_s)
        deadline_s *= OWN_INIT_FACTOR if runtime.provisions.has_own_init else 1
        # Otherwise a boot that needs longer, as for a file system check, would never succeed.
        deadline_s *= min(1 + runtime.backoff.restart_count, RETRIED_FACTOR_MAX)
        gone_s = max(0, self._clock.now_ns() // NS_PER_MS - vm.started_ms) / 1000
        left_s, given_s = max(deadline_s - gone_s, min(deadline_s, ADOPTED_READY_DEADLINE_S_MIN)), 0.0
        turn_count = 1
        while True:
            if (failure := await self._wait_ready_for(vm, left_s)) is not None:
                return failure
            left_s = min(await self._starved_s(vm), deadline_s * (STARVED_FACTOR_MAX - 1)) - given_s
            given_s += left_s
            if left_s >= _STARVED_S_MIN:
                continue
            is_responding = bool(vm.agent.problem or self._is_retried(vm)) and await self._stop_waiting_for_ports(vm)
            if not is_responding and turn_count < min(self._sharer_count(vm), STARVED_FACTOR_MAX):
                turn_count += 1
            elif not (vm.stall_reason or (is_responding and vm.agent.problem and self._is_retried(vm))):
                break
            left_s = deadline_s
        if (failure := await self._wait_ready_for(vm, OVERDUE_DEADLINE_S if is_responding else 0)) is not None:
            return failure
        words = printable(await self._console_tail(vm.vm_id))
        return f"the guest was not ready within {deadline_s:.0f} s" + (f"; last console output: {words}" if words else "")

    async def _wait_ready_for(self, vm: BootedVm, left_s: float) -> str | None:
        """Like `_wait_ready`, but return None once the guest has run for this long."""
        while vm.boot_ms is None:
            if left_s <= 0:
                return None
            with trio.move_on_after(POLL_S):
                try:
                    await vm.wait_ready()
                except HostError as exc:
                    if parse_reason(exc.message) is not Reason.SERVICE_ENDED or not self._is_retried(vm):
                        return exc.message
                    if vm.agent.problem is None:
                        # An older guest reports nothing else.
                        self._context.post(vm, ProblemChanged(exc.message))
                    await trio.sleep_forever()
            left_s -= 0 if vm.stall_reason or vm.is_paused else POLL_S
        return ""

    def _sharer_count(self, vm: BootedVm) -> int:
        """Return how many services share a guest's vCPUs. The host does not see them wait for each other."""
        guest = self._context.apps.guests.get(vm.app.vm_id) if isinstance(vm, Container) else None
        return 1 if guest is None else len(guest.containers)

    def _is_retried(self, vm: BootedVm) -> bool:
        record = self._state.view.vm(vm.vm_id)
        # A pause waits for the end of the boot.
        return record is not None and record.spec.desired is not Desired.PAUSED and self._observer.is_retried(record)

    async def _stop_waiting_for_ports(self, vm: BootedVm) -> bool:
        """Let the guest become ready without the exposed ports that its busy service has not opened. False: no response."""
        try:
            await vm.agent.run(OVERDUE_PROGRAM, timeout_s=OVERDUE_DEADLINE_S)
        except (FormationError, trio.TooSlowError):
            return False
        return True

    async def _starved_s(self, vm: BootedVm) -> float:
        """Return the average time that each vCPU has waited for a host CPU."""
        record = self._state.view.vm(vm.vm_id)
        try:
            return (await vm.use()).waited_s / (record.spec.vcpus if record is not None else 1)
        except FormationError:
            return 0.0

    async def _console_tail(self, vm_id: str) -> bytes:
        record = self._state.view.vm(vm_id)
        if record is None or digests_of(record.spec):
            # The reason is public, and a service can print its secrets.
            return b""
        if record.spec.runs_in:
            return await self._context.apps.logs.read(vm_id, tail_lines=CONSOLE_TAIL_LINES)
        try:
            return await self._hypervisor.read_log(vm_id, tail_lines=CONSOLE_TAIL_LINES)
        except FormationError:
            return b""
