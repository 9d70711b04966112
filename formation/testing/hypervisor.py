"""In-memory fake hypervisor with fault injection. It passes the same contract tests as the real drivers.

Processes, disks and logs live in a `FakeHost`, so they survive a node restart as real ones do. Tests act as the guests.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import trio

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError
from formation.core.model.workload.gate import Gate
from formation.core.spec import Snapshot
from formation.net.config.egress import Blocked, Rule
from formation.net.held_traffic import HeldTraffic
from formation.net.lease import NicLease
from formation.p2p.transport import ByteStream
from formation.supervision import TaskStatus
from formation.testing.host import MEMORY_CHANNEL, FakeHost, FakeSnapshot, FakeVm
from formation.vmm.hypervisor.capture import Capture, UnchangedDisk, make_token, marks_of
from formation.vmm.hypervisor.hardware import ROOT_DISK, DiskSpace, Feature, NeedData
from formation.vmm.hypervisor.host_kernel.driver import CAPABILITIES as HOST_CAPABILITIES
from formation.vmm.hypervisor.interface import (
    BootRequest,
    Capabilities,
    need_feature,
)
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.sleeping import SavedGuest, SleepingVm, UnusableMemoryError
from formation.vmm.sandbox.egress import FileServers

CAPABILITIES = Capabilities(
    name="fake",
    version="1",
    accelerator="none",
    why="in memory",
    features=frozenset(Feature),
)
REPAIRABLE, UNREPAIRABLE = "its superblock is invalid", "its file is truncated"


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
        if data and name == MEMORY_CHANNEL:
            self._vm.memory, self._world.data[self._vm.vm_id], containers = msgspec.json.decode(data)
            self._vm.containers.load(containers)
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
        self.prepared: list[BootRequest] = []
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
        return FakeVm(self.world, request, self._clock, self.capabilities if request.on_host is None else HOST_CAPABILITIES)

    async def why_not_on_host(self) -> str:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        return self.world.why_not_on_host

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

    async def find_mismatch(self, hypervisor: str, needs: bytes) -> str:
        """See `Hypervisor`."""
        await trio.lowlevel.checkpoint()
        return "" if needs == self.world.processor.encode() else "it needs the CPU that it ran on"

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
        vm.containers.load(kept.containers)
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
        vm.forwards, vm.stop_timeout_s = last.forwards, last.stop_timeout_s
        vm.containers.load(last.containers.save())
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

    def follow_gates(self, gate_of: Callable[[str], Gate]) -> None:
        """See `Hypervisor`. A fake guest has no connections."""

    async def apply_gate(self, vm_id: str) -> None:
        """See `Hypervisor`."""

    def follow_restores(self, need: NeedData) -> None:
        """See `Hypervisor`. A fake guest reads no blocks."""

    def follow_rules(self, rules_of: Callable[[str], tuple[Rule, ...]]) -> None:
        """See `Hypervisor`."""

    async def apply_rules(self, vm_id: str) -> None:
        """See `Hypervisor`."""

    def file_servers(self, vm_id: str) -> FileServers:
        """See `Hypervisor`."""
        return {}

    async def set_file_servers(self, vm_id: str, servers: FileServers) -> bool:
        """See `Hypervisor`."""
        return True

    async def blocked(self, vm_id: str) -> list[Blocked]:
        """See `Hypervisor`."""
        return []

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
        self.world.container_files.pop(vm_id, None)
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

    async def prepare_boot(self, request: BootRequest) -> None:
        """See `Hypervisor`."""
        self.prepared.append(request)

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

    async def find_damage(self, vm_id: str, name: str, *, replays: bool, is_thorough: bool = False) -> str:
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
        # The damage is that of all volumes, so the repair of another may have removed it.
        data[:] = [each for each in data if each != REPAIRABLE]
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

    async def changed_bytes(self, vm_id: str, *, since: str) -> int | None:
        """See `Hypervisor`."""
        return None

    def precopy(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """See `Hypervisor`."""
        return self.capture(vm_id, since=since)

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
