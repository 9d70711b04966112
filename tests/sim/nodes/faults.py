"""The faults. Each is a generator that begins its fault, yields while the fault lasts, and ends it."""

from contextlib import suppress

import trio

from formation.core.errors import NotFoundError
from tests.sim.nodes.hypervisor import KILLED
from tests.sim.nodes.plan import SERVICE_FAULTS
from tests.sim.nodes.starvation import Starvation
from tests.sim.nodes.task_errors import is_vital, raise_in, waiting_tasks

# A fault that waits for events begins after this time without them.
EVENT_WAIT_S = 8.0
DAMAGE_CHANCE = 0.2
CLOCK_ERRORS_S = (-90, -20, -2, 2, 20, 90)
CLOCK_JUMPS_S = tuple(sign * hours * 3600 for sign in (-1, 1) for hours in (3, 30 * 24, 365 * 24, 20 * 365 * 24))


class Faults:
    def __init__(self, world):
        self._world = world
        self._switching = trio.Lock()

    async def inject(self, fault):
        world = self._world
        with trio.move_on_after(EVENT_WAIT_S):
            for _ in range(fault.after_events):
                await world.trace.changed.wait()
        await trio.sleep(world.rng.choice((0.001, 0.02, 0.5)) * world.rng.random())
        holders = [index for vm in world.vms_of(fault.service) if (index := world.holder(vm.vm_id)) is not None]
        index = world.rng.choice(holders if holders and not fault.is_elsewhere else range(len(world.keys)))
        is_of_machine = fault.kind not in SERVICE_FAULTS
        steps = getattr(self, fault.kind)(index if is_of_machine else fault.service)
        name = f"{fault.kind} {f'n{index}' if is_of_machine else fault.service}"
        async with self._switching:
            world.trace(f"FAULT {name}")
            world.checks.fault_count += is_of_machine
            await anext(steps)
        await trio.sleep(fault.length_s)
        async with self._switching:
            world.trace(f"FAULT ENDS {name}")
            await anext(steps, None)
            world.checks.fault_count -= is_of_machine

    async def _outage(self, end, indices):
        world = self._world
        await end(*indices)
        yield
        for index in world.rng.sample(indices, len(indices)):
            if index not in world.destroyed:
                await world.boot_machines(index)
                await trio.sleep(world.rng.choice((0.01, 0.5, 4)))

    def kill(self, index):
        return self._outage(self._world.kill, [index])

    def kill_others(self, index):
        return self._outage(self._world.kill, [other for other in range(len(self._world.keys)) if other != index])

    def cut_power(self, index):
        return self._outage(self._world.cut_power, [index])

    def black_out(self, _):
        return self._outage(self._world.cut_power, range(len(self._world.keys)))

    def destroy(self, index):
        """A machine that the quorum needs only loses its power."""
        world = self._world
        if not world.destroyed and (world.plan.voter_count >= 3 or index >= world.plan.voter_count):
            world.destroyed.add(index)
        return self.cut_power(index)

    async def partition(self, index):
        world = self._world
        world.partition(index, *world.rng.sample(range(len(world.keys)), len(world.keys) == 4))
        yield
        world.partition()

    async def fill_disk(self, index):
        """The node's reserve lasts, or is used up."""
        world = self._world
        world.filled.add(index)
        world.disks[index].is_full |= world.storage_rng.random() >= 0.5
        yield
        world.filled.discard(index)
        world.disks[index].is_full = False

    async def starve(self, index):
        world = self._world
        starvation = world.starved[index] = Starvation(world.hypervisors[index], world.rng)
        world._nursery.start_soon(starvation.run)
        yield
        world.starved.pop(index).scope.cancel()

    async def fail_task(self, index):
        """An error hits a supervised task, and preferably one that is doing something for a VM."""
        world = self._world
        tasks = waiting_tasks(world, index) if index in world.running else {}
        if keys := [key for key in tasks if not is_vital(key)]:
            (key,) = world.rng.choices(keys, [20 if "Workers._work" in place else 1 for _, place in keys])
            world.trace(f"an error is raised in {key}: {raise_in(tasks[key])}")
        yield

    async def damage_copy(self):
        """In some runs, damage an object of the newest point of a running VM, and let a reader meet it."""
        world, rng = self._world, self._world.storage_rng
        held = [
            (node, one.set_id, one.points[-1].root)
            for _, node in sorted(world.running.items())
            for one in node.state.view.backup_sets()
            if one.points and node.key.node_id in one.points[-1].holders
            if any(process.vm_id == one.set_id for process in world.processes())
        ]
        if not held or rng.random() > DAMAGE_CHANCE:
            return
        node, set_id, root = rng.choice(held)
        store = node.vmm.copies.stores.open(set_id)
        object_id = rng.choice(list(store.walk(root)))
        world.trace(f"FAULT damage_copy {node.settings.name} {world.name_of(set_id)}")
        next(store.folder.rglob(object_id.hex())).write_bytes(b"rubbish")
        with suppress(NotFoundError):
            store.get(object_id)
        await world.checks.check_repair(set_id)

    async def shift_clock(self, index):
        self._set_clock(index, self._world.rng.choice(CLOCK_ERRORS_S))
        yield
        self._set_clock(index, 0)

    async def jump_clock(self, index):
        """The clock is wrong by hours or years. Each of the two steps may come with a restart or a power cut."""
        await self._step_clock(index, self._world.rng.choice(CLOCK_JUMPS_S))
        yield
        await self._step_clock(index, 0)

    async def _step_clock(self, index, ahead_s):
        world = self._world
        end = world.rng.choice((None, None, world.kill, world.cut_power)) if index in world.running else None
        if end:
            await end(index)
        self._set_clock(index, ahead_s)
        if end:
            await world.boot_machines(index)

    def _set_clock(self, index, ahead_s):
        world = self._world
        world.trace(f"the clock of n{index} is {ahead_s} s ahead")
        world.ahead_s[index] = world.hypervisors[index].clock.ahead_s = ahead_s

    async def slow_start(self, service):
        """The service starts again, and replays its journal for as long as the fault lasts."""
        self._world.slow[service] += 1
        self._crash_vms(service)
        yield
        self._world.slow[service] -= 1

    async def crash_service(self, service):
        self._world.crashing[service] += 1
        yield
        self._world.crashing[service] -= 1

    async def hang_service(self, service):
        """Only a restart helps a service whose health check has passed. Any other recovers with the end of the fault."""
        for process in self._world.processes(service):
            process.model.is_hung = True
        yield
        saved = [vm for host in self._world.worlds for vm in host.saved.values()]
        saved += [container for vm in saved for container in vm.containers.running.values()]
        for process in (*self._world.processes(service), *saved):
            process.model.is_hung &= process.model.has_passed_check

    async def crash_vm(self, service):
        self._crash_vms(service)
        yield

    def _crash_vms(self, service):
        for process in self._world.processes(service):
            process.vm.crash(KILLED)
