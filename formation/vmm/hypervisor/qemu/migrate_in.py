"""Target side of a QEMU migration: starts a process of the source's `Shape`, and receives the guest."""

from __future__ import annotations

from formation.core.errors import HostError
from formation.p2p.transport import ByteStream
from formation.vmm.hypervisor.process.file_sync import receive_round
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.migrate import LineReader, ProcessArrival, check_disks
from formation.vmm.hypervisor.qemu.arguments import ARRIVAL_SOCKET, DISKS_SOCKET, disk_id
from formation.vmm.hypervisor.qemu.migrate_out import MEMORY, carry
from formation.vmm.hypervisor.qemu.qmp_connection import MIGRATION, QmpConnection
from formation.vmm.hypervisor.qemu.topology import Shape, parse_shape
from formation.vmm.hypervisor.qemu.vm import QemuVm


class QemuArrival(ProcessArrival[QemuVm, Shape]):
    """Receives a guest from another node; see `Arrival`.

    Args:
      start: starts a process of the given shape that waits for the guest, or rejects a shape that does not fit this host.
      remove: kills it and removes the VM's files.
    """

    _vm: QemuVm | None = None
    _disks: frozenset[str] = frozenset()

    async def accept(self, name: str, stream: ByteStream) -> None:
        """See `Arrival`."""
        if self._vm is not None and (name == MEMORY or name in self._disks):
            await carry(stream, await self._vm.open_socket(ARRIVAL_SOCKET if name == MEMORY else DISKS_SOCKET))
        else:
            await super().accept(name, stream)

    async def _receive(self, stream: ByteStream, lines: LineReader, description: bytes) -> QemuVm:
        shape = parse_shape(description, what="the source node's message")
        sizes_bytes = {disk.name: disk.size_bytes for disk in shape.disks}
        check_disks(sizes_bytes, self._request)
        self._vm = await self._start(shape)
        self._disks = frozenset(disk_id(disk.name) for disk in shape.disks)
        if await self._ready(stream, sizes_bytes):
            # QEMU shares the host's cache, and reads nothing for the guest until that resumes.
            await receive_round(lines, [(self._folder.path / disk_file(name), size) for name, size in sizes_bytes.items()])
        await lines.expect_sent()
        await finish_arrival(self._vm.control)
        return self._vm


async def await_guest(qmp: QmpConnection, shape: Shape) -> None:
    """Make QEMU listen for the incoming disks and memory. Raises `HostError`."""
    await qmp.execute("nbd-server-start", {"addr": {"type": "unix", "data": {"path": DISKS_SOCKET}}})
    for disk in shape.disks:
        name = disk_id(disk.name)
        await qmp.execute("block-export-add", {"type": "nbd", "id": name, "name": name, "node-name": name, "writable": True})
    await qmp.execute("migrate-set-capabilities", {"capabilities": [{"capability": "events", "state": True}]})
    qmp.expect_status(MIGRATION)
    await qmp.execute("migrate-incoming", {"uri": f"unix:{ARRIVAL_SOCKET}"})


async def finish_arrival(qmp: QmpConnection) -> None:
    """Wait until the guest is complete, then stop the NBD server. Raises `HostError` if the migration failed."""
    if await qmp.wait_status(MIGRATION, "completed", "failed") == "failed":
        raise HostError("QEMU could not load the migrated guest", hint="see the node's log")
    await qmp.execute("nbd-server-stop")
