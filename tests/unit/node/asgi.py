"""Calls an ASGI application in the test's trio loop, for complete responses or streams."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import trio
from starlette.types import ASGIApp, Message

from formation.node.http.caller import LOCAL, Caller, with_caller
from tests.unit.node.features.api.declared import check_response

# In virtual time, and far longer than any API timeout.
ANSWER_TIMEOUT_S = 120.0


@dataclass
class Answer:
    """An HTTP response."""

    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    is_whole: bool = False
    """Whether the application ended the body. If not, a server would abort the connection."""
    raised: Exception | None = None
    """The exception that reached the server."""

    def json(self) -> Any:
        return json.loads(self.body)

    def lines(self) -> list[Any]:
        """The body as JSON lines."""
        return [json.loads(line) for line in self.body.splitlines()]

    def error(self) -> tuple[int, str]:
        """Check that the body is an RFC 9457 problem, and return (status, code)."""
        problem = self.json()
        assert self.headers["content-type"] == "application/problem+json"
        assert set(problem) == {"type", "title", "status", "detail", "code", "hint"}
        assert problem["detail"]
        assert problem["status"] == self.status
        return self.status, problem["code"]


class Call:
    """A request in progress."""

    def __init__(
        self,
        app: ASGIApp,
        method: str,
        path: str,
        *,
        query: str,
        headers: Iterable[tuple[bytes, bytes]],
        chunks: list[bytes],
        cut: bool = False,
    ) -> None:
        self.answer = Answer()
        self.is_done = trio.Event()
        self._app = app
        # Requests count as coming from the Unix socket, unless the application's authentication sets another caller.
        scope = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "method": method,
            "scheme": "http",
            "path": path,
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "root_path": "",
            "headers": list(headers),
            "client": None,
            "server": None,
        }
        self._scope = with_caller(scope, LOCAL)
        self._chunks = chunks
        self._is_cut = cut
        self._is_gone = False
        self._pushed = trio.Event()
        self._started = trio.Event()
        self._pieces_in, self._pieces = trio.open_memory_channel[bytes](10_000)

    async def run(self) -> None:
        try:
            await self._app(self._scope, self._receive, self._send)
        except Exception as exc:  # noqa: BLE001 - a server survives any exception
            self.answer.raised = exc
        finally:
            self._pieces_in.close()
            self._started.set()
            self.is_done.set()

    async def started(self) -> int:
        """Wait for the response status."""
        with trio.fail_after(ANSWER_TIMEOUT_S):
            await self._started.wait()
        return self.answer.status

    async def piece(self) -> bytes:
        """Return the next chunk of the body, or b"" at its end."""
        with trio.fail_after(ANSWER_TIMEOUT_S):
            try:
                return await self._pieces.receive()
            except trio.EndOfChannel:
                return b""

    async def until(self, wanted: bytes) -> bytes:
        """Read the body until it contains `wanted`."""
        read = b""
        while wanted not in read:
            piece = await self.piece()
            assert piece, f"ended before {wanted!r}: {read!r}"
            read += piece
        return read

    def push(self, chunk: bytes) -> None:
        """Send another chunk of a request body that was opened with `cut`."""
        self._chunks.append(chunk)
        self._pushed.set()

    def leave(self) -> None:
        """Disconnect the client."""
        self._is_gone = True
        self._pushed.set()

    async def _receive(self) -> Message:
        await trio.lowlevel.checkpoint()
        while not self._chunks:
            if self._is_gone:
                return {"type": "http.disconnect"}
            self._pushed = trio.Event()
            await self._pushed.wait()
        chunk = self._chunks.pop(0)
        return {"type": "http.request", "body": chunk, "more_body": bool(self._chunks) or self._is_cut}

    async def _send(self, message: Message) -> None:
        await trio.lowlevel.checkpoint()
        if message["type"] == "http.response.start":
            self.answer.status = message["status"]
            self.answer.headers = {name.decode(): value.decode() for name, value in message["headers"]}
            self._started.set()
            return
        assert not self.answer.is_whole, "body sent after the response ended"
        self.answer.body += message.get("body", b"")
        self.answer.is_whole = not message.get("more_body", False)
        if message.get("body"):
            self._pieces_in.send_nowait(message["body"])


class Client:
    """A client of one application."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def get(self, path: str, query: str = "", **headers: str) -> Answer:
        return await self.request("GET", path, query=query, headers=headers)

    async def post(self, path: str, body: bytes | list[bytes] = b"", query: str = "", **headers: str) -> Answer:
        return await self.request("POST", path, query=query, body=body, headers=headers)

    async def request(
        self,
        method: str,
        path: str,
        *,
        query: str = "",
        body: bytes | list[bytes] = b"",
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        """Send a request and wait for the complete response."""
        chunks = [body] if isinstance(body, bytes) else list(body)
        call = Call(self._app, method, path, query=query, headers=_raw(headers or {}), chunks=chunks)
        with trio.fail_after(ANSWER_TIMEOUT_S):
            await call.run()
        if call.answer.status < 300 and call.answer.is_whole:
            if call.answer.headers.get("content-type") == "application/json":
                check_response(method, path, call.answer.json())
            elif call.answer.headers.get("content-type") == "application/x-ndjson":
                for line in call.answer.lines():
                    if "error" not in line:
                        check_response(method, path, line)
        return call.answer

    @asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        query: str = "",
        *,
        chunks: list[bytes] | None = None,
        cut: bool = False,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Call]:
        """Open a streaming request. On exit the client disconnects, and the application must then return.

        Args:
          cut: leave the request body open after the last chunk.
        """
        chunks = [b""] if chunks is None else chunks
        call = Call(self._app, method, path, query=query, headers=_raw(headers or {}), chunks=chunks, cut=cut)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call.run)
            yield call
            call.leave()
            with trio.fail_after(ANSWER_TIMEOUT_S):
                await call.is_done.wait()


def from_elsewhere(app: ASGIApp) -> ASGIApp:
    """Wrap the application so that every request comes from a remote operator."""

    async def call(scope: Any, receive: Any, send: Any) -> None:
        await app(with_caller(scope, Caller(is_operator=True)), receive, send)

    return call


def _raw(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.replace("_", "-").lower().encode(), value.encode("latin-1")) for name, value in headers.items()]
