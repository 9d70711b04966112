"""ICMPv6 echo between nodes through the tunnel, on the path that VM traffic takes (RFC 4443, section 4)."""

from __future__ import annotations

import os
import secrets
import socket
import struct
from ipaddress import IPv6Address
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.net.linux.namespace import open_socket

# Type, code, checksum (filled in by the kernel), identifier, sequence.
_HEAD = struct.Struct("!BBHHH")
_REQUEST, _REPLY = 128, 129
# The resend interval. The first request is lost if the tunnel is still being established.
_AGAIN_S = 1.0
_SIZE_MAX_BYTES = 2048
_IPV6_HEAD_SIZE_BYTES = 40


async def ping_through(namespace: Path, address: IPv6Address, *, size_bytes: int = 0, again_s: float = _AGAIN_S) -> float:
    """Return the round-trip time in seconds from the mesh namespace to an address. The caller sets the timeout.

    Args:
      size_bytes: the least size of the request and of the reply, including the IPv6 header.

    Raises:
      HostError: the packet cannot be sent.
    """
    try:
        stream = open_socket(namespace, socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    except OSError as exc:
        raise HostError(f"cannot send an echo request: {os.strerror(exc.errno or 0)}", hint="formation doctor") from exc
    with trio.socket.from_stdlib_socket(stream) as echo:
        sent_s: dict[bytes, float] = {}
        with host_errors(f"cannot send to {address}", hint="formation net mesh"):
            while True:
                word = secrets.token_bytes(max(8, size_bytes - _IPV6_HEAD_SIZE_BYTES - _HEAD.size))
                sent_s[word] = trio.current_time()
                await echo.sendto(_HEAD.pack(_REQUEST, 0, 0, 0, 1) + word, (str(address), 0))
                with trio.move_on_after(again_s):
                    while True:
                        data, _ = await echo.recvfrom(_SIZE_MAX_BYTES)
                        if data[:1] == bytes((_REPLY,)) and data[_HEAD.size :] in sent_s:
                            return trio.current_time() - sent_s[data[_HEAD.size :]]
