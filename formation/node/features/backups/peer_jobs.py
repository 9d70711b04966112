"""Requests to another node that may take hours.

The caller sends its request in a frame. The other node sends an empty frame as a sign of life while it works, and then a frame
that holds a response as to an ordinary request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import TypeVar

import trio

from formation.core.errors import DecodeError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import AnswerDecoder, encode_error, encode_response

T = TypeVar("T")

REQUEST_TIMEOUT_S = 10.0
# A permit and a few ids.
REQUEST_SIZE_MAX_BYTES = 4096
# Also the rate of the progress lines.
HEARTBEAT_S = 1.0
SILENCE_S_MAX = 60.0
# The jobs for one VM or target run in sequence, so further requests only wait.
STREAM_COUNT_MAX = 32
STREAM_PER_PEER_MAX = 8


async def with_heartbeat(work: Callable[[], Awaitable[T]], beat: Callable[[], Awaitable[None]]) -> T:
    """Run `work`, and call `beat` every HEARTBEAT_S meanwhile."""

    async def beat_until_gone() -> None:
        try:
            while True:
                await trio.sleep(HEARTBEAT_S)
                await beat()
        except UnavailableError:
            return

    return await run_while(work, beat_until_gone)


def serve_jobs(local: LocalNode, protocol: str, handle: Callable[[NodeId, bytes], Awaitable[bytes]]) -> None:
    """Register a protocol."""
    slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)

    async def serve(caller: NodeId, stream: ByteStream) -> None:
        try:
            with slots.take(caller):
                with trio.move_on_after(REQUEST_TIMEOUT_S) as waiting:
                    raw = await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES)
                if waiting.cancelled_caught:
                    return
                response = encode_response(await with_heartbeat(partial(handle, caller, raw), partial(send_frame, stream, b"")))
        except FormationError as exc:
            response = encode_error(exc)
        await send_frame(stream, response)

    local.p2p.serve_stream(protocol, serve, is_bulk=True)


async def request_job(
    local: LocalNode, node_id: NodeId, protocol: str, request: bytes, *, size_max_bytes: int, unreachable: FormationError
) -> bytes:
    """Return a job's result, or raise its error or `unreachable`."""
    try:
        async with aclosing(await local.p2p.open_stream(node_id, protocol)) as stream:
            await send_frame(stream, request)
            response = b""
            while not response:
                with trio.fail_after(SILENCE_S_MAX):
                    response = await receive_frame(stream, size_max_bytes=size_max_bytes)
    except (UnavailableError, trio.TooSlowError) as exc:
        raise unreachable from exc
    if (payload := AnswerDecoder(size_max_bytes=size_max_bytes).feed(response)) is None:
        raise DecodeError(f"node {local.node_name(node_id)} sent an incomplete response")
    return payload
