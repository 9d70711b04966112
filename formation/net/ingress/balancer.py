"""Chooses the backend of a connection that the node process relays, and tries the others before it reads any data.

Rules: (1) unhealthy backends are used only if there is no healthy one; (2) a backend that failed is tried last for a while;
(3) a connection is held for `HOLD_S` if no backend accepts it, which covers the switchover of a live migration. The
time behind an app's gate does not count.
"""

from __future__ import annotations

import contextlib
import random
import resource
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.model.workload.gate import HOLD_S_MAX
from formation.net.ingress.control import Backend
from formation.net.ingress.tunnel import join
from formation.p2p.transport import ByteStream
from formation.supervision import contain

log = structlog.get_logger(__name__)

HOLD_S = 10.0
TRY_COUNT_MAX = 3
# Connections share the node's event loop with votes and leases, and each can add a turn to every round.
CONNECTION_COUNT_MAX = 1_024
# About as long as a guest takes to restart.
AVOIDED_S = 10.0
# Listeners, certificates and connections need more descriptors than the usual 1,024. The systemd unit sets the same limit.
FILE_COUNT = 65_536
_RETRY_S = 0.25
# Sockets and connections may each use a sixth of the node's file descriptors, and a connection needs up to two.
_FILE_SHARE = 6

Connect = Callable[[Backend], contextlib.AbstractAsyncContextManager[ByteStream | trio.SocketStream]]
"""Connects to a backend, or raises `FormationError`."""


def raise_file_limit() -> None:
    """Allow this process `FILE_COUNT` descriptors, if the hard limit does."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, FILE_COUNT)), hard))


def file_share() -> int:
    """Return how many sockets, or how many connections, one user of descriptors may have."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _FILE_SHARE


def usable(backends: Sequence[Backend]) -> Sequence[Backend]:
    """Return the healthy backends, or all if none is healthy."""
    return [backend for backend in backends if backend.is_well] or backends


class Balancer:
    """Accepts a limited number of connections, and relays them with tasks in a nursery."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._count_max = min(CONNECTION_COUNT_MAX, file_share())
        self._connections = trio.Semaphore(self._count_max)
        self._busy: Counter[str] = Counter()
        self._avoided_until_s: dict[Backend, float] = {}

    def has_connection(self, vm_id: str) -> bool:
        """Return whether a connection to a VM is open or being opened."""
        return vm_id in self._busy

    async def accept(self, listener: trio.socket.SocketType, serve: Callable[[trio.SocketStream], Awaitable[object]]) -> None:
        """Serve a listener's connections until cancelled. They outlive that."""
        while True:
            try:
                connection, _ = await listener.accept()
            except OSError:
                # The node is out of descriptors.
                await trio.sleep(_RETRY_S)
                continue
            with contextlib.ExitStack() as undo:
                undo.callback(connection.close)
                # At the limit, further connections wait in the socket's queue.
                await self._connections.acquire()
                undo.pop_all()
            self._nursery.start_soon(contain, "forwarded connection", self._serve, serve, trio.SocketStream(connection))

    async def _serve(self, serve: Callable[[trio.SocketStream], Awaitable[object]], connection: trio.SocketStream) -> None:
        try:
            async with connection:
                await serve(connection)
        finally:
            self._connections.release()

    async def relay(self, connection: trio.SocketStream, backends: Callable[[], Sequence[Backend]], connect: Connect) -> bool:
        """Relay a connection until it ends, or return False if none of the current backends accepts it."""
        began_s = trio.current_time()
        until_s = began_s + HOLD_S
        while candidates := self.candidates(backends()):
            for backend in candidates:
                # The backends may have changed during the previous attempt.
                if not backend.is_gated and backend in backends() and await self._forward(connection, backend, connect):
                    return True
            if any(backend.is_gated for backend in backends()):
                until_s = min(trio.current_time() + HOLD_S, began_s + HOLD_S_MAX)
            # Held connections must not keep those for other backends waiting.
            if trio.current_time() >= until_s or self._connections.value < self._count_max // 2:
                break
            await trio.sleep(_RETRY_S)
        return False

    def candidates(self, backends: Sequence[Backend]) -> list[Backend]:
        """Return the backends to try, the best first."""
        now_s = trio.current_time()
        self._avoided_until_s = {backend: until_s for backend, until_s in self._avoided_until_s.items() if until_s > now_s}

        def rank(backend: Backend) -> tuple[bool, bool, int, float]:
            # HAProxy gives the backends with a direct address their share itself.
            return backend in self._avoided_until_s, backend.direct is not None, self._busy[backend.vm_id], random.random()  # noqa: S311

        return sorted(usable(backends), key=rank)[:TRY_COUNT_MAX]

    async def _forward(self, connection: trio.SocketStream, backend: Backend, connect: Connect) -> bool:
        self._busy[backend.vm_id] += 1
        try:
            async with connect(backend) as guest:
                self._avoided_until_s.pop(backend, None)
                await join(connection, guest)
        except FormationError as exc:
            if backend not in self._avoided_until_s:
                log.info("ingress.guest_unreachable", node_id=backend.node_id, vm_id=backend.vm_id, reason=exc.message)
                self._avoided_until_s[backend] = trio.current_time() + AVOIDED_S
            return False
        finally:
            self._busy[backend.vm_id] -= 1
            if not self._busy[backend.vm_id]:
                del self._busy[backend.vm_id]
        return True
