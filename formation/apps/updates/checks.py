"""What a new version must pass, on a clone and again in the live app: health, HTTP statuses, and the owner's command."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus

from formation.apps.clones.verdict import (
    ANSWER_WAIT_S,
    NOT_HTTP,
    POLL_S,
    Result,
    Verdict,
    await_steady,
    http_statuses,
    judge_error,
    machine_fault,
)
from formation.apps.clones.watch import watch_unchecked
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import ServiceError
from formation.apps.planning.observed import ObservedVm
from formation.apps.updates.machine import PASSED, Finding, Signal
from formation.client.session import open_session
from formation.client.vms.commands import as_service
from formation.client.vms.guest import Guest
from formation.core.errors import NotFoundError, UnavailableError, UsageError
from formation.core.model.guest_exec import Kind, Program, confined
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.units import format_duration

# As long as a service may take to start. The live app gets no traffic meanwhile.
COMMAND_TIMEOUT_S = 300.0
OUTPUT_SIZE_MAX_BYTES = 2048
# As in a shell.
_NOT_FOUND_STATUS = 127
_SIGNALS = {Result.HEALTHY: Signal.PASSED, Result.FAILED: Signal.FAILED, Result.NOT_RUN: Signal.FAULT}

Statuses = Mapping[str, int | None]


@dataclass(frozen=True, slots=True)
class Checks:
    """`before` has the live app's HTTP statuses. An error means that a check could not be made."""

    policy: UpdatePolicy
    before: Statuses
    report: Reporter

    def of_app(self, session: AppSession) -> Finding:
        """Check an app whose services have been started."""
        try:
            await_steady(session)
            # The app may be without traffic, so it gets the longer watch only after a restart.
            if any(vm.is_failing for vm in session.observe().members()):
                watch_unchecked(session, self.report)
        except ServiceError as exc:
            return finding_of(judge_error(session, exc))
        return self._of_healthy(session)

    def of_clone(self, clone: AppSession, verdict: Verdict) -> Finding:
        """Check a clone, given the verdict on its health."""
        if verdict.result is not Result.HEALTHY:
            return finding_of(verdict)
        try:
            watch_unchecked(clone, self.report)
        except ServiceError as exc:
            return finding_of(judge_error(clone, exc))
        return self._of_healthy(clone)

    def _of_healthy(self, session: AppSession) -> Finding:
        deadline_s = time.monotonic() + ANSWER_WAIT_S
        while self.before and (cause := why_worse(before=self.before, after=http_statuses(session))):
            if time.monotonic() > deadline_s:
                return _failure(session, cause)
            time.sleep(POLL_S)
        return self._of_command(session) if self.policy.check else PASSED

    def _of_command(self, session: AppSession) -> Finding:
        service = self.policy.check_service
        if (vm := next((vm for vm in session.observe().members(service) if vm.has_booted), None)) is None:
            return _failure(session, f"the check cannot run, because service {service} is not running")
        status, output = run_check(session, vm, self.policy.check)
        if status == 0:
            return PASSED
        ending = f"took more than {format_duration(COMMAND_TIMEOUT_S)}" if status is None else f"ended with status {status}"
        return _failure(session, f"the check in {service} {ending}", details=output.decode(errors="replace").strip())


def finding_of(verdict: Verdict) -> Finding:
    """Translate a verdict. The hint about a failed service names logs that do not outlast the attempt."""
    hint = verdict.hint if verdict.result is Result.NOT_RUN else ""
    return Finding(_SIGNALS[verdict.result], verdict.cause, hint, verdict.details)


def why_worse(*, before: Statuses, after: Statuses) -> str:
    """Name a port whose response has become worse; empty if there is none."""
    for port, status in after.items():
        if _rank(status) < _rank(before.get(port)):
            return f"{port} gives {_status_text(status)}, and gave {_status_text(before[port])} before"
    return ""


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


def _failure(session: AppSession, cause: str, *, details: str = "") -> Finding:
    if fault := machine_fault(session.observe()):
        return Finding(Signal.FAULT, fault, "formation status")
    return Finding(Signal.FAILED, cause, details=details)


def _rank(status: int | None) -> int:
    """A redirect is as good as a page, because a new version may move its start page."""
    if status is None:
        return 0
    if status == NOT_HTTP or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return 1
    return 2 if status >= HTTPStatus.BAD_REQUEST else 3


def _status_text(status: int | None) -> str:
    return {None: "no response", NOT_HTTP: "a response other than HTTP"}.get(status, f"HTTP status {status}")
