"""The fake hypervisor with modelled guests, operations that take time, full disks and kills."""

import math
import os
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial

import msgspec
import trio

from formation.core.errors import HostError, UnavailableError
from formation.core.model.guest_exec import Frame, Kind
from formation.core.model.workload.clone import clone_prefix, clone_volume_name
from formation.core.model.workload.gate import Gate
from formation.testing.guest_agent import FakeGuestAgent
from formation.testing.host import FakeHost, FakeVm
from formation.testing.hypervisor import FakeArrival, FakeHypervisor
from formation.vmm.containers.app_guest import MOUNTS_PROGRAM
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.hypervisor.hardware import ROOT_DISK
from formation.vmm.hypervisor.host_kernel.driver import CAPABILITIES as HOST_CAPABILITIES
from tests.sim.nodes.checks import CAPTURED_ROWS
from tests.sim.nodes.containers import Container
from tests.sim.nodes.guest import Guest
from tests.sim.nodes.system import RUNNING_AS, KilledError

ON_HOST = "is on the host"
KILLED = "the hypervisor was killed by signal 9 (SIGKILL)"


@dataclass(slots=True, kw_only=True)
class Host(FakeHost):
    """A VM's `data` is on its volumes. Only an app VM has several."""

    volume_of: dict = field(default_factory=dict)
    """Row -> the volume to which a container has written it. All hosts share this."""
    incomplete: set = field(default_factory=set)
    """The VMs whose incoming migration has not delivered everything."""

    def disk_content(self, vm_id, name):
        return msgspec.json.encode((name, self.disks[vm_id][name], self.rows_on(vm_id, name)))

    def rows_on(self, vm_id, name):
        return [] if name == ROOT_DISK else [row for row in self.data.get(vm_id, ()) if self._is_on(row, name)]

    def drop_rows(self, vm_id, name):
        if kept := [row for row in self.data.pop(vm_id, ()) if not self._is_on(row, name)]:
            self.data[vm_id] = kept

    def _is_on(self, row, name):
        volume = self.volume_of.get(row, name)
        return volume == name or ("--" in name and name.endswith(_clone_suffix(volume)))


@cache
def _clone_suffix(volume):
    """The name of a clone's volume ends with a digest of the original's."""
    return clone_volume_name("", volume).removeprefix(clone_prefix(""))


class Process(FakeVm):
    replaced_folders = ()
    """The ends of the paths of the host folders that are no longer those which it has."""
    must_restart = False
    """Whether it has failed to get a new host folder."""

    async def follow_shares(self, shares):
        return [share for share in shares if str(share.path).endswith(self.replaced_folders)]

    def __init__(self, hypervisor, request):
        self.model = None
        can = hypervisor.capabilities if request.on_host is None else HOST_CAPABILITIES
        super().__init__(hypervisor.world, request, hypervisor.clock, can)
        self.cluster, self.index = hypervisor.cluster, hypervisor.index
        self.vm = self
        """For a container, this is its app VM."""
        self.created_volumes = set()
        """The volumes that had no file before this process."""
        self.gate = hypervisor.gate_of(request.vm_id)
        self.containers.make = partial(Container, self)
        self.connect()

    def __str__(self):
        return f"{self.cluster.name_of(self.vm_id)} on n{self.index}"

    @property
    def memory(self):
        return msgspec.json.encode(self.model).decode()

    @memory.setter
    def memory(self, text):
        self.model = msgspec.json.decode(text, type=Guest) if text else None

    @property
    def is_active(self):
        return not (self.has_ended or self.is_paused or self.stall_reason)

    @property
    def rows(self):
        return self._world.data.setdefault(self.vm_id, []) if self.plugged else []

    def write(self, row):
        self.rows.append(row)

    def tell(self, message):
        self.messages.send_nowait(message)

    async def add_disk(self, volume):
        if volume.name not in self._world.disks[self.vm_id]:
            self.created_volumes.add(volume.name)
        await super().add_disk(volume)

    def connect(self):
        """Forget what the previous node process knew."""
        self.guest, self.agent = FakeGuestAgent(), GuestAgent(self.vm_id, self._handle_message)
        # Programs bypass the wire protocol, which would cost more than the rest of the guest.
        self.agent.run = self._run_program
        self.messages, self._pending = trio.open_memory_channel(math.inf)
        if self.boot_ms is None:
            self._failure, self._settled = "", trio.Event()

    async def serve_agent(self):
        for message in self.model.greeting():
            self.messages.send_nowait(message)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_messages)
            await super().serve_agent()
            nursery.cancel_scope.cancel()

    async def _send_messages(self):
        await self.agent.wait_handshake()
        async for message in self._pending:
            await self.guest.send_frame(Frame(Kind.WORD, message.encode()))

    async def _handle_message(self, word):
        name, _, text = word.decode().partition(" ")
        if name == "ready":
            self.report_ready()
        elif name == "failed":
            self.report_failed(text)

    async def _run_program(self, arguments, *, timeout_s, user=""):
        deadline_s = trio.current_time() + timeout_s
        await trio.sleep(0.01)
        while not self.is_active:
            if self.has_ended:
                raise UnavailableError("the command was interrupted: the VM stopped or its agent disconnected")
            with trio.fail_at(deadline_s):
                await trio.sleep(0.5)
        if tuple(arguments[1:3]) == ("volumes", "share"):
            return self.containers.mount_shares(tuple(arguments[3:])), b""
        return (0, self.containers.mounts()) if arguments == MOUNTS_PROGRAM else self.model.run(tuple(arguments))

    async def _check(self, feature=None):
        await super()._check(feature)
        _exit_if_killed()

    async def stop(self, *, ask_guest):
        _exit_if_killed()
        if not self.has_ended:
            self.cluster.checks.note_stop(self)
            await self.cluster.take_time(f"{self} is being stopped")
        return await super().stop(ask_guest=ask_guest)

    async def send(self, open_channel, *, is_seeded=False):
        await self.cluster.take_time(f"{self} is being sent")
        await self.pause()
        try:
            return await super().send(open_channel, is_seeded=is_seeded)
        except BaseException:
            _exit_if_killed()
            self.is_paused = False
            raise

    def crash(self, reason):
        _exit_if_killed()
        if not self.has_ended:
            self.cluster.trace(f"{self} ends: {reason}")
        super().crash(reason)


def _exit_if_killed():
    if (hypervisor := RUNNING_AS.get()) is not None and hypervisor.is_killed:
        raise KilledError


class Arrival(FakeArrival):
    """As with a real hypervisor, a guest that has arrived waits in a paused process, which outlives the node."""

    async def accept(self, name, stream):
        data = b""
        while chunk := await stream.receive_some(65536):
            data += chunk
        vm = self._vm
        vm.memory, self._world.data[vm.vm_id], containers = msgspec.json.decode(data)
        vm.containers.load(containers)
        vm.is_paused, self._world.processes[vm.vm_id] = True, vm
        self._world.incomplete.discard(vm.vm_id)
        vm.cluster.trace(f"{vm} has arrived")
        await stream.send_eof()

    async def take(self):
        if self._vm.has_ended or not self._vm.is_paused:
            raise HostError("the transfer is incomplete")
        await self._vm.resume()
        self._hypervisor.serve_agent_soon(self._vm)
        return self._vm

    async def give_up(self):
        if self._vm.model is None or self._vm.is_paused:
            await self._hypervisor.remove_vm(self._vm.vm_id)


class Hypervisor(FakeHypervisor):
    """Belongs to one node process."""

    def __init__(self, cluster, index, clock):
        super().__init__(clock=clock, world=cluster.worlds[index], is_ready_at_once=False)
        self.cluster, self.index, self.clock = cluster, index, clock
        self.node = None
        self.is_killed = False
        self.may_end = False
        """An error was injected into a vital service."""
        self.gate_of = lambda _: Gate.OPEN
        self._connected = set()
        self.request_scope = trio.CancelScope()
        """Of the API request in progress."""

    @property
    def is_disk_full(self):
        return self.index in self.cluster.filled

    def kill(self):
        """Keep the clean-up handlers of the node, which a killed process would not run, away from the host."""
        self.is_killed, self.world, self.arriving = True, Host(), {}
        self.request_scope.cancel()

    def _fault(self, call):
        if self.is_disk_full and call in ("boot", "receive", "sleep", "wake", "keep", "room"):
            raise HostError("disk error: No space left on device", hint="check that the disk is writable and not full")

    def make_vm(self, request):
        return Process(self, request)

    def follow_gates(self, gate_of):
        self.gate_of = gate_of

    async def apply_gate(self, vm_id):
        if vm_id in self.world.processes:
            self.world.processes[vm_id].gate = self.gate_of(vm_id)

    def serve_agent_soon(self, vm):
        if vm not in self._connected:
            self._connected.add(vm)
            vm.model = vm.model or Guest.boot(vm.request)
            vm.model.clone = self.cluster.clone_of(self.index, vm.vm_id) or vm.model.clone
            vm.connect()
            super().serve_agent_soon(vm)

    async def boot_vm(self, request):
        await self.cluster.take_time()
        created = {volume.name for volume in request.volumes}.difference(self.volumes(request.vm_id))
        vm = await super().boot_vm(request)
        vm.created_volumes = created
        self.cluster.trace(f"{vm} boots version {vm.model.env['VERSION']} with {len(vm.rows)} rows")
        if request.on_host is not None:
            self.cluster.trace(f"{vm} {ON_HOST}")
            if self.index not in self.cluster.plan.on_host:
                self.cluster.checks.fail("host", f"{vm} runs on a host that has not allowed that")
        self.cluster.checks.note_boot(vm, has_volume=len(created) < len(request.volumes))
        return vm

    async def adopt_vm(self, vm_id):
        if vm_id in self.world.incomplete:
            await self.remove_vm(vm_id)
        if vm_id in self.world.saved and vm_id in self.world.processes:
            self.world.processes[vm_id].crash(KILLED)
        return await super().adopt_vm(vm_id)

    async def receive_vm(self, request):
        """As with a real hypervisor, a volume that the source has yet to restore does not arrive."""
        sent = self.cluster.worlds[self.cluster.holder(request.vm_id)].disks.get(request.vm_id, ())
        request = replace(request, volumes=tuple(one for one in request.volumes if one.name in sent))
        await super().receive_vm(request)
        self.world.incomplete.add(request.vm_id)
        return Arrival(self, request)

    async def sleep_vm(self, request, *, prepare):
        await self.cluster.take_time()
        sleeping = await super().sleep_vm(request, prepare=prepare)
        self.world.saved[request.vm_id].is_paused = True
        self.cluster.trace(f"{self.world.saved[request.vm_id]} sleeps")
        return sleeping

    async def wake_vm(self, vm_id, *, runs_until_s):
        await self.cluster.take_time()
        vm = await super().wake_vm(vm_id, runs_until_s=runs_until_s)
        vm.gate = self.gate_of(vm_id)
        self.cluster.trace(f"{vm} wakes")
        return vm

    def _clear(self, vm_id):
        if vm_id in self.world.disks:
            self.cluster.trace(f"{self.cluster.name_of(vm_id)} leaves n{self.index}")
        self.world.incomplete.discard(vm_id)
        super()._clear(vm_id)

    async def move_out(self, vm_id, target):
        await super().move_out(vm_id, target)
        self._stamp(target.iterdir())

    async def move_volume_out(self, vm_id, name, target):
        """One rename, which a kill cannot divide."""
        await trio.lowlevel.checkpoint()
        target.write_bytes(self.world.disk_content(vm_id, name))
        del self.world.disks[vm_id][name]
        self.world.drop_rows(vm_id, name)
        self._stamp([target])

    def _stamp(self, paths):
        for path in paths:
            os.utime(path, ns=(self.clock.now_ns(),) * 2)

    async def move_in(self, vm_id, source):
        rows = [row for path in source.iterdir() for row in msgspec.json.decode(path.read_bytes())[2]]
        await super().move_in(vm_id, source)
        self.world.data[vm_id] = list(dict.fromkeys(rows))

    async def drop_volume(self, vm_id, name):
        await super().drop_volume(vm_id, name)
        self.world.drop_rows(vm_id, name)

    @asynccontextmanager
    async def capture(self, vm_id, *, since):
        async with super().capture(vm_id, since=since) as capture:
            CAPTURED_ROWS.set(frozenset(self.world.data.get(vm_id, ())))
            yield capture
