"""Runs a VM's health check for as long as its process lives.

A check counts only while the guest can respond to it. What follows from a verdict is decided in `machine.transition`. A guest
that cannot be checked, because it has no agent or its node lacks the command, counts as healthy.

Reasons are public. A command of a VM with secrets may print them, so its output goes to the VM's log instead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.health import HealthCheck
from formation.core.model.secret import Secrets
from formation.core.model.workload.reasons import CHECK_FAILED, NOT_HEALTHY_YET
from formation.core.spec import Restart, VmSpec
from formation.pack.guest import console_line_program
from formation.vmm.containers.handle import Container
from formation.vmm.guest.exit_reason import last_line
from formation.vmm.guest.health import Health, HealthTracker, check_program
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.states import Present, Running
from formation.vmm.machine.steps import Trait
from formation.vmm.machine.transition import HealthChanged, Signal
from formation.vmm.runtime_state import RuntimeState
from formation.vmm.secret_uses import digests_of

# Report a failing check after this long, so that a waiting user sees the cause. Most services are healthy by then.
LATE_S = 5.0
# The error may differ with each check, and each status is replicated to all nodes.
ERROR_INTERVAL_S = 300.0
# A check and its response pass through several tasks of this process, and twice for a container.
RELAY_TURN_COUNT = 32
# A timeout says nothing about the service if this process may have used more than this share of it.
OWN_DELAY_SHARE_MAX = 0.5

log = structlog.get_logger(__name__)


async def watch_health(
    context: LifecycleContext, vm: BootedVm, spec: VmSpec, find_secrets: Callable[[], Awaitable[Secrets | None]]
) -> None:
    """Post the verdicts of a ready guest's check, until cancelled. The VM's secrets may have the check's command."""
    check, runtime = spec.health, context.observer.runtime(vm.vm_id)
    if check is None or spec.job is not None or not isinstance(guest := runtime.guest, Present):
        return
    # A service that only counts as healthy, as after a migration, is starting again as soon as its check fails.
    is_presumed = guest.service.health is Health.HEALTHY and not guest.service.has_passed
    tracker = HealthTracker(check, now_s=trio.current_time(), state=Health.STARTING if is_presumed else guest.service.health)
    probe = _Probe(vm, check, runtime, find_secrets if digests_of(spec) else None)
    post_at_s = trio.current_time() + LATE_S
    while True:
        began_s = trio.current_time()
        why = await _run_unpaused(probe, vm) if _can_respond(runtime) else None
        if why is None or not _can_respond(runtime):
            tracker.forgive()
        else:
            if is_changed := tracker.note(is_healthy=not why, now_s=trio.current_time()):
                log.info("vm.health", vm_id=vm.vm_id, state=tracker.state, why=why)
            if not why:
                context.post(vm, HealthChanged(Health.HEALTHY, probe.obstacle, has_passed=not probe.obstacle))
            elif tracker.state is Health.HEALTHY:
                context.post(vm, Signal.CHECK_FAILED)
            elif is_changed or trio.current_time() >= post_at_s:
                post_at_s = trio.current_time() + ERROR_INTERVAL_S
                prefix = NOT_HEALTHY_YET if tracker.state is Health.STARTING else f"{CHECK_FAILED}{check.retries} times: "
                context.post(vm, HealthChanged(tracker.state, prefix + why, may_restart=spec.restart is not Restart.NEVER))
        now_s = trio.current_time()
        await trio.sleep(tracker.pause_s(now_s, took_s=now_s - began_s))


def _can_respond(runtime: RuntimeState) -> bool:
    guest = runtime.guest
    if isinstance(runtime.vm, Container) and not runtime.vm.is_reachable:
        return False
    return isinstance(guest, Running) and not (guest.vm.is_paused or guest.vm.stall_reason or runtime.is_doing(Trait.DRAINS))


async def _run_unpaused(probe: _Probe, vm: BootedVm) -> str | None:
    """Repeat a check that has failed while a capture paused its container.

    The second result always counts, or frequent captures would hide a service that hangs.
    """
    if not isinstance(vm, Container):
        return await probe.run()
    agent = vm.app.process.agent
    await (resumed := agent.containers_resumed).wait()
    why = await probe.run()
    if why and agent.containers_resumed is not resumed:
        await agent.containers_resumed.wait()
        return await probe.run()
    return why


async def _own_delay_s(due_s: float) -> float:
    """Return how late this process has noticed a deadline, plus how long it would now take to relay a check."""
    for _ in range(RELAY_TURN_COUNT):
        await trio.lowlevel.checkpoint()
    return trio.current_time() - due_s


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
        self.obstacle = ""
        """Why the last check could not be run."""

    async def run(self) -> str | None:
        """Run the check and return why it failed; empty if it passed or cannot be run, and None if this node was too slow."""
        self.obstacle = ""
        try:
            await self._load_command()
        except FormationError as exc:
            self.obstacle = f"cannot run the health check: {exc.message}"
            return ""
        meter = self._runtime.sleep.meter
        try:
            async with nullcontext() if meter is None else meter.ignoring():
                due_s = trio.current_time() + self._check.timeout_s
                status, output = await self._vm.agent.run(check_program(self._check), timeout_s=self._check.timeout_s)
        except trio.TooSlowError:
            if await _own_delay_s(due_s) > self._check.timeout_s * OWN_DELAY_SHARE_MAX:
                return None
            return f"no response within {self._check.timeout_s} s"
        except ConflictError as exc:
            self.obstacle = f"cannot run the health check: {exc.message}"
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
