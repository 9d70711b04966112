"""One QEMU process: its QMP commands and events, on top of `VmProcess` and `MutableVm`."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.core.clock import Clock
from formation.core.errors import ConflictError, HostError
from formation.core.files.space import accepts_writes
from formation.core.linux.architecture import find_architecture
from formation.core.linux.syscalls import OwnedFd
from formation.core.spec import PortMap
from formation.core.units import MIB
from formation.net.held_traffic import HeldTraffic
from formation.net.lease import Forward, NicLease
from formation.p2p.router.handlers import CallerGoneError, run_while
from formation.supervision import supervise
from formation.vmm.guest.exit_reason import last_line
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.hardware import Feature, Share, Size, Volume, no_restores
from formation.vmm.hypervisor.interface import DATA_LATE_REASON, BootRequest, Capabilities, OpenChannel, PortLostError
from formation.vmm.hypervisor.process.handle import ProcessHandle
from formation.vmm.hypervisor.process.layout import AGENT_SOCKET, QMP_SOCKET, RESTORE_SOCKET, SERIAL_SOCKET
from formation.vmm.hypervisor.process.operations import MutableVm
from formation.vmm.hypervisor.process.saved_memory import begin_saving, finish_saving
from formation.vmm.hypervisor.process.share_servers import start_server
from formation.vmm.hypervisor.process.user_network.gating import gate_new_ports
from formation.vmm.hypervisor.process.user_network.listen_backlog import set_backlogs
from formation.vmm.hypervisor.process.vm import DRAIN_DEADLINE_S
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, VmState
from formation.vmm.hypervisor.qemu.arguments import disk_id
from formation.vmm.hypervisor.qemu.boards import BOARDS, Board, board_of
from formation.vmm.hypervisor.qemu.capture import begin_capture, count_changes, end_capture
from formation.vmm.hypervisor.qemu.code_cache import free_code_regions
from formation.vmm.hypervisor.qemu.disks import limit_disks, list_disks, plug_disk, served_disks, unplug_disk
from formation.vmm.hypervisor.qemu.layers import keep_layers, plug_layers
from formation.vmm.hypervisor.qemu.migrate_out import send_guest
from formation.vmm.hypervisor.qemu.nbd.served import ServedDisks
from formation.vmm.hypervisor.qemu.qmp import QmpEvent
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection
from formation.vmm.hypervisor.qemu.resize import read_size, resize
from formation.vmm.hypervisor.qemu.shares import plug_share
from formation.vmm.hypervisor.qemu.sleep import (
    BUFFER_S_MAX,
    TRAFFIC_POLL_S,
    check_unused,
    give_listeners,
    release_traffic,
    take_descriptors,
    write_memory,
)
from formation.vmm.hypervisor.qemu.snapshot import write_snapshot
from formation.vmm.hypervisor.qemu.topology import Shape, read_needs, read_shape
from formation.vmm.hypervisor.qemu.transfer import close_fdsets, end_transfer
from formation.vmm.hypervisor.sleeping import InUseError, SavedGuest

log = structlog.get_logger(__name__)

# After one failed flush, as on NFS or a thin volume, QEMU fails all later ones. If this many retries in a row fail although
# there is space, only a new process helps. The guest has not been told that the lost writes are durable.
FUTILE_RETRY_COUNT_MAX = 10
# A guest that is paused by a full host disk is resumed at this interval, and pauses again if there is still no space.
DISK_RETRY_S = 5.0

# The `finish-migrate` state ends with the next iteration of QEMU's main loop.
FINISH_PAUSE_S = 0.005

# An operation that ends a capture waits at most this long for the guest's cached writes.
CAPTURE_FLUSH_S_MAX = 3.0

# A process stops as soon as it has left the system call that it is in.
FREEZE_DEADLINE_S = 5.0

_WAITING_STATUSES = frozenset({"prelaunch", "paused", "io-error", "postmigrate"})

# QEMU's message when it cannot bind a published port.
_PORT_LOST_TEXT = "Could not set up host forwarding rule"


class QemuVm(MutableVm):
    """One QEMU process; see `BootedVm`."""

    program_name = "QEMU"

    def __init__(
        self,
        folder: VmDirectory,
        process: ProcessHandle,
        state: VmState,
        clock: Clock,
        can: Capabilities,
        *,
        disk_mib: int = 0,
        has_agent: bool = True,
        served: ServedDisks | None = None,
    ) -> None:
        super().__init__(folder, process, state, clock, can)
        self._qmp: QmpConnection | None = None
        self._disk_full = trio.Event()
        self._disk_mib = disk_mib
        self._served = served or ServedDisks(folder, no_restores)
        self._agent_may_start = trio.Event()
        if has_agent:
            self._agent_may_start.set()

    @property
    def control(self) -> QmpConnection:
        """The QMP connection."""
        assert self._qmp is not None, "watch() first"
        return self._qmp

    @property
    def _board(self) -> Board:
        return board_of(self.capabilities.architecture, is_app_vm=self._folder.layers.exists())

    @property
    def early_port(self) -> trio.SocketStream:
        """The agent's port in a template or a new clone, which were created without `has_agent`."""
        assert self._agent is not None, "watch() first"
        return self._agent

    def connect_agent(self) -> None:
        """Leave `early_port` to the agent."""
        self._agent_may_start.set()

    async def _read_agent(self, stream: trio.SocketStream) -> None:
        await self._agent_may_start.wait()
        await super()._read_agent(stream)

    async def changed_bytes(self, since: frozenset[str]) -> int | None:
        """See `VmProcess`."""
        with suppress(HostError):
            return await count_changes(self.control, self._folder, since)
        return None

    async def _begin_capture(self, since: frozenset[str], stack: ExitStack) -> Capture:
        await self._served.attach_complete(self.control)
        return await begin_capture(self.control, self._folder, since, stack, clock=self._clock, open_socket=self.open_socket)

    async def _release_capture(self) -> None:
        await end_capture(self.control, self._folder, flush_s_max=CAPTURE_FLUSH_S_MAX)

    async def _pause_vcpus(self) -> None:
        await self.control.execute("stop")

    async def _read_size(self) -> Size:
        return await read_size(self.control)

    async def _resize(self, size: Size) -> Size:
        if (
            self.capabilities.accelerator == "tcg"
            and Feature.ADD_VCPUS in self.capabilities.features
            and size.vcpus > (await self._read_size()).vcpus
        ):
            await free_code_regions(self.control, self.agent, vcpu_count=size.vcpus)
        return await resize(self.control, self._board, size)

    async def _disk_sizes(self) -> Mapping[str, int]:
        return {name: disk.size_bytes for name, disk in (await list_disks(self.control)).items()}

    async def _grow_disk(self, name: str, size_bytes: int) -> None:
        await self._served.check_complete(self.control, name)
        await self.control.execute("block_resize", {"node-name": disk_id(name), "size": size_bytes})

    async def _plug_disk(self, volume: Volume) -> None:
        if is_served := volume.name in self._folder.incomplete_disks():
            self._served.listen()
        await plug_disk(self.control, self._board.slots, self._folder, volume, is_served=is_served)
        await limit_disks(self.control, self._disk_mib * MIB)

    async def _unplug_disk(self, name: str) -> None:
        await unplug_disk(self.control, name)

    async def _plug_share(self, share: Share) -> None:
        start = partial(start_server, self._folder.path, share, self._process)
        await plug_share(self.control, self._board.slots, share.name, start_server=start)

    async def _plug_layers(self, serials: Sequence[str]) -> None:
        await plug_layers(self.control, serials)

    async def _keep_layers(self, serials: Collection[str]) -> None:
        await keep_layers(self.control, serials)

    async def move_ports(self, ports: tuple[PortMap, ...], *, old: str, new: str) -> None:
        """See `BootedVm`. If one port is taken on the new address, all return to the old one."""
        async with self._changing():
            taken = await self._listen(ports, on=new, instead_of=old)
            if taken and old:
                await self._listen(ports, on=old, instead_of=new)
            await trio.to_thread.run_sync(gate_new_ports, self._folder.path)
            await trio.to_thread.run_sync(set_backlogs, self._folder.path)
        if taken:
            raise HostError(f"port {taken[0]} is already in use on {new}", hint="stop the process that uses it")

    async def _listen(self, ports: tuple[PortMap, ...], *, on: str, instead_of: str) -> list[str]:
        """Replace the forwarding rules, and return the ports that could not be bound."""
        taken = []
        for port in ports:
            await self._set_forward(Forward(address=instead_of, port=port), is_wanted=False)
            if not await self._set_forward(Forward(address=on, port=port), is_wanted=True):
                taken.append(f"{port.host_port}/{port.transport}")
        return taken

    async def _set_forward(self, forward: Forward, *, is_wanted: bool) -> bool:
        # QMP has no commands for this. The second one prints only errors.
        await self._monitor(f"hostfwd_remove nic0 {forward.listener}")
        return not (is_wanted and await self._monitor(f"hostfwd_add nic0 {forward.rule}"))

    async def _monitor(self, command: str) -> str:
        return str(await self.control.execute("human-monitor-command", {"command-line": command}))

    async def _snapshot(self, folder: Path) -> None:
        await self._end_capture()
        await self._served.check_complete(self.control)
        try:
            shape = await read_shape(self.control, self.capabilities)
            await write_snapshot(self.control, shape, folder, let_run=self.leave_snapshot)
        except BaseException:
            await self._go_on()
            raise

    async def leave_snapshot(self) -> None:
        """Continue after writing or loading a snapshot, and close its files, so that removing it frees their space.

        Even a paused guest runs for an instant. Until then QEMU treats the disks as handed over and rejects another
        snapshot, and QEMU 7.2 closes no descriptor.
        """
        await self.let_run()
        with trio.CancelScope(shield=True):
            if self.is_paused:
                await self.control.execute("cont")
            await close_fdsets(self.control)
            if self.is_paused:
                await self._pause_vcpus()

    async def save(self, request: BootRequest, traffic: HeldTraffic, prepare: Callable[[], Awaitable[None]]) -> SavedGuest:
        """Save the guest as `Hypervisor.sleep_vm` describes, and leave the process stopped."""
        if self.boot_ms is None or self.agent.problem is None:
            raise ConflictError("its guest agent cannot set the clock after a sleep", hint="formation vm restart")
        ports = {port.host_port for _, port in request.nic.forwards} if request.nic is not None else set()
        saved = SavedGuest(
            generation=self.generation,
            recipe=self.recipe,
            started_ms=self.started_ms,
            boot_ms=self.boot_ms,
            memory_mib=request.memory_mib,
            stop_timeout_s=self._state.stop_timeout_s,
            kernel_path=str(request.kernel_path.absolute()),
            layer_paths=tuple(str(path.absolute()) for path in request.layer_paths),
        )
        async with self._changing(Feature.SLEEP):
            if self._served.is_in_use:
                raise InUseError("its disks are still being restored", hint="formation ps shows the progress")
            await self._end_capture()
            shape = await read_shape(self.control, self.capabilities)
            await traffic.watch_mesh(request.nic.mesh if request.nic is not None and shape.is_on_mesh else None)
            await prepare()
            check_unused(self._process, traffic, ports)
            try:
                await self._write_unless_used(shape, traffic, ports)
                saved = await trio.to_thread.run_sync(finish_saving, self._folder, saved)
                with trio.move_on_after(FREEZE_DEADLINE_S):
                    await self._process.freeze()
                check_unused(self._process, traffic, ports)
                take_descriptors(self._process, traffic, is_on_mesh=shape.is_on_mesh)
            except BaseException:
                await self._abandon_save()
                raise
            traffic.defer_outside_visitors(request.nic)
        self._kill_reason = "its guest is saved to disk"
        return saved

    async def _write_unless_used(self, shape: Shape, traffic: HeldTraffic, ports: Collection[int]) -> None:
        async def watch() -> None:
            with suppress(ConflictError, HostError):
                while True:
                    await trio.sleep(TRAFFIC_POLL_S)
                    check_unused(self._process, traffic, ports)

        # A page that the guest has not used takes 9 bytes.
        size_mib = shape.memory_mib + shape.added_memory_mib
        memory_mib = min(size_mib, self._process.use()[1] // MIB + size_mib // 256)
        target = await trio.to_thread.run_sync(partial(begin_saving, self._folder, memory_mib=memory_mib))
        try:
            await run_while(partial(write_memory, self.control, shape, self._folder, target), watch)
        except CallerGoneError:
            raise InUseError("it is receiving traffic", hint="try again when it is idle") from None

    async def _abandon_save(self) -> None:
        if self._has_exited():
            # Saved memory would otherwise be found by the next node process, although the VM has restarted or failed.
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._folder.drop_saved_memory)
            return
        self._process.thaw_nowait()
        with trio.CancelScope(shield=True):
            try:
                await trio.to_thread.run_sync(self._folder.retire_saved_memory)
            except HostError:
                # The guest must not run on while its memory counts as saved.
                self._process.kill_nowait()
                raise
            await self._go_on()
            await trio.to_thread.run_sync(self._folder.drop_saved_memory)

    async def take_ports(self, nic: NicLease, traffic: HeldTraffic) -> list[str]:
        """Serve the ports that the node has held, and return those that another process has taken. Raises `HostError`."""
        taken = give_listeners(self._process, traffic, nic)
        for address, port in nic.forwards:
            forward = Forward(address=address, port=port, guest_address=nic.guest_address_of(port))
            if port.transport == "udp" and not await self._set_forward(forward, is_wanted=True):
                taken.append(f"{port.host_port}/udp")
        return taken

    async def finish_waking(self) -> None:
        """Let traffic reach a resumed guest, once its clock is set."""
        with trio.move_on_after(BUFFER_S_MAX):
            await self.agent.wait_handshake()
        await release_traffic(self.control)

    async def describe_needs(self) -> bytes:
        """See `BootedVm`."""
        self.check()
        return await read_needs(self.control, self.capabilities)

    async def _send(self, open_channel: OpenChannel, on_standstill: Callable[[], None], *, is_seeded: bool) -> None:
        await self._served.check_complete(self.control)
        shape = await read_shape(self.control, self.capabilities)
        await send_guest(self.control, self._folder, shape, open_channel, on_standstill=on_standstill, is_seeded=is_seeded)

    async def open_socket(self, name: str) -> trio.SocketStream:
        """Connect to one of the process's sockets. Raises `HostError` if it has exited."""
        with OwnedFd(os.open(self._folder.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as folder_fd:
            return await self._open(folder_fd, name)

    async def end_failed(self, error: HostError) -> str:
        """End a process that could not load a guest, and return the cause, which QEMU writes only to stderr."""
        with trio.move_on_after(DRAIN_DEADLINE_S):
            await self.wait_exit()
        await self.stop(ask_guest=False)
        return last_line(self._stderr.decode(errors="replace")) or error.message

    async def _go_on(self) -> None:
        """Clean up a failed transfer, and resume the guest."""
        with trio.CancelScope(shield=True):
            try:
                await end_transfer(self.control)
                await self.let_run()
            except HostError as exc:
                log.warning("vm.transfer_not_undone", vm_id=self.vm_id, error=exc.message)

    async def take_up(self) -> None:
        """See `VmProcess`. Cancelling a transfer may resume the guest, which is safe because the target's copy is
        incomplete.
        """
        # The node's architecture and accelerator may have changed since this guest started.
        match await self.control.execute("query-target"):
            case {"arch": str(name)} if (found := find_architecture(name)) not in (None, self.capabilities.architecture):
                assert found is not None
                self.capabilities = replace(self.capabilities, architecture=found, features=BOARDS[found].features)
        match await self.control.execute("query-kvm"):
            case {"enabled": bool(is_kvm)}:
                accelerator = "kvm" if is_kvm else "tcg"
                self.capabilities = replace(self.capabilities, name=f"qemu/{accelerator}", accelerator=accelerator)
        # With a served disk, the repeated request shows the cause.
        if await self._status() == "io-error" and not await served_disks(self.control, self._folder):
            self._disk_full.set()
        await end_transfer(self.control)
        # The node may have been killed during a capture. A failure to clean that up must not cost the VM its process.
        self._capture_files = ExitStack()
        await self._try_end_capture()
        await self.let_run()
        # Or while it saved or resumed the guest.
        await release_traffic(self.control)
        await trio.to_thread.run_sync(self._folder.drop_saved_memory)

    async def let_run(self) -> None:
        """See `VmProcess`."""
        # QEMU reports a finished migration a moment before it accepts `cont`.
        while (status := await self._status()) == "finish-migrate":  # noqa: ASYNC110 - QEMU has no event for it
            await trio.sleep(FINISH_PAUSE_S)
        if self.is_paused:
            if status == "running":
                # The VM was marked paused, but the node crashed before pausing it.
                await self._pause_vcpus()
        elif status in _WAITING_STATUSES:
            await self.control.execute("cont")

    async def _status(self) -> str:
        match await self.control.execute("query-status"):
            case {"status": str(status)}:
                return status
        return ""

    async def _vcpu_threads(self) -> Mapping[int, int]:
        found = await self.control.execute("query-cpus-fast")
        cpus = found if isinstance(found, list) else []
        return {int(cpu["cpu-index"]): int(cpu["thread-id"]) for cpu in cpus}

    async def _press_power_button(self) -> None:
        await self.control.execute("system_powerdown")

    async def _connect(self, readers: trio.Nursery, helpers: trio.Nursery, folder_fd: int) -> None:
        if self._folder.is_marked(RESTORE_SOCKET):
            self._served.listen()
        helpers.start_soon(self._served.serve, self._process.identity.pid)
        qmp = self._qmp = QmpConnection(await self._open(folder_fd, QMP_SOCKET), self._on_event)
        serial = self._serial = await self._open(folder_fd, SERIAL_SOCKET)
        agent = self._agent = await self._open(folder_fd, AGENT_SOCKET)
        await qmp.greet()
        readers.start_soon(qmp.read_all)
        readers.start_soon(self._read_serial, serial)
        readers.start_soon(supervise, "guest agent", self._read_agent, agent)
        helpers.start_soon(supervise, "disk space check", self._wait_for_space)
        helpers.start_soon(self._release_agent_at_exit)
        await qmp.execute("qmp_capabilities")
        await limit_disks(qmp, self._disk_mib * MIB)
        helpers.start_soon(supervise, "restored disks", self._served.follow_transfers, qmp, self._lock)
        helpers.start_soon(supervise, "wait for data", self._served.follow_pauses, self._set_data_late, self._resume_stalled)

    async def _release_agent_at_exit(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            self.connect_agent()

    def _close_control(self) -> None:
        self._served.close()
        if self._qmp is not None:
            self._qmp.close_nowait()

    def _start_error(self, text: str, error: HostError) -> HostError:
        if _PORT_LOST_TEXT in text:
            return PortLostError(
                f"a published port was taken by another process: {last_line(text)}", hint="publish another port"
            )
        return super()._start_error(text, error)

    def _on_event(self, event: QmpEvent) -> None:
        log.debug("qmp.event", vm_id=self.vm_id, name=event.name)
        if event.name == "SHUTDOWN":
            self._shutdown_reason = str(event.data.get("reason", ""))[:40]
        elif event.name == "BLOCK_IO_ERROR" and event.data.get("action") == "stop" and not self._served.explains_pause():
            # QEMU's default (werror=enospc) pauses the guest, so that it sees no error and loses no data.
            self._disk_full.set()

    def _set_data_late(self, is_late: bool) -> None:
        if self.stall_reason in ("", DATA_LATE_REASON):
            self.stall_reason = DATA_LATE_REASON if is_late else ""
        log.info("vm.waits_for_data" if is_late else "vm.has_data_again", vm_id=self.vm_id)

    async def _resume_stalled(self) -> None:
        # A save or a snapshot relies on the guest staying paused.
        async with self._lock:
            await self.let_run()
        self.agent.refresh_nowait()

    async def _wait_for_space(self) -> None:
        """Keep resuming a guest that was paused by a full disk."""
        while True:
            await self._disk_full.wait()
            await self._set_disk_full(is_full=True)
            if self._capture_files is not None and not self.has_ended:
                # The capture's scratch files may be what filled the disk.
                async with self._changing():
                    await self._try_end_capture()
            futile_count = 0
            while self._disk_full.is_set():
                futile_count = futile_count + 1 if await trio.to_thread.run_sync(accepts_writes, self._folder.path) else 0
                if futile_count > FUTILE_RETRY_COUNT_MAX:
                    self._kill_reason = "its disk could not be flushed while its node's disk was full"
                    self._process.kill_nowait()
                    return
                self._disk_full = trio.Event()
                await trio.sleep(DISK_RETRY_S)
                try:
                    await self._resume_stalled()
                except HostError as exc:
                    log.warning("vm.not_resumed", vm_id=self.vm_id, error=exc.message)
                    self._disk_full.set()
                # A write that fails again does so within this time, so `stall_reason` stays set.
                await trio.sleep(DISK_RETRY_S)
            await self._set_disk_full(is_full=False)
