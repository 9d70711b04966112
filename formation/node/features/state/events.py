"""The API's resumable event stream. docs/reference/api.md states its guarantees."""

from __future__ import annotations

import trio

from formation.core.errors import UnavailableError
from formation.node.http.event_query import NAMES, REPEATED, EventQuery, parse_event_query
from formation.node.http.route import ApiRoute, RouteRequest, RouteResponse, SendBytes, StreamedResponse
from formation.node.http.sse import FOLLOWER_COUNT_MAX, KEEP_ALIVE_S, sse_change, sse_cursor, sse_gap
from formation.node.queries.local import LocalNode
from formation.state.service import Cursor, Gap

_MEDIA_TYPE = "text/event-stream"


class EventApi:
    """Handler for the event route."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._state = local.state
        self._follower_count = 0

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP route."""
        return (ApiRoute("GET", "/v1/events", self.get_events, query=NAMES, repeated=REPEATED, answer=_MEDIA_TYPE),)

    async def get_events(self, request: RouteRequest) -> RouteResponse:
        """Stream state changes as server-sent events. Pass an event's `id` as `since` to resume after it.

        Raises:
          ConflictError: `since` is a cursor of another node.
          UnavailableError: there are too many subscribers.
        """
        items = list(request.items)
        if not request.query.get("since") and request.last_event_id:
            items = [(name, value) for name, value in items if name != "since"] + [("since", request.last_event_id)]
        local = self._local
        query = parse_event_query(
            items,
            now_ms=local.now_ms(),
            find_node=local.find_node,
            find_account=local.find_account,
        )
        # Fix the start before sending the status line, so that the stream includes whatever the client does after seeing it.
        start = self._start_of(query)
        if query.follow and self._follower_count >= FOLLOWER_COUNT_MAX:
            raise UnavailableError(
                f"this node has reached its limit of {FOLLOWER_COUNT_MAX} event subscribers",
                hint="close a subscription, use another node, or poll with follow=0 and since",
            )

        async def job(send: SendBytes) -> None:
            self._follower_count += query.follow
            try:
                await self._send(send, query=query, since=start)
            finally:
                self._follower_count -= query.follow

        return StreamedResponse(_MEDIA_TYPE, job)

    def _start_of(self, query: EventQuery) -> int:
        if query.since is not None:
            return self._state.resume(query.since)
        if query.since_ms is not None:
            return self._state.position_before(query.since_ms)
        return self._state.status().position

    async def _send(self, send: SendBytes, *, query: EventQuery, since: int) -> None:
        state, feed_id = self._state, self._state.feed_id
        # Without `follow`, the stream ends at the current position.
        end = None if query.follow else state.status().position
        sent_up_to = since
        """The position up to which all matching events have been sent."""
        sending = trio.Lock()

        async def keep_alive() -> None:
            comment = "open"
            while True:
                # Wait for the current batch, or this cursor would be sent out of order.
                async with sending:
                    await send(sse_cursor(Cursor(feed_id, sent_up_to), comment=comment))
                comment = "keep-alive"
                await trio.sleep(KEEP_ALIVE_S)

        async with trio.open_nursery() as nursery:
            if query.follow:
                nursery.start_soon(keep_alive)
            if end is None or since < end:
                async for items, read_up_to in state.read_feed(since=since, wanted=query.wanted):
                    async with sending:
                        for item in items:
                            if end is not None and item.position > end:
                                break
                            await send(sse_gap(item, feed_id) if isinstance(item, Gap) else sse_change(item, feed_id))
                        sent_up_to = read_up_to
                    if end is not None and read_up_to >= end:
                        break
            if end is not None:
                await send(sse_cursor(Cursor(feed_id, end), comment="end"))
            nursery.cancel_scope.cancel()
