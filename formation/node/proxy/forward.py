"""Forwards diagnostic requests (status, peers, metrics) to another node's API.

The target node requires a `node.read` permit for its id, signed by an account in its `node.operators` (empty by default). The
forwarding node cannot forge a permit, but could repeat reads until the permit expires.

Wire format: the caller sends a `ForwardedRequest` frame and keeps its side open, because closing or resetting it cancels the
request. The response is a `ForwardedResponse` frame followed by the body, up to the end of the stream.

Rules: (1) only the read-only `ROUTES` are served, and none of them forwards again; (2) the request has the rights of a remote
operator, not those of the unix socket; (3) both sides enforce a deadline and a size limit.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Any, Literal
from urllib.parse import urlencode

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, DeniedError, FormationError, NotFoundError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.node.http.problem import HTTP_STATUS, MEDIA_TYPE, problem_json
from formation.node.http.route import API_HINT, ApiRoute, RawResponse, RouteRequest, RouteResponse, SendBytes
from formation.node.proxy.permit import PERMIT_SIZE_MAX_BYTES, verify_node_permit
from formation.node.proxy.relay import open_stream, reading_response
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/api/1"
PERMIT_VERB = "node.read"
PATH_LENGTH_MAX = 512
QUERY_LENGTH_MAX = 1024
# Path, query and permit in UTF-8, plus CBOR overhead.
REQUEST_SIZE_MAX_BYTES = 8 * 1024
RESPONSE_HEADER_SIZE_MAX_BYTES = 256
# Status, 256 lanes or a thousand peers take a few hundred KiB of JSON. The caller buffers the whole response.
BODY_SIZE_MAX_BYTES = 4 * 1024 * 1024
# The request is the stream's first frame, so it should arrive at once.
RECEIVE_TIMEOUT_S = 10.0
# Covers the slowest route (a 15 s peer ping) and sending the response.
SERVE_TIMEOUT_S = 20.0
# Longer than the target's own timeout, so that its error message arrives first.
REQUEST_TIMEOUT_S = SERVE_TIMEOUT_S + 5.0
# Concurrent requests. Each buffers at most one response.
SERVED_COUNT_MAX = 16
SERVED_PER_PEER_MAX = 4
OUTBOUND_COUNT_MAX = 16

_NAME = r"[A-Za-z0-9_.:-]{1,128}"
ROUTES = tuple(
    (method, re.compile(path))
    for method, path in (
        ("GET", "/metrics"),
        ("GET", "/v1/status"),
        ("GET", "/v1/doctor"),
        ("GET", "/v1/state"),
        ("GET", "/v1/peers"),
        ("GET", f"/v1/peers/{_NAME}"),
        ("POST", f"/v1/peers/{_NAME}/ping"),
        ("GET", "/v1/net"),
        ("GET", "/v1/net/mesh"),
        ("GET", "/v1/net/ingress"),
        ("GET", "/v1/net/ports"),
        ("POST", f"/v1/net/mesh/{_NAME}/(?:ping|probe)"),
        ("POST", "/v1/net/check"),
    )
)
"""The methods and paths that may be forwarded."""
QUERY = ("role",)
"""The query parameters that these routes accept."""


class ForwardedRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A request to another node's API, encoded as a four-element array."""

    method: Literal["GET", "POST"]
    path: Annotated[str, msgspec.Meta(max_length=PATH_LENGTH_MAX)]
    query: Annotated[str, msgspec.Meta(max_length=QUERY_LENGTH_MAX)]
    permit: Annotated[bytes, msgspec.Meta(max_length=PERMIT_SIZE_MAX_BYTES)]
    """An intent signed by an operator of the target node."""


class ForwardedResponse(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The response header, encoded as a two-element array."""

    status: Annotated[int, msgspec.Meta(ge=200, le=599)]
    media_type: Annotated[str, msgspec.Meta(max_length=100, pattern="^[ -~]*$")]


StartResponse = Callable[[int, str], Awaitable[None]]
"""Receives a response's status and media type."""
Serve = Callable[[str, str, str, StartResponse, SendBytes], Awaitable[None]]
"""Calls this node's own API with a method, path and query. It starts the response once, then sends each chunk of the body."""


def check_route(method: str, path: str) -> None:
    """Raise `NotFoundError` unless the route is in `ROUTES`."""
    if not any(method == allowed and route.fullmatch(path) for allowed, route in ROUTES):
        raise NotFoundError(
            f"{method} {path[:80]} cannot be forwarded to another node",
            hint="only diagnostic requests can be forwarded: status, doctor, state status, peers, net and /metrics",
        )


class RequestForwarder:
    """Forwards requests to other nodes, and serves the requests that they forward."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._slots = Slots(count_max=SERVED_COUNT_MAX, per_peer_max=SERVED_PER_PEER_MAX)
        self._outbound = trio.CapacityLimiter(OUTBOUND_COUNT_MAX)
        self._serve_here: Serve | None = None
        local.p2p.serve_stream(PROTOCOL, self._serve, is_bulk=True)

    def serve_with(self, serve: Serve) -> None:
        """Set the API that serves forwarded requests. Until then, they fail with a "still starting" error."""
        self._serve_here = serve

    @property
    def served_count(self) -> int:
        """Number of forwarded requests being served."""
        return len(self._slots)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the GET and POST routes, which share a handler."""
        path = "/v1/nodes/{ref}/api/{path:path}"
        # The response is that of the forwarded operation.
        return tuple(
            ApiRoute(method, path, partial(self.forward_request, method), query=QUERY, answer=Any) for method in ("GET", "POST")
        )

    async def forward_request(self, method: str, request: RouteRequest) -> RouteResponse:
        """Forward a diagnostic request to another node. Requires a permit from one of that node's operators.

        Raises:
          NotFoundError: the route cannot be forwarded.
          UnavailableError: the node does not respond.
        """
        node_id = self._local.find_node(request.path["ref"])
        if node_id == self._local.node_id:
            raise UsageError("the target must be another node, not this one", hint="omit --on")
        try:
            wanted = msgspec.convert(
                (method, f"/{request.path['path']}", urlencode(request.items), request.permit), ForwardedRequest
            )
        except msgspec.ValidationError as exc:
            raise UsageError(f"cannot forward the request to another node: {exc}", hint=API_HINT) from exc
        # If the client disconnects, cancel the request on the other node too.
        response, body = await run_while(partial(self.request, node_id, wanted), request.wait_gone)
        return RawResponse(response.media_type, body, response.status)

    async def request(self, node_id: NodeId, request: ForwardedRequest) -> tuple[ForwardedResponse, bytes]:
        """Send a request to a node and return its complete response. Cancelling also cancels the remote handler.

        Raises:
          NotFoundError: the route cannot be forwarded.
          UnavailableError: the node is unreachable, timed out, closed the stream, or runs an older version.
        """
        check_route(request.method, request.path)
        name = self._local.node_name(node_id)
        if self._outbound.available_tokens < 1:
            raise UnavailableError(f"this node is already forwarding {OUTBOUND_COUNT_MAX} requests", hint="try again")
        async with self._outbound:
            try:
                with reading_response(self._local, node_id), trio.fail_after(REQUEST_TIMEOUT_S):
                    return await self._request(node_id, name, request)
            except trio.TooSlowError as exc:
                raise UnavailableError(f"node {name} did not respond within {REQUEST_TIMEOUT_S:.0f} s", hint=_HINT) from exc

    async def _request(self, node_id: NodeId, name: str, request: ForwardedRequest) -> tuple[ForwardedResponse, bytes]:
        try:
            stream = await open_stream(self._local, node_id, PROTOCOL, problem=" is unreachable", hint=_HINT)
        except UnavailableError as exc:
            if any(peer.node_id == node_id and peer.connected for peer in self._local.p2p.peers()):
                raise UnavailableError(
                    f"node {name} is connected but does not accept forwarded requests; it may run an older version",
                    hint="run the command on that node's machine",
                ) from exc
            raise
        try:
            await send_frame(stream, encode(request))
            response = decode(await receive_frame(stream, size_max_bytes=RESPONSE_HEADER_SIZE_MAX_BYTES), ForwardedResponse)
            body = bytearray()
            while data := await stream.receive_some(READ_SIZE_MAX_BYTES):
                body += data
                if len(body) > BODY_SIZE_MAX_BYTES:
                    raise DecodeError(f"the response is larger than {BODY_SIZE_MAX_BYTES} bytes")
            await stream.send_eof()
            return response, bytes(body)
        except UnavailableError as exc:
            raise UnavailableError(f"node {name} closed the stream before the response was complete", hint=_HINT) from exc
        finally:
            await stream.aclose()

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        with trio.move_on_after(RECEIVE_TIMEOUT_S + SERVE_TIMEOUT_S) as scope:
            response = _ResponseWriter(stream)
            try:
                with self._slots.take(caller):
                    with trio.fail_after(RECEIVE_TIMEOUT_S):
                        request = decode(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES), ForwardedRequest)
                    await self._respond(request, stream, response)
            except (FormationError, trio.TooSlowError) as exc:
                error = (
                    exc
                    if isinstance(exc, FormationError)
                    else UnavailableError("the forwarded request timed out", hint="try again")
                )
                log.info("forward.refused", asker=caller, reason=error.message)
                if response.is_begun:
                    # Too late for an error response: reset the stream, so that the caller sees the body as incomplete.
                    raise UnavailableError(error.message, hint=error.hint) from exc
                await response.reject(error, node_name=self._local.settings.name)
        if scope.cancelled_caught:
            raise UnavailableError("timed out serving a forwarded request", hint="")

    async def _respond(self, request: ForwardedRequest, stream: ByteStream, response: _ResponseWriter) -> None:
        await self._local.state.checked(lambda: self._check_permit(request.permit))
        check_route(request.method, request.path)
        if self._serve_here is None:
            raise UnavailableError("the node is still starting", hint="try again in a moment")
        job = partial(self._serve_here, request.method, request.path, request.query, response.begin, response.send)
        with trio.fail_after(SERVE_TIMEOUT_S):
            await run_while(job, partial(_wait_end, stream))

    def _check_permit(self, raw: bytes) -> None:
        hint = "use an account that is listed in that node's node.operators"
        if not raw:
            raise DeniedError(
                "the request needs a permit signed by one of the node's operators",
                hint="set FORMATION_ACCOUNT_KEY to an account key file",
            )
        account_id = verify_node_permit(self._local, raw, verb=PERMIT_VERB, hint=hint)
        if account_id not in self._local.settings.operators:
            raise DeniedError(f"account {account_id} is not an operator of the node", hint=hint)


async def _wait_end(stream: ByteStream) -> None:
    # Discard anything after the request; only the end of the stream matters.
    with contextlib.suppress(UnavailableError):
        while await stream.receive_some(READ_SIZE_MAX_BYTES):
            pass


_HINT = "formation peer list shows the connected peers"


class _ResponseWriter:
    """Writes a response to the stream and enforces its size limit."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._size_bytes = 0
        self.is_begun = False

    async def begin(self, status: int, media_type: str) -> None:
        self.is_begun = True
        await send_frame(self._stream, encode(ForwardedResponse(status, media_type)))

    async def send(self, data: bytes) -> None:
        self._size_bytes += len(data)
        if self._size_bytes > BODY_SIZE_MAX_BYTES:
            raise UnavailableError(
                f"the response is larger than {BODY_SIZE_MAX_BYTES} bytes", hint="run the command on that node's machine"
            )
        if data:
            await self._stream.send_all(data)

    async def reject(self, error: FormationError, *, node_name: str) -> None:
        body = problem_json(error, status=_STATUS.get(error.code, 500))
        body["detail"] = f"node {node_name}: {error.message}"[:1000]
        try:
            await self.begin(body["status"], MEDIA_TYPE)
            await self.send(msgspec.json.encode(body))
        except UnavailableError as exc:
            log.debug("forward.refusal_unsent", reason=exc.message)


# A decode error here means a malformed request, so it is the caller's fault.
_STATUS = HTTP_STATUS | {"decode": 400}
