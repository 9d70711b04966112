"""Posts what a guest reports about its service, such as a crash loop or an out-of-memory kill.

The report becomes the VM's reason until the guest withdraws it. A guest is untrusted and each status is replicated,
so the pause between two reports of one VM grows while they keep coming.
"""

from __future__ import annotations

import trio

from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.states import Present
from formation.vmm.machine.transition import ProblemChanged

# 2, 4, 8, … 300 s: a real crash loop shows within seconds, and a hostile guest causes 12 events an hour.
REPORT_PAUSE_S_MIN = 2.0
REPORT_PAUSE_S_MAX = 300.0
# After this long without a report, the next one starts over with the shortest pause.
REPORT_PAUSE_RESET_S = 600.0


async def watch_problems(context: LifecycleContext, vm: BootedVm) -> None:
    """Follow a guest's reports, until cancelled."""
    runtime = context.observer.runtime(vm.vm_id)
    pause_s, reported_at_s = REPORT_PAUSE_S_MIN, trio.current_time()
    while isinstance(guest := runtime.guest, Present):
        if (problem := vm.agent.problem) is None or problem == guest.service.problem:
            await vm.agent.problem_changed.wait()
            continue
        context.post(vm, ProblemChanged(problem))
        if trio.current_time() - reported_at_s >= REPORT_PAUSE_RESET_S:
            pause_s = REPORT_PAUSE_S_MIN
        reported_at_s = trio.current_time()
        await trio.sleep(pause_s)
        pause_s = min(pause_s * 2, REPORT_PAUSE_S_MAX)
