"""Asks an NFS 3 server for the port of its mount service, so that a VM need not be able to reach all of its ports.

Sources: RFC 5531 (RPC and its record marking), RFC 1833, section 3 (the port mapper).
"""

from __future__ import annotations

import socket
import struct

import trio

from formation.core.errors import UnavailableError

PORT = 111
TIMEOUT_S = 5.0
_PORT_MAX = 65535
_LAST_FRAGMENT, _CALL_ID = 1 << 31, 1
# A call in RPC 2 to GETPORT of program 100000, version 2, without credentials. It asks for program 100005, version 3.
_REQUEST = struct.pack(">15I", _LAST_FRAGMENT | 56, _CALL_ID, 0, 2, 100000, 2, 3, 0, 0, 0, 0, 100005, 3, socket.IPPROTO_TCP, 0)
# An accepted and successful reply. Only the port follows.
_RESPONSE_HEAD = struct.pack(">7I", _LAST_FRAGMENT | 28, _CALL_ID, 1, 0, 0, 0, 0)
_RESPONSE_SIZE_BYTES = len(_RESPONSE_HEAD) + 4


async def find_mount_port(server: str, address: str) -> int:
    """Return the TCP port. Raises `UnavailableError`."""
    response, hint = b"", "if it has only NFS 4, add nfsvers=4 to `o`"
    try:
        with trio.fail_after(TIMEOUT_S):
            async with await trio.open_tcp_stream(address, PORT) as stream:
                await stream.send_all(_REQUEST)
                while (left := _RESPONSE_SIZE_BYTES - len(response)) and (data := await stream.receive_some(left)):
                    response += data
    except (OSError, trio.BrokenResourceError, trio.TooSlowError) as exc:
        raise UnavailableError(f"{server} does not respond on port {PORT}; {hint}") from exc
    port = int.from_bytes(response[len(_RESPONSE_HEAD) :])
    if len(response) < _RESPONSE_SIZE_BYTES or not response.startswith(_RESPONSE_HEAD) or not 0 < port <= _PORT_MAX:
        raise UnavailableError(f"{server} does not offer NFS 3; {hint}")
    return port
