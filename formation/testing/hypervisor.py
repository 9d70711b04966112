"""In-memory fake hypervisor with fault injection. It passes the same contract tests as the real drivers.

Processes, disks and logs live in a `FakeHost`, so they survive a node restart as real ones do. Tests act as the guests.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import trio
from trio.testing import memory_stream_pair

from formation.backup.ext4.space import FileSystemSpace
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError
from formation.core.spec import PortMap, Snapshot
from formation.core.units import GIB
from formation.net.held_traffic import HeldTraffic
from formation.net.lease import NicLease
from formation.p2p.transport import ByteStream, TaskStatus
from formation.testing.guest_agent import FakeGuestAgent
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.console import LOG_SEGMENT_SIZE_MAX_BYTES, MARK, Console, last_lines
from formation.vmm.guest.exit_reason import POWERED_OFF, ServiceExit
from formation.vmm.guest.timestamps import timed_lines
from formation.vmm.host.numa import CpuShare
from formation.vmm.hypervisor.capture import Capture, UnchangedDisk, make_token, marks_of
from formation.vmm.hypervisor.hardware import ROOT_DISK, DiskSpace, DiskUse, Feature, HostUsage, Size, Volume
from formation.vmm.hypervisor.interface import (
    ACPI_STOP_DEADLINE_S,
    AGENT_STOP_DEADLINE_S,
    BootRequest,
    Capabilities,
    OpenChannel,
    StopHow,
    need_feature,
)
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.sleeping import SavedGuest, SleepingVm, UnusableMemoryError

CAPABILITIES = Capabilities(
    name="fake",
    version="1",
    accelerator="none",
    why="in memory",
    has_agent=True,
    has_console=True,
    features=frozenset(Feature),
)
REPAIRABLE, UNREPAIRABLE = "its superblock is invalid", "its file is truncated"
_MEMORY_CHANNEL = "memory"


@dataclass(frozen=True, slots=True, kw_only=True)
class FakeSnapshot:
    """The content of a fake snapshot."""

    disks: Mapping[str, int]
    size: Size | None = None
    """None if the VM was stopped."""
    memory: str = ""


@dataclass(slots=True, kw_only=True)
class FakeHost:
    """The processes and files of a fake host. Share it between two hypervisors to simulate a node restart."""

    processes: dict[str, FakeVm] = field(default_factory=dict)
    saved: dict[str, FakeVm | None] = field(default_factory=dict)
    """VM id -> the last process of a sleeping guest; None if its saved memory is damaged."""
    logs: dict[str, MemoryLog] = field(default_factory=dict)
    """One log per VM directory."""
    disks: dict[str, dict[str, int]] = field(default_factory=dict)
    """VM id -> disk name -> size in GiB."""
    snapshots: dict[Path, FakeSnapshot] = field(default_factory=dict)
    """By `VM_ID/NAME`."""
    data: dict[str, list[str]] = field(default_factory=dict)
    """VM id -> what tests wrote to its disks. It follows the disks through migration, retention and points."""
    used_bytes: dict[tuple[str, str], int] = field(default_factory=dict)
    """(VM id, disk) -> what its guest has written."""
    size_bytes: int = 1024 * GIB
    """Of the host's file system."""

    def disk_space(self, vm_id: str, name: str) -> DiskSpace:
        """Measure a disk."""
        size_bytes, used_bytes = self.disks[vm_id][name] * GIB, self.used_bytes.get((vm_id, name), 0)
        inside = FileSystemSpace(
            used_bytes=used_bytes, free_bytes=size_bytes - used_bytes, used_inode_count=0, free_inode_count=1
        )
        return DiskSpace(size_bytes=size_bytes, stored_bytes=used_bytes, inside=inside)

    def disk_content(self, vm_id: str, name: str) -> bytes:
        """Return the bytes of a disk's file: its name, its size and the test's data, as JSON. `move_in` reads them."""
        return msgspec.json.encode((name, self.disks[vm_id][name], self.data.get(vm_id, [])))


@dataclass(frozen=True, slots=True)
class FakeDisk:
    """A `DiskSource` in memory."""

    name: str
    content: bytes
    is_incremental: bool = False

    @property
    def size_bytes(self) -> int:
        """See `DiskSource`."""
        return len(self.content)

    @property
    def mark(self) -> str:
        """Identifies the content in a token."""
        return sha256(self.content).hexdigest()[:24]

    def blocks(self) -> Iterator[int]:
        """See `DiskSource`."""
        return iter(range(-(-self.size_bytes // BLOCK_SIZE_BYTES)))

    def read(self, block: int) -> bytes:
        """See `DiskSource`."""
        return self.content[block * BLOCK_SIZE_BYTES : (block + 1) * BLOCK_SIZE_BYTES]


class FakeVm:
    """A fake VM process. Tests control its guest with `report_ready`, `report_failed`, `crash` and `memory`."""

    def __init__(self, world: FakeHost, request: BootRequest, clock: Clock, can: Capabilities) -> None:
        self.vm_id = request.vm_id
        self.generation, self.recipe, self.run = request.generation, request.recipe, request.run
        self.request = request
        self.started_ms = clock.now_ns() // NS_PER_MS
        self.boot_ms = request.boot_ms
        self.minds_agent = True
        self.minds_acpi = True
        self.typed = b""
        self.runs_until_s = request.runs_until_s
        self.size = Size(vcpus=request.vcpus, memory_mib=request.memory_mib)
        self.plugged = [volume.name for volume in request.volumes]
        self.is_paused = self.is_captured = self.was_sent_seeded = False
        self.seed: dict[str, bytes] = {}
        """File name -> content of the seed that it arrived with."""
        self.cpus = request.cpus
        self.cpu_s = self.waited_s = 0.0
        self.memory_bytes = 0
        self.priority: tuple[int, bool] | None = None
        self.shutdown_grace_s = 0.0
        self.memory = ""
        """The content of the guest's memory, which snapshots and migrations preserve."""
        self._can = can
        self.console = Console(world.logs.setdefault(request.vm_id, MemoryLog()), self._type, clock)
        self.guest = FakeGuestAgent()
        """The guest side of the agent."""
        self.agent = GuestAgent(request.vm_id, self._handle_message)
        self._world = world
        self._clock = clock
        self._failure = ""
        self._settled = trio.Event()
        if self.boot_ms is not None:
            self._settled.set()
        self._exited = trio.Event()
        self._exit_reason = self._stall_reason = ""

    @property
    def capabilities(self) -> Capabilities:
        """See `BootedVm`."""
        return self._can

    @property
    def stall_reason(self) -> str:
        """See `BootedVm`. Tests set it to simulate a full host disk; the guest does not respond until they clear it."""
        return self._stall_reason

    @stall_reason.setter
    def stall_reason(self, reason: str) -> None:
        self._stall_reason = reason
        self.guest.set_frozen(bool(reason))

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""
        return self._exited.is_set()

    async def wait_ready(self) -> int:
        """See `BootedVm`."""
        await self._settled.wait()
        if self.boot_ms is None:
            raise HostError(self._failure or self._exit_reason, hint=f"formation vm logs {self.vm_id}")
        return self.boot_ms

    async def wait_exit(self) -> str:
        """See `BootedVm`."""
        await self._exited.wait()
        return self._exit_reason

    async def stop(self, *, ask_guest: bool) -> StopHow:
        """See `BootedVm`."""
        await trio.lowlevel.checkpoint()
        if self.has_ended:
            return StopHow.ALREADY
        how = StopHow.KILL
        if ask_guest and self.minds_agent and not self.stall_reason:
            how = StopHow.AGENT
        elif ask_guest:
            await trio.sleep(AGENT_STOP_DEADLINE_S)
            how = StopHow.ACPI
            if not self.minds_acpi or self.stall_reason:
                await trio.sleep(ACPI_STOP_DEADLINE_S)
                how = StopHow.KILL
        self.crash(POWERED_OFF if how is not StopHow.KILL else "the hypervisor was killed by signal 9 (SIGKILL)")
        return how

    async def move_ports(self, ports: tuple[PortMap, ...], *, old: str, new: str) -> None:
        """See `BootedVm`. A fake VM has no listeners to move."""
        await trio.lowlevel.checkpoint()

    async def pause(self) -> None:
        """See `BootedVm`."""
        await self._check(Feature.PAUSE)
        self.is_paused = True

    async def resume(self) -> None:
        """See `BootedVm`."""
        await self._check(Feature.PAUSE)
        self.is_paused = False

    async def resize(self, size: Size) -> Size:
        """See `BootedVm`."""
        await self._check()
        features = self._can.features
        if (Feature.ADD_VCPUS if size.vcpus > self.size.vcpus else Feature.REMOVE_VCPUS) in features:
            self.size = replace(self.size, vcpus=size.vcpus)
        if (Feature.ADD_MEMORY if size.memory_mib > self.size.memory_mib else Feature.REMOVE_MEMORY) in features:
            self.size = replace(self.size, memory_mib=size.memory_mib)
        return self.size

    async def grow_disk(self, name: str, size_gib: int) -> None:
        """See `BootedVm`."""
        await self._check(Feature.GROW_DISK)
        disks = self._world.disks[self.vm_id]
        if name not in disks or (name != ROOT_DISK and name not in self.plugged):
            raise ConflictError(f"{self.vm_id} has no disk {name}", hint="list its volumes with: formation vm show")
        if size_gib < disks[name]:
            raise ConflictError(f"cannot shrink disk {name}: it already has {disks[name]}GiB", hint="give a larger size")
        disks[name] = size_gib

    async def add_disk(self, volume: Volume) -> None:
        """See `BootedVm`."""
        await self._check(Feature.PLUG_DISK)
        self._world.disks[self.vm_id].setdefault(volume.name, volume.size_gib)
        if volume.name not in self.plugged:
            self.plugged.append(volume.name)

    async def remove_disk(self, name: str) -> None:
        """See `BootedVm`."""
        await self._check(Feature.PLUG_DISK)
        if name in self.plugged:
            self.plugged.remove(name)

    async def use(self) -> HostUsage:
        """See `BootedVm`."""
        await self._check()
        disks = {name: DiskUse() for name in (ROOT_DISK, *self.plugged)}
        return HostUsage(cpu_s=self.cpu_s, waited_s=self.waited_s, memory_bytes=0, disks=disks)

    def set_priority(self, *, cpu_millis: int, is_expendable: bool) -> None:
        """See `BootedVm`."""
        self.priority = cpu_millis, is_expendable

    def footprint(self) -> HostUsage:
        """See `BootedVm`."""
        return HostUsage(cpu_s=self.cpu_s, memory_bytes=self.memory_bytes)

    async def bind_cpus(self, share: CpuShare) -> None:
        """See `BootedVm`."""
        await self._check(Feature.PIN_CPUS)
        self.cpus = share

    async def snapshot(self, folder: Path) -> None:
        """See `BootedVm`."""
        await self._check(Feature.SNAPSHOT)
        if folder in self._world.snapshots:
            raise ConflictError(f"snapshot {folder.name} already exists", hint="choose another name")
        disks = dict(self._world.disks[self.vm_id])
        self._world.snapshots[folder] = FakeSnapshot(disks=disks, size=self.size, memory=self.memory)

    async def send(self, open_channel: OpenChannel, *, is_seeded: bool = False) -> int:
        """See `BootedVm`."""
        await self._check(Feature.MIGRATE)
        self.was_sent_seeded = is_seeded
        stream = await open_channel(_MEMORY_CHANNEL)
        try:
            await stream.send_all(msgspec.json.encode((self.memory, self._world.data.get(self.vm_id, []))))
            await stream.send_eof()
            # The target closes its side once it has received everything.
            while await stream.receive_some(1):
                pass
        finally:
            await stream.aclose()
        self.is_paused = True
        return 0

    async def _check(self, feature: Feature | None = None) -> None:
        await trio.lowlevel.checkpoint()
        if feature is not None:
            need_feature(self._can, feature)
        if self.has_ended:
            raise ConflictError(f"{self.vm_id} is not running", hint="start it with: formation vm start")

    async def serve_agent(self) -> None:
        """Connect the host and guest sides of the agent until the process exits."""
        host, guest = memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.agent.serve, host)
            nursery.start_soon(self.guest.serve, guest)
            await self._exited.wait()
            nursery.cancel_scope.cancel()

    async def _handle_message(self, word: bytes) -> None:
        """Ignore the message; tests set readiness directly."""

    def report_ready(self) -> None:
        """Simulate the agent's `ready` message."""
        if self.boot_ms is None and not self.has_ended:
            self.boot_ms = self._clock.now_ns() // NS_PER_MS - self.started_ms
            self._settled.set()

    def report_failed(self, reason: str) -> None:
        """Simulate the agent's `failed` message."""
        if self.boot_ms is None:
            self._failure = reason
            self._settled.set()

    def report_exit(self, status: int, reason: str = "") -> None:
        """Simulate the agent's `exited` message."""
        self.agent.service_exit = ServiceExit(status, reason)
        self.agent.service_ended.set()

    def crash(self, reason: str) -> None:
        """Simulate the exit of the process."""
        if not self.has_ended:
            self._exit_reason = reason
            self._exited.set()
            self._settled.set()
            self.console.close()
            self._world.processes.pop(self.vm_id, None)

    async def _type(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.typed += data


class FakeTraffic(HeldTraffic):
    """Held traffic without sockets. Tests act as clients with `arrive`."""

    def __init__(self) -> None:
        super().__init__()
        self.rejected_count = 0
        self._arrived = trio.Event()

    def arrive(self) -> None:
        """Simulate a client."""
        self._arrived.set()

    async def hold(self, nic: NicLease) -> None:
        """See `HeldTraffic`."""

    async def wait(self) -> None:
        """See `HeldTraffic`."""
        await self._arrived.wait()

    def reject(self) -> None:
        """See `HeldTraffic`."""
        if self._arrived.is_set():
            self.rejected_count += 1
            self._arrived = trio.Event()


class FakeSleepingVm(SleepingVm):
    """A fake `SleepingVm`."""

    def __init__(self, hypervisor: FakeHypervisor, vm_id: str) -> None:
        last, saved = hypervisor.world.saved[vm_id], SavedGuest()
        if last is not None:
            saved = SavedGuest(
                generation=last.generation, recipe=last.recipe, started_ms=last.started_ms, memory_mib=last.request.memory_mib
            )
        traffic = hypervisor.traffic[vm_id] = FakeTraffic()
        super().__init__(vm_id, saved, hypervisor.capabilities, hypervisor.world.logs[vm_id], traffic)
        self._hypervisor = hypervisor

    async def wake(self, nic: NicLease | None, *, runs_until_s: float) -> FakeVm:
        """See `SleepingVm`."""
        return await self._hypervisor.wake_vm(self.vm_id, runs_until_s=runs_until_s)

    async def discard(self) -> None:
        """See `SleepingVm`."""
        self._hypervisor.world.saved.pop(self.vm_id, None)


class FakeArrival:
    """A fake `Arrival`."""

    def __init__(self, hypervisor: FakeHypervisor, request: BootRequest) -> None:
        self._hypervisor = hypervisor
        self._vm = hypervisor.arriving[request.vm_id] = hypervisor.make_vm(request)
        self._is_whole = False

    @property
    def _world(self) -> FakeHost:
        return self._hypervisor.world

    async def seed(self, fill: Callable[[Path], Awaitable[None]]) -> None:
        """See `Arrival`. The seed is only recorded, for tests to check."""
        with TemporaryDirectory() as name:
            await fill(Path(name))
            self._vm.seed = {path.name: path.read_bytes() for path in Path(name).iterdir()}

    async def accept(self, name: str, stream: ByteStream) -> None:
        """See `Arrival`."""
        data = b""
        while chunk := await stream.receive_some(4096):
            data += chunk
        if data and name == _MEMORY_CHANNEL:
            self._vm.memory, self._world.data[self._vm.vm_id] = msgspec.json.decode(data)
            self._is_whole = True
        await stream.send_eof()

    async def take(self) -> FakeVm:
        """See `Arrival`."""
        await trio.lowlevel.checkpoint()
        if not self._is_whole:
            raise HostError(f"the transfer of {self._vm.vm_id} is incomplete", hint="the VM keeps running on the source node")
        self._world.processes[self._vm.vm_id] = self._vm
        self._hypervisor.serve_agent_soon(self._vm)
        self._vm.report_ready()
        return self._vm

    async def give_up(self) -> None:
        """See `Arrival`."""
        await trio.lowlevel.checkpoint()
        if self._world.processes.get(self._vm.vm_id) is not self._vm:
            self._is_whole = False
            self._world.disks.pop(self._vm.vm_id, None)
            self._world.data.pop(self._vm.vm_id, None)
            self._world.logs.pop(self._vm.vm_id, None)


class FakeHypervisor:
    """An in-memory hypervisor with fault injection.

    Args:
      world: the host; pass the same one again to simulate a node restart.
      is_ready_at_once: guests become ready as soon as they boot.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        world: FakeHost | None = None,
        is_ready_at_once: bool = True,
        capabilities: Capabilities = CAPABILITIES,
    ) -> None:
        self.world = world or FakeHost()
        self.capabilities = capabilities
        self.is_ready_at_once = is_ready_at_once
        self.faults: dict[str, list[FormationError]] = {}
        """Call name -> errors of its next calls. The names: `adopt`, `boot`, `receive`, `lease`, `remove`, `keep`, `room`,
        `capture`, `sleep` and `wake`."""
        self.traffic: dict[str, FakeTraffic] = {}
        """What is held for each VM since it last fell asleep."""
        self.pause_ms = 0
        """What captures of running VMs report."""
        self.arriving: dict[str, FakeVm] = {}
        """The processes that were created for incoming migrations."""
        self._clock = clock
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """See `Hypervisor`."""
        async with trio.open_nursery() as self._nursery:
            task_status.started(None)
            await trio.sleep_forever()

    def make_vm(self, request: BootRequest) -> FakeVm:
        """Create the process for a boot, a wake or an incoming migration."""
        return FakeVm(self.world, request, self._clock, self.capabilities)

    def serve_agent_soon(self, vm: FakeVm) -> None:
        """Connect to the agent of a newly started or adopted VM."""
        if self._nursery is not None:
            self._nursery.start_soon(vm.serve_agent)

    async def boot_vm(self, request: BootRequest) -> FakeVm:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        if request.vm_id in self.world.processes:
            raise ConflictError(f"{request.vm_id} is already running")
        self._fault("boot")
        self._disks(request)
        vm = self.make_vm(request)
        if request.snapshot is not None:
            self._restore(vm, request.snapshot)
        self.world.processes[request.vm_id] = vm
        self.serve_agent_soon(vm)
        if self.is_ready_at_once:
            vm.report_ready()
        return vm

    async def receive_vm(self, request: BootRequest) -> FakeArrival:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        need_feature(self.capabilities, Feature.MIGRATE)
        if request.vm_id in self.inventory():
            raise ConflictError(f"this node already has files of {request.vm_id}", hint="see the node's log")
        self._fault("receive")
        self._disks(request)
        return FakeArrival(self, request)

    def _restore(self, vm: FakeVm, path: Path) -> None:
        kept = self.world.snapshots[path]
        assert kept.size is not None, "it has no memory"
        self.world.disks[vm.vm_id].update(kept.disks)
        vm.size, vm.memory = kept.size, kept.memory
        vm.plugged = [name for name in kept.disks if name != ROOT_DISK]

    def _disks(self, request: BootRequest) -> dict[str, int]:
        disks = self.world.disks.setdefault(request.vm_id, {})
        for name, size_gib in ((ROOT_DISK, request.disk_gib), *((v.name, v.size_gib) for v in request.volumes)):
            disks[name] = max(size_gib, disks.get(name, 0))
        return disks

    async def sleep_vm(self, request: BootRequest, *, prepare: Callable[[], Awaitable[None]]) -> FakeSleepingVm:
        """See `Hypervisor`."""
        need_feature(self.capabilities, Feature.SLEEP)
        await prepare()
        self._fault("sleep")
        if request.vm_id not in self.world.processes:
            raise ConflictError(f"{request.vm_id} is not running", hint="start it with: formation vm start")
        self.world.saved[request.vm_id] = self.world.processes[request.vm_id]
        return FakeSleepingVm(self, request.vm_id)

    async def wake_vm(self, vm_id: str, *, runs_until_s: float) -> FakeVm:
        """See `SleepingVm.wake`."""
        await trio.lowlevel.checkpoint()
        self._fault("wake")
        if (last := self.world.saved.pop(vm_id, None)) is None:
            raise UnusableMemoryError("its files are missing")
        request = replace(last.request, boot_ms=last.boot_ms, runs_until_s=runs_until_s)
        vm = self.world.processes[vm_id] = self.make_vm(request)
        vm.started_ms, vm.size, vm.plugged, vm.memory = last.started_ms, last.size, last.plugged, last.memory
        vm.guest.programs = last.guest.programs
        self.serve_agent_soon(vm)
        return vm

    async def adopt_vm(self, vm_id: str) -> FakeVm | FakeSleepingVm | None:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        self._fault("adopt")
        if vm_id in self.world.saved:
            return FakeSleepingVm(self, vm_id)
        vm = self.world.processes.get(vm_id)
        if vm is not None:
            self.serve_agent_soon(vm)
        return vm

    def extend_lease(self, vm_id: str, runs_until_s: float) -> None:
        """See `Hypervisor`. The deadline is only recorded, for tests to check."""
        self._fault("lease")
        for vm in (self.world.processes.get(vm_id), self.arriving.get(vm_id)):
            if vm is not None:
                vm.runs_until_s = runs_until_s

    async def remove_vm(self, vm_id: str) -> None:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        self._clear(vm_id)

    def _clear(self, vm_id: str) -> None:
        self._fault("remove")
        if vm_id in self.world.processes:
            self.world.processes[vm_id].crash("the hypervisor was killed by signal 9 (SIGKILL)")
        self.world.saved.pop(vm_id, None)
        self.world.disks.pop(vm_id, None)
        self.world.data.pop(vm_id, None)
        self.world.logs.pop(vm_id, None)
        for path in [path for path in self.world.snapshots if path.parent.name == vm_id]:
            del self.world.snapshots[path]

    async def move_out(self, vm_id: str, target: Path) -> None:
        """See `Hypervisor`. The directory is real: each disk file holds its size and the test's data, as JSON."""
        files = {disk_file(name): self.world.disk_content(vm_id, name) for name in self.world.disks.get(vm_id, {})}
        await trio.lowlevel.checkpoint()
        self._clear(vm_id)
        target.mkdir()
        for name, content in files.items():
            (target / name).write_bytes(content)

    async def move_in(self, vm_id: str, source: Path) -> None:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        for path in source.iterdir():
            name, size_gib, self.world.data[vm_id] = msgspec.json.decode(path.read_bytes())
            self.world.disks.setdefault(vm_id, {})[name] = size_gib
            path.unlink()
        source.rmdir()

    def set_shutdown_grace(self, vm_id: str, grace_s: float) -> None:
        """See `Hypervisor`."""
        if vm_id in self.world.processes:
            self.world.processes[vm_id].shutdown_grace_s = grace_s

    def volumes(self, vm_id: str) -> tuple[str, ...]:
        """See `Hypervisor`."""
        return tuple(sorted(set(self.world.disks.get(vm_id, ())) - {ROOT_DISK}))

    def host_space(self) -> tuple[int, int]:
        """See `Hypervisor`."""
        return self.world.size_bytes - sum(self.world.used_bytes.values()), self.world.size_bytes

    def measure_disks(self, vm_id: str) -> Mapping[str, DiskSpace]:
        """See `Hypervisor`."""
        return {name: self.world.disk_space(vm_id, name) for name in self.world.disks.get(vm_id, ())}

    async def drop_volume(self, vm_id: str, name: str) -> None:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        assert vm_id not in self.world.processes or name not in self.world.processes[vm_id].plugged, "pull it out first"
        self.world.disks.get(vm_id, {}).pop(name, None)

    async def move_volume_out(self, vm_id: str, name: str, target: Path) -> None:
        """See `Hypervisor`. The file is as in `move_out`."""
        await trio.lowlevel.checkpoint()
        self._fault("move_volume")
        target.write_bytes(self.world.disk_content(vm_id, name))
        await self.drop_volume(vm_id, name)

    async def move_volume_in(self, vm_id: str, name: str, source: Path) -> None:
        """See `Hypervisor`. The data in the file is added to the VM's."""
        await trio.lowlevel.checkpoint()
        self._fault("move_volume")
        assert name not in self.volumes(vm_id)
        _, size_gib, data = msgspec.json.decode(source.read_bytes())
        self.world.disks.setdefault(vm_id, {})[name] = size_gib
        self.world.data[vm_id] = list(dict.fromkeys((*self.world.data.get(vm_id, ()), *data)))
        source.unlink()

    async def find_damage(self, vm_id: str, name: str, *, replays: bool) -> str:
        """See `Hypervisor`. Tests damage a VM's volumes by adding `REPAIRABLE` or `UNREPAIRABLE` to its data."""
        data = () if name == ROOT_DISK else self.world.data.get(vm_id, ())
        return next((damage for damage in (UNREPAIRABLE, REPAIRABLE) if damage in data), "")

    async def repair_disk(self, vm_id: str, name: str, *, keep: Callable[[], Awaitable[Path]]) -> bool:
        """See `Hypervisor`."""
        data, original = self.world.data[vm_id], self.world.disk_content(vm_id, name)
        if UNREPAIRABLE in data:
            return False
        self._fault("keep")
        (await keep() / disk_file(name)).write_bytes(original)
        data.remove(REPAIRABLE)
        return True

    @asynccontextmanager
    async def capture(self, vm_id: str, *, since: str) -> AsyncIterator[Capture]:
        """See `Hypervisor`. The disks have the content of the files of `move_out`, so `move_in` accepts a restored point."""
        await trio.lowlevel.checkpoint()
        self._fault("capture")
        if ROOT_DISK not in self.world.disks.get(vm_id, ()):
            raise NotFoundError(f"{vm_id} has no disks on this node", hint="start it with: formation vm start")
        disks = [FakeDisk(name, self.world.disk_content(vm_id, name)) for name in (ROOT_DISK, *self.volumes(vm_id))]
        yield Capture(
            disks=[UnchangedDisk(name=d.name, size_bytes=d.size_bytes) if d.mark in marks_of(since) else d for d in disks],
            taken_ms=self._clock.now_ns() // NS_PER_MS,
            pause_ms=self.pause_ms if vm_id in self.world.processes else 0,
            token=make_token(disk.mark for disk in disks),
        )

    def snapshots(self, vm_id: str) -> tuple[Snapshot, ...]:
        """See `Hypervisor`."""
        kept = sorted((path.name, one) for path, one in self.world.snapshots.items() if path.parent.name == vm_id)
        return tuple(Snapshot(name=name, taken_ms=1, size_bytes=1, has_memory=one.size is not None) for name, one in kept)

    def snapshot_path(self, vm_id: str, name: str) -> Path:
        """See `Hypervisor`."""
        return Path(vm_id, name)

    def check_snapshot_space(self, vm_id: str, *, memory_mib: int) -> None:
        """See `Hypervisor`."""
        self._fault("room")

    async def keep_disks(self, vm_id: str, name: str) -> None:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        self._fault("keep")
        path = self.snapshot_path(vm_id, name)
        if path in self.world.snapshots:
            raise ConflictError(f"snapshot {name} already exists", hint="choose another name")
        if vm_id not in self.world.disks:
            raise ConflictError("the VM has not run on its node yet, so it has no disks to snapshot", hint="formation vm start")
        self.world.snapshots[path] = FakeSnapshot(disks=dict(self.world.disks[vm_id]))

    async def bring_disks(self, vm_id: str, name: str, *, of: str) -> None:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        self.world.disks.setdefault(vm_id, {}).update(self.world.snapshots[self.snapshot_path(of, name)].disks)

    async def drop_snapshot(self, vm_id: str, name: str) -> None:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        self.world.snapshots.pop(self.snapshot_path(vm_id, name), None)

    def inventory(self) -> tuple[str, ...]:
        """See `Hypervisor`."""
        return tuple(sorted({*self.world.processes, *self.world.disks, *self.world.logs}))

    async def read_log(self, vm_id: str, *, tail_lines: int, is_timed: bool = False) -> bytes:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        if vm_id not in self.world.logs:
            raise NotFoundError(f"{vm_id} has no files on this node", hint="find its node with: formation vm list --all")
        return self.world.logs[vm_id].read_tail(tail_lines, is_timed=is_timed)

    def _fault(self, call: str) -> None:
        if self.faults.get(call):
            raise self.faults[call].pop(0)


class MemoryLog:
    """An in-memory log for the fake hypervisor."""

    def __init__(self) -> None:
        self._data = b""
        self._size_bytes = 0
        self._marks: deque[tuple[int, int]] = deque(maxlen=LOG_SEGMENT_SIZE_MAX_BYTES // MARK.size)

    def append(self, data: bytes, at_ms: int) -> None:
        """Append bytes."""
        self._marks.append((self._size_bytes, at_ms))
        self._size_bytes += len(data)
        self._data = (self._data + data)[-2 * LOG_SEGMENT_SIZE_MAX_BYTES :]

    def read_tail(self, line_count: int, *, is_timed: bool = False) -> bytes:
        """Return the last lines."""
        tail = last_lines(self._data, line_count)
        return timed_lines(tail, self._marks, offset=self._size_bytes - len(tail)) if is_timed else tail
