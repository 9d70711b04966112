"""Who sent a request, as each door marks it; a request without a mark has no rights of its own."""

from __future__ import annotations

import socket
import struct
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any

import trio

_KEY = "formation.asker"
# struct ucred (unix(7)): process, user, group.
_CREDENTIALS = struct.Struct("3i")

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]
"""ASGI's, by its own words."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Asker:
    """What a door knows."""

    is_local: bool = False
    """It came by the unix socket: this machine's operator."""
    account_id: str = ""
    """Who signed it; empty: nobody, and the door has let it in for another reason."""
    is_operator: bool = False
    """One of those who may do with this node what changes nothing for the network."""
    is_admin: bool = False
    """One who decides in its name, too: which VMs and peers it takes, and who shall vote."""
    is_token: bool = False
    """A program with the node's token, such as a monitor: what guests write is none of its business."""


LOCAL = Asker(is_local=True, is_operator=True, is_admin=True)


def marked(scope: Mapping[str, Any], asker: Asker) -> Scope:
    """A request's scope with who sent it."""
    return {**scope, _KEY: asker}


def asker_of(scope: Mapping[str, Any]) -> Asker:
    """Who sent a request."""
    asker = scope.get(_KEY)
    return asker if isinstance(asker, Asker) else Asker()


def peer_uid(client: trio.socket.SocketType) -> int:
    """The user at the other end of a unix socket, by the kernel's word."""
    uid: int = _CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))[1]
    return uid


class MachineDoor:
    """The unix socket: `http_connection` lets nobody in but this machine's operators."""

    def __init__(self, app: Application) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Mark it and let it through."""
        await self._app(marked(scope, LOCAL), receive, send)
