"""Relays one client's datagrams to a guest's UDP port."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from typing import Protocol

import trio

from formation.core.errors import UnavailableError
from formation.net.ingress.target import GuestAddress

DATAGRAM_SIZE_MAX_BYTES = 65_535


class Datagrams(Protocol):
    """One end of a flow. `DatagramStream` is one too."""

    def send_nowait(self, data: bytes) -> None:
        """Send a datagram, or drop it."""

    async def run(self, deliver: Callable[[bytes], None]) -> None:
        """Deliver incoming datagrams until the flow ends. Raises `FormationError` if it breaks."""


class DatagramSocket:
    """A connected UDP socket. Raises `UnavailableError` without a route."""

    def __init__(self, target: GuestAddress) -> None:
        try:
            with contextlib.ExitStack() as undo:
                self._socket = undo.enter_context(target.open_socket(socket.SOCK_DGRAM))
                self._socket.setblocking(False)
                self._socket.connect(target.place)
                undo.pop_all()
        except OSError as exc:
            raise UnavailableError(f"cannot send to the guest: {exc.strerror}", hint="formation doctor") from exc

    def close(self) -> None:
        """Close the socket, which `run` must no longer use."""
        self._socket.close()

    def send_nowait(self, data: bytes) -> None:
        """See `Datagrams`."""
        with contextlib.suppress(OSError):
            self._socket.send(data)

    async def run(self, deliver: Callable[[bytes], None]) -> None:
        """See `Datagrams`. A guest that rejects a datagram may accept the next, so this never ends."""
        while True:
            await trio.lowlevel.wait_readable(self._socket.fileno())
            with contextlib.suppress(OSError):
                deliver(self._socket.recv(DATAGRAM_SIZE_MAX_BYTES))
