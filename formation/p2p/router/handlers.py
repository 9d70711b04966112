"""Runs stream handlers: contains their failures, and cancels work when the caller disconnects."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import structlog
import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream, StreamHandler

# The peer may still be reading after the handler returns, and an immediate reset would discard unread data.
LINGER_S = 10.0
LINGER_SIZE_MAX_BYTES = 1 << 20

T = TypeVar("T")

_logger = structlog.get_logger(__name__)


class CallerGoneError(UnavailableError):
    """The caller is no longer waiting for the response."""


async def serve_one(handler: StreamHandler, node_id: NodeId, stream: ByteStream) -> bool:
    """Run a handler on a stream, then close the stream. Return False if the handler raised."""
    try:
        await handler(node_id, stream)
    except (FormationError, trio.TooSlowError) as exc:
        _logger.debug("stream handler ended", peer=node_id, error=str(exc))
        return False
    except Exception as exc:
        _logger.error("stream handler failed", peer=node_id, exc_info=exc)
        return False
    else:
        await _linger(stream)
        return True
    finally:
        await stream.aclose()


async def run_while(job: Callable[[], Awaitable[T]], wait_gone: Callable[[], Awaitable[object]]) -> T:
    """Run a job and return its result, but cancel it as soon as `wait_gone` returns.

    Raises:
      CallerGoneError: the job was cancelled because the caller disconnected.
      Exception: whatever the job raised, unwrapped.
    """
    outcome: list[T] = []
    failure: Exception | None = None

    async def cancel_when_gone() -> None:
        await wait_gone()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel_when_gone)
        try:
            outcome.append(await job())
        except Exception as exc:  # noqa: BLE001 - raised again below: the nursery would wrap it
            failure = exc
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    if not outcome:
        raise CallerGoneError("the caller disconnected", hint="")
    return outcome[0]


async def _linger(stream: ByteStream) -> None:
    """Send end of stream, and give the peer time to read the remaining data and close its side."""
    try:
        with trio.move_on_after(LINGER_S):
            await stream.send_eof()
            left = LINGER_SIZE_MAX_BYTES
            while left > 0:
                data = await stream.receive_some(READ_SIZE_MAX_BYTES)
                if not data:
                    return
                left -= len(data)
    except UnavailableError:
        return  # the peer disconnected abruptly, but the handler has already finished
