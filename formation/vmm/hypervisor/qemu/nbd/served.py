"""Keeps one QEMU supplied with its incomplete disks, and gives it each disk's file once that is complete.

Which disks are served is asked of QEMU, so a restarted node carries on. QEMU holds its requests while no node listens.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable

import structlog
import trio

from formation.backup.incomplete_disk import still_restoring
from formation.core.errors import HostError
from formation.supervision import supervise
from formation.vmm.hypervisor.hardware import NeedData
from formation.vmm.hypervisor.process.layout import RESTORE_SOCKET
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.disks import attach_file, is_capturing, served_disks
from formation.vmm.hypervisor.qemu.nbd.incomplete import DiskServer
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection

log = structlog.get_logger(__name__)

POLL_S = 1.0


class ServedDisks:
    """It has no socket, and does not poll, until a disk needs it."""

    def __init__(self, folder: VmDirectory, need: NeedData) -> None:
        self._folder = folder
        self._server = DiskServer(folder, need)
        self._listener: socket.socket | None = None
        self._listening = trio.Event()
        self._paused = trio.Event()
        self._in_use = trio.Event()
        """Set while QEMU may have a served disk."""

    @property
    def is_in_use(self) -> bool:
        """Whether QEMU may have a served disk."""
        return self._in_use.is_set()

    def listen(self) -> None:
        """Call this before QEMU opens an incomplete disk. Raises `HostError`."""
        self._listener = self._listener or self._folder.listen(RESTORE_SOCKET)
        self._listening.set()
        self._in_use.set()

    def close(self) -> None:
        """Close a socket that `serve` has not taken over."""
        if self._listener is not None:
            self._listener.close()

    async def serve(self, pid: int) -> None:
        """Answer QEMU's requests until cancelled. It does not greet on its monitor before it has opened its disks."""
        await self._listening.wait()
        listener = self._listener
        assert listener is not None
        with listener:
            await supervise("incomplete disks", lambda: self._server.serve(listener.dup(), pid))

    def explains_pause(self) -> bool:
        """Take note that an I/O error has paused the guest, and return whether missing data was the cause."""
        if is_late := self.is_in_use and self._server.is_data_late:
            self._paused.set()
        return is_late

    async def follow_pauses(self, set_waiting: Callable[[bool], None], resume: Callable[[], Awaitable[None]]) -> None:
        """Resume the guest whenever the data that it lacked has arrived, until cancelled."""
        while True:
            await self._paused.wait()
            set_waiting(True)
            while self._paused.is_set():
                await trio.sleep(POLL_S)
                await self._server.wait_for_late_data()
                self._paused = trio.Event()
                try:
                    await resume()
                except HostError as exc:
                    log.warning("vm.not_resumed", vm_id=self._folder.vm_id, error=exc.message)
                    self._paused.set()
                await trio.sleep(POLL_S)
            set_waiting(False)

    async def follow_transfers(self, qmp: QmpConnection, lock: trio.Lock) -> None:
        """Attach the files of the disks that become complete, until cancelled."""
        while True:
            await self._in_use.wait()
            await trio.sleep(POLL_S)
            try:
                async with lock:
                    await self.attach_complete(qmp)
            except HostError as exc:
                log.debug("vm.file_not_attached", vm_id=self._folder.vm_id, error=exc.message)

    async def check_complete(self, qmp: QmpConnection, only: str = "") -> None:
        """Raise `HostError` unless QEMU uses the files of all disks, or of one. The caller holds the VM's lock."""
        for name in await self.attach_complete(qmp):
            if only in ("", name):
                raise still_restoring(name)

    async def attach_complete(self, qmp: QmpConnection) -> list[str]:
        """Give QEMU the files that are complete, and return the disks that are still served. The caller holds the VM's lock."""
        if not self.is_in_use:
            return []
        served, incomplete = await served_disks(qmp, self._folder), self._folder.incomplete_disks()
        if served - incomplete and await is_capturing(qmp):
            return sorted(served)
        for name in sorted(served - incomplete):
            await attach_file(qmp, self._folder, name)
            log.info("vm.file_attached", vm_id=self._folder.vm_id, disk=name)
        if not served & incomplete and self.is_in_use:
            self._in_use = trio.Event()
        return sorted(served & incomplete)
