"""The HTTP API: adapts framework-independent routes to Starlette, which no other module imports.

`LocalAuth` (unix socket, operators only) or `RemoteAuth` (TCP, signed requests) identifies the caller. A request that changes
the cluster also carries an intent signed by an account, which every node validates independently.

Errors are problem details (RFC 9457) with `FormationError` codes. Lists can be paginated with `limit` and `after`; a `Link`
header (RFC 8288) points to the next page.
"""

from __future__ import annotations

import base64
import difflib
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import urlencode

import structlog
import trio
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Match, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from formation.core.errors import DeniedError, FormationError, NotFoundError, UsageError
from formation.core.units import format_size
from formation.node.features.api.openapi import check_flags, description_route
from formation.node.http import consistency, intent_time
from formation.node.http.caller import Caller, caller_of, with_caller
from formation.node.http.problem import MEDIA_TYPE, only_formation_error, problem_json
from formation.node.http.request_body import RequestBody
from formation.node.http.route import (
    API_HINT,
    CLIENT_VERSION_HINT,
    JSON_LINES,
    ApiRoute,
    Download,
    Job,
    RawResponse,
    RouteRequest,
    RouteResponse,
    SendBytes,
    StreamedResponse,
    check_operator,
    stream_job,
)
from formation.node.legacy.older_clients import VERSION_HEADER, for_client, is_own_client
from formation.node.proxy.forward import StartResponse
from formation.p2p.router.handlers import CallerGoneError

log = structlog.get_logger(__name__)

# A full page is a few MiB of JSON.
PAGE_SIZE_MAX = 1000
PAGE_NAMES = ("limit", "after")

WaitGone = Callable[[Receive], Awaitable[None]]

Application = Starlette
"""Alias that keeps other modules from importing Starlette."""


def make_api(routes: Sequence[ApiRoute], catch_up: consistency.CatchUp, latest: intent_time.LatestIntent) -> Application:
    """Build the ASGI application that serves both the unix socket and TCP."""
    # Starlette takes the first match, so a literal path segment must come before a parameter in its place.
    ordered = sorted(routes, key=lambda route: [(part.startswith("{"), part) for part in route.path.split("/")])
    return Starlette(
        routes=[_framework_route(route, catch_up, latest) for route in (*ordered, description_route(ordered))],
        exception_handlers={
            FormationError: _formation_error,
            ClientDisconnect: _client_gone,
            CallerGoneError: _client_gone,
            404: _no_such_route,
            405: _no_such_method,
            Exception: _internal_error,
        },
    )


async def serve_forwarded(app: ASGIApp, method: str, path: str, query: str, begin: StartResponse, send: SendBytes) -> None:
    """Serve a request forwarded by another node, with the rights of a remote operator."""
    scope: Scope = {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": "1.1",
        "method": method,
        "scheme": "http",
        "path": path,
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "root_path": "",
        "headers": [],
        "client": None,
        "server": None,
    }
    is_read = False

    async def receive() -> Any:
        nonlocal is_read
        if is_read:
            # Cancelled when the requesting node disconnects.
            await trio.sleep_forever()
        is_read = True
        return {"type": "http.request", "body": b"{}" if method == "POST" else b"", "more_body": False}

    async def take(message: Any) -> None:
        if message["type"] == "http.response.start":
            headers = {bytes(name).lower(): bytes(value).decode("latin-1") for name, value in message.get("headers", ())}
            await begin(message["status"], headers.get(b"content-type", "application/json"))
        else:
            await send(message.get("body", b""))

    # `RequestForwarder` has already verified an operator's permit.
    await app(with_caller(scope, Caller(is_operator=True)), receive, take)


def _framework_route(route: ApiRoute, catch_up: consistency.CatchUp, latest: intent_time.LatestIntent) -> Route:
    async def endpoint(request: Request) -> Response:
        caller = caller_of(request.scope)
        if route.for_operators:
            check_operator(caller)
        if route.into_guest and caller.is_token:
            raise DeniedError(
                "the API token does not grant access to guest data",
                hint="sign the request with an account key; see docs/reference/api.md",
            )
        _check_names(route, request.query_params.multi_items())
        check_flags(request.query_params.multi_items())
        has_body = route.method == "POST" and not route.takes_stream
        stream = RequestBody()
        wait_gone = stream.carry if route.takes_stream else _wait_disconnect
        route_request = RouteRequest(
            path=request.path_params,
            query=request.query_params,
            body=await _body(request, route.body_size_max_bytes) if has_body else b"",
            is_local=caller.is_local,
            uid=caller.uid,
            is_admin=caller.is_admin,
            account_id=caller.account_id,
            chunks=stream.pieces,
            permit=_permit(request),
            items=request.query_params.multi_items(),
            is_own_client=is_own_client(request.headers),
            client_version=request.headers.get(VERSION_HEADER, ""),
            last_event_id=request.headers.get("last-event-id", ""),
            wait_gone=partial(_wait_disconnect, request.receive),
        )
        answer, reached = await consistency.handle_consistently(
            partial(route.handle, route_request),
            catch_up,
            method=route.method,
            route=route.path,
            asked=request.headers.get(consistency.HEADER),
            is_final=request.query_params.get("level") == "final",
        )
        if isinstance(answer, StreamedResponse) and route.takes_stream:
            wait_gone = stream.carry_to_end
        answer = for_client(answer, route_request.client_version)
        response = _response(route, route_request, answer, wait_gone)
        response.headers[consistency.HEADER] = reached
        if latest.header:
            response.headers[intent_time.HEADER] = latest.header
        return response

    return Route(route.path, endpoint, methods=[route.method])


def _check_names(route: ApiRoute, query: Sequence[tuple[str, str]]) -> None:
    """Reject unknown or repeated query parameters; ignoring them would return something that the caller did not ask for."""
    known = route.query + (PAGE_NAMES if route.listed_by else ())
    for name, count in Counter(name for name, _ in query).items():
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean {near[0]}?" if near else f"valid parameters: {', '.join(known) or 'none'}"
            raise UsageError(f"{route.path} has no parameter {name[:40]!r}", hint=hint)
        if count > 1 and name not in route.repeated:
            raise UsageError(f"parameter {name} was given {count} times", hint="pass it only once")


def _response(route: ApiRoute, route_request: RouteRequest, answer: RouteResponse, wait_gone: WaitGone) -> Response:
    match answer:
        case None:
            return Response(status_code=204)
        case RawResponse():
            return Response(answer.data, status_code=answer.status, headers={"content-type": answer.media_type})
        case StreamedResponse():
            return _StreamResponse(answer.run, wait_gone, media_type=answer.media_type)
        case Job():
            return _StreamResponse(partial(_run_job, answer), wait_gone, media_type=JSON_LINES)
        case Download():
            return _StreamResponse(partial(_send_chunks, answer), wait_gone, media_type=answer.media_type)
    if route.listed_by and any(name in route_request.query for name in PAGE_NAMES):
        return _page(route, route_request, answer)
    return JSONResponse(answer, status_code=route.status)


def _page(route: ApiRoute, route_request: RouteRequest, rows: Sequence[Mapping[str, Any]]) -> Response:
    text, after = route_request.query.get("limit", str(PAGE_SIZE_MAX)), route_request.query.get("after", "")
    limit = int(text) if text.isascii() and text.isdigit() and len(text) <= len(str(PAGE_SIZE_MAX)) else 0
    if not 0 < limit <= PAGE_SIZE_MAX:
        raise UsageError(
            f"limit: {text[:20]!r} is not an integer from 1 to {PAGE_SIZE_MAX}", hint="omit limit to get all items"
        )
    key = route.listed_by
    behind = sorted((row for row in rows if row[key] > after), key=lambda row: str(row[key]))
    page, headers = behind[:limit], {}
    if len(behind) > limit:
        others = [(name, value) for name, value in route_request.items if name != "after"]
        headers["link"] = f'<{route.path}?{urlencode([*others, ("after", page[-1][key])])}>; rel="next"'
    return JSONResponse(page, headers=headers)


async def _send_chunks(answer: Download, send: SendBytes) -> None:
    async for chunk in answer.chunks:
        await send(chunk)


async def _run_job(job: Job[Any], send: SendBytes) -> None:
    await stream_job(job, lambda line: send(json.dumps(line, separators=(",", ":")).encode() + b"\n"))


async def _wait_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


class _StreamResponse(Response):
    """A response body written by a job, which is cancelled when `wait_gone` reports that the client disconnected."""

    def __init__(self, job: Callable[[SendBytes], Awaitable[None]], wait_gone: WaitGone, *, media_type: str) -> None:
        super().__init__(media_type=media_type, headers={"cache-control": "no-store", "x-accel-buffering": "no"})
        self._job, self._wait_gone = job, wait_gone

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Stream until the job ends or the client disconnects."""
        headers = [(name, value) for name, value in self.raw_headers if name != b"content-length"]
        await send({"type": "http.response.start", "status": 200, "headers": headers})

        async def send_bytes(data: bytes) -> None:
            await send({"type": "http.response.body", "body": data, "more_body": True})

        is_whole = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_when, partial(self._wait_gone, receive), nursery.cancel_scope)
            try:
                await self._job(send_bytes)
            except Exception as exc:  # noqa: BLE001 - supervision boundary: the server would drop it unseen
                is_whole = False
                _log_broken_stream(scope["path"], exc)
            nursery.cancel_scope.cancel()
        if is_whole:
            await send({"type": "http.response.body", "body": b"", "more_body": False})
        # After a failure the status line has already been sent. Leaving the body unterminated makes the server close the
        # connection, so the client sees an incomplete response.


def _log_broken_stream(path: str, exc: Exception) -> None:
    error = only_formation_error(exc) if isinstance(exc, BaseExceptionGroup) else exc
    if isinstance(error, FormationError):
        log.warning("stream.failed", path=path, error=error.message)
    else:
        log.error("api.failed", path=path, exc_info=exc)


async def _cancel_when(wait: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
    await wait()
    scope.cancel()


def _permit(request: Request) -> bytes:
    """Decode the Formation-Permit header; empty if it is absent."""
    text = request.headers.get("formation-permit", "")
    try:
        return base64.b64decode(text, altchars=b"-_", validate=True)
    except ValueError as exc:
        raise UsageError("the Formation-Permit header is not valid base64url", hint=CLIENT_VERSION_HINT) from exc


async def _body(request: Request, size_max_bytes: int) -> bytes:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > size_max_bytes:
            raise UsageError(f"the request body is larger than {format_size(size_max_bytes)}", hint="send a smaller request")
    return bytes(body)


async def _formation_error(_: Request, exc: Exception) -> Response:
    assert isinstance(exc, FormationError)
    problem = problem_json(exc)
    return JSONResponse(problem, status_code=problem["status"], media_type=MEDIA_TYPE)


async def _client_gone(_: Request, __: Exception) -> Response:
    # Nobody reads this response. The handler keeps a client's disconnect from being logged as an internal error.
    return Response(status_code=400)


async def _no_such_route(request: Request, _: Exception) -> Response:
    what = f"no route for {request.method} {request.scope['path']}"
    return await _formation_error(request, NotFoundError(what, hint=API_HINT))


async def _no_such_method(request: Request, _: Exception) -> Response:
    # Starlette reports only the first matching route's methods, but each method of a path is a separate route here.
    routes = [route for route in request.app.routes if route.matches(request.scope)[0] is Match.PARTIAL]
    # A concrete path takes precedence over a templated one (OpenAPI 3.1, "Paths Object").
    routes = [route for route in routes if not route.param_convertors] or routes
    methods: set[str] = set()
    for route in routes:
        methods.update(route.methods)
    allowed = ", ".join(sorted(methods))
    error = UsageError(f"no route for {request.method} {request.scope['path']}", hint=f"allowed methods: {allowed}")
    return JSONResponse(problem_json(error, status=405), status_code=405, media_type=MEDIA_TYPE, headers={"allow": allowed})


async def _internal_error(request: Request, exc: Exception) -> Response:
    log.error("api.failed", path=request.url.path, exc_info=exc)
    return await _formation_error(
        request, FormationError("internal error while handling the request", hint="formation node logs shows the cause")
    )
