"""Source side of a QEMU migration, and the stream forwarding that both sides use.

| channel | content |
|---|---|
| `machine` | the handshake; see `ProcessArrival` |
| `disk-NAME` | a disk, as NBD |
| `memory` | QEMU's migration stream |

On each node, a channel is forwarded to a socket in the VM's directory. A broken stream closes its socket, so QEMU sees the
failure. `transfer` drives the copy.

If the target has a seed, there are no disk channels. The disks' changes go over `machine` as one `file_sync` round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import msgspec
import structlog
import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.units import MIB
from formation.p2p.transport import ByteStream
from formation.supervision import TaskStatus
from formation.vmm.hypervisor.interface import OpenChannel
from formation.vmm.hypervisor.process.file_sync import END_OF_ROUND, RemoteDisk
from formation.vmm.hypervisor.process.migrate import MACHINE, SENT, describe_guest, request_step
from formation.vmm.hypervisor.process.seed import Digests
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, sending_socket
from formation.vmm.hypervisor.qemu.arguments import disk_id
from formation.vmm.hypervisor.qemu.nbd.server import serve_disk
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection
from formation.vmm.hypervisor.qemu.topology import Shape
from formation.vmm.hypervisor.qemu.transfer import transfer

log = structlog.get_logger(__name__)

# Drain the whole socket buffer at once, because each round trip adds to the guest's downtime.
PIECE_SIZE_MAX_BYTES = 1 * MIB

MEMORY = "memory"


class _Stream(Protocol):
    """The methods that `ByteStream` and trio's streams share."""

    async def receive_some(self, size_max_bytes: int, /) -> bytes | bytearray: ...

    async def send_all(self, data: bytes, /) -> None: ...

    async def send_eof(self) -> None: ...


async def send_guest(
    qmp: QmpConnection,
    folder: VmDirectory,
    shape: Shape,
    open_channel: OpenChannel,
    *,
    on_standstill: Callable[[], None],
    is_seeded: bool,
) -> None:
    """Send a guest, and leave it paused. After a failure the caller must call `end_transfer`.

    Raises:
      HostError: the target rejected the guest, or a hypervisor failed.
      UnavailableError: a stream broke.
    """
    channel = await open_channel(MACHINE)
    failure: FormationError | None = None
    try:
        sizes_bytes = {disk.name: disk.size_bytes for disk in shape.disks}
        seeds = await describe_guest(channel, msgspec.json.encode(shape), sizes_bytes, is_seeded=is_seeded)
        changes = None if seeds is None else _Changes(channel, folder, sizes_bytes, seeds)
        async with trio.open_nursery() as nursery:
            await nursery.start(_carry_out, folder, MEMORY, open_channel)
            for name in sizes_bytes:
                if changes is None:
                    await nursery.start(_carry_out, folder, disk_id(name), open_channel)
                else:
                    await nursery.start(changes.serve, name)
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
                    qmp,
                    targets,
                    uri,
                    is_answered=True,
                    is_emulated=shape.host.is_emulated,
                    on_standstill=on_standstill,
                    is_in_blocks=is_seeded,
                )
                if changes is not None:
                    await changes.finish()
                await request_step(channel, SENT)
            except FormationError as exc:
                # QEMU only sees its disk's socket close.
                failure = changes.failure if changes is not None and changes.failure is not None else exc
            nursery.cancel_scope.cancel()
    finally:
        await channel.aclose()
    if failure is not None:
        raise failure


class _Changes:
    """Sends how the disks differ from the target's seed, over one channel."""

    def __init__(
        self, channel: ByteStream, folder: VmDirectory, sizes_bytes: Mapping[str, int], seeds: Sequence[Digests]
    ) -> None:
        self.failure: FormationError | None = None
        self._channel = channel
        self._folder = folder
        self._disks = {name: RemoteDisk(index, size, seeds[index]) for index, (name, size) in enumerate(sizes_bytes.items())}
        self._sending = trio.Lock()
        self._sent_bytes = 0

    async def serve(self, name: str, *, task_status: TaskStatus[None]) -> None:
        """Be the destination of one disk's mirror job."""
        with await _accept(self._folder, disk_id(name), task_status) as connection:
            try:
                await serve_disk(trio.SocketStream(connection), self._disks[name], self._send)
            except FormationError as exc:
                self.failure = self.failure or exc

    async def finish(self) -> None:
        """End the round, once the mirror jobs are complete."""
        await self._send(b"".join(disk.flush() for disk in self._disks.values()) + END_OF_ROUND)
        log.info("vm.disk_changes_sent", vm_id=self._folder.vm_id, size_bytes=self._sent_bytes)

    async def _send(self, records: bytes) -> None:
        if records:
            async with self._sending:
                if self.failure is not None:
                    raise self.failure
                await self._channel.send_all(records)
                self._sent_bytes += len(records)


async def carry(stream: ByteStream, sock: trio.SocketStream) -> None:
    """Forward bytes both ways until both sides end or one breaks, then close the socket."""
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_copy, stream, sock, nursery.cancel_scope)
            nursery.start_soon(_copy, sock, stream, nursery.cancel_scope)
    finally:
        # Close immediately, so that QEMU does not wait for more data.
        sock.socket.close()


async def _copy(source: _Stream, target: _Stream, scope: trio.CancelScope) -> None:
    try:
        while data := await source.receive_some(PIECE_SIZE_MAX_BYTES):
            await target.send_all(bytes(data))
        await target.send_eof()
    except (UnavailableError, trio.BrokenResourceError, trio.ClosedResourceError) as exc:
        log.debug("vm.channel_broke", error=str(exc))
        scope.cancel()


async def _accept(folder: VmDirectory, name: str, task_status: TaskStatus[None]) -> trio.socket.SocketType:
    """Listen on the named socket, report that the task has started, and return QEMU's connection."""
    listener = trio.socket.from_stdlib_socket(await trio.to_thread.run_sync(folder.listen, sending_socket(name)))
    try:
        task_status.started(None)
        connection, _ = await listener.accept()
    finally:
        listener.close()
        folder.unmark(sending_socket(name))
    return connection


async def _carry_out(folder: VmDirectory, name: str, open_channel: OpenChannel, *, task_status: TaskStatus[None]) -> None:
    """Accept QEMU's connection on the named socket, and forward it over the channel of the same name."""
    connection = await _accept(folder, name, task_status)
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
