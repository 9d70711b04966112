"""The socket by which a node reaches a guest's port."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

import trio

from formation.core.errors import UnavailableError
from formation.net.config.visitors import option_of
from formation.net.ingress.control import Place
from formation.net.linux.namespace import open_socket

CONNECT_TIMEOUT_S = 4.0
# The guest's node learns a visitor's connection from its packets, so a guest that has moved can send again after this time.
KEEPALIVE_S = 10
# A guest may be paused, or behind a closed gate, for a quarter of an hour.
KEEPALIVE_COUNT = 90


@dataclass(frozen=True, slots=True)
class GuestAddress:
    """An address of a guest's port."""

    place: Place
    namespace: Path | None = None
    """The network namespace that has this address; None is the node's own."""
    visitor: IPv4Address | None = None
    """The address that the guest is to see. It needs the mesh's namespace."""

    def open_socket(self, kind: socket.SocketKind) -> socket.socket:
        """Return a socket that is not connected yet. Raises OSError."""
        with ExitStack() as undo:
            opened = undo.enter_context(open_socket(self.namespace, socket.AF_INET, kind))
            if self.visitor is not None:
                opened.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, option_of(self.visitor))
            if self.visitor is not None and kind == socket.SOCK_STREAM:
                opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
                opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
                opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_COUNT)
            undo.pop_all()
        return opened

    async def connect(self, *, timeout_s: float = CONNECT_TIMEOUT_S) -> trio.SocketStream:
        """Open a TCP connection. Raises `UnavailableError`."""
        try:
            with ExitStack() as undo, trio.fail_after(timeout_s):
                guest = undo.enter_context(trio.socket.from_stdlib_socket(self.open_socket(socket.SOCK_STREAM)))
                await guest.connect(self.place)
                undo.pop_all()
        except (OSError, trio.TooSlowError) as exc:
            raise UnavailableError("the guest does not accept connections", hint="check the VM with formation vm show") from exc
        return trio.SocketStream(guest)
