"""Stall detection: aborts a transfer of any length when no bytes move for too long."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from formation.core.errors import UnavailableError
from formation.p2p.router.handlers import CallerGoneError, run_while
from formation.p2p.transport import ByteStream

T = TypeVar("T")

# Limit without traffic in either direction. A broken connection is normally detected sooner.
STALL_S_MAX = 60.0


class StallDetector:
    """Tracks the last activity on a group of streams. `still_s_max` is the longest allowed idle time."""

    def __init__(self, *, still_s_max: float) -> None:
        self._still_s_max = still_s_max
        self._moved_s = trio.current_time()

    def beat(self) -> None:
        """Record activity."""
        self._moved_s = trio.current_time()

    async def run(self, job: Callable[[], Awaitable[T]]) -> T:
        """Run a job and return its result. Cancels it and raises `UnavailableError` if the streams stall."""
        self.beat()
        try:
            return await run_while(job, self._wait_still)
        except CallerGoneError as exc:
            raise UnavailableError(
                f"the migration stalled: no data for {self._still_s_max:.0f} s",
                hint="check the connection between the two nodes",
            ) from exc

    async def _wait_still(self) -> None:
        while (left_s := self._moved_s + self._still_s_max - trio.current_time()) > 0:  # noqa: ASYNC110 - asked again after it
            await trio.sleep(left_s)


class MonitoredStream:
    """A stream that reports its activity to a `StallDetector`."""

    def __init__(self, stream: ByteStream, pulse: StallDetector) -> None:
        self._stream = stream
        self._pulse = pulse
        self.send_eof, self.wait_reset, self.aclose = stream.send_eof, stream.wait_reset, stream.aclose

    async def receive_some(self, size_max_bytes: int) -> bytes:
        """See `ByteStream`."""
        data = await self._stream.receive_some(size_max_bytes)
        self._pulse.beat()
        return data

    async def send_all(self, data: bytes) -> None:
        """See `ByteStream`."""
        await self._stream.send_all(data)
        self._pulse.beat()
