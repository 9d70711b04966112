"""Guests with a page cache and volumes that can be frozen, and a client that writes to them in turn."""

import itertools

import trio

from formation.pack.guest import BUSYBOX_PROGRAM, SYNC_PROGRAM
from tests.sim.nodes.hypervisor import Process

SERVICES = ("db", "web")
FREEZE_S_MAX = 30


class CachingProcess(Process):
    """A write reaches the disk only with a sync, a freeze, an unmount or an orderly stop."""

    def __init__(self, hypervisor, request, history):
        self.cached, self.is_frozen, self._history = [], False, history
        self.freeze_delay_s = 0
        super().__init__(hypervisor, request)

    @property
    def holds_writes(self):
        """Whether a service that writes to a volume has to wait."""
        return self.is_frozen

    async def _send_messages(self):
        # This runs after an app VM has installed its own programs, and before the node can start one.
        self._add_programs(self.guest.programs)
        await super()._send_messages()

    def _add_programs(self, programs):
        self._busybox, programs[BUSYBOX_PROGRAM] = programs[BUSYBOX_PROGRAM], self._run_script

    def rows_of(self, service):
        """Return what a service in this VM would read. A row that this app never had shows up for every service."""
        return tuple(row for row in (*self.rows, *self.cached) if self._history.writers.get(row, service) == service)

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
        elif "remove" in arguments:
            self._write_back()
        return await super()._run_program(arguments, timeout_s=timeout_s, user=user)

    async def stop(self, *, ask_guest):
        self.is_frozen = True
        self._write_back()
        return await super().stop(ask_guest=ask_guest)

    def crash(self, reason):
        if self.cached:
            services = {self._history.writers[row] for row in self.cached}
            self.cached.clear()
            self._history.note({each: self.rows_of(each) for each in services})
        super().crash(reason)


class History:
    """Every state that the app has had: the rows that each service would read from its volume."""

    def __init__(self, world, rng, first_row=1):
        self.rng, self.sync_s, self.is_writing = rng, 0, True
        self.states = [dict.fromkeys(SERVICES, ())]
        self.writers = {}
        self._world, self._numbers = world, itertools.count(first_row)

    def note(self, rows):
        self.states.append(self.states[-1] | rows)

    def mounted(self):
        """Return the rows of the services that run with their volumes."""
        return {name: each.vm.rows_of(name) for name in SERVICES for each in self._world.processes(name) if each.plugged}

    def has(self, rows, start=0, stop=None):
        return any(rows.items() <= state.items() for state in self.states[start:stop])

    async def write(self):
        for service in itertools.cycle(SERVICES):
            await trio.sleep(self.rng.random() / 4)
            for process in self._world.processes(service):
                if self.is_writing and process.plugged and process.is_active and not process.vm.holds_writes:
                    process.vm.cached.append(row := next(self._numbers))
                    self.writers[row] = service
                    self._world.worlds[process.index].volume_of[row] = next(iter(process.plugged))
                    self.note({service: process.vm.rows_of(service)})
