"""Stands in for the target's disk in a migration with a seed, and forwards only the writes that change it.

QEMU's mirror job can only copy whole disks. So it writes to this NBD server on the source node, which turns its requests into
`file_sync` records. A write is acknowledged once it is on its way: the target confirms all of them at the end of the migration.
QEMU is untrusted, so every request is checked against the disk's size.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.errors import HostError
from formation.p2p.router.framing import receive_up_to
from formation.vmm.hypervisor.process.file_sync import RemoteDisk
from formation.vmm.hypervisor.qemu import nbd
from formation.vmm.hypervisor.qemu.nbd import Command, Option, OptionReply

# Has flags, and accepts flush, trim and write-zeroes.
_EXPORT_FLAGS = 1 | 4 | 32 | 64
_INFO_EXPORT = struct.Struct(">HQH")
# QEMU asks for extended headers and structured replies, which are refused, before it opens the export.
_OPTION_COUNT_MAX = 16
# The size of the mirror's own writes. A guest's may be larger, and are handled in pieces.
_PIECE_SIZE_BYTES = 4 * BLOCK_SIZE_BYTES
# The target ends a migration on which nothing arrives for a minute, and a long range may be unchanged.
_KEEPALIVE_S = 1.0


class _ClosedError(Exception):
    """QEMU has closed the connection."""


async def serve_disk(sock: trio.SocketStream, disk: RemoteDisk, send: Callable[[bytes], Awaitable[None]]) -> None:
    """Serve one connection until it ends. Raises `HostError` for an invalid request, and whatever `send` raises."""
    with suppress(_ClosedError, trio.BrokenResourceError):
        await _handshake(sock, disk.size_bytes)
        sent_s = trio.current_time()
        while True:
            magic, _, command, cookie, at, size_bytes = nbd.REQUEST.unpack(await _receive(sock, nbd.REQUEST.size))
            end = at + size_bytes
            if magic != nbd.REQUEST_MAGIC or end > disk.size_bytes:
                raise _invalid()
            match command:
                case Command.WRITE:
                    while at < end:
                        piece = await _receive(sock, min(end - at, _PIECE_SIZE_BYTES - at % _PIECE_SIZE_BYTES))
                        await send(await trio.to_thread.run_sync(disk.write, at, piece))
                        at += len(piece)
                case Command.WRITE_ZEROES | Command.TRIM:
                    await send(disk.zero(at, size_bytes))
                case Command.FLUSH:
                    await send(disk.flush())
                case Command.DISCONNECT:
                    return
                case _:
                    raise _invalid()
            if trio.current_time() - sent_s > _KEEPALIVE_S:
                await send(disk.keepalive())
                sent_s = trio.current_time()
            await sock.send_all(nbd.SIMPLE_REPLY.pack(nbd.SIMPLE_REPLY_MAGIC, 0, cookie))


async def _handshake(sock: trio.SocketStream, size_bytes: int) -> None:
    async def reply(option: int, kind: OptionReply, data: bytes = b"") -> None:
        await sock.send_all(nbd.OPTION_REPLY.pack(nbd.OPTION_REPLY_MAGIC, option, kind, len(data)) + data)

    await sock.send_all(nbd.GREETING + nbd.FIXED_NEWSTYLE.to_bytes(2))
    await _receive(sock, 4)
    for _ in range(_OPTION_COUNT_MAX):
        magic, option, length = nbd.OPTION.unpack(await _receive(sock, nbd.OPTION.size))
        if magic != nbd.OPTION_MAGIC or length > nbd.OPTION_SIZE_MAX_BYTES:
            break
        await _receive(sock, length)
        if option == Option.GO:
            await reply(option, OptionReply.INFO, _INFO_EXPORT.pack(0, size_bytes, _EXPORT_FLAGS))
            await reply(option, OptionReply.ACK)
            return
        await reply(option, OptionReply.UNSUPPORTED)
    raise _invalid()


async def _receive(sock: trio.SocketStream, size_bytes: int) -> bytes:
    data = await receive_up_to(sock, size_bytes)
    if len(data) < size_bytes:
        raise _ClosedError
    return data


def _invalid() -> HostError:
    return HostError("QEMU sent an invalid request while copying a disk", hint="see the node's log")
