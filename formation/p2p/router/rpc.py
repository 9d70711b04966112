"""Request-response calls between peers, each on its own stream."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from formation.core.errors import DecodeError, FormationError, RemoteFault, UnavailableError
from formation.core.histogram import Histogram
from formation.core.ids import NodeId
from formation.p2p.router.handlers import run_while
from formation.p2p.router.traffic import Traffic
from formation.p2p.score import Offence
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream, OffenceCallback, Transport
from formation.p2p.wire.frames import FrameDecoder, encode_frame
from formation.p2p.wire.rpc import AnswerDecoder, encode_error, encode_response

# Concurrent requests served per peer; more are rejected as busy. A connection has at most 128 streams in total.
SERVED_PER_PEER_MAX = 32
# Across all peers; each request buffers at most its protocol's size limit. Above this, each peer is limited to
# SERVED_SHARE_MIN, so that a few slow senders cannot lock out the others.
SERVED_COUNT_MAX = 512
SERVED_SHARE_MIN = 4
# Concurrent outbound requests per peer. Below the server's limit, so that callers queue instead of being rejected.
ASKED_PER_PEER_MAX = 24
# Without this deadline, a slow sender would hold one of its slots forever.
RECEIVE_TIMEOUT_S = 30.0
# The maximum run time of a handler. Callers usually time out earlier.
SERVE_TIMEOUT_S = 120.0
ANSWER_TIMEOUT_S = 60.0
# How long to wait for the end of the stream after a response. Waiting only makes the close graceful.
GOODBYE_S = 0.5

_logger = structlog.get_logger(__name__)

RequestHandler = Callable[[NodeId, bytes], Awaitable[bytes]]
"""(peer, request) -> response. A FormationError is propagated to the caller."""


@dataclass(slots=True)
class RequestCounters:
    """Request counters since startup."""

    sent_count: int = 0
    served_count: int = 0
    refused_count: int = 0
    """Requests rejected because they were malformed or the peer had too many open."""
    traffic: dict[str, Traffic] = field(default_factory=dict)
    """Traffic by protocol. Only this node's few protocols appear."""

    def of(self, protocol: str) -> Traffic:
        """Return one protocol's traffic counters."""
        return self.traffic.setdefault(protocol, Traffic(latency=Histogram()))


class Requests:
    """Sends and serves requests."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._asking: dict[NodeId, trio.CapacityLimiter] = {}
        self._serving: Counter[NodeId] = Counter()
        self._on_offence: OffenceCallback = lambda _node_id, _offence: None
        self.counters = RequestCounters()

    def on_offence(self, callback: OffenceCallback) -> None:
        """Set the callback for peers that send malformed requests. Call before `run`."""
        self._on_offence = callback

    async def request(self, node_id: NodeId, protocol: str, payload: bytes, *, response_size_max_bytes: int) -> bytes:
        """Send a request to a connected peer and return the response.

        Raises:
          UnavailableError: the stream could not be opened, or broke.
          DecodeError: the response is malformed or too long.
          FormationError: the remote handler's error, as the same class.
        """
        limiter = self._asking.setdefault(node_id, trio.CapacityLimiter(ASKED_PER_PEER_MAX))
        async with limiter:
            self.counters.sent_count += 1
            traffic, begun = self.counters.of(protocol), trio.current_time()
            assert traffic.latency is not None
            stream = await self._transport.open_stream(node_id, protocol)
            try:
                await stream.send_all(encode_frame(payload))
                traffic.note_sent(len(payload))
                await stream.send_eof()
                answer = await _receive_response(stream, node_id, response_size_max_bytes)
                traffic.note_received(len(answer))
                return answer
            finally:
                traffic.latency.note(trio.current_time() - begun)
                await stream.aclose()
                if limiter.borrowed_tokens == 1 and limiter.statistics().tasks_waiting == 0:
                    # Drop the limiter after the last request, so that no state accumulates for transient peers.
                    self._asking.pop(node_id, None)

    def serve(self, protocol: str, handler: RequestHandler, *, request_size_max_bytes: int, is_bulk: bool = False) -> None:
        """Register the request handler for a protocol."""
        traffic = self.counters.of(protocol)

        async def counted(node_id: NodeId, payload: bytes) -> bytes:
            traffic.note_received(len(payload))
            answer = await handler(node_id, payload)
            traffic.note_sent(len(answer))
            return answer

        async def handle(node_id: NodeId, stream: ByteStream) -> None:
            await self._serve_one(counted, node_id, stream, request_size_max_bytes)

        self._transport.serve_stream(protocol, handle, is_bulk=is_bulk)

    async def _serve_one(self, handler: RequestHandler, node_id: NodeId, stream: ByteStream, size_max_bytes: int) -> None:
        limit = SERVED_PER_PEER_MAX if self._serving.total() < SERVED_COUNT_MAX else SERVED_SHARE_MIN
        if self._serving[node_id] >= limit:
            self.counters.refused_count += 1
            await _respond(stream, encode_error(UnavailableError("too many concurrent requests", hint="try again")))
            return
        self._serving[node_id] += 1
        try:
            answer = await self._response_of(handler, node_id, stream, size_max_bytes)
        finally:
            self._serving[node_id] -= 1
            if not self._serving[node_id]:
                del self._serving[node_id]
        await _respond(stream, answer)

    async def _response_of(self, handler: RequestHandler, node_id: NodeId, stream: ByteStream, size_max_bytes: int) -> bytes:
        try:
            with trio.fail_after(RECEIVE_TIMEOUT_S):
                payload = await self._receive_request(node_id, stream, size_max_bytes)
        except (DecodeError, trio.TooSlowError) as exc:
            self.counters.refused_count += 1
            return encode_error(RemoteFault(str(exc) or "the request took too long to arrive"))
        self.counters.served_count += 1
        try:
            with trio.fail_after(SERVE_TIMEOUT_S):
                # Cancel the handler if the caller resets the stream.
                return encode_response(await run_while(partial(handler, node_id, payload), stream.wait_reset))
        except FormationError as exc:
            return encode_error(exc)
        except trio.TooSlowError:
            return encode_error(UnavailableError("the request timed out on the remote node", hint="try again"))
        except Exception as exc:
            _logger.error("request handler failed", peer=node_id, exc_info=exc)
            return encode_error(
                FormationError("the request failed with an internal error on the remote node", hint="see that node's log")
            )

    async def _receive_request(self, node_id: NodeId, stream: ByteStream, size_max_bytes: int) -> bytes:
        decoder = FrameDecoder(size_max_bytes=size_max_bytes)
        while True:
            data = await stream.receive_some(READ_SIZE_MAX_BYTES)
            if not data:
                # Not an offence, because the caller may have been stopped.
                raise DecodeError("the request is truncated")
            try:
                frames = decoder.feed(data)
            except DecodeError:
                self._on_offence(node_id, Offence.MALFORMED)
                raise
            if frames:
                return frames[0]


async def _receive_response(stream: ByteStream, node_id: NodeId, size_max_bytes: int) -> bytes:
    decoder = AnswerDecoder(size_max_bytes=size_max_bytes)
    while True:
        data = await stream.receive_some(READ_SIZE_MAX_BYTES)
        if not data:
            raise UnavailableError(
                f"{node_id} closed the stream before its response was complete", hint="the peer may have stopped; try again"
            )
        payload = decoder.feed(data)
        if payload is not None:
            # The response is complete, so the way that the stream ends does not matter.
            with trio.move_on_after(GOODBYE_S), suppress(UnavailableError):
                await stream.receive_some(1)
            return payload


async def _respond(stream: ByteStream, answer: bytes) -> None:
    with trio.fail_after(ANSWER_TIMEOUT_S):
        await stream.send_all(answer)
        await stream.send_eof()
