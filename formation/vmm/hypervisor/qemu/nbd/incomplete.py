"""Serves a VM's incomplete disks to its QEMU, which is untrusted.

A request waits until its blocks are in the file. If that takes too long, it fails with ENOSPC, for which QEMU pauses the guest
and repeats the request later. A request that stayed open would block QEMU's monitor, and let the guest's own timeouts expire.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
from contextlib import ExitStack, suppress
from typing import NamedTuple

import structlog
import trio

from formation.backup.incomplete_disk import Trailer, read_trailer
from formation.backup.store import write_at
from formation.core.errors import FormationError
from formation.core.files.extents import punch_hole
from formation.core.units import MIB
from formation.supervision import first_error
from formation.vmm.hypervisor.hardware import ROOT_DISK, NeedData
from formation.vmm.hypervisor.process.handle import check_peer
from formation.vmm.hypervisor.process.layout import RESTORE_SOCKET, disk_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu import nbd
from formation.vmm.hypervisor.qemu.nbd import Command
from formation.vmm.hypervisor.qemu.nbd.handshake import ClosedError, handshake, invalid_request, receive

log = structlog.get_logger(__name__)

# Pausing waits for the other requests, and twice this is still within the monitor's deadline.
DATA_WAIT_S_MAX = 4.0
DATA_SIZE_MAX_BYTES = MIB
# QEMU has at most 16 for each disk. With a slot to spare, the end of a connection is noticed while they wait.
REQUEST_COUNT_MAX = 17
# Of one VM's requests together, which bounds their memory.
TOTAL_REQUEST_COUNT_MAX = 128
# More than a VM has disks.
CONNECTION_COUNT_MAX = 80
THREAD_COUNT_MAX = 4
ACCEPT_RETRY_S = 1.0
# NBD's numbers, which are not those of every architecture.
_EIO, _ENOSPC, _ENOTSUP = 5, 28, 95


class _Export(NamedTuple):
    fd: int
    size_bytes: int
    trailer: Trailer | None


class _Request(NamedTuple):
    command: Command
    cookie: int
    at: int
    size_bytes: int
    data: bytes


class DiskServer:
    """One VM's server. It also serves a disk that is complete, because QEMU changes to the file a little later."""

    def __init__(self, folder: VmDirectory, need: NeedData) -> None:
        self.is_data_late = False
        """Whether missing data caused the last ENOSPC, and not a full disk."""
        self._folder, self._need = folder, need
        self._late: tuple[bytes, int, int] | None = None
        """The restore and the range of the last request that lacked data."""
        self._threads = trio.CapacityLimiter(THREAD_COUNT_MAX)
        self._requests = trio.Semaphore(TOTAL_REQUEST_COUNT_MAX)

    async def serve(self, listener: socket.socket, pid: int) -> None:
        """Serve the process `pid` until cancelled, and then close the listener."""
        slots = trio.Semaphore(CONNECTION_COUNT_MAX)
        with trio.socket.from_stdlib_socket(listener) as sock:
            async with trio.open_nursery() as nursery:
                while True:
                    await slots.acquire()
                    try:
                        connection, _ = await sock.accept()
                    except OSError:
                        slots.release()
                        await trio.sleep(ACCEPT_RETRY_S)
                    else:
                        nursery.start_soon(self._serve_connection, trio.SocketStream(connection), pid, slots)

    async def wait_for_late_data(self) -> None:
        """Wait until the last request that lacked data is worth repeating."""
        if self._late is not None:
            await self._need(*self._late, False)

    async def _serve_connection(self, stream: trio.SocketStream, pid: int, slots: trio.Semaphore) -> None:
        exports: list[_Export] = []

        def open_export(name: bytes) -> int:
            exports.append(self._open(name.decode(errors="replace"), stack))
            return exports[0].size_bytes

        try:
            with stream.socket, ExitStack() as stack:
                # Without root, the hypervisors of other VMs have the same user.
                check_peer(stream.socket, RESTORE_SOCKET, pid=pid)
                await handshake(stream, open_export, data_size_max_bytes=DATA_SIZE_MAX_BYTES)
                await self._serve_requests(stream, exports[0])
        except* (ClosedError, trio.BrokenResourceError):
            pass
        except* (FormationError, OSError) as group:
            log.debug("vm.disk_not_served", vm_id=self._folder.vm_id, error=str(first_error(group)))
        finally:
            slots.release()

    def _open(self, name: str, stack: ExitStack) -> _Export:
        if name not in (ROOT_DISK, *self._folder.volume_names()):
            raise invalid_request()
        # With a descriptor of its own, the guest's flush sees an error that the transfer's flush has already seen.
        fd = os.open(self._folder.path / disk_file(name), os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        stack.callback(os.close, fd)
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise invalid_request()
        trailer = read_trailer(fd)
        return _Export(fd, trailer.size_bytes if trailer else os.fstat(fd).st_size, trailer)

    async def _serve_requests(self, stream: trio.SocketStream, export: _Export) -> None:
        """Serve until the connection ends. That cancels the waiting writes, so none reaches a later process's disk."""
        receiving, sending = trio.Lock(), trio.Lock()

        async def work() -> None:
            while True:
                with ExitStack() as stack:
                    async with receiving:
                        request = await self._receive(stream, export, stack)
                    error, data = await self._perform(export, request)
                    async with sending:
                        await stream.send_all(nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, error, request.cookie) + data)
                    del request, data

        async with trio.open_nursery() as nursery:
            for _ in range(REQUEST_COUNT_MAX):
                nursery.start_soon(work)

    async def _receive(self, stream: trio.SocketStream, export: _Export, stack: ExitStack) -> _Request:
        magic, _, command, cookie, at, size_bytes = nbd.REQUEST.unpack(await receive(stream, nbd.REQUEST.size))
        if command == Command.DISCONNECT:
            raise ClosedError
        is_sized = command in (Command.READ, Command.WRITE) and size_bytes <= DATA_SIZE_MAX_BYTES
        is_known = is_sized or command in (Command.FLUSH, Command.TRIM, Command.WRITE_ZEROES)
        if magic != nbd.REQUEST_MAGIC or not is_known or at + size_bytes > export.size_bytes:
            raise invalid_request()
        await self._requests.acquire()
        stack.callback(self._requests.release)
        data = await receive(stream, size_bytes) if command == Command.WRITE else b""
        return _Request(Command(command), cookie, at, size_bytes, data)

    async def _perform(self, export: _Export, request: _Request) -> tuple[int, bytes]:
        # A trim needs no data: a block that arrives afterwards only takes space.
        needs_data = request.command not in (Command.FLUSH, Command.TRIM)
        if needs_data and export.trailer is not None and not await self._has_data(export.fd, export.trailer, request):
            self._late, self.is_data_late = (export.trailer.restore_id, request.at, request.size_bytes), True
            return _ENOSPC, b""
        try:
            return await trio.to_thread.run_sync(_access, export.fd, request, limiter=self._threads)
        except OSError as exc:
            # A repeated flush would succeed without the data.
            if request.command is Command.FLUSH or exc.errno not in (errno.ENOSPC, errno.EDQUOT):
                return _EIO, b""
            self.is_data_late = False
            return _ENOSPC, b""

    async def _has_data(self, fd: int, trailer: Trailer, request: _Request) -> bool:
        with trio.move_on_after(DATA_WAIT_S_MAX), suppress(OSError):
            is_write = request.command is not Command.READ
            return await self._need(trailer.restore_id, request.at, request.size_bytes, is_write) or read_trailer(fd) is None
        return False


def _access(fd: int, request: _Request) -> tuple[int, bytes]:
    match request.command:
        case Command.READ:
            data = os.pread(fd, request.size_bytes, request.at)
            return (0, data) if len(data) == request.size_bytes else (_EIO, b"")
        case Command.WRITE:
            write_at(fd, request.data, request.at)
        case Command.FLUSH:
            os.fdatasync(fd)
        case _:
            if not punch_hole(fd, request.at, request.size_bytes):
                return _ENOTSUP, b""
    return 0, b""
