"""Waits for VMs. Each wait is a generator that yields what it waits for, and is resumed after the next poll."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Generator, Iterable, Iterator, Sequence

from formation.api.apps import GET_ROUTING
from formation.api.restores import DataProgress
from formation.apps.engine.kept_edits import unapplied_edits
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.start_watch import FAILING_S_MAX, StartWatch
from formation.apps.engine.start_watch import STEADY_S as STEADY_S
from formation.apps.planning.changes import definition_changes
from formation.apps.planning.contents import dependency_names
from formation.apps.planning.data_progress import STALL_S_MAX, progress_text, reported_progress
from formation.apps.planning.observed import Observed, ObservedVm, service_of, target_of
from formation.client.vms.ports import port_warnings
from formation.client.vms.updates import reverted_log
from formation.client.vms.waiting import last_lines, read_log_tail
from formation.compose.graph import reachable
from formation.core.errors import FormationError
from formation.core.model.copies import RESTORING
from formation.core.model.process import stop_timeout_s
from formation.core.model.workload.reasons import DISK_FULL_REASON, STALLED, reports_fetching, reports_refused_mount
from formation.core.own_names import own_name, with_noun
from formation.core.spec import Desired, VmPhase, VmSpec
from formation.core.spec.progress import START_TIMEOUT_S, ProgressMeter, stable_s_of, start_timeout_s, works_for
from formation.core.units import MIB, format_duration, format_size

# A migration of a large database takes longer than any start.
JOB_TIMEOUT_S = 3600.0
# Without a health check, only time shows that a service does not end at once.
SETTLE_S = 1.5
# A node notices a new route within this time, and then checks its port unless a health check decides.
ROUTE_CHECK_S = 2.0
# A service may publish a port that it opens late or never, which is no reason to fail.
PORT_WAIT_S = 60.0
ROUTED_WAIT_S = 30.0
# A trial's clock starts only when the VM boots.
VERDICT_WAIT_S = 60.0
# An app has nothing to go back to while the source of its data is away. A clone gives up sooner.
SOURCE_WAIT_S_MAX = 30 * 86_400.0
_LOG_TIMEOUT_S = 20.0
_WITH_GUEST = (VmPhase.BOOTING, VmPhase.RUNNING, VmPhase.PAUSED)
_ON_THE_WAY = (VmPhase.FETCHING, VmPhase.ATTACHING, VmPhase.BOOTING)
_POWER_DOWN = re.compile(r"\[ *[0-9.]+\] reboot: Power down")

Wait = Iterator[str]


class ServiceError(FormationError):
    """A service did not become healthy, or a job failed."""


class LateError(ServiceError):
    """A service or job has run out of time, but its node keeps trying."""


class _Limit:
    """The part of one wait that counts against its time limit."""

    def __init__(self) -> None:
        self.started_s = self._polled_s = self.progress_at_s = time.monotonic()
        self._meter = ProgressMeter()
        self._counted_s = 0.0
        self._stopping_s = -math.inf

    def note_stop(self, vm: ObservedVm) -> None:
        """A start's time begins once the previous run has ended, or has used up its grace period."""
        if vm.phase is VmPhase.STOPPING and time.monotonic() - self.started_s <= stop_timeout_s(vm.spec.process):
            self._stopping_s = time.monotonic()

    def advance(self, working: Iterable[ObservedVm], *, restarted_s: float) -> float:
        """Return the time since `restarted_s` in which none of these VMs has made progress."""
        now_s = time.monotonic()
        elapsed_s, self._polled_s = now_s - self._polled_s, now_s
        if self._meter.advance({vm.record.vm_id: vm.load for vm in working}, elapsed_s):
            self.progress_at_s = now_s
        else:
            self._counted_s += elapsed_s
        self._counted_s = min(self._counted_s, now_s - max(restarted_s, self._stopping_s))
        return self._counted_s


class Waiter:
    """The waits of one deployment, and the VMs as of the last poll."""

    def __init__(self, session: AppSession, report: Reporter, timeout_s: float | None) -> None:
        self._session, self._report, self._timeout_s = session, report, timeout_s
        self.vms: dict[str, ObservedVm] = {}
        self.redefined: set[str] = set()
        """The VMs whose revert would be that of this deployment's definition."""
        self._absent_nodes: set[str] = set()
        self.stable_s = 0.0
        """How long a service must stay up, even if it is healthy."""
        self.has_edits = False
        """Whether files were changed. That is an update, but no node knows of a new definition to put on trial."""
        self.failed: set[str] = set()
        """The services that the deployment has given up."""
        self.watched: set[str] = set()
        """The services whose first crash is a failure."""
        self._polled_s = self._polled_before_s = time.monotonic()
        self._awaited: set[str] = set()
        self._logged: set[str] = set()
        self._starting_s: dict[str, float] = {}
        """When each VM was last seen on its way up. One that keeps ending may only be waiting for it."""
        self._fetched_s = -math.inf
        """When more of an image or a volume was last seen to have arrived. Other VMs may depend on the one that fetches it."""
        self._data: DataProgress | None = None
        """The progress of the incomplete disks on which the app's guests run."""
        self._data_moved_s = self._lacked_data_s = -math.inf
        """When that last changed, and when a guest may last have been waiting for a block that can still come."""

    def poll(self) -> None:
        """Read the VMs again."""
        self._polled_before_s, self._polled_s = self._polled_s, time.monotonic()
        before, self.vms = self._transfers(), self._session.vms()
        if self._transfers() - before:
            self._fetched_s = time.monotonic()
        self._note_data()
        for name, vm in self.vms.items():
            if self._is_getting_ready(vm):
                self._starting_s[name] = time.monotonic()

    def _is_getting_ready(self, vm: ObservedVm) -> bool:
        """A database without a health check counts as started before it has read its files, so its work is the evidence."""
        if vm.is_failing or vm.is_waiting or vm.spec.desired is not Desired.RUNNING:
            return False
        if vm.spec.name not in self._awaited:
            # A database may be in another app, but never a clone's.
            return vm.phase in _ON_THE_WAY and not (vm.spec.job or vm.spec.clone_of or self._is_clone())
        return vm.load.is_busy and vm.spec.health is None and not vm.spec.is_app_vm

    def _is_clone(self) -> bool:
        return any(vm.spec.clone_of for vm in self._members())

    def _members(self) -> list[ObservedVm]:
        return Observed(name=self._session.name, vms=self.vms).members()

    def _needs_of(self, spec: VmSpec) -> set[str]:
        """Return a VM's `target_of`, and those of its direct and indirect dependencies."""
        return reachable([target_of(spec)], {target_of(vm.spec): dependency_names(vm.spec) for vm in self.vms.values()})

    def _excused_at_s(self, spec: VmSpec) -> float:
        """Return when something that a VM may need was last on its way. Its own dependents may be waiting for it."""
        others = (vm.spec for name, vm in self.vms.items() if name in self._starting_s)
        times_s = (self._starting_s[each.name] for each in others if target_of(spec) not in self._needs_of(each))
        return max(self._lacked_data_s, self._fetched_s, *times_s)

    def _note_data(self) -> None:
        now_s, members = time.monotonic(), self._members()
        before, self._data = self._data, reported_progress(vm for vm in members if vm.phase in _WITH_GUEST)
        if self._data is None:
            return
        if before is None or before["done_bytes"] != self._data["done_bytes"]:
            self._data_moved_s = now_s
        patience_s = STALL_S_MAX if self._is_clone() else SOURCE_WAIT_S_MAX
        if not self._data["is_damaged"] and now_s - self._data_moved_s <= patience_s:
            self._lacked_data_s = now_s

    def _transfers(self) -> set[object]:
        """Return the progress of the images and the data that VMs are waiting for."""
        statuses = [vm.record.status for vm in self.vms.values()]
        images = (each.reason for each in statuses if reports_fetching(each.reason))
        return {*images, *(each.copy for each in statuses if each.copy.activity == RESTORING)}

    def _waited_s(self, limit: _Limit, specs: Sequence[VmSpec]) -> float:
        """Return how much of a wait for some VMs counts. A timeout that the user gave includes fetches and progress."""
        if self._timeout_s is not None:
            return limit.advance((), restarted_s=self._lacked_data_s)
        working = (vm for vm in self.vms.values() if any(works_for(vm.spec, spec) for spec in specs))
        return limit.advance(working, restarted_s=max(self._lacked_data_s, self._fetched_s))

    def timeout_s(self, spec: VmSpec) -> float:
        """Return how long a VM may take to become healthy, or a job to finish. By default, progress does not count."""
        if self._timeout_s is not None:
            return self._timeout_s
        if spec.job is not None:
            return START_TIMEOUT_S + (spec.job.timeout_s or JOB_TIMEOUT_S)
        return start_timeout_s(spec)

    def ready(
        self,
        spec: VmSpec,
        *,
        must_serve: bool = False,
        is_needed: bool = False,
        healthy_for: str = "",
        is_patient: bool = False,
    ) -> Wait:
        """Wait until a VM runs with this definition, or a job has succeeded. The first options are those of `AwaitVm`.

        Args:
          is_patient: no working version is kept waiting, so a service gets its whole time unless it always ends at once.

        Raises:
          ServiceError: it failed, was reverted, or took too long.
        """
        service, started_s = service_of(spec), time.monotonic()
        if spec.job is not None and spec.job.schedule:
            self._report("done", service, f"is scheduled: {spec.job.schedule}", since_s=started_s)
            return
        has_port = bool(spec.host_ports or (is_needed and spec.expose))
        if must_serve:
            port_wait_s = math.inf
        elif has_port:
            port_wait_s = min(PORT_WAIT_S, self.timeout_s(spec) / 2)
        else:
            port_wait_s = 0.0
        vm = yield from self._settled(spec, port_wait_s, healthy_for, is_patient=is_patient and not spec.stands_in_for)
        if vm.has_completed and healthy_for:
            raise self.failure(vm, f"ended with status 0, but {healthy_for} needs it to be healthy")
        if vm.has_completed:
            when = "".join(f" {run.reason}" for run in vm.record.status.job.runs[-1:] if not run.node_id)
            self._report("done", service, f"{own_name(spec.name)} ended with status 0{when}", since_s=started_s)
        elif not vm.is_standby:
            if vm.is_serving and (must_serve or spec.publish):
                yield from self.routed(vm)
            for line in port_warnings(self._session.api, vm.record, self._session.permit, is_serving=vm.is_serving):
                self._report("warning", service, line)
            if spec.guest and any(mount.volume for mount in spec.guest.copied):
                for line in unapplied_edits(self._session.api, self._session.signer, vm.record.vm_id):
                    self._report("warning", service, line)
            if spec.is_app_vm and (rest := self._session.text_about(spec, vm.record.status.rest)):
                self._report("warning", service, f"{rest}; to restart all services: formation vm restart {spec.name}")
            title = with_noun("stand-in", spec.name) if spec.stands_in_for else own_name(spec.name)
            self._report("done", service, f"{title} runs on {vm.node}", since_s=started_s)

    def _settled(
        self, spec: VmSpec, port_wait_s: float, healthy_for: str, *, is_patient: bool
    ) -> Generator[str, None, ObservedVm]:
        """Wait until a VM has completed, is on standby, or has been up for a moment and serves or has had time to."""
        limit, accepted_s = _Limit(), time.monotonic()
        limit_s, watch = self.timeout_s(spec), StartWatch(spec, now_s=accepted_s)
        settle_s = self._settle_s(spec)
        while True:
            now_s, vm = time.monotonic(), self._checked(spec)
            self._follow(vm, watch)
            limit.note_stop(vm)
            is_ready = watch.is_up and watch.up_s >= settle_s and (vm.is_serving or watch.up_s >= port_wait_s)
            if vm.phase is VmPhase.STANDBY or ((is_ready or vm.has_completed) and not vm.is_on_trial):
                return vm
            self._check_stays_up(vm, watch, is_patient=is_patient)
            if not (watch.is_up or vm.is_on_trial or vm.load.is_busy or spec.job):
                self._check_dependencies(spec)
            # At first, the status may still be about the previous settings.
            accepted_s = accepted_s if reports_refused_mount(vm.reason) else now_s
            if now_s - accepted_s > FAILING_S_MAX:
                raise self.failure(vm, f"is {vm.reason}")
            # The node ends a trial by itself, and its verdict says more than a timeout.
            verdict_wait_s = VERDICT_WAIT_S if vm.is_on_trial else 0.0
            # The work of a service that keeps starting again is no progress.
            if self._waited_s(limit, [] if watch.is_broken else [spec]) > limit_s + verdict_wait_s:
                what = "has not finished" if spec.job else "is not ready"
                raise self.failure(vm, f"{what} after {format_duration(limit_s)}: {_state_of(vm)}", is_late=True)
            if healthy_for and self._stays_unhealthy(vm, limit):
                raise self.failure(vm, f"is unhealthy, but {healthy_for} needs it to be healthy: {vm.reason}", is_late=True)
            data = f"; its data: {progress_text(self._data)}" if self._data else ""
            yield f"{own_name(spec.name)} ({_state_of(vm)}{data})"

    def _stays_unhealthy(self, vm: ObservedVm, limit: _Limit) -> bool:
        """Whether its own check has given it up, and nothing happens that could help. In a clone, it may wait for a network."""
        if self._timeout_s is not None or vm.spec.clone_of or vm.is_on_trial or not vm.is_unhealthy:
            return False
        return time.monotonic() - max(limit.progress_at_s, self._excused_at_s(vm.spec)) > FAILING_S_MAX

    def _settle_s(self, spec: VmSpec) -> float:
        """Return how long a VM must have been up."""
        if spec.health is not None or spec.is_app_vm:
            return self.stable_s
        return max(self.stable_s, stable_s_of(spec, has_passed_check=False) if self.has_edits else SETTLE_S)

    def _follow(self, vm: ObservedVm, watch: StartWatch) -> None:
        """Record a poll, and show the cause and the log of the first failure. A revert shows them anyway."""
        name, now_s = vm.spec.name, time.monotonic()
        self._check_no_crash(vm)
        watch.note(vm, now_s=now_s)
        self._awaited.add(name)
        if not (watch.is_broken or vm.is_serving or vm.is_waiting or vm.is_standby):
            self._starting_s[name] = now_s
        if watch.is_failing and (vm.has_crashed or vm.awaits_new_boot) and not (vm.is_on_trial or name in self._logged):
            self._logged.add(name)
            lines = self._log_tail(vm)
            self._report("note", service_of(vm.spec), f"{vm.reason}; its log ends with:" if lines else vm.reason)
            for line in lines:
                self._report("output", service_of(vm.spec), line)

    def _check_no_crash(self, vm: ObservedVm) -> None:
        """In a clone, all services start at once, so one may end only because it was quicker than its database."""
        service = service_of(vm.spec)
        if service not in self.watched or not vm.has_crashed:
            return
        others = (each.spec for each in self._members() if not each.spec.is_app_vm)
        needed = (each.name for each in others if target_of(vm.spec) not in self._needs_of(each))
        if vm.spec.clone_of and any(self._starting_s.get(name, -math.inf) >= self._polled_before_s for name in needed):
            self.watched.remove(service)
        else:
            raise self.failure(vm, f"has crashed: {vm.reason}")

    def _check_stays_up(self, vm: ObservedVm, watch: StartWatch, *, is_patient: bool) -> None:
        if vm.is_on_trial or not watch.is_failing:
            return
        if watch.has_given_up(excused_at_s=self._excused_at_s(vm.spec), is_patient=is_patient):
            raise self.failure(vm, f"does not stay up: {vm.reason}")

    def _check_dependencies(self, spec: VmSpec) -> None:
        for vm in self._members() if self.failed else ():
            if service_of(vm.spec) in self.failed and target_of(vm.spec) in self._needs_of(spec):
                raise ServiceError(f"service {service_of(spec)} is not ready, and {service_of(vm.spec)} has failed")

    def replicas(self, spec: VmSpec, *, is_patient: bool) -> Wait:
        """Wait until the minimum number of replicas run. A standby replica replaces one that fails."""
        assert spec.scaling is not None
        limit, count = _Limit(), spec.scaling.replicas_min
        watches: dict[str, StartWatch] = {}
        while True:
            vms = [vm for vm in self.vms.values() if vm.spec.scaling and target_of(vm.spec) == target_of(spec)]
            vms = [vm for vm in vms if vm.spec.replica <= spec.scaling.replicas_max]
            running = [vm for vm in vms if vm.phase is VmPhase.RUNNING and vm.is_current]
            failed = [vm for vm in vms if vm.has_ended]
            if len(running) >= count:
                break
            if failed and len(vms) - len(failed) < count:
                raise self.failure(failed[0], f"failed: {failed[0].reason}")
            for vm in vms:
                watch = watches.setdefault(vm.spec.name, StartWatch(vm.spec, now_s=time.monotonic()))
                self._follow(vm, watch)
                if watch.is_looping:
                    self._check_stays_up(vm, watch, is_patient=is_patient)
            is_broken = any(watch.is_broken for watch in watches.values())
            if self._waited_s(limit, [] if is_broken else [vm.spec for vm in vms]) > self.timeout_s(spec):
                late = next((vm for vm in vms if vm not in running), None) or self._checked(spec)
                raise self.failure(late, f"is not ready in time: {_state_of(late)}", is_late=True)
            yield f"{count} replicas of {target_of(spec)} ({len(running)} run)"
        for vm in running:
            if not vm.is_serving or vm.is_failing:
                yield from self.ready(vm.spec, is_patient=is_patient)
        self._report("done", service_of(spec), f"{len(running)} of {len(vms)} replicas run", since_s=limit.started_s)

    def stopped(self, name: str, *, is_restart_enough: bool = False, limit_s: float | None = None) -> Wait:
        """Wait until a VM is off. If it takes too long or its node is unreachable, only warn: its node stops it later.

        Args:
          limit_s: by default, the VM has its grace period on top of the limit for a start.
        """
        start_limit_s = START_TIMEOUT_S if self._timeout_s is None else self._timeout_s
        started_s = time.monotonic()
        while (vm := self.vms.get(name)) is not None and vm.node_id and not vm.has_ended:
            if is_restart_enough and vm.phase is not VmPhase.STOPPING:
                break
            wait_s = start_limit_s + stop_timeout_s(vm.spec.process) if limit_s is None else limit_s
            if STALLED + DISK_FULL_REASON in vm.reason:
                # It cannot stop in order, and the next step may be what frees the space.
                wait_s = min(wait_s, stop_timeout_s(vm.spec.process))
            if vm.phase is VmPhase.UNKNOWN:
                return self._warn_of_absence(vm.node)
            if time.monotonic() - started_s > wait_s:
                return self._report("warning", service_of(vm.spec), f"{own_name(name)} has not stopped yet: {_state_of(vm)}")
            yield f"{own_name(name)} to stop"
        return None

    def _warn_of_absence(self, node: str) -> None:
        if node not in self._absent_nodes:
            self._absent_nodes.add(node)
            self._report("warning", "", f"{node} is unreachable; if it still runs these services, they stop when it returns")

    def route(self, target: str) -> Wait:
        """Wait until a new route leads to its target, if that runs already. The target's node first checks the route's port."""
        started_s = time.monotonic()
        while vms := [vm for vm in self.vms.values() if target in (target_of(vm.spec), vm.spec.stands_in_for) and vm.is_up]:
            waited_s, serving = time.monotonic() - started_s, [vm for vm in vms if vm.is_serving]
            if serving and (serving[0].spec.health is not None or waited_s >= ROUTE_CHECK_S):
                yield from self.routed(serving[0])
                return
            if waited_s > ROUTED_WAIT_S:
                self._report("warning", service_of(vms[0].spec), "it has not opened the port of its route")
                return
            yield f"the route to {target}"

    def routed(self, vm: ObservedVm) -> Wait:
        """Wait until the DNS and the ingress of every reachable member use a VM, so that another one can be taken away."""
        deadline_s = time.monotonic() + ROUTED_WAIT_S
        while behind := self._session.api.fetch(GET_ROUTING, vm.record.vm_id)["pending"]:
            if time.monotonic() > deadline_s:
                return self._report(
                    "warning", service_of(vm.spec), f"{', '.join(behind)} sent no traffic to {own_name(vm.spec.name)} yet"
                )
            yield f"{', '.join(behind)} to route to {own_name(vm.spec.name)}"
        return None

    def _checked(self, spec: VmSpec) -> ObservedVm:
        """Return a VM unless it can no longer become ready with this definition."""
        if (vm := self.vms.get(spec.name)) is None:
            raise ServiceError(f"{own_name(spec.name)} was deleted while it started", hint="run the command again")
        if (revert := vm.spec.reverted) is not None and (spec.name in self.redefined or definition_changes(vm.spec, spec)):
            lines = _lines_of(reverted_log(self._session.api, vm.record, self._session.signer))
            raise self._error(vm, spec, f"did not become healthy: {revert.reason}", lines)
        if definition_changes(vm.spec, spec):
            raise ServiceError(
                f"{own_name(spec.name)} was changed by someone else while it started", hint="run the command again"
            )
        if vm.spec.desired is not Desired.RUNNING:
            raise ServiceError(f"{own_name(spec.name)} was {vm.spec.desired} while it started", hint="run the command again")
        is_scheduled = spec.job is not None and bool(spec.job.schedule)
        if vm.has_ended and not (vm.has_completed or vm.is_on_trial or is_scheduled or vm.is_standby):
            # The reason is only shortened, so that the message names the status once.
            status = vm.record.status.exit_status
            reason = vm.reason.removeprefix(f"exited ({status})").removeprefix(": ")
            ended = "failed" if status is None or f"status {status}" in reason else f"ended with status {status}"
            raise self.failure(vm, f"{ended}: {reason}" if reason else ended)
        return vm

    def failure(self, vm: ObservedVm, what: str, *, is_late: bool = False) -> ServiceError:
        """Build the error for a VM, with the end of its log."""
        return self._error(vm, vm.spec, what, self._log_tail(vm), is_late=is_late)

    def _error(self, vm: ObservedVm, spec: VmSpec, what: str, lines: list[str], *, is_late: bool = False) -> ServiceError:
        hint = f"formation vm why {spec.name}" if not vm.node_id else f"formation app logs {self._session.name}"
        if "out of memory" in " ".join((what, *lines)).lower():
            limit_mib = spec.guest.container.memory_limit_mib if spec.guest and spec.guest.container else spec.memory_mib
            size, service = format_size(limit_mib * MIB), f"services.{service_of(spec)}"
            hint = f"it has {size} of memory; raise {service}.x-formation.memory, or its mem_limit"
            if spec.has_memory_ceiling:
                hint = f"its node allows no more to a service without a size; set {service}.x-formation.memory"
        elif is_late and vm.node_id:
            hint = "if it only needs more time, raise --wait-timeout"
        elif spec.stands_in_for and vm.node_id:
            hint = "only its stand-in ran the new version; correct the cause, and run the command again"
        subject = f"{'job' if spec.job else 'service'} {service_of(spec)}" + (
            f" ({own_name(spec.name)})" if spec.scaling else ""
        )
        kind = LateError if is_late else ServiceError
        return kind("\n".join([f"{subject} {what}", *(["Its log ends with:", *lines] if lines else [])]), hint=hint)

    def _log_tail(self, vm: ObservedVm) -> list[str]:
        session, vm_id = self._session, vm.record.vm_id
        if not vm.node_id:
            return []
        try:
            return _lines_of(
                read_log_tail(session.api, vm_id, permit=session.permit("vm.attach", vm_id), timeout_s=_LOG_TIMEOUT_S)
            )
        except FormationError as exc:
            self._report("warning", service_of(vm.spec), f"cannot read its log: {exc.message}")
            return []


def _lines_of(log: str) -> list[str]:
    """Return the last lines of the newest boot that logged any, indented."""
    newest = next((boot for boot in reversed(_POWER_DOWN.split(log)) if boot.strip()), "")
    return [f"  {line}" for line in last_lines(newest)]


def _state_of(vm: ObservedVm) -> str:
    if vm.reason or vm.phase is not VmPhase.RUNNING:
        return vm.reason or str(vm.phase)
    if not vm.is_current:
        return "restarting"
    if vm.spec.job is not None:
        return "running"
    return "on trial" if vm.is_on_trial else "running" if vm.is_serving else "its port is not open"
