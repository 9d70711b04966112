"""Stops a guest in maintenance that nobody uses, so that a client that has gone away does not keep its memory reserved."""

from __future__ import annotations

import trio

from formation.core.errors import FormationError
from formation.core.model.guest_exec import NO_ONE_OFF_PROGRAM
from formation.core.units import format_duration
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.transition import Failed

# Much longer than a client pauses between two commands, as when it reads a large directory before it sends it.
UNUSED_S_MAX = 300.0
POLL_S = 15.0
# A guest that takes longer is busy, and is asked again.
CHECK_TIMEOUT_S = 30.0


async def watch_use(context: LifecycleContext, vm: BootedVm) -> None:
    """Request the stop of a ready guest once it has had no session and no detached command for `UNUSED_S_MAX`."""
    sessions, used_s = context.observer.runtime(vm.vm_id).sleep, trio.current_time()
    generation = vm.generation
    while True:
        await trio.sleep(POLL_S)
        record = context.state.view.vm(vm.vm_id)
        if record is not None and record.spec.generation != generation:
            # Another client has asked for the same guest.
            used_s, generation = trio.current_time(), record.spec.generation
        if trio.current_time() - max(used_s, sessions.session_ended_s) < UNUSED_S_MAX or sessions.session_count:
            continue
        if not await _has_one_off(vm) and not sessions.session_count:
            reason = f"it was in maintenance, and unused for {format_duration(UNUSED_S_MAX)}"
            context.post(vm, Failed(End(Cause.UNUSED, reason)))


async def _has_one_off(vm: BootedVm) -> bool:
    try:
        return (await vm.agent.run(NO_ONE_OFF_PROGRAM, timeout_s=CHECK_TIMEOUT_S))[0] != 0
    except (FormationError, trio.TooSlowError):
        return True
