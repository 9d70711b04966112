"""Guests with a page cache and volumes that can be frozen, and a client that writes to them in turn."""

import itertools

import trio

from formation.pack.guest import BUSYBOX_PROGRAM, SYNC_PROGRAM
from tests.sim.nodes.hypervisor import Process

SERVICES = ("db", "web")
FREEZE_S_MAX = 30


class CachingProcess(Process):
    """A write reaches the disk only with a sync, a freeze or an orderly stop."""

    def __init__(self, hypervisor, request, history):
        self.cached, self.is_frozen, self._history = [], False, history
        self.freeze_delay_s = 0
        super().__init__(hypervisor, request)

    def connect(self):
        super().connect()
        self._busybox, self.guest.programs[BUSYBOX_PROGRAM] = self.guest.programs[BUSYBOX_PROGRAM], self._run_script

    def _write_back(self):
        self.rows.extend(self.cached)
        self.cached.clear()

    async def _run_script(self, run):
        if "fsfreeze" not in run.program.arguments[-1]:
            return await self._busybox(run)
        await trio.sleep(self.freeze_delay_s + self._history.rng.random() / 2)
        self.is_frozen = True
        try:
            self._write_back()
            await run.write(b"frozen\n")
            with trio.move_on_after(FREEZE_S_MAX):
                return 0 if await run.read() else 1
            return 1
        finally:
            self.is_frozen = False

    async def _run_program(self, arguments, *, timeout_s, user=""):
        if tuple(arguments) == SYNC_PROGRAM:
            with trio.fail_after(timeout_s):
                await trio.sleep(self._history.sync_s * self._history.rng.uniform(0.6, 1.4))
            self._write_back()
        return await super()._run_program(arguments, timeout_s=timeout_s, user=user)

    async def stop(self, *, ask_guest):
        self.is_frozen = True
        self._write_back()
        return await super().stop(ask_guest=ask_guest)

    def crash(self, reason):
        if self.cached:
            self.cached.clear()
            self._history.note({self.model.service: tuple(self.rows)})
        super().crash(reason)


class History:
    """Every state that the app has had: the rows that each service would read from its volume."""

    def __init__(self, world, rng, first_row=1):
        self.rng, self.sync_s, self.is_writing = rng, 0, True
        self.states = [dict.fromkeys(SERVICES, ())]
        self._world, self._numbers = world, itertools.count(first_row)

    def note(self, rows):
        self.states.append(self.states[-1] | rows)

    def mounted(self):
        """Return the rows of the services that run with their volumes."""
        return {vm.model.service: (*vm.rows, *vm.cached) for vm in self._world.processes() if vm.plugged}

    def has(self, rows, start=0, stop=None):
        return any(rows.items() <= state.items() for state in self.states[start:stop])

    async def write(self):
        for service in itertools.cycle(SERVICES):
            await trio.sleep(self.rng.random() / 4)
            for vm in self._world.processes(service):
                if self.is_writing and vm.plugged and vm.is_active and not vm.is_frozen:
                    vm.cached.append(next(self._numbers))
                    self.note({service: (*vm.rows, *vm.cached)})
