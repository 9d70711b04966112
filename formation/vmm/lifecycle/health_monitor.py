"""Runs a VM's health check for as long as its process lives.

A VM is ready only after its first successful check. An unhealthy VM stays `running`, with a reason, and gets traffic only as a
last resort. Unless its restart policy is `never`, it is then shut down and restarted like a VM that exited
(`RuntimeState.note_end`). A paused guest, or one without an agent, cannot be checked and counts as healthy.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import structlog
import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.health import HealthCheck
from formation.core.spec import Restart, VmSpec
from formation.vmm.guest.exit_reason import last_line
from formation.vmm.guest.health import Health, HealthTracker, check_program
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.plan import ReportedStatus
from formation.vmm.runtime_state import RuntimeState

# Report a failing check after this long, so that a waiting user sees the cause. Most services are healthy by then.
LATE_S = 5.0

log = structlog.get_logger(__name__)


async def watch_health(
    vm: BootedVm,
    spec: VmSpec,
    runtime: RuntimeState,
    *,
    is_known_healthy: bool,
    schedule: Callable[[], None],
    report_late: Callable[[str], Awaitable[None]],
) -> str:
    """Run the check until the process exits or must be restarted.

    Args:
      runtime: receives the first success and the status reason.
      is_known_healthy: the service was healthy before a node restart or a migration.
      schedule: requests a reconciliation of the VM.
      report_late: called once with the cause if the service is slow to become healthy.

    Returns:
      Why the VM must be restarted; empty if the process has exited.
    """
    check = spec.health
    if check is None:
        await vm.wait_exit()
        return ""
    tracker = HealthTracker(check, now_s=trio.current_time(), is_known_healthy=is_known_healthy)
    runtime.is_healthy, runtime.is_unhealthy = is_known_healthy, False
    unhealthy_reason, is_late_at_s = "", math.inf if is_known_healthy else trio.current_time() + LATE_S

    async def check_repeatedly() -> None:
        nonlocal unhealthy_reason, is_late_at_s
        while True:
            why = "" if vm.is_paused else await _run_check(vm, check, runtime)
            if tracker.note(is_healthy=not why, now_s=trio.current_time()):
                log.info("vm.health", vm_id=vm.vm_id, state=tracker.state, why=why)
                reason = f"the health check failed {check.retries} times: {why}" if tracker.state is Health.UNHEALTHY else ""
                if reason and (not runtime.is_healthy or spec.restart is not Restart.NEVER):
                    unhealthy_reason = reason
                _note_health(runtime, reason, spec.generation)
                schedule()
                if unhealthy_reason:
                    nursery.cancel_scope.cancel()
            elif why and trio.current_time() >= is_late_at_s:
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
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=generation)
    runtime.is_healthy = runtime.is_healthy or not reason
    runtime.is_unhealthy = bool(reason)
    runtime.remark = reason or runtime.remark


async def _run_check(vm: BootedVm, check: HealthCheck, runtime: RuntimeState) -> str:
    """Run the check and return why it failed; empty if it passed or the guest has no agent."""
    try:
        status, output = await vm.agent.run(check_program(check), timeout_s=check.timeout_s)
    except trio.TooSlowError:
        return f"no response within {check.timeout_s} s"
    except ConflictError as exc:
        runtime.remark = f"cannot run the health check: {exc.message}"
        return ""
    except FormationError as exc:
        return exc.message
    return "" if status == 0 else last_line(output.decode(errors="replace")) or f"status {status}"
