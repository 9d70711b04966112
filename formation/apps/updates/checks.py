"""What a new version must pass, on a clone and again in the live app: health, ports, its data, and the owner's command."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from formation.apps.clones.ports import Statuses, is_http, port_statuses, service_at, worse_ports
from formation.apps.clones.verdict import ANSWER_WAIT_S, Result, Verdict, judge_error, machine_fault
from formation.apps.clones.watch import WATCH_S_MIN, await_steady, crashed_services, failing_services, watch_unchecked
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import SETTLE_S, STEADY_S, ServiceError
from formation.apps.planning.observed import ObservedVm, service_of
from formation.apps.updates.data_use import Witnesses, unused_data
from formation.apps.updates.machine import CRASH, PASSED, Finding, Signal
from formation.client.session import open_session
from formation.client.vms.commands import as_service
from formation.client.vms.guest import Guest
from formation.core.app import ServiceRelease
from formation.core.errors import NotFoundError, UnavailableError, UsageError
from formation.core.model.guest_exec import Kind, Program, confined
from formation.core.model.workload.trial import APP_STABLE_S
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.spec.progress import ProgressMeter
from formation.core.units import format_duration, format_names

# As long as a service may take to start. The live app gets no traffic meanwhile.
COMMAND_TIMEOUT_S = 300.0
OUTPUT_SIZE_MAX_BYTES = 2048
# A service that has not changed has this long to connect to one that has.
RECONNECT_WAIT_S = 5.0
PORT_POLL_S = 0.5
# As in a shell.
_NOT_FOUND_STATUS = 127
_NAMED_COUNT_MAX = 4
_SIGNALS = {Result.HEALTHY: Signal.PASSED, Result.FAILED: Signal.FAILED, Result.NOT_RUN: Signal.FAULT}

Restart = Callable[[Collection[str]], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Checks:
    """Compares an app with its version before. An error means that a check could not be made."""

    policy: UpdatePolicy
    report: Reporter
    before: Statuses
    witnesses: Witnesses = field(default_factory=dict)
    changed: frozenset[str] = frozenset()
    """The services that must not crash."""
    skipped: frozenset[str] = frozenset()
    """The services that did not work before either."""
    lasting: frozenset[str] = frozenset()
    """The services that must not end with status 0, because they ran before."""
    reconfigured: frozenset[str] = frozenset()
    """The services whose ports the owner may have moved."""

    def of_clone(self, clone: AppSession, verdict: Verdict) -> Finding:
        """Check a clone, given the verdict on its start."""
        if verdict.result is not Result.HEALTHY:
            return replace(self.of_start(clone, verdict), is_early=True)
        try:
            watch_unchecked(clone, self.report, watched=self.changed)
        except ServiceError as exc:
            return self.of_start(clone, judge_error(clone, exc))
        worse = self._await_ports(clone, ANSWER_WAIT_S)
        served = [port for port, status in self.before.items() if is_http(status)]
        if served and worse.keys() >= set(served):
            return _failure(clone, worse[served[0]])
        if (finding := self.of_command(clone)) != PASSED:
            return finding
        worse |= self._ended(clone)
        if unused := unused_data(clone, self.witnesses):
            hint = "read the image's release notes, adapt your file, and try that: formation up --pull always --rehearse"
            finding = replace(_failure(clone, min(unused.values())), hint=hint)
        elif worse:
            finding = _failure(clone, min(worse.values()))
        return replace(finding, shortfalls=unused | worse) if finding.signal is Signal.FAILED else finding

    def of_start(self, clone: AppSession, verdict: Verdict) -> Finding:
        """Translate the verdict on a clone's health."""
        finding = finding_of(verdict)
        if finding.signal is Signal.FAILED and self.changed & crashed_services(clone.observe()):
            return replace(finding, shortfalls={CRASH: finding.cause})
        return finding

    def of_switch(self, session: AppSession, restart: Restart) -> Finding:
        """Check the live app just after its changed services have started. `restart` is as in `of_restart`.

        Raises:
          ServiceError: a service does not stay up.
        """
        members = session.observe().members()
        unchecked = {service_of(vm.spec) for vm in members if vm.spec.health is None} & self.changed
        await_steady(session, services=unchecked, steady_s=APP_STABLE_S - SETTLE_S, watched=self.changed)
        return self.of_restart(session, self.changed, restart)

    def of_restart(self, session: AppSession, started: Set[str], restart: Restart) -> Finding:
        """Check the live app after these services have started. Those that do not find them again are restarted.

        Raises:
          ServiceError: a service does not stay up.
        """
        of_started = replace(self, before={port: each for port, each in self.before.items() if service_at(port) in started})
        worse = of_started._await_ports(session, _start_wait_s())
        # One of them may be a proxy, which fails for as long as the service behind it lacks another one of them.
        is_any_ready = bool(started - set(map(service_at, worse)))
        if is_any_ready and self.changed.isdisjoint(crashed_services(session.observe())):
            of_others = replace(self, skipped=self.skipped.union(started))
            if others := set(map(service_at, of_others._await_ports(session, RECONNECT_WAIT_S))):
                restart(others)
                worse = self._await_ports(session, _start_wait_s())
        return self._of_rest(session, worse)

    def of_start_up(self, session: AppSession) -> Finding:
        """Check the live app after all of its services have started."""
        return self._of_rest(session, self._await_ports(session, _start_wait_s()))

    def of_app(self, session: AppSession) -> Finding:
        """Check an app that has run for a while."""
        return self._of_rest(session, self._await_ports(session, ANSWER_WAIT_S))

    def _of_rest(self, session: AppSession, worse: Mapping[str, str]) -> Finding:
        for error in failing_services(session, skipped=self.skipped, watched=self.changed).values():
            return finding_of(judge_error(session, error))
        worse = self._ended(session) or worse
        return _failure(session, min(worse.values())) if worse else self.of_command(session)

    def _ended(self, session: AppSession) -> dict[str, str]:
        """Return the shortfalls of the `lasting` services that have ended without an error, which a deployment accepts."""
        ended = self.lasting.intersection(service_of(vm.spec) for vm in session.observe().members() if vm.has_completed)
        return {end_of(service): f"service {service} has ended with status 0, and ran before" for service in ended}

    def describe(self, services: Sequence[ServiceRelease], *, mounts: Collection[str], stopped: Collection[str]) -> str:
        """Say what a version that has passed was checked for. `mounts` has those that it was seen to use."""
        changed = [each for each in services if each.name in self.changed]
        idle = [each.name for each in changed if each.name in stopped or (each.spec.job and each.spec.job.schedule)]
        started = [each for each in changed if each.name not in idle]
        text = self._describe_started(started, mounts)
        return f"{text}; not started, and so not checked: {format_names(idle, count_max=_NAMED_COUNT_MAX)}" if idle else text

    def _describe_started(self, changed: Sequence[ServiceRelease], mounts: Collection[str]) -> str:
        ports = {port: status for port, status in self.before.items() if status is not None}
        parts = {
            "the health check of": [each.name for each in changed if each.spec.health and not each.spec.job],
            "the job": [each.name for each in changed if each.spec.job],
            "HTTP on": [port for port, status in ports.items() if is_http(status)],
            "the open port": [port for port, status in ports.items() if not is_http(status)],
            "the use of the data in": list(mounts),
            "your check in": [self.policy.check_service] if self.policy.check else [],
        }
        texts = [f"{what} {format_names(names, count_max=_NAMED_COUNT_MAX)}" for what, names in parts.items() if names]
        if not texts:
            return "nothing could be checked beyond a running process"
        covered = {service_at(name) for names in parts.values() for name in names}
        if bare := [each.name for each in changed if each.name not in covered]:
            texts.insert(0, f"nothing beyond a running process of {format_names(bare, count_max=_NAMED_COUNT_MAX)}")
        return f"checked: {', '.join(texts)}"

    def _await_ports(self, session: AppSession, wait_s: float) -> dict[str, str]:
        """Return the ports that stay worse. A migration's progress counts only against the policy's limit."""
        meter, started_s = ProgressMeter(), time.monotonic()
        polled_s = started_s
        while worse := self._worse_ports(session):
            members, now_s = session.observe().members(), time.monotonic()
            meter.advance({vm.record.vm_id: vm.load for vm in members if service_of(vm.spec) in self.changed}, now_s - polled_s)
            waited_s, polled_s = now_s - started_s, now_s
            has_crashed = self.changed & crashed_services(session.observe()) and not members[0].spec.clone_of
            if has_crashed or waited_s - meter.progress_s > wait_s or 0 < self.policy.start_timeout_s < waited_s:
                break
            self.report("waiting", "", ", ".join(worse), since_s=started_s)
            time.sleep(PORT_POLL_S + waited_s / ANSWER_WAIT_S)
        return worse

    def _worse_ports(self, session: AppSession) -> dict[str, str]:
        if not self.before:
            return {}
        after = port_statuses(session, like=self.before, skipped=self.skipped)
        if self.reconfigured:
            opened = {port for port, status in port_statuses(session).items() if status is not None} - self.before.keys()
            moved = self.reconfigured.intersection(map(service_at, opened))
            after = {port: status for port, status in after.items() if status is not None or service_at(port) not in moved}
        return worse_ports(before=self.before, after=after)

    def of_command(self, session: AppSession) -> Finding:
        """Run the owner's check, if there is one."""
        service = self.policy.check_service
        if not self.policy.check:
            return PASSED
        if (vm := next((vm for vm in session.observe().members(service) if vm.has_booted), None)) is None:
            return _failure(session, f"the check cannot run, because service {service} is not running")
        status, output = run_check(session, vm, self.policy.check)
        if status == 0:
            return PASSED
        ending = f"took more than {format_duration(COMMAND_TIMEOUT_S)}" if status is None else f"ended with status {status}"
        return _failure(session, f"the check in {service} {ending}", details=output.decode(errors="replace").strip())


def end_of(service: str) -> str:
    """Return the key of the shortfall that a service has ended with status 0."""
    return f"{service}:end"


def finding_of(verdict: Verdict) -> Finding:
    """Translate a verdict. The hint about a failed service names logs that do not outlast the attempt."""
    hint = verdict.hint if verdict.result is Result.NOT_RUN else ""
    return Finding(_SIGNALS[verdict.result], verdict.cause, hint, verdict.details)


def run_check(session: AppSession, vm: ObservedVm, arguments: tuple[str, ...]) -> tuple[int | None, bytes]:
    """Run a command as `compose exec` does. Return its exit status, or None if it took too long, and the end of its output."""
    vm_id, output, started_s = vm.record.vm_id, b"", time.monotonic()
    guest = Guest(connect=lambda program: open_session(session.api, vm_id, program, permit=session.permit("vm.exec", vm_id)))
    with guest.connect(as_service(guest, Program(arguments=confined(arguments)))) as running:
        timer = threading.Timer(COMMAND_TIMEOUT_S, running.abort)
        timer.daemon = True
        timer.start()
        try:
            running.send(Kind.END)
            for frame in running.frames():
                if frame.kind is Kind.EXIT:
                    return frame.data[0], output
                output = (output + frame.data)[-OUTPUT_SIZE_MAX_BYTES:]
        except (NotFoundError, UsageError) as exc:
            return _NOT_FOUND_STATUS, exc.message.encode()
        except UnavailableError:
            if time.monotonic() - started_s < COMMAND_TIMEOUT_S:
                raise
        finally:
            timer.cancel()
    return None, output


def _start_wait_s() -> float:
    """Return how long a port may take to open in the live app: as long as in its rehearsal."""
    return STEADY_S + WATCH_S_MIN + ANSWER_WAIT_S


def _failure(session: AppSession, cause: str, *, details: str = "") -> Finding:
    if fault := machine_fault(session.observe()):
        return Finding(Signal.FAULT, fault, "formation status")
    return Finding(Signal.FAILED, cause, details=details)
