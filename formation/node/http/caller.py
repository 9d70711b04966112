"""The identity and rights of an API caller. A request that no middleware has authenticated has no rights."""

from __future__ import annotations

import socket
import struct
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from dataclasses import dataclass, replace
from typing import Any

import trio

_KEY = "formation.caller"
UID_KEY = "formation.uid"
"""Where a connection's state has the uid of a unix socket's peer."""
# struct ucred (unix(7)): pid, uid, gid.
_CREDENTIALS = struct.Struct("3i")

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]
"""An ASGI application."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Caller:
    """The result of authenticating a request."""

    is_local: bool = False
    """The request came over the unix socket, so from this machine's operator."""
    uid: int | None = None
    """The operator's user on this machine."""
    account_id: str = ""
    """The account that signed the request; empty if it was authenticated another way."""
    is_operator: bool = False
    """May perform node operations that do not affect the cluster."""
    is_admin: bool = False
    """May also decide for the node: cordon it, ban peers, and propose voters."""
    is_token: bool = False
    """Authenticated by the API token, as a monitor is; may not read guest output."""


LOCAL = Caller(is_local=True, is_operator=True, is_admin=True)


def with_caller(scope: Mapping[str, Any], caller: Caller) -> Scope:
    """Return a copy of the ASGI scope with the caller attached."""
    return {**scope, _KEY: caller}


def caller_of(scope: Mapping[str, Any]) -> Caller:
    """Return the caller attached to an ASGI scope, or one without rights."""
    caller = scope.get(_KEY)
    return caller if isinstance(caller, Caller) else Caller()


def peer_uid(client: trio.socket.SocketType) -> int:
    """Return the uid of a unix socket's peer, as reported by the kernel."""
    uid: int = _CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))[1]
    return uid


class LocalAuth:
    """ASGI middleware for the unix socket, where `Connection` admits only this machine's operators."""

    def __init__(self, app: Application) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on with the local operator's rights."""
        await self._app(with_caller(scope, replace(LOCAL, uid=scope.get("state", {}).get(UID_KEY))), receive, send)
