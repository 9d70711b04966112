"""Relays HAProxy's connections to the guests that it cannot reach itself.

These are guests on nodes without a tunnel to this one, and guests without an IPv4 mesh address. It also relays the
connections that must show their visitor's address. Each pool of backends has a Unix socket. HAProxy considers a request sent
once that socket accepts, so the relay itself chooses the backend.
"""

from __future__ import annotations

import contextlib
import shutil
import socket
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import trio

from formation.net.ingress.balancer import Balancer, Connect, file_share
from formation.net.ingress.haproxy.config import error_response
from formation.net.ingress.haproxy.plan import HTTP, RelayedPool
from formation.net.ingress.haproxy.process import listen_at, make_directory
from formation.net.ingress.proxy_header import receive_visitor
from formation.net.ingress.tunnel import IngressStreams

# How long to discard a request after rejecting it, because closing with unread data would lose the response.
_LINGER_S = 2.0

Pools = Mapping[str, RelayedPool]
"""By socket name."""


class Relay:
    """Serves the sockets in a directory, with tasks in a nursery. `connect_for` takes the address of a visitor."""

    def __init__(
        self, folder: Path, streams: IngressStreams, nursery: trio.Nursery, connect_for: Callable[[str], Connect]
    ) -> None:
        self._streams, self._connect_for = streams, connect_for
        self.refused_count = 0
        self._folder = folder
        self._nursery = nursery
        self._pools: Pools = {}
        self._scopes: dict[str, trio.CancelScope] = {}
        self._count_max = file_share()
        self._balancer = Balancer(nursery)
        # The sockets of an earlier node process.
        shutil.rmtree(folder, ignore_errors=True)

    def has_connection(self, vm_id: str) -> bool:
        """Return whether a connection to a VM is open or being opened."""
        return self._balancer.has_connection(vm_id)

    def add(self, pools: Pools) -> None:
        """Serve these pools, and still the earlier ones until `keep_only`. Raises OSError if a socket cannot be created."""
        self._pools = {**self._pools, **pools}
        names = sorted(pools, key=lambda name: (_is_backup(pools[name]), name not in self._scopes))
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
            await self._balancer.accept(accepting, partial(self._serve, name))

    async def _serve(self, name: str, connection: trio.SocketStream) -> None:
        gone = RelayedPool(HTTP, ())
        pool, visitor = self._pools.get(name, gone), ""
        if pool.shows_visitor and not (visitor := await receive_visitor(connection)):
            return
        connect = self._connect_for(visitor) if visitor else self._streams.connect
        if not await self._balancer.relay(connection, lambda: self._pools.get(name, gone).backends, connect):
            self.refused_count += 1
            if pool.kind == HTTP:
                await _reject(connection)


def _is_backup(pool: RelayedPool) -> bool:
    """Whether a pool needs its socket only if the direct addresses fail. Such pools go without it first."""
    return not pool.shows_visitor and all(each.direct for each in pool.backends)


async def _reject(connection: trio.SocketStream) -> None:
    with trio.move_on_after(_LINGER_S), contextlib.suppress(trio.BrokenResourceError):
        # HAProxy takes a response that precedes the request for an error.
        await connection.receive_some()
        await connection.send_all(error_response(503).encode())
        async for _ in connection:
            pass
