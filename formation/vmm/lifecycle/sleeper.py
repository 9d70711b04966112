"""Puts idle VMs to sleep, and wakes them for their traffic.

The background tasks only post `IDLE` and `TRAFFIC_ARRIVED`. The worker runs the steps, so they never overlap with another
change. Nothing here waits for the cluster: the status flag is reported afterwards, and again whenever it differs.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial

import structlog
import trio

from formation.core.errors import ConflictError, FormationError, UnavailableError
from formation.core.event import VmSlept
from formation.core.model.workload.sleep import SLOW_HINT, is_sleeping
from formation.core.own_names import own_name
from formation.core.spec import VmPhase, VmRecord, why_cannot_sleep
from formation.net.held_traffic import relay
from formation.p2p.router.handlers import CallerGoneError, run_while
from formation.pack.guest import SYNC_PROGRAM
from formation.state.change_feed import Level
from formation.vmm.containers.handle import Container
from formation.vmm.devices.boot_request import boot_request
from formation.vmm.guest.activity import ActivityMeter
from formation.vmm.hypervisor.interface import BootedVm, lacks_service
from formation.vmm.hypervisor.sleeping import InUseError, SleepingVm, UnusableMemoryError
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.provisioner import Provisioner
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.lifecycle.supervisor import ProcessSupervisor
from formation.vmm.machine.states import Asleep, Guest, Running, Saving
from formation.vmm.machine.status import Notice
from formation.vmm.machine.steps import Step
from formation.vmm.machine.transition import Saved, Signal, Started
from formation.vmm.plan import Goal, ReportedStatus, next_step
from formation.vmm.runtime_state import RuntimeState

log = structlog.get_logger(__name__)

_RELAY_TASK = "relay of held connections"

# A guest is read this often per idle time, so it sleeps at most a quarter later. A reading costs it one process.
READING_COUNT = 4
READING_INTERVAL_S_MIN = 1.0
READING_INTERVAL_S_MAX = 30.0
# Guests are read in turn. Otherwise the readings of many guests can take the CPU that their saves need, and none ever sleeps.
READING_CONCURRENCY_MAX = 1
# Each save writes a whole guest's memory, and more at once would only keep all of them paused for longer.
SAVE_CONCURRENCY_MAX = 2
# After a save has failed, as on a full disk.
SAVE_RETRY_S = 300.0
SYNC_TIMEOUT_S = 30.0
# After this many failed starts of its process, a guest boots from its disks.
WAKE_ATTEMPT_COUNT_MAX = 3
# The node's listeners stay open for handshakes that are under way. The guest is not checked meanwhile, so that it can serve.
HAND_OVER_S = 0.5
# How long held connections wait for a VM that has to boot.
BOOT_WAIT_S_MAX = 120.0
# Bounds the work that traffic causes while a VM cannot wake.
REJECT_PAUSE_S = 0.25
# The time that a deleted VM gets to wake and shut down, besides its own stop timeout. It has no lease.
LAST_RUN_S = 120.0
# A node serves a peer's request for at most 120 s. The client asks again if a slow machine needs longer.
REQUEST_S_MAX = 90.0
# The holder's own limit with a margin, so that its error arrives first. A node serves a peer's request for at most 120 s.
WAIT_S_MAX = REQUEST_S_MAX + 10.0
POLL_S = 0.02

# With these goals the guest is only woken to shut down, and the owner must be able to stop it on a full node.
_ENDING_GOALS = (Goal.STOPPED, Goal.GONE, Goal.BARRED)


class Sleeper:
    """Runs the steps SLEEP and WAKE, and the tasks that ask for them.

    `reserved_percent` is the share of a sleeping VM's memory and vCPUs that stays reserved.
    """

    def __init__(
        self, context: LifecycleContext, provisioner: Provisioner, supervisor: ProcessSupervisor, *, reserved_percent: int
    ) -> None:
        self._context, self._state, self._net = context, context.state, context.net
        self._hypervisor, self._leases, self._observer = context.hypervisor, context.leases, context.observer
        self._workers, self._reservations, self._provisioner = context.workers, context.reservations, provisioner
        self._supervisor, self._reserved_percent = supervisor, reserved_percent
        self._reading = trio.CapacityLimiter(READING_CONCURRENCY_MAX)
        self._saving = trio.CapacityLimiter(SAVE_CONCURRENCY_MAX)

    def follow(self, vm_id: str) -> None:
        """Start the task that a VM's process or saved guest needs, and report its flag. Call it after any change."""
        runtime, record = self._observer.runtimes.get(vm_id), self._state.view.vm(vm_id)
        if runtime is None:
            return
        vm, sleep = runtime.vm, runtime.sleep
        if vm is not None and vm is not sleep.followed:
            if isinstance(vm, SleepingVm):
                sleep.followed, sleep.reserved_percent = vm, self._reserved_percent
                self._workers.spawn_supervised("waking on traffic", self._await_traffic, vm)
            elif record is not None and record.spec.sleep_after_s and vm.boot_ms is not None and not lacks_service(vm):
                sleep.followed = vm
                self._workers.spawn("idle detection", self._await_idle, vm)
        if record is not None and not record.spec.runs_in and (vm is not None or record.status.is_asleep):
            self._report(record)

    def is_asleep(self, vm_id: str) -> bool:
        """Whether a VM's guest does not run because it sleeps, or is being saved."""
        runtime = self._observer.runtimes.get(vm_id)
        if runtime is not None and isinstance(container := runtime.live_vm, Container):
            return self.is_asleep(container.app.vm_id)
        if (guest := self._context.apps.guests.get(vm_id)) is not None and guest.is_reconnecting:
            return True
        return runtime is not None and (runtime.is_asleep or isinstance(runtime.guest, Saving))

    @contextmanager
    def keep_awake(self, vm_id: str) -> Iterator[None]:
        """Count the block as traffic of a VM."""
        sleep = self._observer.runtime(vm_id).sleep
        sleep.session_count += 1
        try:
            yield
        finally:
            sleep.session_count -= 1
            sleep.session_ended_s = trio.current_time()
            if sleep.meter is not None:
                sleep.meter.touch()

    async def request_sleep(self, record: VmRecord) -> None:
        """Put a local VM to sleep now. Raises `FormationError`."""
        runtime, name = self._observer.runtime(record.vm_id), record.spec.name
        if why := why_cannot_sleep(record.spec):
            raise ConflictError(f"{own_name(name)} cannot sleep: {why}", hint="formation vm stop")
        if isinstance(runtime.guest, Asleep) and not runtime.guest.must_wake:
            return
        if record.spec.trial is None and not record.spec.is_in_maintenance and self._is_settled(record.vm_id):
            runtime.post(Signal.IDLE)
        if not _is_falling_asleep(runtime.guest):
            raise ConflictError(
                f"{own_name(name)} can sleep only while it is running and ready", hint=f"formation vm wait {name}"
            )
        runtime.sleep.is_requested = True
        try:
            await self._await_request(record, "sleep", lambda: not (_is_falling_asleep(runtime.guest) or _is_saving(runtime)))
        finally:
            runtime.sleep.is_requested = False
            if isinstance(runtime.guest, Running):
                runtime.post(Signal.ABANDONED)
        if not runtime.is_asleep:
            raise ConflictError(f"{own_name(name)} did not sleep: its state changed", hint=f"formation vm show {name}")

    async def request_wake(self, record: VmRecord) -> None:
        """Wake a local VM, and wait until its guest is ready. Raises `FormationError`."""
        runtime = self._observer.runtime(record.vm_id)
        if not self.is_asleep(record.vm_id):
            return
        runtime.post(Signal.TRAFFIC_ARRIVED)
        if isinstance(runtime.guest, Saving) and runtime.doing is not None:
            if runtime.sleep.meter is not None:
                runtime.sleep.meter.touch()
            runtime.doing.scope.cancel()
        await self._await_request(record, "wake", lambda: not self.is_asleep(record.vm_id) and self._has_started(record.vm_id))

    async def sleep(self, record: VmRecord) -> None:
        """Save a VM and end its process. A VM that cannot be saved keeps running."""
        runtime = self._observer.runtime(record.vm_id)
        vm, sleep = runtime.vm, runtime.sleep
        assert vm is not None
        try:
            image = await self._provisioner.resolve_image(record)
            async with self._saving:
                # Only the owner's request interrupts a copy, which then reads the sleeping VM's disks.
                if vm.is_captured and not sleep.is_requested:
                    return
                request = boot_request(record, image=image, nic=self._net.lease(record.vm_id), runs_until_s=0.0)
                runtime.post(Signal.SAVE_BEGAN)
                if not isinstance(saving := runtime.guest, Saving):
                    return
                began_s = trio.current_time()
                sleeping = await self._hypervisor.sleep_vm(request, prepare=partial(self._prepare, record, vm))
            runtime.post(Saved(sleeping, saving.service))
            with trio.CancelScope(shield=True):
                await vm.stop(ask_guest=False)
            log.info("vm.asleep", vm_id=record.vm_id, took_ms=round((trio.current_time() - began_s) * 1000))
            runtime.notices[Notice.SLEEP] = ""
        except FormationError as exc:
            sleep.error = exc
            if not isinstance(exc, InUseError):
                log.warning("vm.not_asleep", vm_id=record.vm_id, error=exc.message)
                sleep.retry_at_s = trio.current_time() + SAVE_RETRY_S
                if not sleep.is_requested:
                    runtime.notices[Notice.SLEEP] = f"it cannot sleep: {exc.message}"
        finally:
            sleep.is_requested = False
            if not runtime.is_asleep:
                runtime.post(Signal.ABANDONED)
            self.follow(record.vm_id)

    async def wake(self, vm_id: str) -> None:
        """Resume a sleeping VM, or give up its memory so that it boots. Raises `FormationError` if it still sleeps."""
        runtime, goal = self._observer.runtime(vm_id), self._observer.goal(vm_id)
        asleep, sleeping, sleep, began_s = runtime.guest, runtime.vm, runtime.sleep, trio.current_time()
        assert isinstance(asleep, Asleep)
        assert isinstance(sleeping, SleepingVm)
        if goal is Goal.GONE and not self._observer.retention.is_deleted_here(vm_id):
            await self._give_up_memory(sleeping, "the VM has run on another node since")
            return
        sleep.memory_mib = sleeping.saved.memory_mib
        if shortfall := self._reservations.wake_shortfall(vm_id):
            await self._refuse(sleeping, goal, shortfall)
            return
        runtime.post(Signal.WAKE_BEGAN)
        try:
            last_run_s = began_s + LAST_RUN_S + (sleeping.saved.stop_timeout_s or 0)
            runs_until_s = last_run_s if goal is Goal.GONE else self._leases.runs_until_s(vm_id)
            vm = await sleeping.wake(self._net.lease(vm_id), runs_until_s=runs_until_s)
            runtime.post(Started(vm, asleep.service))
        except FormationError as exc:
            sleep.failed_wake_count += 1
            if not isinstance(exc, UnusableMemoryError) and sleep.failed_wake_count < WAKE_ATTEMPT_COUNT_MAX:
                raise
            await self._give_up_memory(sleeping, exc.message)
            return
        finally:
            runtime.post(Signal.ABANDONED)
        sleep.failed_wake_count = 0
        log.info("vm.awake", vm_id=vm_id, took_ms=round((trio.current_time() - began_s) * 1000))
        await self._hand_over(sleeping, vm)

    async def _hand_over(self, sleeping: SleepingVm, vm: BootedVm) -> None:
        vm_id, lost, runtime = vm.vm_id, sleeping.lost_ports, self._observer.runtime(vm.vm_id)
        self._net.postpone_recheck(vm_id)
        runtime.notices[Notice.SLEEP] = (
            f"another process has its port {lost[0]}; restart the VM once it is free" if lost else ""
        )
        try:
            for _ in range(round(HAND_OVER_S / POLL_S)):
                for connection in sleeping.traffic.accept():
                    self._workers.spawn(_RELAY_TASK, relay, connection, self._net.forwarder)
                await trio.sleep(POLL_S)
        finally:
            for connection in sleeping.traffic.accept():
                self._workers.spawn(_RELAY_TASK, relay, connection, self._net.forwarder)
            await sleeping.end()
            self._supervisor.watch_soon(vm)
        await sleeping.discard()

    async def _refuse(self, sleeping: SleepingVm, goal: Goal | None, shortfall: str) -> None:
        """Handle a wake for which the node lacks memory."""
        runtime = self._observer.runtime(sleeping.vm_id)
        if goal in _ENDING_GOALS:
            if any(self._is_shutting_down(other_id) for other_id in tuple(self._observer.runtimes)):
                raise ConflictError(f"it waits for the memory of VMs that are shutting down: {shortfall}")
            await self._give_up_memory(sleeping, shortfall)
            return
        error = ConflictError(f"its node has no room for it: {shortfall}", hint="stop another VM there, or let one sleep")
        log.warning("vm.not_awake", vm_id=sleeping.vm_id, error=error.message)
        sleeping.traffic.reject()
        runtime.post(Signal.ABANDONED)
        runtime.sleep.error = error
        if not self._is_settled(sleeping.vm_id):
            # A change needs the guest, so the reconciler tries again.
            raise error
        runtime.notices[Notice.SLEEP] = f"it cannot wake: {error.message}"

    async def _give_up_memory(self, sleeping: SleepingVm, why: str) -> None:
        """Leave a VM without a guest, so that it boots if it should run. Its clients wait for that."""
        vm_id, runtime = sleeping.vm_id, self._observer.runtime(sleeping.vm_id)
        log.warning("vm.memory_not_restored", vm_id=vm_id, error=why)
        await sleeping.discard()
        self._workers.spawn(_RELAY_TASK, self._relay_after_boot, vm_id, sleeping.traffic.accept())
        runtime.post(Signal.CLEARED)
        runtime.sleep.failed_wake_count = 0
        runtime.notices = {Notice.MEMORY: f"booted from its disks, because its saved memory is unusable: {why}"}
        if (record := self._state.view.vm(vm_id)) is not None:
            runtime.note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)
        await sleeping.end()

    async def _relay_after_boot(self, vm_id: str, connections: list[socket.socket]) -> None:
        with ExitStack() as stack, trio.move_on_after(BOOT_WAIT_S_MAX):
            for connection in connections:
                stack.enter_context(connection)
            vm_ids = (vm_id, *(each.vm_id for each in self._context.apps.records(vm_id) if each.spec.host_ports))
            while not all(map(self._has_started, vm_ids)):  # noqa: ASYNC110 - several tasks contribute to this state
                await trio.sleep(POLL_S)
            stack.pop_all()
            for connection in connections:
                self._workers.spawn(_RELAY_TASK, relay, connection, self._net.forwarder)

    async def _prepare(self, record: VmRecord, vm: BootedVm) -> None:
        """Have the guest flush its disks, which is all that is left if its memory is lost, and check that it is still idle."""
        sleep = self._observer.runtime(vm.vm_id).sleep
        try:
            await vm.agent.run(SYNC_PROGRAM, timeout_s=SYNC_TIMEOUT_S)
        except trio.TooSlowError:
            raise InUseError("it is writing to its disks", hint="try again when it is idle") from None
        if sleep.session_count:
            raise InUseError("a command or console is attached to it", hint="end that first")
        if why := self._context.apps.why_busy(vm.vm_id):
            raise InUseError(why, hint="try again when all of its services are ready")
        if not sleep.is_requested and (sleep.meter is None or await sleep.meter.left_s(record.spec.sleep_after_s) > 0):
            raise InUseError("it is receiving traffic")

    async def _await_idle(self, vm: BootedVm) -> None:
        """Request a sleep whenever a guest has been idle, until its process ends or its setting is turned off."""
        runtime = self._observer.runtime(vm.vm_id)
        meter = runtime.sleep.meter = ActivityMeter(vm.agent, is_app_vm=vm.vm_id in self._context.apps.guests)
        left_s = float("inf")
        try:
            while (record := self._state.view.vm(vm.vm_id)) is not None and (after_s := record.spec.sleep_after_s):
                interval_s = min(left_s if left_s > 0 else after_s, after_s / READING_COUNT, READING_INTERVAL_S_MAX)
                with trio.move_on_after(max(interval_s, READING_INTERVAL_S_MIN)):
                    await vm.wait_exit()
                async with self._reading:
                    if vm.has_ended:
                        return
                    if isinstance(runtime.guest, Saving):
                        continue
                    is_busy = vm.is_paused or vm.stall_reason or runtime.sleep.session_count or record.spec.trial
                    if is_busy or why_cannot_sleep(record.spec) or self._context.apps.why_busy(vm.vm_id):
                        meter.touch()
                    elif (left_s := await meter.left_s(after_s)) <= 0 and trio.current_time() >= runtime.sleep.retry_at_s:
                        self._context.post(vm, Signal.IDLE)
        finally:
            if runtime.sleep.meter is meter:
                runtime.sleep.meter = None
            if runtime.sleep.followed is vm:
                runtime.sleep.followed = None

    async def _await_traffic(self, sleeping: SleepingVm) -> None:
        """Hold a sleeping VM's ports, and request a wake whenever traffic is queued."""
        vm_id, runtime = sleeping.vm_id, self._observer.runtime(sleeping.vm_id)

        async def watch() -> None:
            # Its previous process must have released the ports.
            while _is_saving(runtime):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            try:
                if (nic := self._net.lease(vm_id)) is not None:
                    await sleeping.traffic.hold(nic)
                # The guest must take part if the node's address has changed.
                must_wake = self._net.must_move_ports(vm_id)
            except FormationError as exc:
                log.warning("vm.traffic_not_held", vm_id=vm_id, error=exc.message)
                must_wake = True
            while True:
                if must_wake:
                    self._context.post(sleeping, Signal.TRAFFIC_ARRIVED)
                    await trio.sleep(REJECT_PAUSE_S)
                # During a wake, the sockets belong to the worker.
                while runtime.vm is not sleeping or not isinstance(runtime.guest, Asleep) or runtime.guest.must_wake:  # noqa: ASYNC110
                    await trio.sleep(REJECT_PAUSE_S)
                await sleeping.traffic.wait()
                must_wake = True

        try:
            with suppress(CallerGoneError):
                await run_while(watch, sleeping.wait_exit)
        finally:
            await sleeping.traffic.aclose()

    async def _await_request(self, record: VmRecord, verb: str, is_done: Callable[[], bool]) -> None:
        sleep, name = self._observer.runtime(record.vm_id).sleep, record.spec.name
        self._observer.runtime(record.vm_id).sleep.error = None
        self._workers.schedule(record.vm_id)
        with trio.move_on_after(REQUEST_S_MAX):
            while not (sleep.error or is_done()):  # noqa: ASYNC110 - several tasks contribute to this state
                await trio.sleep(POLL_S)
            if sleep.error is not None:
                raise ConflictError(f"{own_name(name)} cannot {verb}: {sleep.error.message}", hint=sleep.error.hint)
            return
        raise UnavailableError(f"{own_name(name)} did not {verb} within {REQUEST_S_MAX:.0f} s", hint=SLOW_HINT)

    def _is_settled(self, vm_id: str) -> bool:
        """Whether a VM should run, is ready, and needs no step other than a report."""
        seen = replace(self._observer.observe(vm_id), is_asleep=False, must_sleep=False)
        is_done = next_step(Goal.RUNNING, seen) in (None, Step.REPORT_READY)
        return self._observer.goal(vm_id) is Goal.RUNNING and seen.has_process and is_done

    def _is_shutting_down(self, vm_id: str) -> bool:
        runtime = self._observer.runtime(vm_id)
        return runtime.vm is not None and not runtime.is_dormant and self._observer.goal(vm_id) in _ENDING_GOALS

    def _has_started(self, vm_id: str) -> bool:
        """Whether a VM that was woken is ready, or will not become so."""
        record = self._state.view.vm(vm_id)
        if record is None or self._observer.goal(vm_id) is not Goal.RUNNING:
            return True
        seen = self._observer.observe(vm_id)
        return seen.is_ready or seen.said in (ReportedStatus.FAILED, ReportedStatus.STOPPED)

    def _report(self, record: VmRecord) -> None:
        shown = self._state.view.vm(record.vm_id, Level.OBSERVED)
        if shown is None or shown.status.phase is not VmPhase.RUNNING:
            return
        runtime = self._observer.runtime(shown.vm_id)
        wanted = (runtime.is_asleep, runtime.sleep.reserved_percent if runtime.is_asleep else 100)
        # The state shows an event only once it is stored.
        is_pending = runtime.sleep.reported == (wanted, shown.status)
        if wanted != (is_sleeping(shown), shown.status.reserved_percent) and not is_pending:
            # A cluster with members of version 0.1.0 rejects the event, and shows the VM as running.
            with suppress(FormationError):
                event = VmSlept(**status_fields(shown), is_asleep=wanted[0], reserved_percent=wanted[1])
                self._state.append_event_nowait(event, shown.vm_id)
                runtime.sleep.reported = (wanted, shown.status)
        elif not is_pending:
            runtime.sleep.reported = None


def _is_falling_asleep(guest: Guest) -> bool:
    return isinstance(guest, Saving) or (isinstance(guest, Running) and guest.must_sleep)


def _is_saving(runtime: RuntimeState) -> bool:
    """Whether the step SLEEP is under way. It ends the guest's last process after the guest is `Asleep`."""
    return runtime.doing is not None and runtime.doing.step is Step.SLEEP
