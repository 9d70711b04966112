"""Request, response and route types that the API's handlers share."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import msgspec
import trio

from formation.api import Operation, Response
from formation.core.errors import DeniedError, FormationError, UsageError
from formation.node.http.caller import Caller
from formation.node.http.problem import error_json, only_formation_error
from formation.releases import Capability

REQUEST_SIZE_MAX_BYTES = 64 * 1024

JSON_LINES = "application/x-ndjson"
"""The media type of a `Job`'s output."""
API_HINT = "GET /v1/openapi.json describes the API"
CLIENT_VERSION_HINT = "check that the client and the node run the same version"
# A decoding error can quote the request.
_REASON_LENGTH_MAX = 200

T = TypeVar("T")

SendBytes = Callable[[bytes], Awaitable[None]]
RouteResponse = Any
"""A JSON value, None, `RawResponse`, `StreamedResponse`, `Download` or `Job`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteRequest:
    """An HTTP request, independent of the web framework."""

    path: Mapping[str, str]
    query: Mapping[str, str]
    body: bytes
    is_local: bool
    """The request came over the unix socket, so from this node's operator."""
    uid: int | None = None
    """That operator's user on this machine."""
    is_admin: bool = False
    """The request is local, or signed by an account in `node.admins`."""
    account_id: str = ""
    """The account that signed the request, if any."""
    chunks: AsyncIterator[bytes]
    """The streamed body, on routes with `takes_stream`. `body` is empty on those."""
    permit: bytes = b""
    """A signed permit for forwarding the request to another node."""
    items: Sequence[tuple[str, str]] = ()
    """The query parameters in order, including repeated ones."""
    is_own_client: bool = False
    """Whether the request comes from the client library of some release."""
    client_version: str = ""
    """Empty if the client has named none."""
    last_event_id: str = ""
    """The Last-Event-ID header, which browsers send when they reconnect."""
    wait_gone: Callable[[], Awaitable[None]] = trio.sleep_forever
    """Returns when the client disconnects. Call it only after reading the body."""

    @property
    def viewer(self) -> str:
        """The account to which a report is limited. It is empty for an admin and for the API token."""
        return "" if self.is_admin else self.account_id

    @property
    def needs_older_form(self) -> bool:
        """Whether the client may repeat the specs that it gets, but knows no app VMs. See `core.spec.legacy`."""
        return self.is_own_client and not Capability.APP_VMS.is_in(self.client_version)

    def has_flag(self, name: str) -> bool:
        """Return whether a boolean query parameter is true."""
        return self.query.get(name) in ("1", "true")


def check_admin(request: RouteRequest, what: str) -> None:
    """Raise `DeniedError` unless the caller is an admin. `what` names the action, such as "ban peers"."""
    if not request.is_admin:
        raise DeniedError(
            f"only this node's admins may {what}",
            hint="run the command on the node's own machine, or add the account to node.admins",
        )


def check_operator(caller: Caller) -> None:
    """Raise `DeniedError` unless the caller is a local or remote operator of this node."""
    if not caller.is_operator:
        raise DeniedError(
            "only this node's operators may use this route", hint="ask the node's operator to add the account to node.operators"
        )


@dataclass(frozen=True, slots=True)
class RawResponse:
    """A complete response body with its own media type."""

    media_type: str
    data: bytes
    status: int = 200


@dataclass(frozen=True, slots=True)
class StreamedResponse:
    """A streaming response. `run` is cancelled when the client disconnects."""

    media_type: str
    run: Callable[[SendBytes], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Download:
    """A file sent in chunks."""

    media_type: str
    chunks: AsyncIterator[bytes]


SendLine = Callable[[Response], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Job(Generic[Response]):
    """A task that reports progress as JSON lines. An error becomes the last line, as the status is already sent."""

    run: Callable[[SendLine[Response]], Awaitable[None]]


async def stream_job(job: Job[Any], send: SendLine[Any]) -> None:
    """Run a job, sending any `FormationError` as its last line."""
    try:
        await job.run(send)
    except (FormationError, BaseExceptionGroup) as exc:
        error = exc if isinstance(exc, FormationError) else only_formation_error(exc)
        if error is None:
            raise
        await send(error_json(error))


@dataclass(frozen=True, slots=True)
class ApiRoute:
    """An API route: its handler, access rules and schema."""

    method: str
    path: str
    handle: Callable[[RouteRequest], Awaitable[RouteResponse]]
    takes_stream: bool = False
    for_operators: bool = False
    """Only the node's operators may call the route."""
    into_guest: bool = False
    """The response can contain guest data, so the API token is not accepted."""
    query: tuple[str, ...] = ()
    """Accepted query parameters, each described in `PARAMETERS`. Others are rejected."""
    repeated: tuple[str, ...] = ()
    """The query parameters that may be repeated."""
    body: Any = None
    """The request's JSON type or media type; None if there is no body."""
    body_size_max_bytes: int = REQUEST_SIZE_MAX_BYTES
    answer: Any = None
    """The response's JSON type or media type; None if there is no body."""
    is_job: bool = False
    """Whether `answer` is the type of each JSON line."""
    status: int = 200
    """The HTTP status on success."""
    listed_by: str = ""
    """The key by which a list response is paginated; empty if it is not."""


def json_route(
    operation: Operation[Response], handle: Callable[[RouteRequest], Awaitable[Response]], **options: Any
) -> ApiRoute:
    """Return the route of an operation. The options are fields of `ApiRoute`."""
    return ApiRoute(operation.method, operation.path, handle, answer=operation.response, **options)


def job_route(
    operation: Operation[Response], handle: Callable[[RouteRequest], Awaitable[Job[Response]]], **options: Any
) -> ApiRoute:
    """Like `json_route`, for a response of JSON lines."""
    return ApiRoute(operation.method, operation.path, handle, answer=operation.response, is_job=True, **options)


def parse_body(body: bytes, form: type[T], *, what: str = "request", hint: str = API_HINT) -> T:
    """Decode a JSON request body, or raise `UsageError`."""
    try:
        return msgspec.json.decode(body, type=form)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise UsageError(f"invalid {what}: {str(exc)[:_REASON_LENGTH_MAX]}", hint=hint) from exc


def json_object(body: bytes) -> dict[str, Any]:
    """Parse a request body as a JSON object, or raise `UsageError`."""
    try:
        value = json.loads(body)
    except (ValueError, RecursionError) as exc:
        raise UsageError("the request body is not valid JSON", hint=API_HINT) from exc
    if not isinstance(value, dict):
        raise UsageError("the request body is not a JSON object", hint=API_HINT)
    return value
