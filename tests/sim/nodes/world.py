"""The machines of one run: their node processes, their guests, and the clients that send requests to those guests."""

import random
import shutil
import traceback
from collections import Counter
from dataclasses import replace
from functools import partial

import msgspec
import trio

from formation.core.errors import HostError
from formation.core.event import ImageBuilt, ImageHeld, NodeAdmitted
from formation.core.linux.architecture import ARM64
from formation.core.model.workload.gate import Gate
from formation.core.model.workload.reasons import DISK_FULL_REASON
from formation.core.spec import Resources
from formation.core.spec.containers import enclosing_vm_id
from formation.releases import Capability
from formation.state.change_feed import Level
from formation.supervision import start_tasks
from tests.sim.machines import ARM_PREFIX, Cluster, InvariantError
from tests.sim.nodes.checks import Checks
from tests.sim.nodes.hypervisor import KILLED, Host, Hypervisor
from tests.sim.nodes.inbox import Inbox
from tests.sim.nodes.liar import advertise_old_version
from tests.sim.nodes.memory_hog import host_memory
from tests.sim.nodes.plan import APP
from tests.sim.nodes.system import RUNNING_AS, Transport
from tests.sim.nodes.task_errors import is_injected
from tests.unit.node.nodes import USER, eventually

IMAGE = "sha256:" + "1" * 64
IMAGES = {"amd64": IMAGE, "arm64": ARM_PREFIX.ljust(len(IMAGE), "1")}
TICK_S = 0.5
# The chance of a request to each service in a tick.
REQUEST_CHANCE = 0.3
# As in the systemd unit.
RESTART_DELAY_S = 2.0


class World(Cluster):
    images = tuple(IMAGES.values())

    def __init__(self, folder, nursery, plan, trace):
        super().__init__(folder, nursery, voters=plan.voter_count, observers=plan.node_count - plan.voter_count, seed=plan.seed)
        self.plan, self.trace, self.rng = plan, trace, random.Random(f"world {plan.seed}")
        self.settings |= {index: {"architecture": ARM64} for index in plan.arm}
        self.volume_of = {}
        self.worlds = [Host(volume_of=self.volume_of) for _ in self.keys]
        self.network.transport = partial(Transport, self.network)
        self.node_ids = [key.node_id for key in self.keys]
        self.down = set(range(plan.node_count))
        self.destroyed = set()
        self.starved = {}
        """By machine, the `Starvation` in force."""
        self.filled = set()
        """The machines with a full disk. Those whose `disks` are full too have used up their reserve."""
        self.storage_rng = random.Random(f"storage {plan.seed}")
        self.slow, self.crashing, self.quiet = Counter(), Counter(), set(plan.quiet)
        """By service."""
        self.hypervisors = {}
        self.records = {}
        """The VMs, as the most advanced node knows them."""
        self.checks = Checks(self)
        self.inbox = Inbox(self)
        self._names, self._newest, self._first_id = {}, (False, 0), self.manifest.network_id

    async def found(self):
        await self.boot_machines(*self.down)
        await eventually(lambda: len(self.running) == len(self.keys))
        for node_id in self.node_ids[self.plan.voter_count :]:
            await self[0].state.append_event(NodeAdmitted(), node_id, level=Level.FINAL)
        resources = Resources(vcpus=1, memory_mib=256, disk_gib=1)
        built = ImageBuilt(name="other", size_bytes=1, built_by=self.node_ids[0], resources=resources, expose=())
        await self[0].state.append_event(built, IMAGE)
        await eventually(lambda: all(len(n.state.view.nodes(Level.FINAL)) == len(self.keys) for n in self.running.values()))
        for node in self.running.values():
            await node.state.append_event(ImageHeld(), IMAGE)
        self._nursery.start_soon(self._tick)
        if self.plan.arm:
            await eventually(lambda: self[0].state.view.has_level(Capability.ARCHITECTURES.since))
            await self[0].state.append_event(msgspec.structs.replace(built, architecture=ARM64.name), IMAGES[ARM64.name])
            for node in self.running.values():
                await node.state.append_event(ImageHeld(), IMAGES[ARM64.name])
        if self.plan.liar:
            await eventually(lambda: all(node.state.replica.state.features.recorded for node in self.running.values()))
            self._nursery.start_soon(advertise_old_version, self, *self.plan.liar)

    def continue_rows_of(self, earlier):
        """Know the volume of each row in an earlier world's backups, and give new rows other numbers."""
        self.volume_of.update(earlier.volume_of)
        self._numbers = earlier._numbers

    # --- node processes ---

    def make_hypervisor(self, index, clock):
        self.hypervisors[index] = Hypervisor(self, index, clock)
        RUNNING_AS.set(self.hypervisors[index])
        return self.hypervisors[index]

    def host_memory(self, index):
        return host_memory(self.worlds[index])

    async def _run(self, index, *, task_status):
        self._ended[index] = trio.Event()
        with trio.CancelScope() as self._scopes[index]:
            task_status.started()
            while True:
                try:
                    await self._serve(index)
                except (Exception, BaseExceptionGroup) as exc:  # noqa: BLE001 - the end of a process
                    if self.hypervisors[index].is_killed:
                        break
                    is_host_error = BaseExceptionGroup("", [exc]).split(HostError)[1] is None
                    if self.hypervisors[index].may_end and is_injected(exc):
                        self.trace(f"n{index} ends itself")
                        self.running.pop(index, None)
                        self.network.kill(self.node_ids[index])
                    elif index in self.running or not (is_host_error and self.disks[index].is_full):
                        self.checks.fail("crash", f"n{index} crashed: {traceback.format_exc()}")
                await trio.sleep(RESTART_DELAY_S)
        self._ended[index].set()

    async def _serve(self, index):
        node = self.hypervisors[index].node = self.make(index)
        node.notifier.send = partial(self.inbox.receive, index)
        async with trio.open_nursery() as services:
            with node.faults.collecting():
                await start_tasks(services, node.tasks())
            self.running[index] = node
            self.trace(f"n{index} is up")

    async def kill(self, *indices):
        """End node processes at once. What their clean-up handlers write is undone."""
        indices = sorted(set(indices) - self.down)
        for index in indices:
            self.down.add(index)
            self.running.pop(index, None)
            self.hypervisors[index].kill()
            if index in self.starved:
                self.starved[index].scope.cancel()
            disk = self.disks[index]
            self.disks[index], disk.is_full = replace(disk.copy(), is_full=disk.is_full), False
            shutil.copytree(self.folder / f"n{index}", self.folder / f"killed{index}")
            self._scopes[index].cancel()
            self.network.kill(self.node_ids[index])
        for index in indices:
            await self._ended[index].wait()
            shutil.rmtree(self.folder / f"n{index}")
            (self.folder / f"killed{index}").rename(self.folder / f"n{index}")

    async def cut_power(self, *indices):
        for process in self.processes():
            if process.index in indices and process.vm is process:
                process.crash("the power was cut")
        await self.kill(*indices)

    async def take_time(self, event=""):
        """Let an operation of a hypervisor last long enough for a fault to interrupt it."""
        if event:
            self.trace(event)
        await trio.sleep(self.rng.choice((0.01, 0.2, 1.5)) * self.rng.random())

    # --- what runs where ---

    def processes(self, service=None):
        """Return the processes of VMs, and the containers in them."""
        vms = (vm for host in self.worlds for vm in host.processes.values())
        return [each for vm in vms for each in (vm, *vm.containers.running.values()) if service in (None, each.model.service)]

    def process(self, index, vm_id):
        return next((each for each in self.processes() if (each.index, each.vm_id) == (index, vm_id)), None)

    def enclosing(self, vm_id):
        """Return the id of a container's app VM, and any other id unchanged."""
        return enclosing_vm_id(self.records[vm_id]) if vm_id in self.records else vm_id

    def name_of(self, vm_id):
        if vm_id not in self._names:
            self.refresh()
        return self._names.get(vm_id, vm_id)

    def vms_of(self, service):
        originals = (vm for vm in self.records.values() if not (vm.spec.stands_in_for or vm.spec.clone_of))
        return [vm for vm in originals if vm.spec.app.service == service]

    def clone_of(self, index, vm_id):
        """Return the name of the clone to which a VM on this machine belongs, if any."""
        record = self.hypervisors[index].node.state.view.vm(vm_id)
        return record.spec.app.app if record and record.spec.clone_of else ""

    def holder(self, vm_id):
        record = self.records.get(vm_id)
        return self.node_ids.index(record.placement.node_id) if record and record.placement else None

    def can_reach(self, index, other):
        return (index in self.cut_off) == (other in self.cut_off)

    def _progress(self, node):
        return node.local.manifest.network_id != self._first_id, node.state.replica.state.height

    def refresh(self):
        newest = max(self.running.values(), key=self._progress, default=None)
        if newest is None or self._progress(newest) < self._newest:
            return
        self._newest, before = self._progress(newest), self.records
        self.records = {vm.vm_id: vm for vm in newest.state.view.vms()}
        for vm_id, vm in self.records.items():
            self._names[vm_id], old = vm.spec.name, before.get(vm_id)
            if old is None or (old.status.phase, old.status.reason) != (vm.status.phase, vm.status.reason):
                self.trace(f"{vm.spec.name} is reported {vm.status.phase} {vm.status.reason}")

    # --- guests and their clients ---

    async def _tick(self):
        while True:
            await trio.sleep(TICK_S)
            self.refresh()
            healthy = [(vm.model.service, vm.index) for vm in self.processes() if vm.is_active and vm.model.is_healthy]
            for process in self.processes():
                databases = (index for service, index in healthy if service == process.model.sibling("db"))
                self._step(process, has_db=any(self.can_reach(process.index, index) for index in databases))
            self.checks.check_guests()
            try:
                self.check_architectures()
            except InvariantError as exc:
                self.checks.fail("architecture", str(exc))
            for service in ("db", "web"):
                if service not in self.quiet and self.rng.random() < REQUEST_CHANCE:
                    self._request(service)
            self.checks.check_reports()

    def _step(self, process, *, has_db):
        service = process.model.service
        if trio.current_time() >= process.runs_until_s:
            self.checks.note_stop(process)
            process.crash(f"its guard: {KILLED}")
        if process.vm.stall_reason and process.index not in self.filled and process.index in self.running:
            process.vm.stall_reason = ""
        if process.is_active:
            for message in process.model.step(
                TICK_S, has_db=has_db, is_slow=self.slow[service], is_crashing=self.crashing[service]
            ):
                self.trace(f"{process} sends: {message}")
                process.tell(message)

    def _request(self, service):
        """Send a request from a random machine, to a VM that its node names. Without a node, use a connection that is open."""
        origin = self.rng.randrange(len(self.keys))
        if origin in self.running:
            names = self[origin].network.dns.zone.names
            found = [vm for vm in names.of_account(USER.account_id, f"{APP}-{service}") or () if vm.node_id]
            found = list(filter(names.is_live, found)) or [vm for vm in found if not names.is_draining(vm)]
            targets = [(self.node_ids.index(vm.node_id), vm.identity, names.is_live(vm)) for vm in found]
        else:
            targets = [(vm.index, vm.vm_id, False) for vm in self.processes(service) if vm.model.request_count]
        if not targets:
            return
        index, vm_id, is_in_rotation = self.rng.choice(targets)
        if not self.can_reach(origin, index):
            return
        if (sleeper := self.enclosing(vm_id)) in self.worlds[index].saved and sleeper in self.hypervisors[index].traffic:
            self.hypervisors[index].traffic[sleeper].arrive()
        process = self.process(index, vm_id)
        if process is None or not (process.is_active and process.model.is_healthy and process.vm.gate is Gate.OPEN):
            return
        for each in {process, process.vm}:
            each.model.request_count += 1
        if index in self.filled:
            process.vm.stall_reason = DISK_FULL_REASON
            self.trace(f"{process} stalls")
            return
        if service in self.plan.stateful:
            process.write(row := next(self._numbers))
            self.checks.note_write(process, row)
        if is_in_rotation:
            self.checks.served_s[service] = trio.current_time()
