"""Reads objects from one source, with as many requests in flight as fill the link."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager

import trio

from formation.backup.objects import OBJECT_SIZE_MAX_BYTES
from formation.core.codec import encode
from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.p2p.router.framing import receive_exactly, receive_frame, send_frame
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import ERROR_SIZE_MAX_BYTES, STATUS_OK, decode_error
from formation.vmm.copies.objects.pacing import (
    OBJECT_COST_MIN_BYTES,
    PATIENCE_S,
    WINDOW_COUNT_FIRST,
    Patience,
    RateLimit,
    Window,
)
from formation.vmm.copies.objects.wire import OBJECTS_PROTOCOL, Open
from formation.vmm.dependencies import Streams

# Time to connect. A dead source must not delay a failover for long.
OPEN_TIMEOUT_S = 15.0
# Opening may include a dial, which says nothing about the round trip.
ROUND_TRIP_MAX_S = 0.5


class TooSlowError(UnavailableError):
    """The peer stalled or fell below the minimum rate."""


class ObjectClient:
    """The client's side of `/formation/objects/1`; see `open_objects`."""

    def __init__(self, stream: ByteStream, *, round_trip_s: float, rate_min_bytes_per_s: float, limit: RateLimit) -> None:
        self._stream, self._limit = stream, limit
        self._is_admitted = False
        self._round_trip_s = round_trip_s
        self._patience = Patience(now_s=trio.current_time(), rate_bytes_per_s=rate_min_bytes_per_s)
        self._paused_s = trio.current_time()

    async def read(
        self, ids: Sequence[bytes], receive: Callable[[bytes, bytes], Awaitable[None]], *, page_count: int = 0
    ) -> None:
        """Pass each id and its unverified data to `receive`, in order. The data is empty if the source lacks the object.

        Args:
          page_count: how many of the first ids are known to be index pages, which are requested at once.

        Raises:
          FormationError: the source refused, broke the protocol or was too slow. The client cannot be used again.
        """
        requested_count, first_count = 0, max(page_count, WINDOW_COUNT_FIRST)
        pace = Window(round_trip_s=self._round_trip_s, now_s=trio.current_time(), first_count=first_count)
        for index, object_id in enumerate(ids):
            # Only time spent waiting for the source counts against it.
            self._patience.deadline_s += trio.current_time() - self._paused_s
            with deadline(self._patience.deadline_s):
                window = pace.size(trio.current_time())
                end = min(len(ids), index + window)
                # Requests are sent in groups, so that a fast source can read them in batches.
                if end - requested_count >= max(1, window // 4) or requested_count < end == len(ids):
                    await send_frame(self._stream, b"".join(ids[requested_count:end]))
                    requested_count = end
                if not self._is_admitted:
                    await receive_response(self._stream)
                    self._is_admitted = True
                data = await receive_frame(self._stream, size_max_bytes=OBJECT_SIZE_MAX_BYTES)
            self._paused_s = trio.current_time()
            pace.note_arrival(self._paused_s)
            self._patience.note_progress(max(len(data), OBJECT_COST_MIN_BYTES), self._paused_s)
            await self._limit.wait(len(data))
            await receive(object_id, data)


@asynccontextmanager
async def open_objects(
    streams: Streams, source: NodeId, request: Open, *, rate_min_bytes_per_s: float, limit: RateLimit
) -> AsyncIterator[ObjectClient]:
    """Open a stream to a source. Raises `UnavailableError`."""
    started_s = trio.current_time()
    async with open_request(streams, source, OBJECTS_PROTOCOL, encode(request)) as stream:
        round_trip_s = min(trio.current_time() - started_s, ROUND_TRIP_MAX_S)
        yield ObjectClient(stream, round_trip_s=round_trip_s, rate_min_bytes_per_s=rate_min_bytes_per_s, limit=limit)


@asynccontextmanager
async def open_request(streams: Streams, node_id: NodeId, protocol: str, request: bytes) -> AsyncIterator[ByteStream]:
    """Open a stream and send its first frame. Raises `UnavailableError`."""
    stream = None
    with trio.move_on_after(OPEN_TIMEOUT_S):
        stream = await streams.open_stream(node_id, protocol)
    if stream is None:
        raise UnavailableError(f"it was not reachable within {OPEN_TIMEOUT_S:.0f} s", hint="formation node list")
    try:
        with deadline(trio.current_time() + PATIENCE_S):
            await send_frame(stream, request)
        yield stream
    finally:
        with trio.CancelScope(shield=True, deadline=trio.current_time() + 1.0):
            await stream.aclose()


async def receive_response(stream: ByteStream) -> bytes:
    """Return the payload of a status byte and a frame, or raise the peer's error."""
    status = (await receive_exactly(stream, 1))[0]
    payload = await receive_frame(stream, size_max_bytes=ERROR_SIZE_MAX_BYTES)
    if status != STATUS_OK:
        raise decode_error(payload)
    return payload


@contextmanager
def deadline(at_s: float) -> Iterator[None]:
    """Raise `TooSlowError` if the block is still waiting for the peer at this time."""
    with trio.move_on_at(at_s) as scope:
        yield
    if scope.cancelled_caught:
        raise TooSlowError("it stalled or was too slow", hint="check the link between the nodes")
