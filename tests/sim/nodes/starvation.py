"""Starves a node's process of CPU, while its guests, their guards and its open connections carry on."""

from collections import deque

import trio

from tests.sim.nodes.system import RUNNING_AS

# Each step of a task takes this long on average. An idle node is overloaded by the last two.
STEP_S = (0.005, 0.02, 0.1, 0.4)
# Now and then the process does not run at all, as when the machine swaps.
STALL_EVERY_S, STALL_S_MAX = 40, 25


class Starvation(trio.abc.Instrument):
    """Takes the node's runnable tasks off trio's queue, and puts them back one by one."""

    def __init__(self, hypervisor, rng):
        self.scope = trio.CancelScope()
        self._hypervisor, self._rng = hypervisor, rng
        self._held = deque()

    def task_scheduled(self, task):
        if task.context.get(RUNNING_AS) is self._hypervisor and not self._hypervisor.is_killed:
            self._held.append(task._runner.runq.pop())

    async def run(self):
        """Run until `scope` is cancelled or the process is killed."""
        queue, step_s = trio.lowlevel.current_task()._runner.runq, self._rng.choice(STEP_S)
        trio.lowlevel.add_instrument(self)
        try:
            with self.scope:
                while not self._hypervisor.is_killed:
                    pause_s = step_s if self._held else max(step_s, 0.05)
                    is_stalled = self._rng.random() < pause_s / STALL_EVERY_S
                    await trio.sleep(self._rng.uniform(0, STALL_S_MAX if is_stalled else 2 * pause_s))
                    if self._held:
                        queue.append(self._held.popleft())
        finally:
            trio.lowlevel.remove_instrument(self)
            queue.extend(self._held)
