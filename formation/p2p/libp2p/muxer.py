"""A Yamux muxer for py-libp2p that drives a Yamux `YamuxSession` directly from the socket.

It replaces the library's muxer (0.8.1), which costs ten scheduler rounds per message, breaks on large frames, cancelled writes
and paused readers, and takes 15 minutes to notice a dead peer. Here one task per connection reads the socket, decrypts each
Noise message (2 bytes of length, at most 65,535 of ciphertext) and feeds the session. Frames are encrypted and written inline,
and are buffered only while the socket is full. A message costs one scheduler round at the receiver and none at the sender, and
a cancelled write never leaves half a frame.

With TLS or a pre-shared key, I/O goes through the library's secured connection, at the cost of a writer task and more rounds.

On slow links, blocks, acks and pings must overtake bulk data. The send buffer is FIFO, so a bulk stream writes one frame at a
time and only below UNSENT_SIZE_BULK_BYTES, and the kernel's unsent data is capped at KERNEL_UNSENT_SIZE_BYTES. A message
therefore waits behind at most about 160 KiB of bulk data (0.13 s at 10 Mbit/s), regardless of the number of bulk streams.

Other writers block above UNSENT_SIZE_HIGH_BYTES. A connection is closed when its buffer exceeds UNSENT_SIZE_MAX_BYTES, when it
accepts no data for WRITE_TIMEOUT_S, or when nothing arrives for PING_SILENT_ROUNDS_MAX rounds despite pings.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import trio
from libp2p.abc import IMuxedConn, IMuxedStream
from libp2p.io.trio import TrioTCPStream
from libp2p.security.noise.io import NoiseTransportReadWriter
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable, MuxedStreamEOF, MuxedStreamError, MuxedStreamReset

from formation.core.errors import DecodeError
from formation.core.linux.syscalls import TCP_NOTSENT_LOWAT
from formation.p2p.libp2p.yamux import Channel, YamuxSession

# Three missed pings at 2.5 s detect a dead peer in 7.5 to 10 s. A local stall counts as only one.
PING_INTERVAL_S = 2.5
PING_SILENT_ROUNDS_MAX = 3
# The first rounds measure the round-trip time. Later ones need no ping while the peer's streams show that it is alive.
PING_FIRST_ROUND_COUNT = 4
# A *spare* connection has no streams, and its peer is heard on another, as after simultaneous dials. A ping every 25 s keeps
# its NAT mapping.
PING_SPARE_ROUND_COUNT = 10
# A peer that accepts no data for this long is dead or stuck. Longer than detection by ping.
WRITE_TIMEOUT_S = 15.0
# How long a writer waits for window space. A slow disk needs time, but an abandoned stream must end.
WINDOW_WAIT_MAX_S = 60.0
UNSENT_SIZE_HIGH_BYTES = 256 * 1024
# Less than one 64 KiB frame, so at most one more bulk frame can be queued ahead of another stream's message.
UNSENT_SIZE_BULK_BYTES = 48 * 1024
# TCP_NOTSENT_LOWAT: enough to keep the link busy between writes (loopback throughput is unchanged), yet a short queue.
KERNEL_UNSENT_SIZE_BYTES = 64 * 1024
# Most distributions default to CUBIC, which takes every lost packet for congestion, and so crawls on a long path with loss.
CONGESTION_CONTROL = b"bbr"
# Only ping replies, window updates and closes are queued above the high mark, so this much implies a hostile peer.
UNSENT_SIZE_MAX_BYTES = 2 * 1024 * 1024
READ_SIZE_BYTES = 256 * 1024
WRITE_SIZE_BYTES = 256 * 1024
LENGTH_SIZE_BYTES = 2
# Unread and unsent bytes across all connections; above this, the connection that buffers the most is closed. Normal traffic
# needs a few MB, but the windows of 512 connections could hold 20 GB.
HELD_SIZE_MAX_BYTES = 256 * 1024 * 1024
# The total is checked only by connections that buffer at least this much.
HELD_SIZE_LOOK_BYTES = 1024 * 1024

_logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Traffic:
    """Bytes on all connections since the process started."""

    sent_bytes: int = 0
    received_bytes: int = 0


traffic = Traffic()
_living: set[Muxer] = set()
"""The active connections."""


class Stream(IMuxedStream):  # type: ignore[misc] # the library is untyped here
    """One Yamux stream, with the interface that py-libp2p and `Libp2pStream` expect."""

    def __init__(self, muxer: Muxer, channel: Channel) -> None:
        self.muxed_conn = muxer
        self._channel = channel
        self._changed = trio.Event()
        self.is_bulk = False
        """Whether this stream yields to the writes of other streams."""
        channel.wake = self._wake

    def _wake(self) -> None:
        self._changed.set()

    async def _wait(self) -> None:
        # The reader and the writer may wait on the same event.
        if self._changed.is_set():
            self._changed = trio.Event()
        await self._changed.wait()

    @property
    def is_broken(self) -> bool:
        """Whether the stream was reset."""
        return self._channel.is_reset

    async def wait_reset(self) -> None:
        """Wait until the stream is reset."""
        while not self._channel.is_reset:
            await self._wait()

    async def read(self, n: int | None = None) -> bytes:
        """Read 1 to n bytes.

        Raises:
          MuxedStreamEOF: the peer has finished sending.
          MuxedStreamReset: the stream or its connection broke.
        """
        channel = self._channel
        while not channel.incoming:
            if channel.is_reset:
                raise MuxedStreamReset("stream was reset")
            if channel.is_eof:
                raise MuxedStreamEOF("the peer has finished sending")
            await self._wait()
        size_max_bytes = len(channel.incoming) if n is None or n < 0 else n
        return self.muxed_conn.session.read(channel, size_max_bytes, now_s=time.monotonic())

    async def write(self, data: bytes) -> None:
        """Send all data, subject to flow control. After cancellation, part of it may have been sent.

        Raises:
          MuxedStreamReset: the stream or its connection broke, or the peer granted no window in time.
        """
        channel, muxer = self._channel, self.muxed_conn
        rest = memoryview(data)
        while rest:
            if channel.is_reset or channel.is_finished:
                raise MuxedStreamReset("stream is closed")
            await muxer.wait_for_buffer_space(UNSENT_SIZE_BULK_BYTES if self.is_bulk else UNSENT_SIZE_HIGH_BYTES)
            size = muxer.session.write(channel, rest)
            rest = rest[size:]
            if not size:
                with trio.move_on_after(WINDOW_WAIT_MAX_S) as scope:
                    while channel.send_window <= 0 and not channel.is_reset:
                        await self._wait()
                if scope.cancelled_caught:
                    raise MuxedStreamReset(f"the peer granted no send window for {WINDOW_WAIT_MAX_S:.0f} s")

    async def close(self) -> None:
        """Close the sending direction; reading continues."""
        self.muxed_conn.session.finish(self._channel)
        await trio.lowlevel.checkpoint()

    async def reset(self) -> None:
        """Abort both directions."""
        self.muxed_conn.session.reset(self._channel)
        await trio.lowlevel.checkpoint()

    def set_deadline(self, ttl: int) -> None:
        """Not supported: use a cancel scope."""
        raise NotImplementedError("bound the call with a cancel scope")

    def get_remote_address(self) -> Any:
        """Return the remote host and port, if known."""
        return self.muxed_conn.get_remote_address()

    async def __aenter__(self) -> Stream:
        """Support use as a context manager, which the library requires."""
        return self


class Muxer(IMuxedConn):  # type: ignore[misc] # the library is untyped here
    """One multiplexed connection. It uses the socket directly when Noise runs on plain TCP."""

    def __init__(
        self,
        secured_conn: Any,
        peer_id: Any,
        is_initiator: bool | None = None,
        on_close: Callable[[], Awaitable[Any]] | None = None,
    ) -> None:
        self.secured_conn = secured_conn
        self.peer_id = peer_id
        self.on_close = on_close
        self.event_started = trio.Event()
        self.event_closed = trio.Event()
        self._is_initiator = secured_conn.is_initiator if is_initiator is None else is_initiator
        noise = secured_conn.conn
        self._tcp = _tcp_below(noise)
        if self._tcp is not None:
            self._socket = self._tcp.stream.socket
            if self._socket.family != socket.AF_UNIX:  # AF_UNIX means a circuit, whose relay connection already has the option
                self._socket.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, KERNEL_UNSENT_SIZE_BYTES)
                with suppress(OSError):  # The kernel lacks it, or allows it only to root.
                    self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, CONGESTION_CONTROL)
            self._encrypt = noise.encrypt
            self._decrypt = noise.decrypt
        self._received = bytearray()
        """Ciphertext of an incomplete message."""
        self._unsent = bytearray()
        """Ciphertext when the socket is used directly, otherwise plaintext."""
        self._has_unsent = trio.Event()
        self._has_room = trio.Event()
        self._is_ending = False
        self._nursery: trio.Nursery | None = None
        self._accepted: deque[Channel] = deque()
        self._has_accepted = trio.Event()
        self.session = YamuxSession(is_initiator=self._is_initiator, send=self._send, on_accept=self._note_accepted)

    # --- library interface ---

    @property
    def is_initiator(self) -> bool:
        """Whether this node dialled the connection."""
        return self._is_initiator

    @property
    def is_established(self) -> bool:
        """Whether streams can be opened."""
        return self.event_started.is_set() and not self._is_ending

    @property
    def is_closed(self) -> bool:
        """Whether the connection is closed."""
        return self.event_closed.is_set()

    def get_transport_addresses(self) -> Any:
        """Return the remote multiaddrs."""
        return self.secured_conn.get_transport_addresses()

    def get_connection_type(self) -> Any:
        """Return whether the connection is direct or relayed."""
        return self.secured_conn.get_connection_type()

    def get_remote_address(self) -> Any:
        """Return the remote host and port, if known."""
        return self.secured_conn.get_remote_address()

    async def open_stream(self) -> Stream:
        """Open a stream, which is writable immediately.

        Raises:
          MuxedStreamError: the connection is closed or has too many streams.
        """
        await trio.lowlevel.checkpoint()
        if self._is_ending:
            raise MuxedStreamError("the connection is closed")
        try:
            return Stream(self, self.session.open())
        except OverflowError as exc:
            raise MuxedStreamError(str(exc)) from exc

    async def accept_stream(self) -> Stream:
        """Wait for the next stream that the peer opens.

        Raises:
          MuxedConnUnavailable: the connection is closed.
        """
        while not self._accepted:
            if self._is_ending:
                raise MuxedConnUnavailable("the connection is closed")
            self._has_accepted = trio.Event()
            await self._has_accepted.wait()
        self.session.note_accepted()
        return Stream(self, self._accepted.popleft())

    async def start(self) -> None:
        """Serve the connection until it ends. A peer's misbehaviour never raises."""
        if self.event_started.is_set():
            return
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                _living.add(self)
                nursery.start_soon(self._send_rest if self._tcp is not None else self._send_secured)
                nursery.start_soon(self._keep_alive)
                self.event_started.set()
                await (self._receive() if self._tcp is not None else self._receive_secured())
                nursery.cancel_scope.cancel()
        except Exception as exc:  # noqa: BLE001 - supervision boundary of one connection
            _logger.debug("connection with %s failed: %r", self.peer_id, exc)
        finally:
            self._nursery = None
            _living.discard(self)
            self.event_started.set()
            with trio.CancelScope(shield=True):
                await self.close()

    async def close(self) -> None:
        """Close the connection and its streams. Idempotent."""
        if not self._is_ending:
            self.session.go_away()
            self._end()
        await close_quietly(self.secured_conn)
        if not self.event_closed.is_set():
            self.event_closed.set()
            if self.on_close is not None:
                await self.on_close()

    def _end(self) -> None:
        """Mark the connection as closed and wake all waiters."""
        self._is_ending = True
        self.session.end()
        self._accepted.clear()
        self._unsent.clear()
        self._has_accepted.set()
        self._has_room.set()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    def _note_accepted(self, channel: Channel) -> None:
        self._accepted.append(channel)
        self._has_accepted.set()

    # --- bytes out ---------------------------------------------------------------------------------------------------

    def _send(self, frame: bytes) -> None:
        if self._is_ending:
            return
        if self._tcp is not None:
            message = self._encrypt(frame)
            packet = len(message).to_bytes(LENGTH_SIZE_BYTES, "big") + message
        else:
            packet = frame
        traffic.sent_bytes += len(packet)
        if self._unsent or self._tcp is None:
            if len(self._unsent) + len(packet) > UNSENT_SIZE_MAX_BYTES:
                _logger.debug("peer %s does not read: closing", self.peer_id)
                self._end()
                return
            self._unsent += packet
            self._has_unsent.set()
            return
        try:
            # Do not cache the descriptor: `fileno` returns -1 after a close, whereas the old number may be reused.
            sent = os.write(self._socket.fileno(), packet)
        except BlockingIOError:
            sent = 0
        except OSError as exc:
            _logger.debug("peer %s takes no data: %r", self.peer_id, exc)
            self._end()
            return
        if sent < len(packet):
            self._unsent += packet[sent:]
            self._has_unsent.set()

    async def _send_rest(self) -> None:
        while True:
            await self._has_unsent.wait()
            self._has_unsent = trio.Event()
            while self._unsent:
                with trio.fail_after(WRITE_TIMEOUT_S):
                    await trio.lowlevel.wait_writable(self._socket)
                try:
                    sent = os.write(self._socket.fileno(), memoryview(self._unsent)[:WRITE_SIZE_BYTES])
                except BlockingIOError:
                    continue
                del self._unsent[:sent]
                if len(self._unsent) < UNSENT_SIZE_HIGH_BYTES:
                    self._has_room.set()

    async def _send_secured(self) -> None:
        while True:
            await self._has_unsent.wait()
            self._has_unsent = trio.Event()
            while self._unsent:
                data = bytes(self._unsent[:WRITE_SIZE_BYTES])
                with trio.fail_after(WRITE_TIMEOUT_S):
                    await self.secured_conn.write(data)
                # Remove the data only after the write, so that it counts as buffered until then.
                del self._unsent[: len(data)]
                if len(self._unsent) < UNSENT_SIZE_HIGH_BYTES:
                    self._has_room.set()

    async def wait_for_buffer_space(self, size_bytes: int) -> None:
        """Wait until fewer than `size_bytes` bytes are unsent."""
        while len(self._unsent) >= size_bytes and not self._is_ending:
            if self._has_room.is_set():
                self._has_room = trio.Event()
            await self._has_room.wait()

    async def _keep_alive(self) -> None:
        silent_rounds, value, is_spare = 0, 0, False
        while True:
            before, beside = self.session.frame_count, self._frames_beside()
            value += 1
            may_rest = is_spare and not silent_rounds and value % PING_SPARE_ROUND_COUNT != 0
            is_pinged = value <= PING_FIRST_ROUND_COUNT or not (self.session.has_round_data or may_rest)
            if is_pinged:
                self.session.ping(value, now_s=time.monotonic())
            self.session.begin_round()
            await trio.sleep(PING_INTERVAL_S)
            is_spare = 0 < beside < self._frames_beside()
            is_alive = self.session.frame_count != before or (is_spare and not is_pinged)
            silent_rounds = 0 if is_alive else silent_rounds + 1
            if silent_rounds >= PING_SILENT_ROUNDS_MAX:
                _logger.debug("peer %s is silent: closing", self.peer_id)
                self._end()

    def _frames_beside(self) -> int:
        """Return the frames received on the other connections to this peer; 0 if this one has streams."""
        others = () if self.session.channels else (each for each in _living if each is not self)
        return sum(each.session.frame_count for each in others if each.peer_id == self.peer_id)

    # --- bytes in ----------------------------------------------------------------------------------------------------

    async def _receive(self) -> None:
        self._take_buffered()
        while not self._is_ending:
            try:
                data = os.read(self._socket.fileno(), READ_SIZE_BYTES)
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self._socket)
                continue
            if not data:
                return
            traffic.received_bytes += len(data)
            try:
                self._take(data)
            except DecodeError as exc:
                _logger.debug("peer %s breaks the protocol: %s", self.peer_id, exc)
                return
            if self.session.is_over:
                return
            if self.held_size >= HELD_SIZE_LOOK_BYTES:
                _limit_buffers()
            # A short read has drained the socket. After a full read, yield to other tasks.
            if len(data) == READ_SIZE_BYTES:
                await trio.lowlevel.checkpoint()
            else:
                await trio.lowlevel.wait_readable(self._socket)

    async def _receive_secured(self) -> None:
        while not (self._is_ending or self.session.is_over):
            # Returns buffered data first, then one message per call, and raises at the end of the stream.
            data = await self.secured_conn.read(None)
            traffic.received_bytes += len(data)
            try:
                self.session.receive(data, now_s=time.monotonic())
            except DecodeError as exc:
                _logger.debug("peer %s breaks the protocol: %s", self.peer_id, exc)
                return
            if self.held_size >= HELD_SIZE_LOOK_BYTES:
                _limit_buffers()

    @property
    def held_size(self) -> int:
        """Bytes buffered for this peer in both directions."""
        return self.session.unread_size + len(self._unsent)

    def abort_for_memory(self) -> None:
        """Close the connection immediately to free its buffers."""
        _logger.debug("peer %s holds %d bytes: closing", self.peer_id, self.held_size)
        self._end()

    def _take_buffered(self) -> None:
        """Consume the data that the library read ahead during negotiation: plaintext first, then ciphertext."""
        while ahead := self.secured_conn._drain(None):
            self.session.receive(ahead, now_s=time.monotonic())
        buffer, start = self._tcp.__dict__.get("_unread", b""), self._tcp.__dict__.get("_unread_start", 0)
        if start < len(buffer):
            self._take(buffer[start:])

    def _take(self, data: bytes) -> None:
        received = self._received
        if received:
            received += data
            data = bytes(received)
            received.clear()
        start, end = 0, len(data)
        while end - start >= LENGTH_SIZE_BYTES:
            stop = start + LENGTH_SIZE_BYTES + int.from_bytes(data[start : start + LENGTH_SIZE_BYTES], "big")
            if stop > end:
                break
            try:
                plain = self._decrypt(data[start + LENGTH_SIZE_BYTES : stop])
            except Exception as exc:
                raise DecodeError("cannot decrypt a Noise message") from exc
            start = stop
            self.session.receive(plain, now_s=time.monotonic())
        if start < end:
            received += data[start:]


def _tcp_below(secured: Any) -> Any:
    """Return the library's TCP stream if Noise runs directly on it, otherwise None."""
    if not isinstance(secured, NoiseTransportReadWriter):
        return None
    stream = getattr(secured.read_writer.read_write_closer, "stream", None)
    return stream if isinstance(stream, TrioTCPStream) else None


def _limit_buffers() -> None:
    """Close the connection that buffers the most if the total exceeds the limit."""
    if sum(muxer.held_size for muxer in _living) > HELD_SIZE_MAX_BYTES:
        max(_living, key=lambda muxer: muxer.held_size).abort_for_memory()


async def close_quietly(connection: Any) -> None:
    """Close a library object, ignoring errors."""
    try:
        await connection.close()
    except Exception as exc:  # noqa: BLE001 - it may already be broken
        _logger.debug("close failed: %r", exc)
