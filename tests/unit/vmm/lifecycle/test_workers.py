"""The background tasks of the VM manager."""

import trio

from formation.supervision import Faults
from formation.vmm.lifecycle.workers import Workers


async def test_a_failed_task_is_reported_under_its_own_name(autojump_clock, task_faults):
    async def fail(errors):
        if errors:
            raise errors.pop()

    workers, faults = Workers(), Faults()
    with faults.collecting():
        async with trio.open_nursery() as nursery:
            with workers.open(nursery, reconciler=None):
                workers.spawn("once", fail, [KeyError(), KeyError()])
                workers.spawn_supervised("restarted", fail, [KeyError(), KeyError()])
    assert {fault.task: fault.count for fault in faults.recent()} == {"once": 1, "restarted": 2}
    assert sorted(task_faults.read().splitlines()) == ["once: KeyError", "restarted: KeyError", "restarted: KeyError"]
