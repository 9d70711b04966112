"""The queue between a connection and the handler of one request.

A handler may respond without reading the request's body, as every rejection does. So the end of a request must never wait for
space in this queue, and must release a connection that does.
"""

from __future__ import annotations

from collections.abc import MutableMapping
from contextlib import suppress
from typing import Any

import trio

# A chunk has up to 64 KiB. Beyond this many, a slow handler applies back-pressure to its client. Hypercorn's own default.
CHUNK_COUNT_MAX = 10
_DISCONNECT = "http.disconnect"


class Inbox:
    """The ASGI messages of one request."""

    def __init__(self) -> None:
        self._sender, self._receiver = trio.open_memory_channel[MutableMapping[str, Any]](CHUNK_COUNT_MAX)

    async def put(self, message: MutableMapping[str, Any]) -> None:
        """Queue a chunk of the body, or end the request. A chunk that still waits for space at the end is dropped."""
        if message["type"] == _DISCONNECT:
            self._sender.close()
            return
        with suppress(trio.ClosedResourceError):
            await self._sender.send(message)

    async def receive(self) -> MutableMapping[str, Any]:
        """Return the next chunk, or a disconnect once the request has ended and no chunk is left."""
        try:
            return await self._receiver.receive()
        except trio.EndOfChannel:
            return {"type": _DISCONNECT}
