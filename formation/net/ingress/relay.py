"""Relays HAProxy's connections to the guests that it cannot reach itself.

These are guests on nodes without a tunnel to this one, and guests without an IPv4 mesh address. Each pool of backends has a
Unix socket. HAProxy considers a request sent once that socket accepts, so the relay itself chooses the backend, and tries the
others before it reads any data.

Rules: (1) unhealthy backends are used only if there is no healthy one; (2) a backend that failed is tried last for a while;
(3) a connection is held for `HOLD_S` if no backend accepts it, which covers the switchover of a live migration.
"""

from __future__ import annotations

import contextlib
import random
import resource
import shutil
import socket
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import structlog
import trio

from formation.core.errors import FormationError
from formation.net.ingress.control import Backend
from formation.net.ingress.haproxy.config import error_response
from formation.net.ingress.haproxy.plan import HTTP
from formation.net.ingress.haproxy.process import listen_at, make_directory
from formation.net.ingress.tunnel import IngressStreams, join

log = structlog.get_logger(__name__)

HOLD_S = 10.0
TRY_COUNT_MAX = 3
# The relay shares the node's event loop with votes and leases, and each connection can add a turn to every round.
CONNECTION_COUNT_MAX = 1_024
# About as long as a guest takes to restart.
AVOIDED_S = 10.0
_RETRY_S = 0.25
# How long to discard a request after rejecting it, because closing with unread data would lose the response.
_LINGER_S = 2.0
# Sockets and connections may each use a sixth of the node's file descriptors, and a connection needs up to two.
_FILE_SHARE = 6

Pools = Mapping[str, tuple[str, tuple[Backend, ...]]]
"""The slot kind and the backends, by socket name."""


class Relay:
    """Serves the sockets in a directory, with tasks in a nursery."""

    def __init__(self, folder: Path, streams: IngressStreams, nursery: trio.Nursery) -> None:
        self.refused_count = 0
        self._folder = folder
        self._streams = streams
        self._nursery = nursery
        self._pools: Pools = {}
        self._scopes: dict[str, trio.CancelScope] = {}
        self._count_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _FILE_SHARE
        self._connection_count_max = min(CONNECTION_COUNT_MAX, self._count_max)
        self._connections = trio.Semaphore(self._connection_count_max)
        self._busy: Counter[str] = Counter()
        self._avoided_until_s: dict[Backend, float] = {}
        # The sockets of an earlier node process.
        shutil.rmtree(folder, ignore_errors=True)

    def has_connection(self, vm_id: str) -> bool:
        """Return whether a connection to a VM is open or being opened."""
        return vm_id in self._busy

    def add(self, pools: Pools) -> None:
        """Serve these pools, and still the earlier ones until `keep_only`. Raises OSError if a socket cannot be created."""
        self._pools = {**self._pools, **pools}
        # Pools whose backends all have a direct address need their socket only as a backup, so they go without it first.
        names = sorted(pools, key=lambda name: (all(each.direct for each in pools[name][1]), name not in self._scopes))
        self._close(self._scopes.keys() & names[self._count_max :])
        for name in [name for name in names[: self._count_max] if name not in self._scopes]:
            make_directory(self._folder)
            listener = listen_at(self._folder / name, mode=0o666)
            self._scopes[name] = trio.CancelScope()
            self._nursery.start_soon(self._accept, name, listener, self._scopes[name])
        if len(names) > self._count_max:
            raise OSError(0, "too many targets for the node's limit on open files")

    def keep_only(self, pools: Pools) -> None:
        """Close the sockets of all other pools. Their connections continue."""
        self._pools = pools
        self._close(self._scopes.keys() - pools.keys())

    def _close(self, names: set[str]) -> None:
        for name in names:
            self._scopes.pop(name).cancel()
            with contextlib.suppress(OSError):
                (self._folder / name).unlink()

    async def _accept(self, name: str, listener: socket.socket, scope: trio.CancelScope) -> None:
        with scope, trio.socket.from_stdlib_socket(listener) as accepting:
            while True:
                try:
                    connection, _ = await accepting.accept()
                except OSError:
                    # The node is out of descriptors.
                    await trio.sleep(_RETRY_S)
                    continue
                with contextlib.ExitStack() as undo:
                    undo.callback(connection.close)
                    # At the limit, further connections wait in the socket's queue.
                    await self._connections.acquire()
                    undo.pop_all()
                self._nursery.start_soon(self._serve, name, trio.SocketStream(connection))

    async def _serve(self, name: str, connection: trio.SocketStream) -> None:
        kind, until_s = self._pools.get(name, (HTTP, ()))[0], trio.current_time() + HOLD_S
        try:
            async with connection:
                while backends := self._candidates(name):
                    for backend in backends:
                        # The table may have changed during the previous attempt.
                        if backend in self._pools.get(name, (kind, ()))[1] and await self._forward(connection, backend):
                            return
                    # Held connections must not keep other pools waiting.
                    if trio.current_time() >= until_s or self._connections.value < self._connection_count_max // 2:
                        break
                    await trio.sleep(_RETRY_S)
                self.refused_count += 1
                if kind == HTTP:
                    await _reject(connection)
        finally:
            self._connections.release()

    def _candidates(self, name: str) -> list[Backend]:
        _, backends = self._pools.get(name, (HTTP, ()))
        now_s = trio.current_time()
        self._avoided_until_s = {backend: until_s for backend, until_s in self._avoided_until_s.items() if until_s > now_s}

        def rank(backend: Backend) -> tuple[bool, bool, int, float]:
            # HAProxy gives the backends with a direct address their share itself.
            return backend in self._avoided_until_s, backend.direct is not None, self._busy[backend.vm_id], random.random()  # noqa: S311

        return sorted([backend for backend in backends if backend.is_well] or backends, key=rank)[:TRY_COUNT_MAX]

    async def _forward(self, connection: trio.SocketStream, backend: Backend) -> bool:
        """Relay a connection until it ends, or return False if the backend does not accept it."""
        self._busy[backend.vm_id] += 1
        try:
            async with self._streams.connect(backend) as guest:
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


async def _reject(connection: trio.SocketStream) -> None:
    with trio.move_on_after(_LINGER_S), contextlib.suppress(trio.BrokenResourceError):
        # HAProxy takes a response that precedes the request for an error.
        await connection.receive_some()
        await connection.send_all(error_response(503).encode())
        async for _ in connection:
            pass
