"""Adapts a libp2p stream to `ByteStream`."""

from __future__ import annotations

from typing import Any

import structlog
import trio
from libp2p.stream_muxer.exceptions import MuxedStreamEOF

from formation.core.errors import UnavailableError
from formation.core.ids import NodeId

# Closing sends a single frame and must not block the caller.
CLOSE_TIMEOUT_S = 1.0

_logger = structlog.get_logger(__name__)


class Libp2pStream:
    """Maps the library's exceptions and end-of-stream behaviour to those of `ByteStream`."""

    __slots__ = ("_eof_received", "_eof_sent", "_muxed", "_node_id", "_stream")

    def __init__(self, stream: Any, node_id: NodeId, *, is_bulk: bool = False) -> None:
        self._stream = stream
        # Bypass the library's state tracking, which costs a scheduler round per read or write.
        self._muxed = stream.muxed_stream
        self._muxed.is_bulk = is_bulk
        self._node_id = node_id
        self._eof_sent = False
        self._eof_received = False

    async def receive_some(self, size_max_bytes: int) -> bytes:
        """Implements `ByteStream`."""
        assert size_max_bytes > 0
        if self._eof_received:
            await trio.lowlevel.checkpoint()
            return b""
        try:
            return bytes(await self._muxed.read(size_max_bytes))
        except MuxedStreamEOF:
            self._eof_received = True
            return b""
        except Exception as exc:
            raise self._broken(exc) from exc

    async def send_all(self, data: bytes) -> None:
        """Implements `ByteStream`."""
        try:
            await self._muxed.write(data)
        except Exception as exc:
            raise self._broken(exc) from exc

    async def send_eof(self) -> None:
        """Implements `ByteStream`."""
        if self._eof_sent:
            return
        self._eof_sent = True
        try:
            await self._stream.close_write()
        except Exception as exc:
            raise self._broken(exc) from exc

    async def wait_reset(self) -> None:
        """Implements `ByteStream`."""
        await self._muxed.wait_reset()

    async def aclose(self) -> None:
        """Implements `ByteStream`."""
        with trio.CancelScope(shield=True, deadline=trio.current_time() + CLOSE_TIMEOUT_S):
            try:
                if self._eof_sent and self._eof_received:
                    await self._stream.close()
                else:
                    await self._stream.reset()
            except Exception as exc:  # noqa: BLE001 - it may already be broken
                _logger.debug("stream close failed", peer=self._node_id, error=repr(exc))

    def _broken(self, cause: Exception) -> UnavailableError:
        text = f"the stream to {self._node_id} broke: {type(cause).__name__}"
        return UnavailableError(text, hint="the peer may have stopped; try again")
