"""API routes for the node's own log and log level."""

from __future__ import annotations

import msgspec
import structlog
import trio

from formation.api.host import GET_LOG_LEVEL, SET_LOG_LEVEL, ShownLogLevel
from formation.core.clock import SystemClock
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse, SendBytes, StreamedResponse, json_route, parse_body
from formation.node.observability.logs import PROCESS_LOG, LogLevel
from formation.node.proxy.log_query import parse_since_ms, parse_tail

log = structlog.get_logger(__name__)

# Followers poll, so that logging from any thread never has to notify a reader.
_POLL_S = 0.2


class LogSetting(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The minimum level that is logged."""

    level: LogLevel


def log_routes() -> tuple[ApiRoute, ...]:
    """Return the HTTP routes."""
    query = ("tail", "follow", "since")
    return (
        # The log quotes the last output of failed guests.
        ApiRoute("GET", "/v1/log", get_log, query=query, answer="text/plain", into_guest=True, for_operators=True),
        json_route(GET_LOG_LEVEL, get_level, for_operators=True),
        json_route(SET_LOG_LEVEL, post_level, body=LogSetting, for_operators=True),
    )


async def get_log(request: RouteRequest) -> RouteResponse:
    """Get the most recent lines that this node has logged since it started.

    Raises:
      UsageError: `tail` or `since` is invalid.
    """
    first_index = PROCESS_LOG.line_count - parse_tail(request)
    since_ms = parse_since_ms(request, SystemClock())

    async def run(send: SendBytes) -> None:
        index = first_index
        while True:
            lines, index = PROCESS_LOG.lines_from(index, since_ms=since_ms)
            if lines:
                await send("".join(f"{line}\n" for line in lines).encode(errors="replace"))
            if not request.has_flag("follow"):
                return
            await trio.sleep(_POLL_S)

    return StreamedResponse("text/plain; charset=utf-8", run)


async def get_level(_: RouteRequest) -> ShownLogLevel:
    """Get the node's log level."""
    return {"level": PROCESS_LOG.level}


async def post_level(request: RouteRequest) -> ShownLogLevel:
    """Set the node's log level until it restarts.

    Raises:
      UsageError: the level is invalid.
    """
    hint = '{"level": "debug", "info", "warning" or "error"}'
    level = parse_body(request.body, LogSetting, what="log level request", hint=hint).level
    log.warning("log.level_changed", to=level, by=request.account_id or "this machine")
    PROCESS_LOG.set_level(level)
    return {"level": level}
