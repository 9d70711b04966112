"""A VM's serial console and service output: one bounded log on disk, and live streams of it.

The node is the console's only client, and multiplexes it to users. A guest can print without limit, so the log rotates between
two segments, a slow reader loses output and gets a notice, and reading is paced, which the guest sees as a slow serial port.
The bytes are never interpreted. Timestamps are stored in separate files, so the log is exactly what the guest printed.
"""

from __future__ import annotations

import re
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Protocol

import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock, SystemClock
from formation.core.errors import UnavailableError
from formation.core.units import KIB, MIB
from formation.vmm.guest.streams import Changes
from formation.vmm.guest.timestamps import timed_lines

_logger = structlog.get_logger(__name__)

# Two segments are kept: between 1 and 2 MiB per VM.
LOG_SEGMENT_SIZE_MAX_BYTES = 1 * MIB
CHUNK_SIZE_MAX_BYTES = 16 * KIB
# Pausing after each chunk limits one VM to 800 KiB/s.
CHUNK_PAUSE_S = 0.02
# 64 chunks of 16 KiB: 1 MiB per reader, which is more than a second of output.
FOLLOWER_QUEUE_COUNT_MAX = 64
FOLLOWER_COUNT_MAX = 32
_BARE_NEWLINE = re.compile(rb"(?<!\r)\n")
MARK = struct.Struct("<Iq")
"""A chunk's offset in its segment, and its arrival time in milliseconds since the Unix epoch."""
# This bit of the offset marks standard error, which only a container's log has.
_ERROR_BIT = 1 << 31


class SerialLog(Protocol):
    """Storage for console output. The methods block, and are called in a thread."""

    def append(self, data: bytes, at_ms: int, changes: Changes = ()) -> None:
        """Append bytes with their arrival time, dropping the oldest beyond the size limit."""

    def read_tail(self, line_count: int) -> bytes:
        """Return the last lines."""


class FileLog:
    """A log in the VM's directory: `serial.log` and the older `serial.log.1`, each with a `serial.times` file."""

    def __init__(self, folder: Path) -> None:
        self._newer = (folder / "serial.log", folder / "serial.times")
        self._older = (folder / "serial.log.1", folder / "serial.times.1")

    def append(self, data: bytes, at_ms: int, changes: Changes = ()) -> None:
        """Append bytes, rotating the segment when it is full."""
        text, times = self._newer
        starts = {offset: _ERROR_BIT * (index % 2) for index, offset in enumerate((0, *changes))}
        if _size_bytes(text) + _size_bytes(times) + len(data) + MARK.size * len(starts) > LOG_SEGMENT_SIZE_MAX_BYTES:
            times.touch()
            times.replace(self._older[1])
            text.replace(self._older[0])
        with text.open("ab") as file, times.open("ab") as marks:
            # A full disk may have left a partial record.
            marks.truncate(marks.tell() // MARK.size * MARK.size)
            end = file.tell()
            marks.writelines(MARK.pack((end + offset) | bit, at_ms) for offset, bit in starts.items())
            file.write(data)

    def read_tail(self, line_count: int, *, is_timed: bool = False, names_streams: bool = False) -> bytes:
        """Return the last lines of both segments, optionally with timestamps, and with their streams after those."""
        data = b""
        marks: list[tuple[int, int]] = []
        changes: list[int] = []
        for text, times in (self._older, self._newer):
            segment, raw = _read(text), _read(times) if is_timed else b""
            for field, at_ms in MARK.iter_unpack(raw[: len(raw) // MARK.size * MARK.size]):
                is_error, offset = divmod(field, _ERROR_BIT)
                marks.append((len(data) + offset, at_ms))
                if is_error != len(changes) % 2:
                    changes.append(len(data) + offset)
            data += segment
        tail = last_lines(data, line_count)
        if not is_timed:
            return tail
        return timed_lines(tail, marks, offset=len(data) - len(tail), changes=changes if names_streams else None)


def _size_bytes(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _after(notice: bytes, data: bytes, changes: Changes) -> tuple[bytes, Changes]:
    return notice + data, [len(notice) + offset for offset in changes]


def last_lines(data: bytes, line_count: int) -> bytes:
    """Return the last `line_count` lines, counting an unterminated final line."""
    if line_count <= 0:
        return b""
    end = len(data) - 1 if data.endswith(b"\n") else len(data)
    start = end
    for _ in range(line_count):
        start = data.rfind(b"\n", 0, start)
        if start < 0:
            return data
    return data[start + 1 :]


class ConsoleStream:
    """One user's connection to a console. Close it with `aclose`."""

    def __init__(self, console: Console, backlog: bytes, *, is_terminal: bool = False) -> None:
        self._console = console
        self._is_terminal = is_terminal
        self._sender, self._receiver = trio.open_memory_channel[tuple[bytes, Changes]](FOLLOWER_QUEUE_COUNT_MAX)
        self._rest = self._for_reader(backlog)
        self._missed_bytes = 0

    def _for_reader(self, data: bytes) -> bytes:
        """The service's output does not pass through a terminal driver, so a raw terminal needs the carriage returns added."""
        return _BARE_NEWLINE.sub(b"\r\n", data) if self._is_terminal else data

    def push_nowait(self, data: bytes, changes: Changes = (), *, is_serial: bool = True) -> None:
        """Queue output for the reader. If the queue is full it is dropped, and the next chunk reports the gap."""
        notice = b"\r\n[%d bytes of console output skipped]\r\n" % self._missed_bytes if self._missed_bytes else b""
        try:
            self._sender.send_nowait(_after(notice, data if is_serial else self._for_reader(data), changes))
            self._missed_bytes = 0
        except trio.WouldBlock:
            self._missed_bytes += len(data)

    def end(self) -> None:
        """Signal the end of the output."""
        self._sender.close()

    async def receive_some(self, size_max_bytes: int = CHUNK_SIZE_MAX_BYTES) -> bytes:
        """Return 1 to `size_max_bytes` bytes; b"" once the VM's process has exited or the stream is closed."""
        if not self._rest:
            self._rest, _ = await self.receive_chunk()
        data, self._rest = self._rest[:size_max_bytes], self._rest[size_max_bytes:]
        return data

    async def receive_chunk(self) -> tuple[bytes, Changes]:
        """Return the next live output as it arrived; b"" at the end. For a stream without a backlog or a terminal."""
        try:
            return await self._receiver.receive()
        except (trio.EndOfChannel, trio.ClosedResourceError):
            return b"", ()

    async def send_all(self, data: bytes) -> None:
        """Send input to the guest. Raises `UnavailableError` if the VM's process has exited."""
        await self._console.type(data)

    async def send_eof(self) -> None:
        """Do nothing; a serial port has no end of file."""
        await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        """Detach from the console. Never raises."""
        self._console.leave(self)
        self._receiver.close()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield the output until the VM's process exits."""
        try:
            while data := await self.receive_some():
                yield data
        finally:
            self._console.leave(self)


class Console:
    """A running VM's console. Output is stored in `log`, and `send` writes input to the guest."""

    def __init__(self, log: SerialLog, send: Callable[[bytes], Awaitable[None]], clock: Clock | None = None) -> None:
        self._clock = clock or SystemClock()
        self._log = log
        self._send = send
        self._followers: list[ConsoleStream] = []
        # Logging and fan-out are atomic, so that a reader's backlog and live stream have no overlap or gap.
        self._lock = trio.Lock()
        self._is_closed = False
        self._unkept_bytes = 0

    async def feed(self, data: bytes, changes: Changes = (), *, is_serial: bool = True) -> None:
        """Log and distribute guest output. A full disk loses log data, but blocks neither readers nor the guest."""
        async with self._lock:
            await self._keep(data, changes)
            for follower in self._followers:
                follower.push_nowait(data, changes, is_serial=is_serial)

    async def feed_service_output(self, data: bytes, changes: Changes = ()) -> None:
        """Log and distribute service output from the guest agent."""
        await self.feed(data, changes, is_serial=False)

    async def _keep(self, data: bytes, changes: Changes) -> None:
        notice = b"\r\n[%d bytes of console output were not kept]\r\n" % self._unkept_bytes if self._unkept_bytes else b""
        text, changes = _after(notice, data, changes)
        try:
            await trio.to_thread.run_sync(self._log.append, text, self._clock.now_ns() // NS_PER_MS, changes)
            self._unkept_bytes = 0
        except OSError as exc:
            if not self._unkept_bytes:
                _logger.warning("vm.console_not_kept", error=exc.strerror)
            self._unkept_bytes += len(data)

    async def follow(
        self, *, tail_lines: int, is_terminal: bool = False, before_start: Callable[[], Awaitable[None]] | None = None
    ) -> ConsoleStream:
        """Open a stream that starts with the last lines of the log. With `is_terminal`, service lines end in CR LF.

        Args:
          before_start: runs while no output arrives, so the stream continues exactly where its reading of the log ends.

        Raises:
          UnavailableError: too many streams are open.
        """
        async with self._lock:
            if len(self._followers) >= FOLLOWER_COUNT_MAX:
                raise UnavailableError(
                    f"this VM already has the maximum of {FOLLOWER_COUNT_MAX} open consoles", hint="close one of them"
                )
            if before_start is not None:
                await before_start()
            backlog = await trio.to_thread.run_sync(self._log.read_tail, tail_lines)
            stream = ConsoleStream(self, backlog, is_terminal=is_terminal)
            if self._is_closed:
                stream.end()
            else:
                self._followers.append(stream)
            return stream

    async def type(self, data: bytes) -> None:
        """Send input to the guest. Raises `UnavailableError` if the VM's process has exited."""
        if self._is_closed:
            raise UnavailableError("the VM is not running", hint="start it with: formation vm start")
        await self._send(data)

    def leave(self, stream: ConsoleStream) -> None:
        """Detach a stream. Idempotent."""
        if stream in self._followers:
            self._followers.remove(stream)
            stream.end()

    def close(self) -> None:
        """End all streams after their queued output, because the VM's process has exited."""
        self._is_closed = True
        for follower in self._followers:
            follower.end()
        self._followers.clear()
