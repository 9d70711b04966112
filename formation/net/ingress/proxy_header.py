"""Reads the header in which HAProxy names a visitor to the relay. Source: HAProxy, doc/proxy-protocol.txt, section 2.1."""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address

import trio

SIZE_MAX_BYTES = 108
# HAProxy sends it as soon as it has connected.
TIMEOUT_S = 10.0


def parse_header(data: bytes) -> tuple[str, int]:
    """Return the visitor's address and the header's size. Raises ValueError if the data names no visitor."""
    line, end, _ = data.partition(b"\r\n")
    match line.decode("ascii").split(" "):
        case ["PROXY", "TCP4" | "TCP6", source, _, _, _] if end:
            return str(ip_address(source)), len(line + end)
    raise ValueError("the connection does not begin with a visitor's address")


async def receive_visitor(connection: trio.SocketStream) -> str:
    """Consume the header, and return the visitor's address; empty for a health check."""
    with trio.move_on_after(TIMEOUT_S), suppress(OSError, ValueError):
        # It is sent with one write, which a Unix socket does not split.
        host, size_bytes = parse_header(await connection.socket.recv(SIZE_MAX_BYTES, socket.MSG_PEEK))
        await connection.socket.recv(size_bytes)
        return host
    return ""
