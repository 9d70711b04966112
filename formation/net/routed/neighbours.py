"""Finds the other nodes on this machine that publish ports on the same address.

A node must not forward ports there, because a neighbour's VM could then not bind them. Each node therefore has a listener in
the abstract namespace of unix(7), which belongs to the network namespace. A node that starts connects to the others' listeners,
and each closes that connection once it has given up its ports.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
from collections.abc import Callable
from pathlib import Path

import trio

from formation.net.host.public_address import ANY_IPV4
from formation.supervision import TaskStatus

# A neighbour that takes longer is stopped or hangs.
GREETING_TIMEOUT_S = 2.0
NEIGHBOUR_COUNT_MAX = 64
_PREFIX = "formation-ports/"
_RETRY_S = 1.0


class Neighbours:
    """This node's listener. `address` is the IPv4 address of its published ports."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._name = f"{_PREFIX}{address}/{secrets.token_hex(8)}"

    def find(self) -> list[str]:
        """Return the names of the neighbours' listeners."""
        lines = Path("/proc/thread-self/net/unix").read_text(errors="replace").splitlines()
        others = {_PREFIX + rest for line in lines if (rest := line.partition(f" @{_PREFIX}")[2])} - {self._name}
        overlapping = (name for name in others if self._address == ANY_IPV4 or name.split("/")[1] in (self._address, ANY_IPV4))
        return sorted(overlapping)[:NEIGHBOUR_COUNT_MAX]

    async def run(self, on_neighbour: Callable[[], None], *, task_status: TaskStatus[None]) -> None:
        """Call `on_neighbour` whenever another node starts. Reports started once the others have been told of this one."""
        with trio.socket.socket(socket.AF_UNIX) as listener:
            await listener.bind(f"\0{self._name}")
            listener.listen(NEIGHBOUR_COUNT_MAX)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_accept, listener, on_neighbour)
                with trio.move_on_after(GREETING_TIMEOUT_S):
                    async with trio.open_nursery() as greetings:
                        for name in self.find():
                            greetings.start_soon(_greet, name)
                task_status.started(None)


async def _accept(listener: trio.socket.SocketType, on_neighbour: Callable[[], None]) -> None:
    while True:
        try:
            connection, _ = await listener.accept()
        except OSError:
            await trio.sleep(_RETRY_S)
        else:
            with connection:
                on_neighbour()


async def _greet(name: str) -> None:
    with contextlib.suppress(OSError), trio.socket.socket(socket.AF_UNIX) as line:
        await line.connect(f"\0{name}")
        await line.recv(1)
