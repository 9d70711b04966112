"""One app on the host, on top of `VmProcess` and `MutableVm`."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

import trio

from formation.core.clock import Clock
from formation.core.errors import ConflictError, HostError, UnavailableError
from formation.core.files.os_errors import host_errors
from formation.core.files.space import accepts_writes
from formation.core.linux.syscalls import OwnedFd, memfd_create
from formation.core.share import SHARED_FILE
from formation.core.units import MIB
from formation.net.lease import Forward
from formation.net.linux.netlink import Netlink
from formation.pack.fs.cpio import read_cpio, write_cpio
from formation.pack.guest.container.host_access import HOST_MOUNTS
from formation.supervision import supervise
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.hardware import ROOT_DISK, HostUsage, Owners, Share, Size, Volume
from formation.vmm.hypervisor.host_kernel import mounts
from formation.vmm.hypervisor.host_kernel.disks import HostDisks
from formation.vmm.hypervisor.host_kernel.machine import AGENT_SOCKET, Machine
from formation.vmm.hypervisor.host_kernel.usage import measure_group
from formation.vmm.hypervisor.interface import BootRequest, Capabilities, StopHow
from formation.vmm.hypervisor.process.handle import ProcessHandle, find_processes_in
from formation.vmm.hypervisor.process.layout import QMP_SOCKET
from formation.vmm.hypervisor.process.operations import MutableVm
from formation.vmm.hypervisor.process.served_shares import note_served
from formation.vmm.hypervisor.process.sockets import connect_unix
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, VmState
from formation.vmm.hypervisor.qemu.capture import begin_capture, count_changes, end_capture
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection
from formation.vmm.hypervisor.qemu.vm import CAPTURE_FLUSH_S_MAX, DISK_RETRY_S
from formation.vmm.sandbox import cgroup, slirp
from formation.vmm.sandbox.host_machine import HELPERS_FILE
from formation.vmm.sandbox.limits import cgroup_of, limits_of, weigh_process
from formation.vmm.sandbox.slirp_control import set_forward

STARTED_FILE = "node/started"
"""A marker: the runtime has its disks and its network, so the process can be adopted."""
# The guard's request for a shutdown replaces the node's connection, and needs two of the guard's polls.
AGENT_RETRY_S = 0.5
# With more free space, no write waits.
LOW_SPACE_BYTES = 64 * MIB
# As in pack/guest/setup/shares.c: where a container takes its shares from.
_STAGING = "/run/formation/formation"


def app_limits(size: Size, *, has_cpu_limit: bool, has_memory_limit: bool) -> dict[str, str]:
    """Return the control files of an app's cgroup."""
    limits = limits_of(vcpus=size.vcpus, memory_mib=size.memory_mib)
    return {name: limits[name] for name, is_set in (("cpu.max", has_cpu_limit), ("memory.max", has_memory_limit)) if is_set}


class HostVm(MutableVm):
    """One `agent machine` with its helpers; see `BootedVm`."""

    program_name = "the app's runtime"
    has_own_clock = False
    _disks: HostDisks

    def __init__(self, folder: VmDirectory, process: ProcessHandle, state: VmState, clock: Clock, can: Capabilities) -> None:
        super().__init__(folder, process, state, clock, can)
        self._machine = Machine(folder.path, process.identity.pid, has_ended=self._is_dead)
        self._group = Path(str(cgroup_of(folder.path)))
        self._qmp: QmpConnection | None = None
        self._helper_pids: list[int] = []

    async def start(self, request: BootRequest) -> None:
        """Give the machine its disks, shares and network, and start the runtime. Raises `HostError`."""
        assert request.on_host is not None
        for volume in (Volume(name=ROOT_DISK, size_gib=request.disk_gib), *request.volumes):
            await self._disks.plug(volume)
        for share in request.shares:
            await self._mount_share(share)
        if request.nic is not None:
            await self._move_uplink()
        if request.nic is not None and request.nic.mesh is not None:
            await request.on_host.connect_mesh(self._machine.network)
        with host_errors("cannot pass on the app's configuration"):
            fd = memfd_create("configuration")
            os.pwrite(fd, write_cpio(read_cpio(request.config_cpio)), 0)
        await self._machine.request("run", fd)
        self._folder.mark(STARTED_FILE)

    async def _mount_share(self, share: Share, directory: str = HOST_MOUNTS) -> None:
        own = ((0, self._folder.path.stat().st_gid, 1),)
        owners = share.owners or Owners(user=0, groups=(0,), uid_map=own, gid_map=own)
        place = Path(directory, f"share-{share.name}")
        parts = [(place / inner, path, False) for inner, path in share.writable_parts]
        if await trio.Path(share.path).is_file():
            place /= SHARED_FILE
        for target, path, is_read_only in ((place, share.path, share.is_read_only), *parts):
            with host_errors(f"cannot share {share.name}", hint="formation folder list"):
                fd = await trio.to_thread.run_sync(partial(mounts.clone_share, path, owners, is_read_only=is_read_only))
            await self._machine.request(f"mount {target}", fd)

    async def _plug_share(self, share: Share) -> None:
        await self._mount_share(share)

    async def follow_shares(self, shares: Sequence[Share]) -> list[Share]:
        """See `BootedVm`. The kernel cannot mount a deleted file. A read-only one is swapped, since no mirror reads it."""
        stale = []
        for share in await self._changed_shares(shares):
            if not (share.is_read_only and await trio.Path(share.path).is_file()):
                stale.append(share)
                continue
            for directory in (HOST_MOUNTS, _STAGING):
                await self._mount_share(share, directory)
            await trio.to_thread.run_sync(note_served, self._folder.path, [share])
        return stale

    async def _move_uplink(self) -> None:
        """slirp4netns keeps its descriptor of the tap, which becomes the runtime's first interface."""
        with host_errors("cannot connect the app's network"), Netlink(Path(f"/proc/{self._helper_pids[1]}/ns/net")) as holder:
            if (link := await holder.link(slirp.HELPER_TAP)) is None:
                raise HostError(f"{slirp.PROGRAM} has exited", hint="see the node's log")
            await holder.move_link(link.index, self._machine.network, name="eth0")

    async def show_host_path(self, name: str, path: Path | None) -> None:
        """See `BootedVm`."""
        self.check()
        with host_errors(f"cannot mount {path}"):
            fd = -1 if path is None else await trio.to_thread.run_sync(mounts.clone_system_path, path)
        await self._machine.request(f"mount {HOST_MOUNTS}/{name}", fd)

    async def take_up(self) -> None:
        """See `VmProcess`."""
        if not self._folder.is_marked(STARTED_FILE):
            raise HostError("the node stopped before the app had started", hint="formation vm start")
        self._capture_files = ExitStack()
        await self._try_end_capture()
        await self.let_run()

    async def let_run(self) -> None:
        """See `VmProcess`."""
        self._freeze(is_frozen=self.is_paused)

    async def _pause_vcpus(self) -> None:
        self._freeze(is_frozen=True)

    def _freeze(self, *, is_frozen: bool) -> None:
        with host_errors("cannot pause or resume the app"):
            (self._group / cgroup.APP / "cgroup.freeze").write_text(f"{is_frozen:d}")

    async def stop(self, *, ask_guest: bool) -> StopHow:
        """See `BootedVm`."""
        try:
            return await super().stop(ask_guest=ask_guest)
        except HostError:
            # The kernel still writes to a disk that is full or hangs. Without the storage daemon, it gives up.
            cgroup.kill(str(self._group / cgroup.HELPERS))
            return await super().stop(ask_guest=False)

    async def use(self) -> HostUsage:
        """See `BootedVm`."""
        return await trio.to_thread.run_sync(self.footprint)

    def footprint(self) -> HostUsage:
        """See `BootedVm`."""
        self.check()
        with host_errors("cannot measure the app"):
            return measure_group(self._group)

    def set_priority(self, *, cpu_millis: int, is_expendable: bool) -> None:
        """See `BootedVm`."""
        self.check()
        weigh_process(self._folder.path, cpu_millis=cpu_millis)
        if is_expendable:
            self._process.set_expendable(True)

    async def resize(self, size: Size) -> Size:
        """See `BootedVm`. Only the limits that the app has are changed."""
        self.check()
        app = self._group / cgroup.APP
        has_cpu_limit, has_memory_limit = (_is_limited(app / name) for name in ("cpu.max", "memory.max"))
        limits = app_limits(size, has_cpu_limit=has_cpu_limit, has_memory_limit=has_memory_limit)
        await trio.to_thread.run_sync(cgroup.limit, str(self._group), limits, cgroup.APP)
        return size

    async def changed_bytes(self, since: frozenset[str]) -> int | None:
        """See `VmProcess`."""
        with suppress(HostError):
            return await count_changes(self._disks.qmp, self._folder, since)
        return None

    async def _begin_capture(self, since: frozenset[str], stack: ExitStack) -> Capture:
        qmp = self._disks.qmp
        return await begin_capture(qmp, self._folder, since, stack, clock=self._clock, open_socket=self._open_storage)

    async def _release_capture(self) -> None:
        await end_capture(self._disks.qmp, self._folder, flush_s_max=CAPTURE_FLUSH_S_MAX)

    async def _disk_sizes(self) -> Mapping[str, int]:
        return await self._disks.sizes()

    async def _grow_disk(self, name: str, size_bytes: int) -> None:
        await self._disks.grow(name, size_bytes)

    async def _plug_disk(self, volume: Volume) -> None:
        if volume.name not in self._machine.serials():
            # A capture has filters only for the disks that it found.
            await self._end_capture()
            await trio.to_thread.run_sync(partial(self._folder.make_disk, volume.size_gib, name=volume.name))
            await self._disks.plug(volume)

    async def _unplug_disk(self, name: str) -> None:
        await self._disks.unplug(name)

    async def _plug_layers(self, serials: Sequence[str]) -> None:
        await self._disks.plug_layers(serials)

    async def _keep_layers(self, serials: Collection[str]) -> None:
        await self._disks.keep_layers(serials)

    async def _set_forward(self, forward: Forward, *, is_wanted: bool) -> bool:
        def work() -> bool:
            with host_errors(f"cannot change the ports of {self.vm_id}"), ExitStack() as stack:
                processes = [stack.enter_context(closing(each)) for each in find_processes_in(self._folder.path)]
                return set_forward([each.pidfd for each in processes], forward, is_wanted)

        return await trio.to_thread.run_sync(work)

    async def _reject(self, *_: object, **__: object) -> NoReturn:
        raise ConflictError("an app on the host has no virtual hardware", hint="move it into a VM with formation up --in-vm")

    _read_size = _resize = describe_needs = _snapshot = _send = _go_on = _reject

    async def _press_power_button(self) -> None:
        raise HostError("an app on the host has no power button", hint="see the VM's log")

    async def _vcpu_threads(self) -> Mapping[int, int]:
        return {}

    def shutdown_dialogue(self) -> tuple[str, tuple[bytes, ...]]:
        """See `VmProcess`."""
        return AGENT_SOCKET, super().shutdown_dialogue()[1]

    def _serial_input(self) -> trio.abc.SendStream:
        raise UnavailableError("an app on the host has no console", hint="use formation exec in one of its services")

    async def _handle_message(self, word: bytes) -> None:
        if word == b"stopping":
            self._shutdown_reason = "guest-shutdown"
        await super()._handle_message(word)

    async def _connect(self, readers: trio.Nursery, helpers: trio.Nursery, folder_fd: int) -> None:
        with host_errors("cannot find the app's helpers"):
            self._helper_pids = list(map(int, (self._folder.path / HELPERS_FILE).read_text().split()))
        qmp = self._qmp = QmpConnection(await self._open_storage(QMP_SOCKET), lambda _: None, has_guest=False)
        self._disks = HostDisks(folder=self._folder, machine=self._machine, qmp=qmp, storage_pid=self._helper_pids[0])
        await qmp.greet()
        helpers.start_soon(qmp.read_all)
        await qmp.execute("qmp_capabilities")
        readers.start_soon(supervise, "guest agent", self._keep_agent, folder_fd)
        helpers.start_soon(supervise, "disk space check", self._watch_space)

    def _close_control(self) -> None:
        if self._qmp is not None:
            self._qmp.close_nowait()

    async def _open_storage(self, name: str) -> trio.SocketStream:
        with OwnedFd(os.open(self._folder.path, os.O_PATH | os.O_CLOEXEC)) as folder_fd:
            return await connect_unix(folder_fd, name, pid=self._helper_pids[0], has_ended=self._is_dead)

    async def _keep_agent(self, folder_fd: int) -> None:
        while not self._is_dead():
            with suppress(HostError):
                stream = self._agent = await self._open(folder_fd, AGENT_SOCKET)
                await self.agent.serve(stream)
                stream.socket.close()
            with trio.move_on_after(AGENT_RETRY_S):
                while not self._is_dead():  # noqa: ASYNC110 - `watch` is the one task that may wait for the process
                    await trio.sleep(AGENT_RETRY_S / 100)

    async def _watch_space(self) -> None:
        """Report a full disk. The storage daemon holds the app's writes meanwhile."""
        while True:
            await trio.sleep(DISK_RETRY_S)
            await self._set_disk_full(is_full=await trio.to_thread.run_sync(_is_full, self._folder.path))


def _is_limited(path: Path) -> bool:
    try:
        return not path.read_text().startswith("max")
    except OSError:
        return False


def _is_full(folder: Path) -> bool:
    try:
        space = os.statvfs(folder)
    except OSError:
        return False
    # The storage daemon cannot use the blocks that are reserved for root.
    return not space.f_bavail or (space.f_bavail * space.f_frsize < LOW_SPACE_BYTES and not accepts_writes(folder))
