"""Hardens hypercorn's connection handling.

- An error caused by a client closes only that connection. Hypercorn would stop the whole server, and with it the node.
- TCP connections are limited per source and in total, because each uses a file descriptor.
- Only HTTP/1.1 is served. Hypercorn upgrades to HTTP/2 and WebSocket on request, regardless of its configuration.
- A client that stops reading is disconnected. Hypercorn shields sends from cancellation, so the handler would never end.
- A body that its handler has not read is discarded. Hypercorn would hang on a large one, and close the connection unannounced
  after a small one, so that the client loses the response or its next request.
- A unix socket client gets operator rights, so its credentials are checked in addition to the socket's mode. The node's user
  and root are admitted, as are members of the `formation` group if that group owns the socket (as in the Debian package).
"""

from __future__ import annotations

import grp
import inspect
import os
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import h11
import hypercorn.protocol
import hypercorn.trio.run
import structlog
import trio
from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.protocol.events import EndBody
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.tcp_server import TCPServer

from formation.core.errors import HostError
from formation.node.http.caller import UID_KEY, Receive, Scope, Send, peer_uid
from formation.node.http.inbox import Inbox
from formation.node.http.sse import STALL_TIMEOUT_S
from formation.p2p.limits.connections import group_of

log = structlog.get_logger(__name__)

# Each followed log or event stream uses a connection, and a whole office may share one address.
PER_SOURCE_MAX = 128
# A quarter of the default limit of 1024 file descriptors. Disks, guests and peers need the rest.
CONNECTION_COUNT_MAX = 256
_ERROR_LENGTH_MAX = 300
OPERATORS_GROUP = "formation"
# From <asm-generic/socket.h>; Python does not define it. Python reads at most 1024 bytes of an option, or 256 groups.
_SO_PEERGROUPS = 59
_GROUPS_SIZE_MAX_BYTES = 1024

_sources: Counter[str] = Counter()
"""Open TCP connections by source network."""


class Connection(TCPServer):  # type: ignore[misc]
    """One client connection."""

    _has_gone = False

    async def run(self) -> None:
        """Serve the client unless it is unauthorised or over a connection limit. Errors that it causes are only logged."""
        raw = self.stream if isinstance(self.stream, trio.SocketStream) else self.stream.transport_stream
        if not may_enter(raw.socket):
            await raw.aclose()
            return
        if raw.socket.family == socket.AF_UNIX:
            self.state: dict[str, object] = {**self.state, UID_KEY: peer_uid(raw.socket)}
        source = _source(raw.socket)
        if source and (_sources[source] >= PER_SOURCE_MAX or _sources.total() >= CONNECTION_COUNT_MAX):
            log.info("api.full", source=source)
            await raw.aclose()
            return
        if source:
            _sources[source] += 1
        try:
            await super().run()
        except* Exception as group:  # noqa: BLE001 - supervision boundary: see the module
            # No traceback, because a client could trigger this repeatedly and flood the log.
            log.warning("api.broken", source=source, error=repr(group)[:_ERROR_LENGTH_MAX])
        finally:
            if source:
                _sources[source] -= 1
            if not _sources[source]:
                del _sources[source]

    async def _read_data(self) -> None:
        """Read until the client disconnects, then stop the idle task, which would otherwise keep the socket open."""
        await super()._read_data()
        self._has_gone = True
        await self.idle_task.stop()

    async def protocol_send(self, event: Event) -> None:
        """Send data within STALL_TIMEOUT_S or close the connection. Other events go to hypercorn."""
        if self._has_gone and isinstance(event, Updated):
            return
        if not isinstance(event, RawData):
            await super().protocol_send(event)
            return
        async with self.send_lock:
            is_broken = False
            with trio.CancelScope(deadline=trio.current_time() + STALL_TIMEOUT_S, shield=True) as stall:
                try:
                    await self.stream.send_all(event.data)
                # BusyResourceError means that hypercorn is closing the stream without holding the lock.
                except (trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError):
                    is_broken = True
        if stall.cancelled_caught:
            await trio.aclose_forcefully(self.stream)
        if is_broken or stall.cancelled_caught:
            await self.protocol.handle(Closed())


class OnlyHttp1(H11Protocol):  # type: ignore[misc]
    """HTTP/1.1 that ignores upgrade requests (RFC 9110 section 7.8)."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.task_group: _Handlers = _Handlers(self.task_group)

    async def _check_protocol(self, event: object) -> None:
        """Do nothing; hypercorn would switch to HTTP/2 here."""

    async def _create_stream(self, request: h11.Request) -> None:
        """Drop the Upgrade header, because the authentication middleware does not check WebSocket requests."""
        if any(name == b"upgrade" for name, _ in request.headers):
            kept = [(name, value) for name, value in request.headers if name != b"upgrade"]
            request = h11.Request(method=request.method, target=request.target, headers=kept, http_version=request.http_version)
        await super()._create_stream(request)

    async def _maybe_recycle(self) -> None:
        """After a response, await the next request or close the connection, once the rest of the body has arrived."""
        # This runs in the handler's task, which may cancel itself when its request ends. The connection would then hang.
        with trio.CancelScope(deadline=trio.current_time() + STALL_TIMEOUT_S, shield=True):
            is_answered = self.connection.our_state in (h11.DONE, h11.MUST_CLOSE)
            if not is_answered or self.connection.their_state is not h11.SEND_BODY:
                await super()._maybe_recycle()
                return
            await self._close_stream()
            self.stream = _UnreadBody(on_end=super()._maybe_recycle)
            # The keep-alive timeout limits how long the client may go on sending.
            await self.send(Updated(idle=True))


class _Handlers:
    """Starts each request's handler with an `Inbox` in place of hypercorn's queue."""

    def __init__(self, task_group: Any) -> None:
        self._task_group = task_group

    async def spawn_app(self, app: Callable[..., Awaitable[None]], *arguments: Any) -> Send:
        """Start the handler, and return the function that passes it a message."""
        inbox = Inbox()

        async def handle(scope: Scope, _: Receive, *others: Any) -> None:
            await app(scope, inbox.receive, *others)

        await self._task_group.spawn_app(handle, *arguments)
        return inbox.put


class _UnreadBody:
    """Takes the place of a request that has its response, and discards the rest of its body."""

    def __init__(self, *, on_end: Callable[[], Awaitable[None]]) -> None:
        self._on_end = on_end

    async def handle(self, event: object) -> None:
        """Ignore all but the end of the body."""
        if isinstance(event, EndBody):
            await self._on_end()


def _source(client: trio.socket.SocketType) -> str:
    """Return the client's source network, or "" for a unix socket or a closed connection."""
    try:
        return "" if client.family == socket.AF_UNIX else group_of(client.getpeername()[0])
    except OSError:
        return ""


def may_enter(client: trio.socket.SocketType) -> bool:
    """Return whether a unix socket's peer is this process's user, root or an operator. TCP is authenticated per request."""
    if client.family != socket.AF_UNIX:
        return True
    user = peer_uid(client)
    if user in (0, os.geteuid()) or _is_operator(client):
        return True
    log.warning("api.stranger", user=user)
    return False


def _is_operator(client: trio.socket.SocketType) -> bool:
    """Return whether the operators' group owns the socket file and the peer is a member of that group."""
    try:
        group = grp.getgrnam(OPERATORS_GROUP).gr_gid
        if os.stat(client.getsockname()).st_gid != group:
            return False
        return group in memoryview(client.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_SIZE_MAX_BYTES)).cast("I")
    except (KeyError, OSError):
        return False


def use_connections() -> None:
    """Patch hypercorn to use `Connection` and `OnlyHttp1`; it has no setting for this."""
    assert hypercorn.trio.run.TCPServer in (TCPServer, Connection), "unsupported hypercorn version"
    assert hypercorn.protocol.H11Protocol in (H11Protocol, OnlyHttp1), "unsupported hypercorn version"
    for ours, theirs in ((Connection, TCPServer), (OnlyHttp1, H11Protocol)):
        # An override that hypercorn no longer calls would silently drop its protection.
        for name, member in vars(ours).items():
            if inspect.iscoroutinefunction(member) and not hasattr(theirs, name):
                raise HostError(
                    f"this version of hypercorn is not supported: it has no {theirs.__name__}.{name}",
                    hint="install Formation again, which installs the version that it needs",
                )
    hypercorn.trio.run.TCPServer = Connection
    hypercorn.protocol.H11Protocol = OnlyHttp1
