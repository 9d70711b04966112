"""Runs a VM's health check for as long as its process lives.

A VM is ready only after its first successful check. An unhealthy VM stays `running`, with a reason, and gets traffic only as a
last resort. Unless its restart policy is `never`, it is then shut down and restarted like a VM that exited
(`RuntimeState.note_end`). A paused guest, or one without an agent, cannot be checked and counts as healthy.

Reasons are public. A command of a VM with secrets may print them, so its output goes to the VM's log instead.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.health import HealthCheck
from formation.core.model.secret import Secrets
from formation.core.spec import Restart, VmSpec
from formation.pack.guest import console_line_program
from formation.vmm.guest.exit_reason import last_line
from formation.vmm.guest.health import Health, HealthTracker, check_program
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.plan import ReportedStatus
from formation.vmm.runtime_state import RuntimeState
from formation.vmm.secret_uses import digests_of

# Report a failing check after this long, so that a waiting user sees the cause. Most services are healthy by then.
LATE_S = 5.0

log = structlog.get_logger(__name__)


async def watch_health(
    vm: BootedVm,
    spec: VmSpec,
    runtime: RuntimeState,
    *,
    is_known_healthy: bool,
    find_secrets: Callable[[], Awaitable[Secrets | None]],
    schedule: Callable[[], None],
    report_late: Callable[[str], Awaitable[None]],
) -> str:
    """Run the check until the process exits or must be restarted.

    Args:
      runtime: receives the first success and the status reason.
      is_known_healthy: the service was healthy before a node restart or a migration.
      find_secrets: returns the VM's secrets, which may have the check's command.
      schedule: requests a reconciliation of the VM.
      report_late: called once with the cause if the service is slow to become healthy.

    Returns:
      Why the VM must be restarted; empty if the process has exited.
    """
    check = spec.health
    if check is None or spec.job is not None:
        await vm.wait_exit()
        return ""
    tracker = HealthTracker(check, now_s=trio.current_time(), is_known_healthy=is_known_healthy)
    runtime.is_healthy, runtime.is_unhealthy = is_known_healthy, False
    unhealthy_reason, is_late_at_s = "", trio.current_time() + LATE_S
    probe = _Probe(vm, check, runtime, find_secrets if digests_of(spec) else None)

    async def check_repeatedly() -> None:
        nonlocal unhealthy_reason, is_late_at_s
        while True:
            why = "" if vm.is_paused else await probe.run()
            if why and (runtime.sleep.is_saving or runtime.vm is not vm):
                # The guest was paused to be saved.
                await trio.sleep(check.interval_s)
                continue
            if tracker.note(is_healthy=not why, now_s=trio.current_time()):
                log.info("vm.health", vm_id=vm.vm_id, state=tracker.state, why=why)
                reason = f"the health check failed {check.retries} times: {why}" if tracker.state is Health.UNHEALTHY else ""
                if reason and (not runtime.is_healthy or spec.restart is not Restart.NEVER):
                    unhealthy_reason = reason
                _note_health(runtime, reason, spec.generation)
                schedule()
                if unhealthy_reason:
                    nursery.cancel_scope.cancel()
            elif tracker.state is Health.STARTING and trio.current_time() >= is_late_at_s:
                is_late_at_s = math.inf
                await report_late(f"the service is not healthy yet: {why}")
            await trio.sleep(tracker.pause_s(trio.current_time()))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(check_repeatedly)
        await vm.wait_exit()
        nursery.cancel_scope.cancel()
    return unhealthy_reason


def _note_health(runtime: RuntimeState, reason: str, generation: int) -> None:
    """Record a change of health, so that the status is reported again."""
    if runtime.is_healthy:
        # The guest may have outlived the generation that it was booted for.
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=max(generation, runtime.reported_generation))
    runtime.is_healthy = runtime.is_healthy or not reason
    runtime.is_unhealthy = bool(reason)
    runtime.remark = reason or runtime.remark


class _Probe:
    """Runs a health check in a guest. `find_secrets` is None for a VM without secrets."""

    def __init__(
        self,
        vm: BootedVm,
        check: HealthCheck,
        runtime: RuntimeState,
        find_secrets: Callable[[], Awaitable[Secrets | None]] | None,
    ) -> None:
        self._vm, self._check, self._runtime, self._find_secrets = vm, check, runtime, find_secrets
        self._is_private = find_secrets is not None
        self._logged = ""

    async def run(self) -> str:
        """Run the check and return why it failed; empty if it passed or cannot be run."""
        try:
            await self._load_command()
        except FormationError as exc:
            self._runtime.remark = f"cannot run the health check: {exc.message}"
            return ""
        meter = self._runtime.sleep.meter
        try:
            async with nullcontext() if meter is None else meter.ignoring():
                status, output = await self._vm.agent.run(check_program(self._check), timeout_s=self._check.timeout_s)
        except trio.TooSlowError:
            return f"no response within {self._check.timeout_s} s"
        except ConflictError as exc:
            self._runtime.remark = f"cannot run the health check: {exc.message}"
            return ""
        except FormationError as exc:
            return exc.message
        line = last_line(output.decode(errors="replace")) if status else ""
        if self._is_private and self._check.command:
            await self._log(line)
            line = line and f"status {status}; the VM's log has its output"
        return line or (f"status {status}" if status else "")

    async def _load_command(self) -> None:
        if self._find_secrets is None:
            return
        secrets = await self._find_secrets()
        self._find_secrets = None
        if secrets is not None and (command := secrets.private.health_command):
            self._check = msgspec.structs.replace(self._check, command=command, port=0, path="")

    async def _log(self, line: str) -> None:
        """Write a failure to the VM's log, unless it repeats the last one."""
        if line and line != self._logged:
            with suppress(FormationError, trio.TooSlowError):
                await self._vm.agent.run(console_line_program(f"health check: {line}"), timeout_s=self._check.timeout_s)
        self._logged = line
