"""Makes a request see the writes that were acknowledged through other nodes. See "Consistency" in docs/reference/api.md."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

from formation.core.errors import STATE_REFUSALS, NotFoundError, UsageError

HEADER = "formation-consistency"
CURRENT, LOCAL = "current", "local"

# Routes that describe or act on the node itself. They must respond at once, whatever the state of the cluster.
_NODE_ROUTES = re.compile(
    r"/metrics|/v1/(status|overview|doctor|state|state/diff|openapi\.json|secrets|dashboard|cordon|cluster/recover|net|net/check|peers.*"
    r"|owners|notifications.*|nodes/\{ref\}/api/.*|.*/console/input)"
)
# The submitter catches up only before it refuses an intent, so that a valid one costs no extra round trip.
_INTENT_ROUTE = "/v1/intents"

T = TypeVar("T")


class CatchUp(Protocol):
    """The state service's read barrier."""

    async def __call__(self, *, is_final: bool = False) -> bool:
        """Return whether this node now has every acknowledged write."""


async def handle_consistently(
    handle: Callable[[], Awaitable[T]], catch_up: CatchUp, *, method: str, route: str, asked: str | None, is_final: bool
) -> tuple[T, str]:
    """Run a handler, after the barrier if needed. Return its result and the consistency that it had.

    Args:
      route: the route's path template.
      asked: the request's header, if any.
      is_final: the request reads the final state.

    Raises:
      UsageError: the header is invalid.
      UnavailableError: this node is behind and could not catch up in time.
    """
    if asked not in (None, CURRENT, LOCAL):
        raise UsageError("the Formation-Consistency header is invalid", hint=f"use {CURRENT} or {LOCAL}")
    if _NODE_ROUTES.fullmatch(route) or (route == _INTENT_ROUTE and asked != CURRENT):
        return await handle(), LOCAL
    # Only a GET can be repeated safely.
    if asked == LOCAL and method == "GET":
        try:
            return await handle(), LOCAL
        except STATE_REFUSALS:
            pass
    is_current = await catch_up(is_final=is_final)
    try:
        return await handle(), CURRENT if is_current else LOCAL
    except NotFoundError as exc:
        if not is_current:
            exc.message += " (this node reaches too few voters, and may lack recent changes)"
        raise
