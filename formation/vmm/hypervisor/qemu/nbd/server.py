"""Stands in for the target's disk in a migration with a seed, and forwards only the writes that change it.

QEMU's mirror job can only copy whole disks. So it writes to this NBD server on the source node, which turns its requests into
`file_sync` records. A write is acknowledged once it is on its way: the target confirms all of them at the end of the migration.
QEMU is untrusted, so every request is checked against the disk's size.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.vmm.hypervisor.process.file_sync import RemoteDisk
from formation.vmm.hypervisor.qemu import nbd
from formation.vmm.hypervisor.qemu.nbd import Command
from formation.vmm.hypervisor.qemu.nbd.handshake import ClosedError, handshake, invalid_request, receive

# The size of the mirror's own writes. A guest's may be larger, and are handled in pieces.
_PIECE_SIZE_BYTES = 4 * BLOCK_SIZE_BYTES
# The target ends a migration on which nothing arrives for a minute, and a long range may be unchanged.
_KEEPALIVE_S = 1.0


async def serve_disk(sock: trio.SocketStream, disk: RemoteDisk, send: Callable[[bytes], Awaitable[None]]) -> None:
    """Serve one connection until it ends. Raises `HostError` for an invalid request, and whatever `send` raises."""
    with suppress(ClosedError, trio.BrokenResourceError):
        await handshake(sock, lambda _: disk.size_bytes)
        sent_s = trio.current_time()
        while True:
            magic, _, command, cookie, at, size_bytes = nbd.REQUEST.unpack(await receive(sock, nbd.REQUEST.size))
            end = at + size_bytes
            if magic != nbd.REQUEST_MAGIC or end > disk.size_bytes:
                raise invalid_request()
            match command:
                case Command.WRITE:
                    while at < end:
                        piece = await receive(sock, min(end - at, _PIECE_SIZE_BYTES - at % _PIECE_SIZE_BYTES))
                        await send(await trio.to_thread.run_sync(disk.write, at, piece))
                        at += len(piece)
                case Command.WRITE_ZEROES | Command.TRIM:
                    await send(disk.zero(at, size_bytes))
                case Command.FLUSH:
                    await send(disk.flush())
                case Command.DISCONNECT:
                    return
                case _:
                    raise invalid_request()
            if trio.current_time() - sent_s > _KEEPALIVE_S:
                await send(disk.keepalive())
                sent_s = trio.current_time()
            await sock.send_all(nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, 0, cookie))
