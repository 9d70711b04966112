"""A guest on its way from one node's QEMU to another's: the end that sends, and what both ends have in common.

Bytes go by streams that the caller carries between the nodes, one for each name:

| name | carries |
|---|---|
| `machine` | see `move` |
| `disk-NAME` | a disk, as NBD |
| `memory` | what QEMU writes of a guest that moves |

On each end QEMU is reached by sockets in the VM's folder. A stream that breaks closes its socket, which QEMU takes for the
failure that it is. The other end is `qemu_arrival`, what happens between is `qemu_transfer`'s.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import msgspec
import structlog
import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.units import MIB
from formation.p2p.transport import ByteStream, TaskStatus
from formation.vmm.devices import disk_id
from formation.vmm.files import VmFolder, sending_socket
from formation.vmm.hypervisor import OpenChannel
from formation.vmm.move import MACHINE, SENT, ask
from formation.vmm.qemu_shape import Shape
from formation.vmm.qemu_transfer import transfer
from formation.vmm.qmp_connection import QmpConnection

log = structlog.get_logger(__name__)

# All that a unix socket holds at once: a guest that stands still waits for each turn of ours.
PIECE_SIZE_MAX_BYTES = 1 * MIB

MEMORY = "memory"


class _Stream(Protocol):
    """What `ByteStream` and trio's streams have in common."""

    async def receive_some(self, size_max_bytes: int, /) -> bytes | bytearray: ...

    async def send_all(self, data: bytes, /) -> None: ...

    async def send_eof(self) -> None: ...


async def send_guest(
    qmp: QmpConnection, folder: VmFolder, shape: Shape, open_channel: OpenChannel, *, on_standstill: Callable[[], None]
) -> None:
    """Send a guest; it stands still in the end. Whoever calls this calls `end_transfer` after a failure.

    Raises:
      HostError: the other node refuses it, or a hypervisor failed.
      UnavailableError: a stream broke.
    """
    channel = await open_channel(MACHINE)
    failure: FormationError | None = None
    try:
        await ask(channel, msgspec.json.encode(shape))
        async with trio.open_nursery() as nursery:
            names = [disk_id(disk.name) for disk in shape.disks]
            for name in (MEMORY, *names):
                await nursery.start(_carry_out, folder, name, open_channel)
            targets = {
                disk.name: {
                    "driver": "nbd",
                    "server": {"type": "unix", "path": sending_socket(disk_id(disk.name))},
                    "export": disk_id(disk.name),
                    "discard": "unmap",
                }
                for disk in shape.disks
            }
            try:
                uri = f"unix:{sending_socket(MEMORY)}"
                await transfer(
                    qmp, targets, uri, is_answered=True, is_emulated=shape.host.is_emulated, on_standstill=on_standstill
                )
                await ask(channel, SENT)
            except FormationError as exc:
                failure = exc
            nursery.cancel_scope.cancel()
    finally:
        await channel.aclose()
    if failure is not None:
        raise failure


async def carry(stream: ByteStream, sock: trio.SocketStream) -> None:
    """Bytes between a stream and a socket until both have ended, or one has broken; the socket is closed then."""
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_copy, stream, sock, nursery.cancel_scope)
            nursery.start_soon(_copy, sock, stream, nursery.cancel_scope)
    finally:
        # At once: QEMU must not wait for what will not come.
        sock.socket.close()


async def _copy(source: _Stream, target: _Stream, scope: trio.CancelScope) -> None:
    try:
        while data := await source.receive_some(PIECE_SIZE_MAX_BYTES):
            await target.send_all(bytes(data))
        await target.send_eof()
    except (UnavailableError, trio.BrokenResourceError, trio.ClosedResourceError) as exc:
        log.debug("vm.channel_broke", error=str(exc))
        scope.cancel()


async def _carry_out(folder: VmFolder, name: str, open_channel: OpenChannel, *, task_status: TaskStatus[None]) -> None:
    """Take QEMU's one connection to the socket of this name, and carry it by the channel of this name."""
    listener = trio.socket.from_stdlib_socket(await trio.to_thread.run_sync(folder.listen, sending_socket(name)))
    try:
        task_status.started(None)
        connection, _ = await listener.accept()
    finally:
        listener.close()
        folder.unmark(sending_socket(name))
    try:
        stream = await open_channel(name)
    except BaseException as exc:
        connection.close()
        if not isinstance(exc, FormationError):
            raise
        log.warning("vm.channel_refused", vm_id=folder.vm_id, name=name, error=exc.message)
        return
    try:
        await carry(stream, trio.SocketStream(connection))
    finally:
        await stream.aclose()
