"""Links: long-lived direct streams between voters, which carry blocks and acks.

Each side opens one stream for writing and reads the other side's, so the two need not agree on who opens. A read on the
outbound stream detects when it closes.

Frames are sent in order, except that *lazy* (non-urgent) frames go after the others. A frame that closely follows another waits
up to COALESCE_DELAY_S to be batched, because CPU cost is per write (measured: 11 MB/s with 1 KiB writes, 448 MB/s with 64 KiB).
Lazy frames wait up to LAZY_DELAY_S. Frames are dropped when the queue is full or the link is down; the state layer
resynchronises when a link opens, and periodically.

After SILENCE_MAX_S without data or keep-alives, all connections to the peer are closed and reopened. One task per link polls
these deadlines, because a timer per frame would cost as much as sending it.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import structlog
import trio

from formation.core.errors import DecodeError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.limits.backoff import Backoff
from formation.p2p.peers.presence import Presence
from formation.p2p.router.traffic import Traffic
from formation.p2p.score import Offence
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream, ConnectionCallback, OffenceCallback, Transport
from formation.p2p.wire.frames import FRAME_SIZE_MAX_BYTES, FrameDecoder, encode_frame

LINK_PROTOCOL = "/formation/link/1"
COALESCE_DELAY_S = 0.0005
COALESCE_SIZE_BYTES = 64 * 1024
# A lazy frame is sent with the next urgent frame, or after this delay.
LAZY_DELAY_S = 0.010
# One write spans several Yamux frames, so that a backlog does not cost a scheduler round per 64 KiB.
BATCH_SIZE_BYTES = 256 * 1024
# Per peer. A peer that lags by this much needs a sync, not a longer queue.
QUEUE_SIZE_MAX_BYTES = 8 * 1024 * 1024
QUEUE_COUNT_MAX = 16_384
KEEPALIVE_INTERVAL_S = 2.5
SILENCE_MAX_S = 9.0
# Prevents a busy loop when the remaining time is a rounding error.
LOOK_INTERVAL_MIN_S = 0.01
OPEN_TIMEOUT_S = 5.0
# A peer with a slow handler may stall this long before it is considered stuck.
SEND_TIMEOUT_S = 30.0
_KEEPALIVE = encode_frame(b"")
BACKOFF_FIRST_S = 0.1
BACKOFF_MAX_S = 2.0
# The backoff is reset after a link has lasted this long.
STABLE_AFTER_S = 3.0

_logger = structlog.get_logger(__name__)

FrameHandler = Callable[[NodeId, bytes], Awaitable[None]]
"""(peer, frame). A peer's frames are handled in order, one at a time, so a slow handler slows down that peer."""


@dataclass(slots=True)
class _Outbox:
    """The frames queued for one peer."""

    frames: deque[bytes] = field(default_factory=deque)
    lazy_frames: deque[bytes] = field(default_factory=deque)
    """Non-urgent frames, which are sent after the others."""
    size_bytes: int = 0
    is_open: bool = False
    filled: trio.Event = field(default_factory=trio.Event)
    hurried: trio.Event = field(default_factory=trio.Event)
    """Set while an urgent frame is queued."""
    sent_at: float = 0.0
    """When the last batch started sending."""
    is_sending: bool = False

    def put_nowait(self, frame: bytes, *, is_lazy: bool) -> bool:
        count = len(self.frames) + len(self.lazy_frames)
        if not self.is_open or count >= QUEUE_COUNT_MAX or self.size_bytes + len(frame) > QUEUE_SIZE_MAX_BYTES:
            return False
        (self.lazy_frames if is_lazy else self.frames).append(frame)
        self.size_bytes += len(frame)
        self.filled.set()
        if not is_lazy:
            self.hurried.set()
        return True

    def take_batch_nowait(self) -> tuple[bytes, int]:
        """Dequeue and encode up to BATCH_SIZE_BYTES of frames. Return the bytes and the frame count without keep-alives."""
        parts: list[bytes] = []
        size_bytes = 0
        for frames in (self.frames, self.lazy_frames):
            # Take at least one frame of each kind, so that urgent frames cannot starve lazy ones.
            first = len(parts)
            while frames and (len(parts) == first or size_bytes + len(frames[0]) <= BATCH_SIZE_BYTES):
                frame = frames.popleft()
                size_bytes += len(frame)
                parts.append(encode_frame(frame))
        self.size_bytes -= size_bytes
        if not self.frames:
            self.hurried = trio.Event()
            if not self.lazy_frames:
                self.filled = trio.Event()
        return b"".join(parts), len(parts) - parts.count(_KEEPALIVE)

    def clear(self) -> int:
        """Drop all queued frames and return their number."""
        count = len(self.frames) + len(self.lazy_frames)
        self.frames.clear()
        self.lazy_frames.clear()
        self.size_bytes = 0
        self.filled, self.hurried = trio.Event(), trio.Event()
        return count


@dataclass(slots=True)
class _LastReceived:
    """When the wait for a peer's next data began; infinite while its data is being handled."""

    at: float


@dataclass(slots=True)
class LinkCounters(Traffic):
    """Frame counters since startup. The byte counts include frame headers and keep-alives."""

    dropped_count: int = 0
    fault_count: int = 0
    """Frames that the handler rejected, and streams with invalid framing."""


class Links:
    """Maintains one node's links to a changing set of peers."""

    def __init__(
        self,
        *,
        transport: Transport,
        linked: frozenset[NodeId],
        presence: Presence,
        rng: random.Random,
        protocol: str = LINK_PROTOCOL,
    ) -> None:
        self._transport = transport
        self._protocol = protocol
        self._presence = presence
        self._rng = rng
        self._outboxes: dict[NodeId, _Outbox] = {node_id: _Outbox() for node_id in sorted(linked - {transport.node_id})}
        self._keepers: dict[NodeId, trio.CancelScope] = {}
        self._nursery: trio.Nursery | None = None
        self._inbound: dict[NodeId, trio.CancelScope] = {}
        self._handler: FrameHandler | None = None
        self._callbacks: list[ConnectionCallback] = []
        self._on_offence: OffenceCallback = lambda _node_id, _offence: None
        self.counters = LinkCounters()
        transport.serve_stream(protocol, self._accept)

    def on_frame(self, handler: FrameHandler) -> None:
        """Set the single frame handler. Call before `run`."""
        assert self._handler is None
        self._handler = handler

    def on_link(self, callback: ConnectionCallback) -> None:
        """Register a callback for when a link opens or closes."""
        self._callbacks.append(callback)

    def on_offence(self, callback: OffenceCallback) -> None:
        """Set the callback for peers that send invalid frames. Call before `run`."""
        self._on_offence = callback

    def is_open(self, node_id: NodeId) -> bool:
        """Return whether the link to a peer is open."""
        outbox = self._outboxes.get(node_id)
        return outbox is not None and outbox.is_open

    def open_count(self) -> int:
        """Return the number of open links."""
        return sum(outbox.is_open for outbox in self._outboxes.values())

    def send_frame(self, node_id: NodeId, frame: bytes, *, is_lazy: bool = False) -> bool:
        """Queue a frame. Return False if it was dropped because the link is down or its queue is full."""
        assert 0 < len(frame) <= FRAME_SIZE_MAX_BYTES
        outbox = self._outboxes.get(node_id)
        if outbox is None or not outbox.put_nowait(frame, is_lazy=is_lazy):
            self.counters.dropped_count += 1
            return False
        return True

    async def run(self) -> None:
        """Keep the links open until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                for node_id, outbox in self._outboxes.items():
                    nursery.start_soon(self._keep_link, node_id, outbox)
                # Keep running even without peers.
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def set_linked(self, linked: frozenset[NodeId]) -> None:
        """Replace the set of linked peers."""
        linked -= {self._transport.node_id}
        for node_id in self._outboxes.keys() - linked:
            self._outboxes.pop(node_id)
            for scope in (self._keepers.pop(node_id, None), self._inbound.get(node_id)):
                if scope is not None:
                    scope.cancel()
        for node_id in sorted(linked - self._outboxes.keys()):
            outbox = self._outboxes[node_id] = _Outbox()
            if self._nursery is not None:
                self._nursery.start_soon(self._keep_link, node_id, outbox)

    # --- outgoing ----------------------------------------------------------------------------------------------------

    async def _keep_link(self, node_id: NodeId, outbox: _Outbox) -> None:
        with trio.CancelScope() as scope:
            self._keepers[node_id] = scope
            await self._keep_link_always(node_id, outbox)

    async def _keep_link_always(self, node_id: NodeId, outbox: _Outbox) -> None:
        backoff = Backoff(self._rng, first_s=BACKOFF_FIRST_S, max_s=BACKOFF_MAX_S)
        while True:
            await self._presence.wait_up(node_id)
            opened_at = trio.current_time()
            try:
                with trio.fail_after(OPEN_TIMEOUT_S):
                    stream = await self._transport.open_stream(node_id, self._protocol)
            except (FormationError, trio.TooSlowError) as exc:
                _logger.debug("link not opened", peer=node_id, error=str(exc))
            else:
                opened_at = trio.current_time()
                await self._drive(node_id, outbox, stream)
            if trio.current_time() - opened_at >= STABLE_AFTER_S:
                backoff.reset()
            await trio.sleep(backoff.next_wait_s())

    async def _drive(self, node_id: NodeId, outbox: _Outbox, stream: ByteStream) -> None:
        """Send queued frames until the stream ends."""
        outbox.is_open = True
        self._notify(node_id, True)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch, stream, nursery.cancel_scope)
                nursery.start_soon(self._send_keepalives, node_id, outbox, nursery.cancel_scope)
                nursery.start_soon(self._pump, node_id, outbox, stream, nursery.cancel_scope)
        finally:
            outbox.is_open = False
            self.counters.dropped_count += outbox.clear()
            self._notify(node_id, False)
            await stream.aclose()

    async def _watch(self, stream: ByteStream, scope: trio.CancelScope) -> None:
        """Wait for the outbound stream to close. The peer never writes to it, so any read result means the end."""
        try:
            await stream.receive_some(1)
        except UnavailableError as exc:
            _logger.debug("link ended", error=str(exc))
        scope.cancel()

    async def _send_keepalives(self, node_id: NodeId, outbox: _Outbox, scope: trio.CancelScope) -> None:
        """Send keep-alives while idle, and close the link if the peer accepts no data."""
        while True:
            silent_s = trio.current_time() - outbox.sent_at
            if outbox.is_sending and silent_s >= SEND_TIMEOUT_S:
                _logger.debug("link broke", peer=node_id, error="the peer is not reading frames")
                scope.cancel()
            if not outbox.is_sending and silent_s >= KEEPALIVE_INTERVAL_S:
                outbox.put_nowait(b"", is_lazy=False)
                silent_s = 0.0
            left_s = KEEPALIVE_INTERVAL_S if outbox.is_sending else KEEPALIVE_INTERVAL_S - silent_s
            await trio.sleep(max(left_s, LOOK_INTERVAL_MIN_S))

    async def _pump(self, node_id: NodeId, outbox: _Outbox, stream: ByteStream, scope: trio.CancelScope) -> None:
        outbox.sent_at = trio.current_time() - COALESCE_DELAY_S
        try:
            while True:
                await outbox.filled.wait()
                if not outbox.hurried.is_set():
                    with trio.move_on_after(LAZY_DELAY_S):
                        await outbox.hurried.wait()
                # A frame on an idle link is sent at once. Only frames that closely follow another wait to be batched.
                early_s = outbox.sent_at + COALESCE_DELAY_S - trio.current_time()
                if early_s > 0 and outbox.size_bytes < COALESCE_SIZE_BYTES:
                    await trio.sleep(early_s)
                outbox.sent_at = trio.current_time()
                data, count = outbox.take_batch_nowait()
                outbox.is_sending = True
                await stream.send_all(data)
                outbox.is_sending = False
                self.counters.sent_count += count
                self.counters.sent_bytes += len(data)
        except UnavailableError as exc:
            _logger.debug("link broke", peer=node_id, error=str(exc))
            scope.cancel()
        finally:
            outbox.is_sending = False

    def _notify(self, node_id: NodeId, is_up: bool) -> None:
        _logger.info("link up" if is_up else "link down", peer=node_id)
        for callback in self._callbacks:
            callback(node_id, is_up)

    # --- incoming ----------------------------------------------------------------------------------------------------

    async def _accept(self, node_id: NodeId, stream: ByteStream) -> None:
        if node_id not in self._outboxes:
            raise DecodeError(f"{node_id} opened a link but is not a voter")
        # A new stream means that the peer has abandoned the previous one.
        if (older := self._inbound.get(node_id)) is not None:
            older.cancel()
        with trio.CancelScope() as scope:
            self._inbound[node_id] = scope
            try:
                fault = None
                async with trio.open_nursery() as nursery:
                    heard = _LastReceived(trio.current_time())
                    nursery.start_soon(self._detect_silence, node_id, heard, nursery.cancel_scope)
                    try:
                        await self._receive(node_id, stream, heard)
                    except FormationError as exc:  # re-raised outside the nursery, which would wrap it
                        fault = exc
                    nursery.cancel_scope.cancel()
                if fault is not None:
                    raise fault
            finally:
                if self._inbound.get(node_id) is scope:
                    del self._inbound[node_id]

    async def _detect_silence(self, node_id: NodeId, heard: _LastReceived, scope: trio.CancelScope) -> None:
        """Close all connections to a peer that stays silent, because they are dead."""
        while (left_s := heard.at + SILENCE_MAX_S - trio.current_time()) > 0:  # noqa: ASYNC110 - an event per frame would cost more
            await trio.sleep(min(max(left_s, LOOK_INTERVAL_MIN_S), SILENCE_MAX_S))
        _logger.info("peer is silent", peer=node_id)
        await self._transport.close_peer(node_id)
        scope.cancel()

    async def _receive(self, node_id: NodeId, stream: ByteStream, heard: _LastReceived) -> None:
        decoder = FrameDecoder(size_max_bytes=FRAME_SIZE_MAX_BYTES)
        while data := await stream.receive_some(READ_SIZE_MAX_BYTES):
            heard.at = math.inf
            self.counters.received_bytes += len(data)
            try:
                frames = decoder.feed(data)
            except DecodeError:
                self.counters.fault_count += 1
                self._on_offence(node_id, Offence.MALFORMED)
                raise
            for frame in frames:
                if frame:  # an empty frame is a keep-alive
                    await self._deliver(node_id, frame)
            heard.at = trio.current_time()

    async def _deliver(self, node_id: NodeId, frame: bytes) -> None:
        self.counters.received_count += 1
        if self._handler is None:
            return
        try:
            await self._handler(node_id, frame)
        except FormationError as exc:
            self.counters.fault_count += 1
            _logger.debug("frame refused", peer=node_id, error=str(exc))
        except Exception as exc:
            self.counters.fault_count += 1
            _logger.error("frame handler failed", peer=node_id, exc_info=exc)
