"""Saves a QEMU guest so that its process can end, and lets it run again in the next one.

The disks stay where they are, so only the memory is written, and of a clone only what differs from its template. No client may
be lost at either end:

- QEMU accepts connections even while its guest is paused. The save is therefore abandoned if traffic arrives, and the last
  check is made with the process stopped. The node has its listeners and its tap before it ends.
- A resumed guest's clock is behind by the time that it slept. QEMU buffers its traffic until the agent has set the clock.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import trio

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.files.formats import encode_file
from formation.core.files.os_errors import host_errors
from formation.core.linux.syscalls import pidfd_getfd
from formation.net.held_traffic import HeldTraffic
from formation.net.lease import NicLease
from formation.net.linux.blocking import unblock
from formation.vmm.guard import BASE_FOLDER, TAP_FD
from formation.vmm.hypervisor.process.descriptors import copy_listeners, tcp_sockets
from formation.vmm.hypervisor.process.handle import ProcessHandle
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.arguments import MESH_NIC, disk_id
from formation.vmm.hypervisor.qemu.memory.base import BASE_MEMORY
from formation.vmm.hypervisor.qemu.memory.stream import subtract_base
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection
from formation.vmm.hypervisor.qemu.snapshot import MEMORY_FILE, SHAPE_FILE, pass_memory_file
from formation.vmm.hypervisor.qemu.topology import Shape
from formation.vmm.hypervisor.qemu.transfer import transfer
from formation.vmm.hypervisor.sleeping import InUseError

# How soon a save is abandoned after a client has arrived.
TRAFFIC_POLL_S = 0.05
# QEMU releases the buffered traffic after this long, even if the guest's agent or the node has failed.
BUFFER_S_MAX = 15

_NETDEVS = ("nic0", MESH_NIC)
_WHOLE_STREAM = "stream"
_BUFFER_PREFIX = "waking-"
# TCP_ESTABLISHED, and TCP_CLOSE_WAIT: a client that has finished sending may still wait for the response.
_OPEN_STATES = (1, 8)

_access_errors = partial(
    host_errors, "the node cannot access QEMU's sockets", hint="in a container, add the capability SYS_PTRACE"
)


def check_unused(process: ProcessHandle, traffic: HeldTraffic, ports: Collection[int]) -> None:
    """Raise `InUseError` if a packet has arrived, or QEMU has a connection on one of these ports. Raises `HostError`."""
    if traffic.has_packets():
        raise InUseError("it is receiving traffic", hint="try again when it is idle")
    with _access_errors():
        for sock in tcp_sockets(process):
            if sock.getsockname()[1] in ports and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] in _OPEN_STATES:
                raise InUseError("a client is connected to one of its published ports", hint="try again when it is idle")


def take_descriptors(process: ProcessHandle, traffic: HeldTraffic, *, is_on_mesh: bool) -> None:
    """Give `traffic` the listeners and the tap of a stopped process. Raises `HostError`."""
    with _access_errors(), ExitStack() as undo:
        listeners = copy_listeners(process, undo)
        # No process would be left to open them. A gate applies again to the one that a connection wakes.
        for listener in listeners:
            unblock(listener)
        traffic.keep(listeners, pidfd_getfd(process.pidfd, TAP_FD) if is_on_mesh else -1)
        undo.pop_all()


def give_listeners(process: ProcessHandle, traffic: HeldTraffic, nic: NicLease) -> list[str]:
    """Call `HeldTraffic.hand_over` for a new process. Raises `HostError`."""
    with _access_errors(), ExitStack() as stack:
        return traffic.hand_over(nic, copy_listeners(process, stack))


async def write_memory(qmp: QmpConnection, shape: Shape, folder: VmDirectory, target: Path) -> None:
    """Pause the guest, and write its memory into a directory. After a `HostError` the caller must call `end_transfer`."""
    with disk_errors(target):
        (target / SHAPE_FILE).write_bytes(encode_file(shape))
    await write_stream(qmp, target / _WHOLE_STREAM)
    with disk_errors(target), ExitStack() as stack:
        # An abandoned thread must not find the files of the next attempt, so they are opened here.
        source = stack.enter_context((target / _WHOLE_STREAM).open("rb"))
        output = stack.enter_context(open(target / MEMORY_FILE, "xb", opener=partial(os.open, mode=0o600)))  # noqa: ASYNC230
        base = stack.enter_context((folder.path / BASE_MEMORY).open("rb")) if folder.is_marked(BASE_FOLDER) else None
        (target / _WHOLE_STREAM).unlink()
        files = stack.pop_all()

        def keep_changes() -> None:
            with files:
                subtract_base(source, output, base.fileno() if base else None)
                output.flush()
                os.fsync(output.fileno())

        await trio.to_thread.run_sync(keep_changes, abandon_on_cancel=True)  # type: ignore[call-arg]


async def write_stream(qmp: QmpConnection, path: Path) -> None:
    """Pause the guest, and write its migration stream to a new file. Raises `HostError`."""
    with disk_errors(path):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        uri = await pass_memory_file(qmp, fd, fdset_id=0)
    finally:
        os.close(fd)
    # Paused throughout, as under emulation, so that no page is written twice.
    await transfer(qmp, {}, uri, is_answered=False, is_emulated=True, on_standstill=lambda: None)


async def track_changes(qmp: QmpConnection, shape: Shape, marks: Mapping[str, str]) -> None:
    """Start a dirty bitmap per disk under its stamp, so that the next point is incremental to one of the sleeping VM."""
    for disk in shape.disks:
        if not disk.is_read_only:
            bitmap = {"node": disk_id(disk.name), "name": marks[disk.name], "granularity": BLOCK_SIZE_BYTES}
            await qmp.execute("block-dirty-bitmap-add", bitmap)


async def buffer_traffic(qmp: QmpConnection, shape: Shape) -> None:
    """Keep packets from the guest until `release_traffic`. Raises `HostError`."""
    for netdev in _NETDEVS if shape.is_on_mesh else _NETDEVS[:1]:
        options = {"id": _BUFFER_PREFIX + netdev, "netdev": netdev, "queue": "tx", "interval": BUFFER_S_MAX * 1_000_000}
        await qmp.execute("object-add", {"qom-type": "filter-buffer", **options})


async def release_traffic(qmp: QmpConnection) -> None:
    """Undo `buffer_traffic`, if it was called."""
    for netdev in _NETDEVS:
        with suppress(HostError):
            await qmp.execute("object-del", {"id": _BUFFER_PREFIX + netdev})
