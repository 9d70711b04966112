"""Carries the messages of one task between two nodes, on `/formation/backup-capture/1`.

Each message is a frame of CBOR. Either side may work for hours between two messages, so both send empty frames as a sign of
life.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

from formation.core.codec import encode
from formation.core.errors import DecodeError, UnavailableError
from formation.node.features.backups.capture.messages import MESSAGE_SIZE_MAX_BYTES
from formation.node.features.backups.peer_jobs import SILENCE_S_MAX, with_heartbeat
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream

T = TypeVar("T")

PROTOCOL = "/formation/backup-capture/1"


class Link:
    """One side of a stream. The coordinator closes it once it has the task's last message."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._sending = trio.Lock()
        # The two sides take turns, so a second unread message breaks the protocol.
        self._arrived, self._unread = trio.open_memory_channel[bytes](1)

    async def run(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work`, which uses this link. Raises `CallerGoneError` as soon as the other side is gone."""
        return await run_while(partial(with_heartbeat, work, partial(self._send_frame, b"")), self._read_until_gone)

    async def send(self, message: object) -> None:
        """Send a message."""
        await self._send_frame(encode(message))

    async def receive(self) -> bytes:
        """Return the next message, which is untrusted."""
        return await self._unread.receive()

    async def _send_frame(self, payload: bytes) -> None:
        async with self._sending:
            await send_frame(self._stream, payload)

    async def _read_until_gone(self) -> None:
        with suppress(UnavailableError, DecodeError, trio.TooSlowError, trio.WouldBlock):
            while True:
                with trio.fail_after(SILENCE_S_MAX):
                    payload = await receive_frame(self._stream, size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
                if payload:
                    self._arrived.send_nowait(payload)
