"""The Yamux stream multiplexer (`/yamux/1.0.0`; hashicorp/yamux specification) as a state machine without I/O.

py-libp2p 0.8.1's Yamux is not used: it does not enforce receive windows, resets a stream whose reader pauses for 5 s, and sends
a window update for every read. `Muxer` describes its other defects.

`YamuxSession.receive` accepts chunks of any size, and outgoing frames go to a callback. Payload is delivered as it arrives, so
an incomplete frame needs no buffer of its own. `now_s` is used only to tune windows.

A peer can open CHANNEL_COUNT_MAX streams and fill each one's window plus WINDOW_EXCESS_MAX_BYTES. Exceeding a window or
violating the specification raises DecodeError, which ends the connection.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass, field

from formation.core.errors import DecodeError

HEADER = struct.Struct("!BBHII")
"""Version, type, flags, stream, length (or window, ping value, reason)."""
TYPE_DATA, TYPE_WINDOW, TYPE_PING, TYPE_GO_AWAY = range(4)
FLAG_SYN, FLAG_ACK, FLAG_FIN, FLAG_RST = 1, 2, 4, 8
WINDOW_FIRST_BYTES = 256 * 1024
# The window size that every actively read stream grows to.
WINDOW_USUAL_BYTES = 1 << 20
# The window size when flow control is the bottleneck. Half is always open, which matches Linux's per-connection maximum
# (net.ipv4.tcp_wmem): 300 Mbit/s at 100 ms. Other implementations allow 16 MiB.
WINDOW_SIZE_MAX_BYTES = 8 << 20
# A peer that overruns its window by more than one frame is hostile, because the excess must be buffered.
WINDOW_EXCESS_MAX_BYTES = 64 * 1024
# With its header and the Noise tag, a frame fills exactly one Noise message. A larger one would need two.
PAYLOAD_SIZE_MAX_BYTES = 65_507
# Streams per connection, in both directions. Normal use needs far fewer, and each may buffer a full window.
CHANNEL_COUNT_MAX = 1024
# Inbound streams that have not been accepted yet; enough for a burst within one scheduler round.
UNACCEPTED_COUNT_MAX = 256
# Limits on control traffic per *round* (`begin_round`; 2.5 s). Correct peers ping every 2.5 to 30 s, and 4,000 requests a
# second are twice what a node serves. Such floods brought down HTTP/2 servers (CVE-2019-9512, CVE-2019-9514, CVE-2023-44487).
ROUND_PING_COUNT_MAX = 250
ROUND_STREAM_COUNT_MAX = 10_000
# A correct peer backs off when its streams are rejected.
ROUND_REFUSED_COUNT_MAX = 2_000
# Frames without data cost 1 to 2 us each. A stream at full speed sends a tenth of this in window updates.
ROUND_EMPTY_COUNT_MAX = 100_000

Send = Callable[[bytes], None]
"""Receives one complete frame per call, in sending order."""


@dataclass(slots=True, eq=False)
class Channel:
    """One stream's state. The owner sets `wake`, which is called after every change."""

    number: int
    incoming: bytearray = field(default_factory=bytearray)
    """Received and not yet read."""
    is_eof: bool = False
    """The peer has finished sending."""
    is_finished: bool = False
    """This side has finished sending."""
    is_reset: bool = False
    """The stream was reset by either side, or its connection closed."""
    send_window: int = WINDOW_FIRST_BYTES
    receive_window: int = WINDOW_FIRST_BYTES
    window_target: int = WINDOW_FIRST_BYTES
    released: int = 0
    """Bytes read since the last window update."""
    updated_s: float = 0.0
    """The time of the last window update."""
    wake: Callable[[], None] = lambda: None


class YamuxSession:
    """The streams of one connection."""

    def __init__(self, *, is_initiator: bool, send: Send, on_accept: Callable[[Channel], None]) -> None:
        self._send = send
        self._on_accept = on_accept
        self._next_number = 1 if is_initiator else 2
        self._peer_parity = 0 if is_initiator else 1
        self.channels: dict[int, Channel] = {}
        """The streams that the peer's frames may still refer to."""
        self.is_over = False
        """Whether the peer has sent GO_AWAY."""
        self.frame_count = 0
        """Frames received. This keeps growing while the peer responds to pings."""
        self.has_round_data = False
        """Whether a data frame has arrived since `begin_round`."""
        self.unread_size = 0
        """Bytes received on all streams and not yet read."""
        self.stream_refused_count = 0
        self.round_trip_s = 0.0
        """The minimum ping time, which excludes queueing delay; 0 if unknown."""
        self._ping: tuple[int, float] | None = None
        """The value and send time of the outstanding ping."""
        self._unaccepted_count = 0
        self._round_ping_count = 0
        self._round_stream_count = 0
        self._round_refused_count = 0
        self._round_empty_count = 0
        self._header = b""
        self._left = 0
        self._flags = 0
        self._channel: Channel | None = None

    # --- our side ----------------------------------------------------------------------------------------------------

    def open(self) -> Channel:
        """Open a stream, which is writable immediately.

        Raises:
          OverflowError: CHANNEL_COUNT_MAX streams are already open.
        """
        if len(self.channels) >= CHANNEL_COUNT_MAX:
            raise OverflowError(f"{CHANNEL_COUNT_MAX} streams are open on this connection")
        channel = Channel(self._next_number)
        self._next_number += 2
        self.channels[channel.number] = channel
        self._send(HEADER.pack(0, TYPE_WINDOW, FLAG_SYN, channel.number, 0))
        return channel

    def write(self, channel: Channel, data: memoryview) -> int:
        """Send one frame with as much data as the window allows, and return the number of bytes sent."""
        size = min(channel.send_window, len(data), PAYLOAD_SIZE_MAX_BYTES)
        if size > 0:
            channel.send_window -= size
            self._send(HEADER.pack(0, TYPE_DATA, 0, channel.number, size) + data[:size])
        return size

    def read(self, channel: Channel, size_max_bytes: int, *, now_s: float = 0.0) -> bytes:
        """Consume up to `size_max_bytes` received bytes and replenish the peer's window."""
        incoming = channel.incoming
        self.unread_size -= min(len(incoming), size_max_bytes)
        if len(incoming) <= size_max_bytes:
            data = bytes(incoming)
            incoming.clear()
        else:
            data = bytes(incoming[:size_max_bytes])
            del incoming[:size_max_bytes]
        channel.released += len(data)
        if channel.released >= channel.window_target // 2 and not channel.is_eof and not channel.is_reset:
            size, channel.released = channel.released, 0
            # Grow the window only if it is the bottleneck, as QUIC does. With a slow link or reader, more would only be queued.
            holds_back = now_s - channel.updated_s < 2 * self.round_trip_s and len(incoming) < channel.window_target // 4
            channel.updated_s = now_s
            if channel.window_target < (WINDOW_SIZE_MAX_BYTES if holds_back else WINDOW_USUAL_BYTES):
                size += channel.window_target
                channel.window_target *= 2
            channel.receive_window += size
            self._send(HEADER.pack(0, TYPE_WINDOW, 0, channel.number, size))
        return data

    def finish(self, channel: Channel) -> None:
        """Close the sending direction of a stream."""
        if channel.is_finished or channel.is_reset:
            return
        channel.is_finished = True
        self._send(HEADER.pack(0, TYPE_WINDOW, FLAG_FIN, channel.number, 0))
        self._forget_if_done(channel)

    def reset(self, channel: Channel) -> None:
        """Abort a stream in both directions, discarding unread data."""
        is_known = self.channels.pop(channel.number, None) is not None
        if is_known and not channel.is_reset:
            self._send(HEADER.pack(0, TYPE_WINDOW, FLAG_RST, channel.number, 0))
        self._end(channel)

    def ping(self, value: int, *, now_s: float = 0.0) -> None:
        """Send a ping."""
        self._ping = (value & 0xFFFF_FFFF, now_s)
        self._send(HEADER.pack(0, TYPE_PING, FLAG_SYN, 0, value & 0xFFFF_FFFF))

    def go_away(self) -> None:
        """Notify the peer that the connection is about to close."""
        self._send(HEADER.pack(0, TYPE_GO_AWAY, 0, 0, 0))

    def end(self) -> None:
        """Reset all streams after the connection has closed."""
        channels = list(self.channels.values())
        self.channels.clear()
        for channel in channels:
            self._end(channel)

    def note_accepted(self) -> None:
        """Record that the owner has accepted an inbound stream."""
        self._unaccepted_count -= 1

    def refuse(self, number: int) -> None:
        """Reject an inbound stream.

        Raises:
          DecodeError: too many streams were rejected in this round.
        """
        self.stream_refused_count += 1
        self._round_refused_count += 1
        if self._round_refused_count > ROUND_REFUSED_COUNT_MAX:
            raise DecodeError(f"peer opened {self._round_refused_count} yamux streams beyond the limit in one interval")
        self._send(HEADER.pack(0, TYPE_WINDOW, FLAG_RST, number, 0))

    def begin_round(self) -> None:
        """Reset the per-round limits."""
        self._round_ping_count = self._round_stream_count = self._round_refused_count = self._round_empty_count = 0
        self.has_round_data = False

    def _end(self, channel: Channel) -> None:
        channel.is_reset = True
        self.unread_size -= len(channel.incoming)
        channel.incoming.clear()
        channel.wake()

    def _forget_if_done(self, channel: Channel) -> None:
        if channel.is_eof and channel.is_finished:
            self.channels.pop(channel.number, None)

    # --- the peer's side ---------------------------------------------------------------------------------------------

    def receive(self, data: bytes, *, now_s: float = 0.0) -> None:
        """Process bytes from the secure channel.

        Raises:
          DecodeError: the peer violated the protocol or a limit.
        """
        start, end = 0, len(data)
        while start < end:
            if self._left:
                size = min(self._left, end - start)
                if self._channel is not None:
                    self._take_data(self._channel, data[start : start + size])
                start += size
                self._left -= size
                if self._left:
                    # The partial payload is already readable.
                    if self._channel is not None:
                        self._channel.wake()
                    return
                self._finish_data()
                continue
            if self._header or end - start < HEADER.size:
                size = min(HEADER.size - len(self._header), end - start)
                self._header += data[start : start + size]
                start += size
                if len(self._header) < HEADER.size:
                    return
                fields = HEADER.unpack(self._header)
                self._header = b""
            else:
                fields = HEADER.unpack_from(data, start)
                start += HEADER.size
            self._take_header(fields, now_s)

    def _take_header(self, fields: tuple[int, ...], now_s: float) -> None:
        version, kind, flags, number, value = fields
        self.frame_count += 1
        if version != 0 or kind > TYPE_GO_AWAY:
            raise DecodeError(f"unsupported yamux frame: version {version}, type {kind}")
        if kind == TYPE_PING:
            self._take_ping(flags, value, now_s)
            return
        if kind == TYPE_GO_AWAY:
            self.is_over = True
            return
        if kind == TYPE_WINDOW or not value:
            self._round_empty_count += 1
            if self._round_empty_count > ROUND_EMPTY_COUNT_MAX:
                raise DecodeError(f"peer sent {self._round_empty_count} yamux frames without data in one interval")
        channel = self._accept(number) if flags & FLAG_SYN else self.channels.get(number)
        if kind == TYPE_WINDOW:
            if channel is not None:
                channel.send_window += value
                self._take_flags(channel, flags)
            return
        self.has_round_data = True
        if channel is not None:
            channel.receive_window -= value
            if channel.receive_window < -WINDOW_EXCESS_MAX_BYTES:
                raise DecodeError(f"peer sent {-channel.receive_window} bytes beyond the window of a yamux stream")
        elif value > WINDOW_SIZE_MAX_BYTES + WINDOW_EXCESS_MAX_BYTES:
            raise DecodeError(f"yamux frame of {value} bytes exceeds the size limit")
        # Discard data for a closed stream, because the peer may not know yet that it is closed.
        self._channel, self._flags, self._left = channel, flags, value
        if not value:
            self._finish_data()

    def _take_ping(self, flags: int, value: int, now_s: float) -> None:
        self._round_ping_count += 1
        if self._round_ping_count > ROUND_PING_COUNT_MAX:
            raise DecodeError(f"peer sent {self._round_ping_count} yamux pings in one interval")
        if flags & FLAG_SYN:
            self._send(HEADER.pack(0, TYPE_PING, FLAG_ACK, 0, value))
        elif self._ping is not None and self._ping[0] == value:
            took_s, self._ping = now_s - self._ping[1], None
            self.round_trip_s = min(self.round_trip_s or took_s, took_s)

    def _take_data(self, channel: Channel, data: bytes) -> None:
        # Discard the rest of a frame whose stream was reset partway through.
        if not channel.is_reset:
            channel.incoming += data
            self.unread_size += len(data)

    def _finish_data(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            self._take_flags(channel, self._flags)

    def _take_flags(self, channel: Channel, flags: int) -> None:
        if flags & FLAG_RST:
            self.channels.pop(channel.number, None)
            self._end(channel)
            return
        if flags & FLAG_FIN:
            channel.is_eof = True
            self._forget_if_done(channel)
        channel.wake()

    def _accept(self, number: int) -> Channel | None:
        if number & 1 != self._peer_parity or number == 0 or number in self.channels:
            raise DecodeError(f"yamux stream {number} cannot be opened by the peer")
        self._round_stream_count += 1
        if self._round_stream_count > ROUND_STREAM_COUNT_MAX:
            raise DecodeError(f"peer opened {self._round_stream_count} yamux streams in one interval")
        if len(self.channels) >= CHANNEL_COUNT_MAX or self._unaccepted_count >= UNACCEPTED_COUNT_MAX:
            self.refuse(number)
            return None
        self._unaccepted_count += 1
        channel = self.channels[number] = Channel(number)
        self._send(HEADER.pack(0, TYPE_WINDOW, FLAG_ACK, number, 0))
        self._on_accept(channel)
        return channel
