"""Operations on a running VM, shared by both drivers, which implement the abstract methods.

An invalid operation is rejected before any side effect. Operations are idempotent, and run one at a time because each takes
several requests. The `paused` marker lets a restarted node restore the state. It is created before pausing and removed after
resuming, and neither step can be cancelled halfway, so that no guest is left paused without a marker.

A capture gives way to all of them. Any operation cancels one that is being set up, and those that change how the disks are
attached also end one that is being read.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.core.clock import Clock
from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.model.workload.reasons import DISK_FULL_REASON
from formation.core.spec import PortMap
from formation.core.units import GIB
from formation.net.lease import Forward
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError
from formation.vmm.hypervisor.hardware import (
    PLUGGED_LAYER_COUNT_MAX,
    ROOT_DISK,
    Feature,
    HostUsage,
    Share,
    Size,
    Volume,
    layer_serial_of,
)
from formation.vmm.hypervisor.interface import Capabilities, OpenChannel, PortLostError, StopHow
from formation.vmm.hypervisor.process.disk_files import precopy_of
from formation.vmm.hypervisor.process.handle import ProcessHandle
from formation.vmm.hypervisor.process.served_shares import find_changed, note_served
from formation.vmm.hypervisor.process.snapshots import release_layers
from formation.vmm.hypervisor.process.user_network.gating import gate_new_ports
from formation.vmm.hypervisor.process.user_network.listen_backlog import set_backlogs
from formation.vmm.hypervisor.process.vm import VmProcess
from formation.vmm.hypervisor.process.vm_directory import PAUSED_FILE, VmDirectory, VmState
from formation.vmm.sandbox.limits import limit_process, weigh_process

log = structlog.get_logger(__name__)

DISK_FULL_NOTICE = b"\r\n[formation: the node's disk is full, this VM is paused until there is space]\r\n"
SHARED_PAGES_INTERVAL_S = 60.0


class MutableVm(VmProcess, ABC):
    """A hypervisor process with the `BootedVm` operations that change a running VM."""

    def __init__(self, folder: VmDirectory, process: ProcessHandle, state: VmState, clock: Clock, can: Capabilities) -> None:
        super().__init__(folder, process, state, clock, can)
        self.is_paused = folder.is_marked(PAUSED_FILE)
        self.stall_reason = ""
        self._lock = trio.Lock()
        self._ports_lock = trio.Lock()
        """Forwards are not part of the guest's state, so they wait for no other operation."""
        self._stop_count = 0
        """The calls of `stop` in progress."""
        self._capturing = trio.Lock()
        self._capture_setup = trio.CancelScope()
        self._capture_files: ExitStack | None = None
        """Not None until the last capture has been cleaned up."""
        self._capture_ending = trio.Lock()
        self._shared_bytes, self._shared_until_s = 0, 0.0
        """The resident memory that counts for other processes, and when to measure it again."""

    @asynccontextmanager
    async def _changing(self, feature: Feature | None = None) -> AsyncIterator[None]:
        """Serialize an operation. Raises `ConflictError` if the feature is missing or the process has exited."""
        self.check(feature)
        self._capture_setup.cancel()
        async with self._lock:
            try:
                yield
            finally:
                # A pause, a snapshot and a failed move all stop the guest's clock.
                if not self.is_paused:
                    self.agent.refresh_nowait()

    @property
    def is_captured(self) -> bool:
        """See `BootedVm`."""
        return self._capturing.locked()

    async def _set_disk_full(self, *, is_full: bool) -> None:
        """Set `stall_reason`, and log a change."""
        if is_full and self.stall_reason != DISK_FULL_REASON:
            self.stall_reason = DISK_FULL_REASON
            log.warning("vm.waits_for_space", vm_id=self.vm_id)
            await self.console.feed(DISK_FULL_NOTICE)
        elif self.stall_reason == DISK_FULL_REASON and not is_full:
            self.stall_reason = ""
            log.info("vm.has_space_again", vm_id=self.vm_id)

    @asynccontextmanager
    async def capture(self, since: frozenset[str]) -> AsyncIterator[Capture]:
        """See `VmProcess`."""
        async with self._capturing:
            try:
                yield await self._set_up_capture(since)
            finally:
                await self._try_end_capture()

    def precopy(self, since: frozenset[str]) -> AbstractAsyncContextManager[Capture]:
        """See `VmProcess`."""
        return precopy_of(self.capture(since), self._folder.path)

    async def _set_up_capture(self, since: frozenset[str]) -> Capture:
        with trio.CancelScope() as self._capture_setup:
            async with self._lock:
                try:
                    if not self._stop_count and not self.has_ended:
                        await self._end_capture()
                        self._capture_files = ExitStack()
                        return await self._begin_capture(since, self._capture_files)
                except FormationError:
                    if not self._has_exited():
                        raise
        raise CaptureInterruptedError(f"another operation on {self.vm_id} took precedence over the capture of its disks")

    async def _end_capture(self) -> None:
        """End any capture, so that its reads fail. Shielded. Raises `HostError`, and can then be repeated."""
        with trio.CancelScope(shield=True):
            async with self._capture_ending:
                if self._capture_files is not None:
                    await trio.to_thread.run_sync(self._capture_files.close)
                    if not self._has_exited():
                        await self._release_capture()
                    self._capture_files = None

    async def _try_end_capture(self) -> None:
        try:
            await self._end_capture()
        except HostError as exc:
            if not self._has_exited():
                log.warning("vm.capture_not_ended", vm_id=self.vm_id, error=exc.message)

    def _has_exited(self) -> bool:
        """Like `has_ended`, but true as soon as the process is gone."""
        return self.has_ended or self._is_dead()

    async def stop(self, *, ask_guest: bool) -> StopHow:
        """See `BootedVm`. A capture must not keep the guest paused while it is to shut down."""
        self._capture_setup.cancel()
        self._stop_count += 1
        try:
            return await super().stop(ask_guest=ask_guest)
        finally:
            self._stop_count -= 1

    async def move_ports(self, ports: tuple[PortMap, ...], *, old: str, new: str) -> None:
        """See `BootedVm`."""
        raise ConflictError(f"{self.program_name} cannot move the ports of a running VM", hint="formation vm restart")

    async def show_host_path(self, name: str, path: Path | None) -> None:
        """See `BootedVm`."""
        raise ConflictError(f"{self.vm_id} does not run on the host", hint="formation up --on-host")

    async def add_share(self, share: Share) -> None:
        """See `BootedVm`."""
        async with self._changing():
            await self._plug_share(share)
            await trio.to_thread.run_sync(note_served, self._folder.path, [share])

    async def _plug_share(self, share: Share) -> None:
        raise ConflictError(f"{self.program_name} cannot add a directory to a running VM", hint="formation vm restart")

    async def follow_shares(self, shares: Sequence[Share]) -> list[Share]:
        """See `BootedVm`. A replaced file stays usable in a VM, and logs are rotated too often to restart a whole app."""
        return [share for share in await self._changed_shares(shares) if await trio.Path(share.path).is_dir()]

    async def _changed_shares(self, shares: Sequence[Share]) -> list[Share]:
        return await trio.to_thread.run_sync(find_changed, self._folder.path, shares)

    async def add_forward(self, forward: Forward) -> None:
        """See `BootedVm`."""
        self.check()
        async with self._ports_lock:
            if not await self._set_forward(forward, is_wanted=True):
                port = f"{forward.port.host_port}/{forward.port.transport}"
                raise PortLostError(f"port {port} is already in use on {forward.address}", hint="publish another port")
            await trio.to_thread.run_sync(gate_new_ports, self._folder.path)
            await trio.to_thread.run_sync(set_backlogs, self._folder.path)

    async def remove_forward(self, forward: Forward) -> None:
        """See `BootedVm`."""
        self.check()
        async with self._ports_lock:
            await self._set_forward(forward, is_wanted=False)

    async def pause(self) -> None:
        """See `BootedVm`."""
        async with self._changing(Feature.PAUSE):
            if self.is_paused:
                return
            self._folder.mark(PAUSED_FILE)
            try:
                with trio.CancelScope(shield=True):
                    await self._pause_vcpus()
            except FormationError:
                self._folder.unmark(PAUSED_FILE)
                raise
            self.is_paused = True

    async def resume(self) -> None:
        """See `BootedVm`."""
        async with self._changing(Feature.PAUSE):
            if not self.is_paused:
                return
            self.is_paused = False
            try:
                with trio.CancelScope(shield=True):
                    await self.let_run()
            except FormationError:
                self.is_paused = True
                raise
            self._folder.unmark(PAUSED_FILE)

    async def resize(self, size: Size) -> Size:
        """See `BootedVm`."""
        async with self._changing():
            before = await self._read_size()
            # Raise the cgroup limits before the guest grows, and lower them after it shrinks.
            await self._limit(Size(vcpus=max(before.vcpus, size.vcpus), memory_mib=max(before.memory_mib, size.memory_mib)))
            now = await self._resize(size)
            await self._limit(now)
            if now.vcpus > 1:
                await self.wake_vcpus()
            return now

    async def grow_disk(self, name: str, size_gib: int) -> None:
        """See `BootedVm`."""
        async with self._changing(Feature.GROW_DISK):
            size_bytes = (await self._disk_sizes()).get(name)
            if size_bytes is None:
                raise ConflictError(f"{self.vm_id} has no disk {name}", hint="list its volumes with: formation vm show")
            if size_gib * GIB < size_bytes:
                size = f"{size_bytes / GIB:g}GiB"
                raise ConflictError(f"cannot shrink disk {name}: it already has {size}", hint="give a larger size")
            if size_gib * GIB > size_bytes:
                await self._end_capture()
                await self._grow_disk(name, size_gib * GIB)

    async def add_disk(self, volume: Volume) -> None:
        """See `BootedVm`."""
        async with self._changing():
            if Feature.PLUG_DISK not in self.capabilities.features and volume.name in await self._disk_sizes():
                return
            self.check(Feature.PLUG_DISK)
            if not self.capabilities.starts_early:
                self._folder.check_complete((volume.name,))
            await self._plug_disk(volume)

    async def remove_disk(self, name: str) -> None:
        """See `BootedVm`."""
        async with self._changing(Feature.PLUG_DISK):
            if name == ROOT_DISK:
                raise ConflictError("the root disk cannot be removed", hint="remove the VM")
            await self._end_capture()
            await self._unplug_disk(name)

    async def plug_layers(self, paths: Sequence[Path]) -> tuple[str, ...]:
        """See `BootedVm`."""
        wanted, links = {layer_serial_of(path): path for path in paths}, self._folder.layers
        async with self._changing(Feature.PLUG_DISK):
            if not links.exists():
                raise ConflictError(f"{self.vm_id} is not running as an app VM", hint="formation vm restart")
            if len(links.serials().union(wanted)) > PLUGGED_LAYER_COUNT_MAX:
                raise ConflictError(
                    f"the images in the app's VM have more than {PLUGGED_LAYER_COUNT_MAX} different layers",
                    hint="give some services a VM of their own, with `x-formation: {vm: own}`",
                )
            await trio.to_thread.run_sync(links.add, wanted)
            await self._plug_layers(tuple(wanted))
        return tuple(map(layer_serial_of, paths))

    async def keep_layers(self, serials: Collection[str]) -> None:
        """See `BootedVm`."""
        self.check()
        kept = frozenset(serials)
        if not self._folder.layers.serials() <= kept:
            async with self._changing():
                await self._keep_layers(kept)
                await trio.to_thread.run_sync(self._folder.layers.keep, kept)

    async def snapshot(self, folder: Path) -> None:
        """See `BootedVm`."""
        async with self._changing(Feature.SNAPSHOT):
            try:
                await trio.to_thread.run_sync(self._folder.layers.hold_for_snapshot, folder.name)
                await self._snapshot(folder)
            except BaseException:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(release_layers, self._folder)
                raise

    @abstractmethod
    async def describe_needs(self) -> bytes:
        """See `BootedVm`."""

    async def send(self, open_channel: OpenChannel, *, is_seeded: bool = False) -> int:
        """See `BootedVm`."""
        async with self._changing(Feature.MIGRATE):
            await self._end_capture()
            was_paused, stands_since_s = self.is_paused, math.inf

            def stand_still() -> None:
                nonlocal stands_since_s
                stands_since_s = trio.current_time()
                # The target may soon have the complete guest, so a restarted node must not resume it.
                self._folder.mark(PAUSED_FILE)
                self.is_paused = True

            try:
                await self._send(open_channel, stand_still, is_seeded=is_seeded)
            except BaseException:
                if not was_paused:
                    self._folder.unmark(PAUSED_FILE)
                    self.is_paused = False
                await self._go_on()
                raise
            return round((trio.current_time() - stands_since_s) * 1000)

    async def use(self) -> HostUsage:
        """See `BootedVm`."""
        await trio.lowlevel.checkpoint()
        self.check()
        cpu_s, memory_bytes = self._process.use()
        waited_s = self._process.waited_s()
        return HostUsage(cpu_s=cpu_s, waited_s=waited_s, memory_bytes=memory_bytes)

    def footprint(self) -> HostUsage:
        """See `BootedVm`."""
        self.check()
        cpu_s, resident_bytes = self._process.use()
        # Dividing the shared pages walks the page tables, so it is repeated only now and then.
        if time.monotonic() >= self._shared_until_s or self._shared_bytes >= resident_bytes:
            self._shared_bytes = resident_bytes - (self._process.proportional_bytes() or resident_bytes)
            self._shared_until_s = time.monotonic() + SHARED_PAGES_INTERVAL_S
        return HostUsage(cpu_s=cpu_s, memory_bytes=resident_bytes - self._shared_bytes)

    def set_priority(self, *, cpu_millis: int, is_expendable: bool) -> None:
        """See `BootedVm`."""
        self.check()
        weigh_process(self._folder.path, cpu_millis=cpu_millis)
        if not cpu_millis:
            self._process.lower_priority()
        self._process.set_expendable(is_expendable)

    async def _limit(self, size: Size) -> None:
        limit = partial(limit_process, self._folder.path, vcpus=size.vcpus, memory_mib=size.memory_mib)
        await trio.to_thread.run_sync(limit)

    # --- implemented by the drivers; each raises HostError if the hypervisor rejects it ---

    @abstractmethod
    async def _begin_capture(self, since: frozenset[str], stack: ExitStack) -> Capture:
        """Capture the disks, and register what is to be closed in `stack`."""

    async def _release_capture(self) -> None:
        """Remove what `_begin_capture` left in the hypervisor, whether or not it succeeded."""

    @abstractmethod
    async def _pause_vcpus(self) -> None:
        """Pause the vCPUs."""

    @abstractmethod
    async def _read_size(self) -> Size:
        """Return the current vCPU count and memory size."""

    @abstractmethod
    async def _resize(self, size: Size) -> Size:
        """Resize as far as possible without a reboot, and return the resulting size."""

    @abstractmethod
    async def _disk_sizes(self) -> Mapping[str, int]:
        """Return the size in bytes of each attached disk, by name."""

    @abstractmethod
    async def _grow_disk(self, name: str, size_bytes: int) -> None:
        """Grow a disk's file and device."""

    @abstractmethod
    async def _plug_disk(self, volume: Volume) -> None:
        """Attach a volume unless it is attached. On failure, remove a newly created file."""

    @abstractmethod
    async def _unplug_disk(self, name: str) -> None:
        """Detach a volume if it is attached. Raises `ConflictError` if the guest does not release it."""

    @abstractmethod
    async def _plug_layers(self, serials: Sequence[str]) -> None:
        """Attach those of these linked layers that are not attached."""

    @abstractmethod
    async def _keep_layers(self, serials: Collection[str]) -> None:
        """Detach and close all other plugged layers."""

    @abstractmethod
    async def _set_forward(self, forward: Forward, *, is_wanted: bool) -> bool:
        """Replace or remove the rule for a forward's host port. Returns False if that port is taken."""

    @abstractmethod
    async def _snapshot(self, folder: Path) -> None:
        """Write a snapshot, and resume the guest. On failure, leave no files."""

    @abstractmethod
    async def _send(self, open_channel: OpenChannel, on_standstill: Callable[[], None], *, is_seeded: bool) -> None:
        """Send the guest, calling `on_standstill` at or just before its final pause."""

    @abstractmethod
    async def _go_on(self) -> None:
        """Clean up a failed transfer, and resume the guest unless it is marked paused. Shielded; never raises."""
