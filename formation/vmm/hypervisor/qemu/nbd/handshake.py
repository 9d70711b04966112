"""The start of a connection to one of the node's NBD servers. QEMU is untrusted."""

from __future__ import annotations

import struct
from collections.abc import Callable

import trio

from formation.core.errors import HostError
from formation.p2p.router.framing import receive_up_to
from formation.vmm.hypervisor.qemu import nbd
from formation.vmm.hypervisor.qemu.nbd import Option, OptionReply

# Has flags, and accepts flush, trim and write-zeroes.
_EXPORT_FLAGS = 1 | 4 | 32 | 64
_INFO_EXPORT = struct.Struct(">HQH")
_INFO_BLOCK_SIZE = struct.Struct(">HIII")
_SECTOR_SIZE_BYTES, _PREFERRED_SIZE_BYTES = 512, 4096
# QEMU asks for extended headers and structured replies, which are refused, before it opens the export.
_OPTION_COUNT_MAX = 16


class ClosedError(Exception):
    """QEMU has closed the connection."""


async def handshake(sock: trio.SocketStream, open_export: Callable[[bytes], int], *, data_size_max_bytes: int = 0) -> None:
    """Agree on an export. Raises `ClosedError` or `HostError`.

    Args:
      open_export: takes the export's name, and returns its size.
      data_size_max_bytes: the limit of one read or write; 0: none.
    """

    async def reply(option: int, kind: OptionReply, data: bytes = b"") -> None:
        await sock.send_all(nbd.OPTION_REPLY.pack(nbd.OPTION_REPLY_MAGIC, option, kind, len(data)) + data)

    await sock.send_all(nbd.GREETING + nbd.FIXED_NEWSTYLE.to_bytes(2))
    await receive(sock, 4)
    for _ in range(_OPTION_COUNT_MAX):
        magic, option, length = nbd.OPTION.unpack(await receive(sock, nbd.OPTION.size))
        if magic != nbd.OPTION_MAGIC or length > nbd.OPTION_SIZE_MAX_BYTES:
            break
        data = await receive(sock, length)
        if option == Option.GO:
            size_bytes = open_export(data[4 : 4 + int.from_bytes(data[:4])])
            await reply(option, OptionReply.INFO, _INFO_EXPORT.pack(0, size_bytes, _EXPORT_FLAGS))
            if data_size_max_bytes:
                limits = _INFO_BLOCK_SIZE.pack(3, _SECTOR_SIZE_BYTES, _PREFERRED_SIZE_BYTES, data_size_max_bytes)
                await reply(option, OptionReply.INFO, limits)
            await reply(option, OptionReply.ACK)
            return
        await reply(option, OptionReply.UNSUPPORTED)
    raise invalid_request()


async def receive(sock: trio.SocketStream, size_bytes: int) -> bytes:
    """Return exactly this many bytes, or raise `ClosedError`."""
    data = await receive_up_to(sock, size_bytes)
    if len(data) < size_bytes:
        raise ClosedError
    return data


def invalid_request() -> HostError:
    """Return the error for a violation of the protocol."""
    return HostError("QEMU sent an invalid request while copying a disk", hint="see the node's log")
