"""Cancels a client call that runs in a thread by shutting down its connection, since a thread cannot be cancelled."""

from __future__ import annotations

import socket
from contextlib import suppress
from contextvars import ContextVar
from typing import Protocol


class Shuttable(Protocol):
    """A socket, or a wrapper around one."""

    def shutdown(self, how: int, /) -> object:
        """Shut the connection down, which wakes blocked readers and writers."""


class ConnectionTracker:
    """Tracks the connection of one call, so that another thread can end it."""

    def __init__(self) -> None:
        self._sockets: list[Shuttable] = []
        self.is_over = False
        """Whether the call has been ended."""

    def add(self, connection: Shuttable) -> None:
        """Register the call's new connection."""
        # A call has one connection at a time. Store it before the check, so that a concurrent `end` cannot miss it.
        self._sockets = [connection]
        if self.is_over:
            self.end()

    def end(self) -> None:
        """Shut down the current connection and any that the call opens later."""
        self.is_over = True
        for connection in self._sockets:
            # It may be closed already.
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


CURRENT_TRACKER: ContextVar[ConnectionTracker | None] = ContextVar("CURRENT_TRACKER", default=None)
"""The tracker of the call in this context; None if the call cannot be cancelled."""
