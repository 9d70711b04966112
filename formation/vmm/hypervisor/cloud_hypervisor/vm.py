"""One Cloud Hypervisor process: its API calls and events, on top of `VmProcess` and `MutableVm`.

The process starts empty. `_connect` calls `vm.create`, and `vm.add-net` for the mesh; `let_run` boots the guest. A reset
recreates the sockets, so the agent reconnects until the process exits.

The exit status is 0 even after a failure, so the cause comes from events. With `--no-shutdown` the process survives a guest
power-off but not a hypervisor failure. If it still responds after a `vm.shutdown` event, the guest powered off, and the process
is killed. A guest that resets itself is killed too, as under QEMU; its restart policy decides what follows.

A write to a full host disk fails in the guest, whose file system then loses data or turns read-only. Cloud Hypervisor cannot
hold such a write as QEMU does, so the node pauses the guest shortly before the disk is full.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import trio

from formation.core.clock import Clock
from formation.core.errors import ConflictError, HostError, UnavailableError
from formation.core.files.os_errors import host_errors
from formation.core.files.space import FULL_END_FACTOR, headroom_bytes
from formation.core.files.starvation import StarvedError
from formation.core.units import GIB
from formation.net.lease import Forward
from formation.net.linux.namespace import open_tap
from formation.net.mesh import MeshNic
from formation.supervision import supervise
from formation.vmm.guest.console import CHUNK_PAUSE_S
from formation.vmm.host.cpus import find_threads
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.cloud_hypervisor.api import BusyError, GoneError, VmmApi
from formation.vmm.hypervisor.cloud_hypervisor.capture import Capturer
from formation.vmm.hypervisor.cloud_hypervisor.config import (
    AGENT_PORT,
    API_SOCKET,
    EVENTS_PIPE,
    LAYER_SEGMENTS,
    VSOCK_SOCKET,
    disk_config,
    plugged_layer_config,
)
from formation.vmm.hypervisor.cloud_hypervisor.console import hang_up, open_input, open_output
from formation.vmm.hypervisor.cloud_hypervisor.migrate import (
    Shape,
    drop_moving,
    processor_of,
    read_needs,
    send_guest,
    version_of,
)
from formation.vmm.hypervisor.cloud_hypervisor.resize import read_info, read_size, resize
from formation.vmm.hypervisor.cloud_hypervisor.snapshot import (
    begin_memory,
    drop_memory,
    finish_snapshot,
    take_memory,
)
from formation.vmm.hypervisor.cloud_hypervisor.wire import EventDecoder, VmInfo, VmmEvent, printed_errors
from formation.vmm.hypervisor.hardware import Size, Volume, is_layer_serial
from formation.vmm.hypervisor.interface import Capabilities, OpenChannel
from formation.vmm.hypervisor.process.disk_copy import copy_disks
from formation.vmm.hypervisor.process.handle import ProcessHandle, find_processes_in
from formation.vmm.hypervisor.process.layout import SERIAL_SOCKET, disk_file
from formation.vmm.hypervisor.process.operations import MutableVm
from formation.vmm.hypervisor.process.snapshots import make_partial
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, VmState
from formation.vmm.sandbox.slirp_control import set_forward

log = structlog.get_logger(__name__)

EVENTS_READ_SIZE_BYTES = 16 * 1024
# The agent starts listening some seconds after boot; until then connections are refused immediately.
AGENT_RETRY_S = 0.25
_AGENT_ANSWER_SIZE_MAX_BYTES = 64
# Linux releases an unmounted disk in 0.1 s. A guest that takes this long is not responding.
UNPLUG_DEADLINE_S = 10.0
UNPLUG_POLL_S = 0.05
# Restoring memory is limited by the disk: 256 GB at 100 MB/s. The caller may cancel earlier.
MEMORY_DEADLINE_S = 3600.0
# The guest is paused and the call cannot be cancelled: 60 GB at 200 MB/s.
SNAPSHOT_DEADLINE_S = 300.0
# The free space is read again before writes at this rate can have used it up.
WRITE_BYTES_PER_S_MAX = 2 * GIB
# Another program can allocate any amount at once.
SPACE_POLL_S_MAX = 1.0
SPACE_POLL_S_MIN = 0.125
# Below this share of the usual minimum, a guest stays paused and is killed. Its journal survives that, but not failed writes.
STOP_SPACE_FACTOR = 0.25

VCPU_THREAD = "vcpu"
"""Prefix of vCPU thread names, followed by the index (vmm/src/cpu.rs)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One API call that sets up a VM, such as `vm.create`."""

    operation: str
    value: dict[str, Any]
    mesh: MeshNic | None = None
    """The interface whose tap is passed with the call."""

    async def take(self, api: VmmApi) -> None:
        """Make the call. Raises as `VmmApi.put`."""
        if self.mesh is None:
            await api.put(self.operation, self.value, deadline_s=MEMORY_DEADLINE_S)
            return
        # Close our copy afterwards, so that the tap is freed when the process exits.
        with open_tap(Path(self.mesh.namespace), self.mesh.tap) as tap:
            await api.put(self.operation, self.value, deadline_s=MEMORY_DEADLINE_S, fds=[tap])


class CloudHypervisorVm(MutableVm):
    """One Cloud Hypervisor process; see `BootedVm`.

    Args:
      begin: the calls that set up the VM; empty for an adopted process.
      disk_mib: bandwidth limit per disk in MiB/s; 0 is unlimited.
    """

    program_name = "Cloud Hypervisor"

    def __init__(
        self,
        folder: VmDirectory,
        process: ProcessHandle,
        state: VmState,
        clock: Clock,
        can: Capabilities,
        *,
        begin: Sequence[Step],
        disk_mib: int = 0,
    ) -> None:
        super().__init__(folder, process, state, clock, can)
        self._begin, self._disk_mib = begin, disk_mib
        self._api: VmmApi | None = None
        self._events_fd = -1
        self._output: trio.lowlevel.FdStream | None = None
        self._input: trio.lowlevel.FdStream | None = None
        self._has_panicked = False
        self._was_rejected = False
        self._has_run = False
        self._capturer = Capturer(folder, clock, self._paused_for_capture)

    @property
    def _control(self) -> VmmApi:
        assert self._api is not None, "watch() first"
        return self._api

    async def let_run(self) -> None:
        """See `VmProcess`."""
        if (await self._info()).state == "Created":
            await self._control.put("vm.boot")
        else:
            # A VM that is marked paused may still be running, if the node crashed before pausing it.
            await self._pause_or_resume()
        self._has_run = True

    async def _pause_or_resume(self) -> None:
        is_full = self._spare_bytes() < 0
        await self._control.put("vm.pause" if self.is_paused or is_full else "vm.resume")
        await self._set_disk_full(is_full=is_full)

    def _spare_bytes(self) -> float:
        """The free space beyond what the guest needs in order to run. It may use most of the rest to shut down."""
        factor = STOP_SPACE_FACTOR if self._stop_count else FULL_END_FACTOR if self.stall_reason else 1
        return headroom_bytes(self._folder.path, factor=factor)

    async def _watch_space(self) -> None:
        while True:
            await trio.sleep(min(max(self._spare_bytes() / WRITE_BYTES_PER_S_MAX, SPACE_POLL_S_MIN), SPACE_POLL_S_MAX))
            # A guest that is still starting or arriving is not this task's to start.
            if self._has_run and (self._spare_bytes() < 0) != bool(self.stall_reason):
                with contextlib.suppress(HostError, ConflictError):
                    if not self.stall_reason:
                        # A snapshot or a hot-plug may hold the lock for longer than the space lasts.
                        await self._pause_vcpus()
                        await self._set_disk_full(is_full=True)
                    async with self._changing():
                        # The capture's scratch files may be what filled the disk.
                        await self._try_end_capture()
                        await self._pause_or_resume()

    async def _info(self) -> VmInfo:
        return await read_info(self._control)

    async def _pause_vcpus(self) -> None:
        await self._control.put("vm.pause")

    async def _begin_capture(self, since: frozenset[str], stack: contextlib.ExitStack) -> Capture:
        return await self._capturer.begin(since, stack)

    @contextlib.asynccontextmanager
    async def precopy(self, since: frozenset[str]) -> AsyncIterator[Capture]:
        """See `VmProcess`."""
        with contextlib.ExitStack() as stack:
            yield await self._capturer.begin_precopy(since, stack)

    @contextlib.asynccontextmanager
    async def _paused_for_capture(self) -> AsyncIterator[None]:
        if self.is_paused or self.stall_reason:
            yield
            return
        async with self._control.put_if_killed("vm.resume"):
            try:
                with trio.CancelScope(shield=True):
                    await self._pause_vcpus()
                yield
            finally:
                await self._go_on()
                self.agent.refresh_nowait()

    async def _vcpu_threads(self) -> Mapping[int, int]:
        # vCPU threads exist only after boot; the hypervisor then pins them by `affinity`.
        return await trio.to_thread.run_sync(find_threads, self._process.identity.pid, VCPU_THREAD)

    async def _read_size(self) -> Size:
        return await read_size(self._control)

    async def _resize(self, size: Size) -> Size:
        return await resize(self._control, size)

    async def _disk_sizes(self) -> Mapping[str, int]:
        names = (await self._info()).config.disk_names()
        return {name: (self._folder.path / disk_file(name)).stat().st_size for name in names}

    async def _grow_disk(self, name: str, size_bytes: int) -> None:
        await self._control.put("vm.resize-disk", {"id": name, "desired_size": size_bytes})

    async def _plug_disk(self, volume: Volume) -> None:
        info = await self._info()
        if volume.name in info.config.disk_names():
            return
        if volume.name in (info.device_tree or {}):
            raise BusyError(
                f"cannot add volume {volume.name}: the guest has not released it since its removal",
                hint="unmount it in the guest, or restart the VM",
            )
        made = await trio.to_thread.run_sync(partial(self._folder.make_disk, volume.size_gib, name=volume.name))
        config = disk_config(
            volume.name, is_read_only=volume.is_read_only, mib_per_s=self._disk_mib, is_app_vm=info.config.is_app_vm
        )
        try:
            await self._control.put("vm.add-disk", config)
        except HostError:
            if made:
                self._folder.drop_volume(volume.name)
            raise

    async def _unplug_disk(self, name: str) -> None:
        if name in await self._disks():
            await self._remove_device(name, what=f"volume {name}")

    async def _plug_layers(self, serials: Sequence[str]) -> None:
        info = await self._info()
        plugged = info.config.plugged_layers
        counts = Counter(plugged.values())
        for serial in (serial for serial in serials if serial not in plugged):
            if serial in (info.device_tree or {}):
                # An earlier removal was interrupted, and the guest may still act on it.
                await self._remove_device(serial, what="an image layer")
            segment = min(LAYER_SEGMENTS, key=lambda segment: counts[segment])
            await self._control.put("vm.add-disk", plugged_layer_config(serial, segment))
            counts[segment] += 1

    async def _keep_layers(self, serials: Collection[str]) -> None:
        for name in sorted(await self._disks()):
            if is_layer_serial(name) and name not in serials:
                await self._remove_device(name, what="an image layer")

    async def _remove_device(self, name: str, *, what: str) -> None:
        await self._control.put("vm.remove-device", {"id": name})
        with trio.move_on_after(UNPLUG_DEADLINE_S):
            while name in await self._disks():  # noqa: ASYNC110 - it says so itself since v54 only
                await trio.sleep(UNPLUG_POLL_S)
            return
        raise ConflictError(
            f"cannot remove {what}: the guest has not released it", hint="unmount it in the guest, or stop the VM"
        )

    async def _disks(self) -> frozenset[str]:
        """Return the ids of the guest's devices. A removed disk stays listed until the guest releases it."""
        return frozenset((await self._info()).device_tree or {})

    async def _set_forward(self, forward: Forward, *, is_wanted: bool) -> bool:
        def request() -> bool:
            with host_errors(f"cannot change the ports of {self.vm_id}"), contextlib.ExitStack() as stack:
                processes = [stack.enter_context(contextlib.closing(each)) for each in find_processes_in(self._folder.path)]
                return set_forward([process.pidfd for process in processes], forward, is_wanted)

        return await trio.to_thread.run_sync(request)

    async def _snapshot(self, folder: Path) -> None:
        """The guest is paused while its disks are copied, which is instant with reflinks."""
        disks = (await self._info()).config.disk_names()
        partial_folder = await trio.to_thread.run_sync(make_partial, folder)
        try:
            await self._keep_memory(partial_folder, disks=disks)
            await trio.to_thread.run_sync(finish_snapshot, folder, partial_folder)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(partial(shutil.rmtree, partial_folder, ignore_errors=True))

    async def _keep_memory(self, target: Path, *, disks: Sequence[str] = ()) -> None:
        """Write the snapshot files, and consistent copies of these disks, into a directory."""
        config = (await self._info()).config
        if config.fs or config.devices:
            raise ConflictError("cannot save the memory of a VM with a GPU or shared directories", hint="stop the VM first")
        try:
            url = await trio.to_thread.run_sync(begin_memory, self._folder)
            # Cancelling would not stop the request, and the resume would then arrive too early or be lost.
            with trio.CancelScope(shield=True):
                await self._pause_vcpus()
                await self._control.put("vm.snapshot", {"destination_url": url}, deadline_s=SNAPSHOT_DEADLINE_S)
            await copy_disks(disks, source=self._folder.path, target=target)
            await trio.to_thread.run_sync(take_memory, self._folder, target)
        finally:
            await self._go_on()

    async def _go_on(self) -> None:
        with trio.CancelScope(shield=True):
            try:
                await self.let_run()
            except (HostError, ConflictError) as exc:
                log.warning("vm.not_resumed", vm_id=self.vm_id, error=exc.message)
            await trio.to_thread.run_sync(drop_memory, self._folder)

    async def take_up(self) -> None:
        """See `VmProcess`."""
        await self.let_run()
        await drop_moving(self._folder)
        await trio.to_thread.run_sync(drop_memory, self._folder)

    async def describe_needs(self) -> bytes:
        """See `BootedVm`."""
        return await trio.to_thread.run_sync(read_needs, self.capabilities)

    async def _send(self, open_channel: OpenChannel, on_standstill: Callable[[], None], *, is_seeded: bool) -> None:
        shape = Shape(
            version=version_of(self.capabilities),
            disks=dict(await self._disk_sizes()),
            processor=processor_of(self.capabilities),
        )
        await send_guest(
            self._folder, shape, open_channel, keep_memory=self._keep_memory, on_standstill=on_standstill, is_seeded=is_seeded
        )

    async def _press_power_button(self) -> None:
        await self._control.put("vm.power-button")

    async def _connect(self, readers: trio.Nursery, helpers: trio.Nursery, folder_fd: int) -> None:
        # Opened read-write, so that it never reports end of file. The hypervisor waits for a reader before it starts.
        self._events_fd = os.open(EVENTS_PIPE, os.O_RDWR | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder_fd)
        helpers.start_soon(self._read_events, helpers)
        self._api = VmmApi(f"/proc/self/fd/{folder_fd}/{API_SOCKET}", pid=self._process.identity.pid, has_ended=self._is_dead)
        # Open these before the first request. Its response shows that the terminal's name has not been reused.
        self._output, self._input = open_output(folder_fd), open_input(folder_fd)
        try:
            for step in self._begin:
                await step.take(self._api)
            if not self._begin and (await self._info()).state == "Created":
                # The guest powered off while the node was down, or the node crashed before booting it.
                raise HostError("the hypervisor process has no running guest", hint="start it with: formation vm start")
        except StarvedError:
            raise
        except (HostError, ConflictError) as exc:
            self._was_rejected = not isinstance(exc, GoneError) and not self._is_dead()
            self._process.kill_nowait()
            raise HostError(exc.message, hint=exc.hint) from exc
        if self._output is not None:
            readers.start_soon(self._read_serial, self._output)
        else:
            self._serial = await self._open(folder_fd, SERIAL_SOCKET)
            readers.start_soon(self._read_serial_socket, self._serial)
        helpers.start_soon(supervise, "guest agent", self._keep_agent, folder_fd)
        helpers.start_soon(supervise, "disk space check", self._watch_space)

    def _error_output(self) -> str:
        return printed_errors(super()._error_output())

    def _start_error(self, text: str, error: HostError) -> HostError:
        # The API's error is more specific than the log.
        return super()._start_error("" if self._was_rejected else text, error)

    def _serial_input(self) -> trio.abc.SendStream:
        stream = self._input or self._serial
        if stream is None:
            raise UnavailableError(
                "the console takes no input: the host had no free pseudo-terminal when the VM started",
                hint="use formation vm exec, or check /dev/pts on the host and restart the VM",
            )
        return stream

    def shutdown_dialogue(self) -> tuple[str, tuple[bytes, ...]]:
        """See `VmProcess`."""
        return VSOCK_SOCKET, (f"CONNECT {AGENT_PORT}\n".encode(), *super().shutdown_dialogue()[1])

    def _close_control(self) -> None:
        if self._events_fd >= 0:
            os.close(self._events_fd)
        for stream in (self._output, self._input):
            if stream is not None:
                stream.close()  # type: ignore[attr-defined] # trio-typing's stubs lack it

    async def _read_events(self, helpers: trio.Nursery) -> None:
        decoder = EventDecoder()
        while True:
            await trio.lowlevel.wait_readable(self._events_fd)
            data = os.read(self._events_fd, EVENTS_READ_SIZE_BYTES)
            for event in decoder.feed(data):
                self._on_event(event, helpers)
            if len(data) == EVENTS_READ_SIZE_BYTES:
                # The hypervisor drops events while the pipe is full.
                await self._check_power_off()
            await trio.sleep(CHUNK_PAUSE_S)

    def _on_event(self, event: VmmEvent, helpers: trio.Nursery) -> None:
        log.debug("vmm.event", vm_id=self.vm_id, name=event.name)
        match event.name:
            case "vm.shutdown":
                helpers.start_soon(self._check_power_off)
            case "vm.rebooting":
                self._end("guest-panic" if self._has_panicked else "guest-reset")
            case "guest.panic":
                self._has_panicked = True

    async def _check_power_off(self) -> None:
        """Kill the process if its guest has powered off. A failed hypervisor does not respond."""
        with contextlib.suppress(HostError, ConflictError):
            if (await self._info()).state == "Created":
                self._end("guest-shutdown")

    def _end(self, reason: str) -> None:
        self._shutdown_reason = reason
        self._process.kill_nowait()

    async def _read_serial_socket(self, stream: trio.SocketStream) -> None:
        """Read the console of a VM that version 0.1.0 started."""
        try:
            await self._read_serial(stream)
        finally:
            await hang_up(stream, self.console)

    async def _keep_agent(self, folder_fd: int) -> None:
        """Keep reconnecting to the guest agent."""
        while True:
            with contextlib.suppress(HostError, trio.BrokenResourceError, trio.ClosedResourceError):
                stream = await self._open(folder_fd, VSOCK_SOCKET)
                if await _connect_guest_port(stream, AGENT_PORT):
                    self._agent = stream
                    await self.agent.serve(stream)
                    self._agent = None
                stream.socket.close()
            await trio.sleep(AGENT_RETRY_S)


async def _connect_guest_port(stream: trio.SocketStream, port: int) -> bool:
    """Connect the stream to a vsock port of the guest. Returns False if nothing listens there."""
    await stream.send_all(f"CONNECT {port}\n".encode())
    response = b""
    # Read byte by byte, because the data after the line belongs to the agent protocol.
    while not response.endswith(b"\n") and len(response) < _AGENT_ANSWER_SIZE_MAX_BYTES:
        data = await stream.receive_some(1)
        if not data:
            return False
        response += data
    return response.startswith(b"OK ")
