"""Connects a client in one of the node's threads to the node's own API, without a socket.

The unix socket would give it the operator's rights. Here it has only those of its `Caller`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from contextlib import suppress
from typing import Any, TypeVar

import httpx
import trio

from formation.apps.engine.turn import TurnEnded
from formation.client.transport import Address, NodeTransport
from formation.node.http.caller import Application, Caller, with_caller
from formation.supervision import contained

# In each direction of a request, as in the buffer of a socket.
QUEUED_COUNT_MAX = 16

T = TypeVar("T")
_Message = MutableMapping[str, Any]


class InProcessTransport(NodeTransport):
    """Serves each request in a task of the nursery. Once that is cancelled, requests raise `TurnEnded`."""

    def __init__(self, api: Application, caller: Caller, nursery: trio.Nursery) -> None:
        super().__init__(Address())
        self._api, self._caller, self._nursery = api, caller, nursery
        self._token = trio.lowlevel.current_trio_token()
        self._requests, self._pending = trio.open_memory_channel[_Exchange](0)
        nursery.start_soon(self._accept)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send the request, and return once the response's head has arrived."""
        exchange = _Exchange(request, self._token)
        try:
            exchange.call(self._requests.send, exchange)
        except ConnectionError:
            raise TurnEnded from None
        try:
            head = exchange.begin()
        except BaseException:
            exchange.close()
            raise
        return httpx.Response(head["status"], headers=head["headers"], stream=exchange, extensions={"network_stream": exchange})

    async def _accept(self) -> None:
        with self._pending:
            async for exchange in self._pending:
                self._nursery.start_soon(exchange.serve, self._api, self._caller)


class _Exchange(httpx.SyncByteStream):
    """One request and its response. To a duplex request it is also the socket."""

    def __init__(self, request: httpx.Request, token: trio.lowlevel.TrioToken) -> None:
        self._request, self._token = request, token
        self._to_node, self._from_client = trio.open_memory_channel[_Message](QUEUED_COUNT_MAX)
        self._to_client, self._from_node = trio.open_memory_channel[_Message](QUEUED_COUNT_MAX)
        self._is_complete = False

    async def serve(self, api: Application, caller: Caller) -> None:
        request, url = self._request, self._request.url
        scope = {
            "type": "http",
            "method": request.method,
            "path": url.path,
            "query_string": url.query,
            "headers": [(name.lower(), value) for name, value in request.headers.raw],
        }
        with self._from_client, self._to_client, contained("a workflow's request"):
            await api(with_caller(scope, caller), self._receive, self._send)

    async def _receive(self) -> _Message:
        try:
            return await self._from_client.receive()
        except trio.EndOfChannel:
            return {"type": "http.disconnect"}

    async def _send(self, message: _Message) -> None:
        with suppress(trio.BrokenResourceError):
            await self._to_client.send(message)

    def call(self, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Await a channel's operation from any thread, and raise what a socket would."""

        async def in_time() -> T:
            with trio.fail_after(self._request.extensions["timeout"]["read"] or float("inf")):
                return await function(*arguments)

        try:
            return trio.from_thread.run(in_time, trio_token=self._token)
        except trio.TooSlowError:
            raise TimeoutError from None
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel, trio.RunFinishedError):
            raise BrokenPipeError("the request has ended") from None

    def begin(self) -> _Message:
        if self._request.method != "GET" and not self._request.extensions.get("duplex"):
            assert isinstance(self._request.stream, httpx.SyncByteStream)
            # A handler may respond before it has read the body.
            with suppress(BrokenPipeError):
                for chunk in filter(None, self._request.stream):
                    self._write(chunk)
                self._write(b"")
        return self.call(self._from_node.receive)

    def _write(self, data: bytes) -> None:
        self.call(self._to_node.send, {"type": "http.request", "body": data, "more_body": bool(data)})

    def sendall(self, chunk: bytes) -> None:
        """Send one chunk, which is framed as in HTTP/1.1."""
        self._write(chunk.partition(b"\r\n")[2].removesuffix(b"\r\n"))

    def __iter__(self) -> Iterator[bytes]:
        while not self._is_complete:
            message = self.call(self._from_node.receive)
            self._is_complete = not message.get("more_body")
            if data := message.get("body"):
                yield bytes(data)

    def shutdown(self, _how: int) -> None:
        self.close()

    def close(self) -> None:
        if not self._is_complete:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._to_node.close)
                self._token.run_sync_soon(self._from_node.close)
