"""Keeps a node's listeners for routed ports open, without taking a port from a VM or from one of the host's services."""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field

import structlog
import trio

from formation.core.errors import HostError
from formation.core.linux.host_addresses import family_of_host
from formation.core.linux.mdns_socket import IP_PKTINFO
from formation.core.model.workload.host.relayed_ports import IN_USE, ONLY_FOR_ROOT
from formation.net.host.public_address import is_port_free
from formation.net.routed.table import PortKey

log = structlog.get_logger(__name__)

# A port that another process had must stay free for this long, because that process may only be restarting.
FREE_S_MIN = 60.0
BACKLOG_COUNT = 1_024


@dataclass(slots=True)
class _Open:
    sockets: list[socket.socket]
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class Listeners:
    """The open ports. `serve` runs in the nursery for each socket, which may be closed at any of its checkpoints."""

    def __init__(self, serve: Callable[[PortKey, socket.socket], Awaitable[None]], nursery: trio.Nursery) -> None:
        self.problems: dict[PortKey, str] = {}
        """Why a wanted port is not open."""
        self._serve = serve
        self._nursery = nursery
        self._hosts: tuple[str, ...] = ()
        self._open: dict[PortKey, _Open] = {}
        self._taken_s: dict[PortKey, float] = {}

    def __contains__(self, key: PortKey) -> bool:
        """Whether a port is open."""
        return key in self._open

    def apply(self, wanted: Collection[PortKey], hosts: tuple[str, ...]) -> None:
        """Listen on exactly these ports of these addresses, as far as possible."""
        self.close([key for key in self._open if key not in wanted or hosts != self._hosts])
        self._hosts = hosts
        self.problems = {key: problem for key, problem in self.problems.items() if key in wanted}
        self._taken_s = {key: at_s for key, at_s in self._taken_s.items() if key in wanted}
        for key in [key for key in wanted if key not in self._open]:
            if problem := self._try_open(key):
                if problem != self.problems.get(key):
                    log.warning("net.port_not_routed", port=f"{key[1]}/{key[0]}", reason=problem)
                self.problems[key] = problem
            else:
                self.problems.pop(key, None)

    def close(self, keys: Collection[PortKey]) -> None:
        """Free these ports at once. Open TCP connections continue."""
        for opened in [self._open.pop(key) for key in keys if key in self._open]:
            opened.scope.cancel()
            for each in opened.sockets:
                trio.lowlevel.notify_closing(each.fileno())
                each.close()

    def _try_open(self, key: PortKey) -> str:
        now_s = trio.current_time()
        if key in self._taken_s:
            if not all(is_free(host, key) for host in self._hosts):
                self._taken_s[key] = now_s
            if now_s - self._taken_s[key] < FREE_S_MIN:
                return IN_USE
        try:
            with contextlib.ExitStack() as undo:
                sockets = [undo.enter_context(_listen(host, key)) for host in self._hosts]
                undo.pop_all()
        except OSError as exc:
            if exc.errno == errno.EADDRINUSE:
                self._taken_s[key] = now_s
                return IN_USE
            return ONLY_FOR_ROOT if exc.errno == errno.EACCES else exc.strerror or str(exc)
        self._taken_s.pop(key, None)
        self._open[key] = _Open(sockets)
        self._nursery.start_soon(self._run, key, self._open[key])
        return ""

    async def _run(self, key: PortKey, opened: _Open) -> None:
        with opened.scope:
            async with trio.open_nursery() as nursery:
                for each in opened.sockets:
                    nursery.start_soon(self._serve_open, key, each)

    async def _serve_open(self, key: PortKey, listener: socket.socket) -> None:
        if listener.fileno() >= 0:
            await self._serve(key, listener)


def is_free(host: str, key: PortKey) -> bool:
    """Return whether this process could listen on a port right now."""
    try:
        return is_port_free(host, *key)
    except HostError:
        return False


def _listen(host: str, key: PortKey) -> socket.socket:
    transport, port = key
    with contextlib.ExitStack() as undo:
        kind, is_ipv6 = socket.SOCK_STREAM if transport == "tcp" else socket.SOCK_DGRAM, ":" in host
        listener = undo.enter_context(socket.socket(family_of_host(host), kind))
        listener.setblocking(False)
        if is_ipv6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if transport == "tcp":
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            # Connections inherit it, so that those of vanished clients end.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        elif is_ipv6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            listener.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        listener.bind((host, port))
        if transport == "tcp":
            listener.listen(BACKLOG_COUNT)
        undo.pop_all()
    return listener
