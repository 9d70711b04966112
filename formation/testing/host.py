"""The processes, disks and logs of a fake host, which outlive a `FakeHypervisor`."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec
import trio
from trio.testing import memory_stream_pair

from formation.backup.ext4.space import FileSystemSpace
from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, HostError
from formation.core.spec import PortMap
from formation.core.units import GIB
from formation.net.lease import Forward
from formation.testing.containers import FakeContainers
from formation.testing.guest_agent import FakeGuestAgent
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.console import LOG_SEGMENT_SIZE_MAX_BYTES, MARK, Console, last_lines
from formation.vmm.guest.exit_reason import POWERED_OFF, ServiceExit
from formation.vmm.guest.streams import Changes
from formation.vmm.guest.timestamps import timed_lines
from formation.vmm.host.numa import CpuShare
from formation.vmm.hypervisor.hardware import ROOT_DISK, DiskSpace, Feature, HostUsage, Share, Size, Volume, layer_serial_of
from formation.vmm.hypervisor.interface import (
    ACPI_STOP_DEADLINE_S,
    AGENT_STOP_DEADLINE_S,
    BootRequest,
    Capabilities,
    OpenChannel,
    StopHow,
    need_feature,
)

MEMORY_CHANNEL = "memory"


@dataclass(frozen=True, slots=True, kw_only=True)
class FakeSnapshot:
    """The content of a fake snapshot."""

    disks: Mapping[str, int]
    size: Size | None = None
    """None if the VM was stopped."""
    memory: str = ""
    containers: str = ""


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
    container_files: dict[str, set[str]] = field(default_factory=dict)
    """App VM id -> the containers that have files on its root disk."""
    used_bytes: dict[tuple[str, str], int] = field(default_factory=dict)
    """(VM id, disk) -> what its guest has written."""
    size_bytes: int = 1024 * GIB
    """Of the host's file system."""
    processor: str = ""
    """The CPU model. A running guest can continue only on the same one."""
    why_not_on_host: str = "it is simulated"
    """Empty: it can run apps on its kernel."""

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
        self.added_shares: dict[str, Share] = {}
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
        self.capabilities = can
        self.console = Console(world.logs.setdefault(request.vm_id, MemoryLog()), self._type, clock)
        self.guest = FakeGuestAgent()
        """The guest side of the agent."""
        self.agent = GuestAgent(request.vm_id, self._handle_message)
        stored = world.container_files.setdefault(self.vm_id, set()) if request.is_app_vm else set()
        self.containers = FakeContainers(self, stored)
        self.forwards: set[Forward] = set()
        self.host_paths: dict[str, Path | None] = {}
        self.stop_timeout_s = request.stop_timeout_s
        self._world = world
        self._clock = clock
        self._failure = ""
        self._settled = trio.Event()
        if self.boot_ms is not None:
            self._settled.set()
        self._exited = trio.Event()
        self._exit_reason = self._stall_reason = ""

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
        features = self.capabilities.features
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

    async def plug_layers(self, paths: Sequence[Path]) -> tuple[str, ...]:
        """See `BootedVm`."""
        await self._check()
        self.containers.layers.update(serials := tuple(map(layer_serial_of, paths)))
        return serials

    async def keep_layers(self, serials: Collection[str]) -> None:
        """See `BootedVm`."""
        await self._check()
        self.containers.layers.intersection_update(serials)

    async def set_stop_timeout(self, timeout_s: int) -> None:
        """See `BootedVm`."""
        await self._check()
        self.stop_timeout_s = timeout_s

    async def add_forward(self, forward: Forward) -> None:
        """See `BootedVm`."""
        await self._check()
        self.forwards.add(forward)

    async def remove_forward(self, forward: Forward) -> None:
        """See `BootedVm`."""
        await self._check()
        self.forwards.discard(forward)

    async def show_host_path(self, name: str, path: Path | None) -> None:
        """See `BootedVm`."""
        await self._check()
        assert self.request.on_host is not None
        self.host_paths[name] = path

    async def add_share(self, share: Share) -> None:
        """See `BootedVm`."""
        await self._check()
        assert self.request.shares
        self.added_shares[share.name] = share

    async def follow_shares(self, shares: Sequence[Share]) -> list[Share]:
        """See `BootedVm`. A fake guest reads its folders by their paths, so none is ever stale."""
        return []

    async def use(self) -> HostUsage:
        """See `BootedVm`."""
        await self._check()
        return HostUsage(cpu_s=self.cpu_s, waited_s=self.waited_s, memory_bytes=0)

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
        self._world.snapshots[folder] = FakeSnapshot(
            disks=disks, size=self.size, memory=self.memory, containers=self.containers.save()
        )

    async def describe_needs(self) -> bytes:
        """See `BootedVm`."""
        await self._check()
        return self._world.processor.encode()

    async def send(self, open_channel: OpenChannel, *, is_seeded: bool = False) -> int:
        """See `BootedVm`."""
        await self._check(Feature.MIGRATE)
        self.was_sent_seeded = is_seeded
        stream = await open_channel(MEMORY_CHANNEL)
        try:
            await stream.send_all(
                msgspec.json.encode((self.memory, self._world.data.get(self.vm_id, []), self.containers.save()))
            )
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
            need_feature(self.capabilities, feature)
        if self.has_ended:
            raise ConflictError(f"{self.vm_id} is not running", hint="start it with: formation vm start")

    async def serve_agent(self) -> None:
        """Connect the host and guest sides of the agent until the process exits."""
        if self.request.is_app_vm:
            self.containers.install(self.guest)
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


class MemoryLog:
    """An in-memory log for the fake hypervisor."""

    def __init__(self) -> None:
        self._data = b""
        self._size_bytes = 0
        self._marks: deque[tuple[int, int]] = deque(maxlen=LOG_SEGMENT_SIZE_MAX_BYTES // MARK.size)

    def append(self, data: bytes, at_ms: int, changes: Changes = ()) -> None:
        """Append bytes. A VM has one stream."""
        assert not changes
        self._marks.append((self._size_bytes, at_ms))
        self._size_bytes += len(data)
        self._data = (self._data + data)[-2 * LOG_SEGMENT_SIZE_MAX_BYTES :]

    def read_tail(self, line_count: int, *, is_timed: bool = False) -> bytes:
        """Return the last lines."""
        tail = last_lines(self._data, line_count)
        return timed_lines(tail, self._marks, offset=self._size_bytes - len(tail)) if is_timed else tail
