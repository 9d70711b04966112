"""Keeps a streaming response in the node, from where a page fetches it piece by piece.

A browser opens at most six connections to a host, for all of its windows together. A few pages with open streams would take
them all, and every further request would wait forever.
"""

from __future__ import annotations

import secrets
from collections.abc import MutableMapping
from dataclasses import dataclass, field
from typing import Any

import trio

from formation.core.errors import NotFoundError, UnavailableError
from formation.core.units import KIB
from formation.node.features.dashboard.sessions import BrowserSession
from formation.node.http.caller import Application, Scope
from formation.supervision import TaskStatus, contained

# Of each session. A window has up to three.
FEED_COUNT_MAX = 48
# The response waits while this much is unread.
UNREAD_SIZE_MAX_BYTES = 256 * KIB
# A page asks twice a second. One that was closed, or has left the network, may not have said so.
IDLE_S_MAX = 20.0


@dataclass(slots=True, kw_only=True, eq=False)
class Feed:
    """A request without a connection. `receive` and `send` are those of ASGI."""

    session: BrowserSession
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    status: int = 0
    has_ended: bool = False
    lifetime: trio.CancelScope = field(default_factory=lambda: trio.CancelScope(deadline=trio.current_time() + IDLE_S_MAX))
    answered: trio.Event = field(default_factory=trio.Event)
    """A successful response has begun, or another one is complete."""
    _unread: bytearray = field(default_factory=bytearray)
    _taken: trio.Event = field(default_factory=trio.Event)
    _is_requested: bool = False

    def take(self) -> bytes:
        """Return what has arrived since the last call."""
        data, self._unread = bytes(self._unread), bytearray()
        self.lifetime.deadline = trio.current_time() + IDLE_S_MAX
        self._taken.set()
        return data

    async def receive(self) -> MutableMapping[str, Any]:
        """Return the empty body of the request. Cancellation stands for the disconnect."""
        if self._is_requested:
            await trio.sleep_forever()
        self._is_requested = True
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(self, message: MutableMapping[str, Any]) -> None:
        """Keep a part of the response."""
        self.status = message.get("status", self.status)
        if self.status == 200:
            self.answered.set()
        while len(self._unread) >= UNREAD_SIZE_MAX_BYTES:
            self._taken = trio.Event()
            await self._taken.wait()
        self._unread += message.get("body", b"")


class Feeds:
    """The open feeds of all sessions."""

    def __init__(self) -> None:
        self._feeds: dict[str, Feed] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Hold the feeds until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started(None)
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def open(self, session: BrowserSession, application: Application, request: Scope) -> Feed:
        """Make a request, and wait for its status. Raises UnavailableError."""
        if self._nursery is None or sum(each.session is session for each in self._feeds.values()) >= FEED_COUNT_MAX:
            raise UnavailableError("the node cannot serve another page now", hint="close some of the dashboard's windows")
        feed = Feed(session=session)
        self._feeds[feed.id] = feed
        self._nursery.start_soon(self._fill, feed, application, request)
        await feed.answered.wait()
        if not feed.status:
            raise UnavailableError("the node has not responded", hint="formation node logs")
        return feed

    def get(self, session: BrowserSession, feed_id: str) -> Feed:
        """Return one of a session's feeds, or raise NotFoundError."""
        if (feed := self._feeds.get(feed_id)) is None or feed.session is not session:
            raise NotFoundError("the connection was interrupted", hint="")
        return feed

    async def _fill(self, feed: Feed, application: Application, request: Scope) -> None:
        try:
            with feed.lifetime:
                with contained("a dashboard feed"):
                    await application(request, feed.receive, feed.send)
                feed.has_ended = True
                feed.answered.set()
                # The page has yet to fetch the rest.
                await trio.sleep_forever()
        finally:
            feed.answered.set()
            del self._feeds[feed.id]
