"""HTTP/1.1 on one connection of a Docker socket, with errors in Docker's format."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus

import h11
import msgspec
import trio

from formation.core.errors import DeniedError, FormationError, NotFoundError, UsageError
from formation.core.units import KIB
from formation.node.features.docker_api.documents import API_VERSION, ENGINE_VERSION
from formation.node.features.docker_api.relay import Channel
from formation.p2p.router.handlers import run_while

JSON = "application/json"
# A request has only a path, its filters and a few headers.
HEAD_SIZE_MAX_BYTES = 16 * KIB
# No operation has a body. A small one is skipped, so that its sender can read why it is denied.
BODY_SIZE_MAX_BYTES = 256 * KIB
# Frees the places of leaked connections. Clients close their idle ones sooner: Go's after 30 or 90 s.
IDLE_TIMEOUT_S = 300.0
_HEADERS = (
    ("Api-Version", API_VERSION),
    ("Docker-Experimental", "false"),
    ("Ostype", "linux"),
    ("Server", f"Docker/{ENGINE_VERSION} (linux)"),
)
_STATUSES = {UsageError: HTTPStatus.BAD_REQUEST, DeniedError: HTTPStatus.FORBIDDEN, NotFoundError: HTTPStatus.NOT_FOUND}


class Connection:
    """Reads requests, and lets a handler respond to each. `method` and `target` are those of the current one."""

    def __init__(self, channel: Channel) -> None:
        self.method = self.target = ""
        self._channel = channel
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_SIZE_MAX_BYTES)

    async def serve(self, handle: Callable[[Connection], Awaitable[None]]) -> None:
        """Serve requests until the connection has to be closed."""
        with suppress(trio.TooSlowError):
            while await self._serve_next(handle):
                self._http.start_next_cycle()

    async def respond(self, body: bytes, media_type: str, status: HTTPStatus = HTTPStatus.OK) -> None:
        """Send a whole response."""
        head = _head(status, ("Content-Type", media_type), ("Content-Length", str(len(body))))
        await self._send(head, h11.Data(b"" if self.method == "HEAD" else body), h11.EndOfMessage())

    async def respond_json(self, document: object, status: HTTPStatus = HTTPStatus.OK) -> None:
        """Send a document as the whole response."""
        await self.respond(json_line(document), JSON, status)

    async def stream(self, media_type: str, produce: Callable[[], Awaitable[None]], *, is_endless: bool = True) -> None:
        """Send a response whose body `produce` writes. As in Docker, an endless one ends with the client's side."""
        await self._send(_head(HTTPStatus.OK, ("Content-Type", media_type)))
        await (run_while(produce, self._channel.ended.wait) if is_endless else produce())
        await self._send(h11.EndOfMessage())

    async def write(self, data: bytes) -> None:
        """Send one chunk of a stream. Some clients expect exactly one document in each."""
        if data:
            await self._send(h11.Data(data))

    async def _serve_next(self, handle: Callable[[Connection], Awaitable[None]]) -> bool:
        """Return whether another request may follow."""
        try:
            with trio.fail_after(IDLE_TIMEOUT_S):
                has_request = await self._read_request()
            if has_request:
                await handle(self)
        except h11.RemoteProtocolError:
            await self._reject(UsageError("the request is not valid HTTP, or is too large"))
        except FormationError as exc:
            await self._reject(exc)
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    async def _read_request(self) -> bool:
        self.method, size_bytes = "", 0
        while size_bytes <= BODY_SIZE_MAX_BYTES and not self._http.they_are_waiting_for_100_continue:
            event = self._http.next_event()
            if event is h11.NEED_DATA:
                self._http.receive_data(data := await self._channel.receive())
                size_bytes += len(data)
            elif isinstance(event, h11.Request):
                self.method, self.target = event.method.decode(), event.target.decode()
            elif not isinstance(event, h11.Data):
                break
        return bool(self.method)

    async def _reject(self, error: FormationError) -> None:
        """A response that has begun is left incomplete instead."""
        if self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            message = f"{error.message}; {error.hint}" if error.hint else error.message
            await self.respond_json({"message": message}, _STATUSES.get(type(error), HTTPStatus.SERVICE_UNAVAILABLE))

    async def _send(self, *events: h11.Event) -> None:
        await self._channel.send_all(b"".join(self._http.send(event) or b"" for event in events))


def json_line(document: object) -> bytes:
    """Encode a document as the engine does."""
    return msgspec.json.encode(document) + b"\n"


def _head(status: HTTPStatus, *headers: tuple[str, str]) -> h11.Response:
    return h11.Response(status_code=status.value, reason=status.phrase, headers=[*_HEADERS, *headers])
