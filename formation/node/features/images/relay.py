"""Forwards image operations to another node (`--on NODE`).

The target node requires an `image.work` permit for its id. Any account may describe or pull an image, since it could also cause
a pull by creating a VM there. Other operations run commands or delete data, so they are limited to `node.operators`. The node's
owners may also update the guests' kernel, so that one command reaches all of a person's machines.

Wire format: the caller sends a `WorkRequest` frame and the request body, then closes its side. The target responds with JSON
lines, the last of which has `result`, `image` or `error`. A reset cancels the operation.

Rules: (1) the target runs the handlers of its own API; (2) a stalled stream is closed; (3) the target's output is parsed as
JSON lines before it is passed on.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import chain
from typing import Annotated, Any

import msgspec
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, DeniedError, NotFoundError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.node.http.route import (
    API_HINT,
    CLIENT_VERSION_HINT,
    JSON_LINES,
    ApiRoute,
    Job,
    RouteRequest,
    RouteResponse,
    SendLine,
    stream_job,
)
from formation.node.owner.settings import OwnerSettings
from formation.node.proxy.permit import PERMIT_SIZE_MAX_BYTES, parse_permit, verify_node_permit, workflow_of
from formation.node.proxy.relay import VERSION_HINT, open_stream, reading_response
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream

PROTOCOL = "/formation/image-work/1"
PERMIT_VERB = "image.work"
FREE_VERBS = frozenset({"describe", "pull"})
"""Operations that any account may request."""
OWNER_VERBS = frozenset({"update-kernel", "rollback-kernel"})
REQUEST_SIZE_MAX_BYTES = 8 * 1024
# Enough for a build log line or an image record.
LINE_SIZE_MAX_BYTES = 64 * 1024
RECEIVE_TIMEOUT_S = 10.0
# Give up on a side that makes no progress for this long. Yamux has the same limit.
STALL_TIMEOUT_S = 60.0
# A node runs one build at a time anyway.
SERVED_COUNT_MAX = 8
SERVED_PER_PEER_MAX = 4

Text = Annotated[str, msgspec.Meta(max_length=1024)]


class WorkRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """An image operation for another node, encoded as a three-element array."""

    verb: Annotated[str, msgspec.Meta(max_length=32)]
    """The last segment of the route `POST /v1/images/VERB`."""
    query: Annotated[dict[Text, Text], msgspec.Meta(max_length=16)]
    permit: Annotated[bytes, msgspec.Meta(max_length=PERMIT_SIZE_MAX_BYTES)]
    """A signed intent that authorises the operation."""


class ImageRelay:
    """Forwards image operations to other nodes, and serves the operations that they forward."""

    def __init__(self, local: LocalNode, owners: OwnerSettings) -> None:
        self._local = local
        self._owners = owners
        self._slots = Slots(count_max=SERVED_COUNT_MAX, per_peer_max=SERVED_PER_PEER_MAX)
        self._handlers: dict[str, Callable[[RouteRequest], Awaitable[RouteResponse]]] = {}
        self.query: tuple[str, ...] = ()
        """Every query parameter that an operation accepts."""
        local.p2p.serve_stream(PROTOCOL, self._serve, is_bulk=True)

    def serve_with(self, routes: Sequence[ApiRoute]) -> None:
        """Set the routes that serve forwarded operations. Until then, these fail with a "still starting" error."""
        work = [route for route in routes if route.method == "POST"]
        self._handlers = {route.path.rpartition("/")[2]: route.handle for route in work}
        names = set(chain.from_iterable(route.query for route in work))
        self.query = tuple(sorted(names))

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            ApiRoute(
                "POST",
                "/v1/nodes/{ref}/images/{verb}",
                self.forward_operation,
                takes_stream=True,
                query=self.query,
                answer=JSON_LINES,
            ),
        )

    async def forward_operation(self, request: RouteRequest) -> RouteResponse:
        """Run `POST /v1/images/VERB` on another node. Requires a permit."""
        node_id = self._local.find_node(request.path["ref"])
        if node_id == self._local.node_id:
            raise UsageError("the target must be another node, not this one", hint="omit --on")
        try:
            operation = msgspec.convert((request.path["verb"], dict(request.query), request.permit), WorkRequest)
        except msgspec.ValidationError as exc:
            raise NotFoundError(f"cannot forward the request to another node: {exc}", hint=API_HINT) from exc
        return Job(partial(self.request, node_id, operation, request.chunks))

    async def request(self, node_id: NodeId, request: WorkRequest, body: AsyncIterator[bytes], send: SendLine[Any]) -> None:
        """Run an operation on another node, and pass its output lines to `send`.

        Raises:
          UnavailableError: the node is unreachable, stalled, closed the stream, or runs an older version.
        """
        problem, hint = " is unreachable or does not accept image requests", "formation peer list shows the connected peers"
        async with aclosing(await open_stream(self._local, node_id, PROTOCOL, problem=problem, hint=hint)) as stream:
            with reading_response(self._local, node_id):
                try:
                    await send_frame(stream, encode(request))
                    await _exchange(stream, body, send)
                except UnavailableError as exc:
                    raise UnavailableError(
                        f"the connection to node {self._local.node_name(node_id)} was interrupted",
                        hint="check the node with formation status, then try again",
                    ) from exc

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        async def send(line: Mapping[str, Any]) -> None:
            with trio.move_on_after(STALL_TIMEOUT_S) as scope:
                await stream.send_all(json.dumps(line, separators=(",", ":")).encode() + b"\n")
            if scope.cancelled_caught:
                raise UnavailableError("the requesting node stopped reading the response", hint="")

        async def work(send_line: SendLine[Any]) -> None:
            with self._slots.take(caller):
                await self._work(stream, send_line)

        # Errors are sent as the last line, unless the stream itself failed.
        with contextlib.suppress(UnavailableError):
            await stream_job(Job(work), send)

    async def _work(self, stream: ByteStream, send: SendLine[Any]) -> None:
        try:
            with trio.fail_after(RECEIVE_TIMEOUT_S):
                request = decode(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES), WorkRequest)
        except trio.TooSlowError:
            raise UnavailableError("timed out waiting for the request", hint="try again") from None
        # The request may name an image, or be signed with a key, that was just written through another node.
        await self._local.state.catch_up()
        self._check_permit(request)
        handle = self._handlers.get(request.verb)
        if handle is None:
            what = "the node is still starting" if not self._handlers else f"unsupported image operation {request.verb[:32]!r}"
            raise UnavailableError(f"node {self._local.settings.name}: {what}", hint=VERSION_HINT)
        answer = await handle(RouteRequest(path={}, query=request.query, body=b"", is_local=False, chunks=_body(stream)))
        assert isinstance(answer, Job)
        await run_while(partial(answer.run, send), stream.wait_reset)

    def _check_permit(self, request: WorkRequest) -> None:
        name = self._local.settings.name
        if not request.permit:
            raise DeniedError(
                f"node {name} requires a signed permit for image requests",
                hint="set FORMATION_ACCOUNT_KEY to an account key file",
            )
        account_id = verify_node_permit(self._local, request.permit, verb=PERMIT_VERB, hint=CLIENT_VERSION_HINT)
        workflow = workflow_of(self._local, parse_permit(request.permit))
        if workflow and request.verb not in FREE_VERBS and not (workflow.scope.updates_kernel and request.verb in OWNER_VERBS):
            raise DeniedError(f"workflow {workflow.name} may only pull images on node {name}", hint="use the account's key")
        if request.verb in OWNER_VERBS and account_id in self._owners.accounts():
            return
        if request.verb not in FREE_VERBS and account_id not in self._local.settings.operators:
            raise DeniedError(
                f"account {account_id} is not an operator of node {name}",
                hint="add the account to node.operators on that node, or run the command on its machine",
            )


async def _exchange(stream: ByteStream, body: AsyncIterator[bytes], send: SendLine[Any]) -> None:
    """Upload the body while passing on the response. Raise either side's error without an exception group."""
    failure: Exception | None = None

    async def feed() -> None:
        nonlocal failure
        try:
            async for chunk in body:
                await stream.send_all(chunk)
            await stream.send_eof()
        except UnavailableError:
            # A node that rejects the request responds without reading the body; report that response instead.
            pass
        except Exception as exc:  # noqa: BLE001 - raised again below: the nursery would wrap it
            failure = exc
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(feed)
        try:
            async for line in _lines(stream):
                await send(line)
        except Exception as exc:  # noqa: BLE001 - the same
            failure = exc
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


async def _body(stream: ByteStream) -> AsyncIterator[bytes]:
    while True:
        with trio.move_on_after(STALL_TIMEOUT_S) as scope:
            data = await stream.receive_some(READ_SIZE_MAX_BYTES)
        if scope.cancelled_caught:
            raise UnavailableError(
                "the upload from the requesting node stalled", hint="try again; the upload resumes where it stopped"
            )
        if not data:
            return
        yield data


async def _lines(stream: ByteStream) -> AsyncIterator[dict[str, Any]]:
    """Yield the JSON objects that another node sends, or raise `DecodeError` on anything else."""
    rest = b""
    while data := await stream.receive_some(READ_SIZE_MAX_BYTES):
        *lines, rest = (rest + data).split(b"\n")
        if len(rest) > LINE_SIZE_MAX_BYTES:
            raise DecodeError("a response line is too long")
        for line in lines:
            try:
                value = json.loads(line)
            except (ValueError, RecursionError) as exc:
                raise DecodeError("a response line is not valid JSON") from exc
            if not isinstance(value, dict):
                raise DecodeError("a response line is not a JSON object")
            yield value
    if rest:
        raise UnavailableError("the response ended in the middle of a line", hint="try again")
