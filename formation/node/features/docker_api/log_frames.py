"""Converts a log with times and streams into the body of Docker's `logs`. Pure."""

from __future__ import annotations

import re
import struct
from collections.abc import Collection
from dataclasses import dataclass

from formation.core.units import KIB
from formation.vmm.guest.timestamps import timed_chunk

STDOUT, STDERR = 1, 2
# The engine also sends a longer line in pieces.
LINE_SIZE_MAX_BYTES = 16 * KIB
_PIECE = re.compile(rb"[^\n]{0,%d}\n|[^\n]{%d}" % (LINE_SIZE_MAX_BYTES - 1, LINE_SIZE_MAX_BYTES))
_HEAD = struct.Struct(">BxxxI")


@dataclass(eq=False, kw_only=True)
class LogFrames:
    """Gives each line a frame of its own, as log viewers expect."""

    streams: Collection[int]
    names_streams: bool
    """Whether the log says to which stream each line belongs. Otherwise all is standard output."""
    has_timestamps: bool
    is_raw: bool
    """The log of a container with a terminal has no frames."""
    until_ms: int
    """0: no limit."""

    def __post_init__(self) -> None:
        self._rest, self._is_in_line = b"", False
        self._time, self._stream = b"", STDOUT
        self._last_time = timed_chunk(b"", self.until_ms, before=b"")

    def feed(self, data: bytes) -> bytes:
        """Return the frames of the lines that this data completes."""
        data, offset, frames = self._rest + data, 0, []
        while found := _PIECE.match(data, offset):
            frames.append(self._frame(found[0]))
            offset = found.end()
        self._rest = data[offset:]
        return b"".join(frames)

    def finish(self) -> bytes:
        """Return the frame of a last line that has no end."""
        return self._rest and self._frame(self._rest)

    def _frame(self, text: bytes) -> bytes:
        if not self._is_in_line:
            self._time, _, text = text.partition(b" ")
            if self.names_streams:
                name, _, text = text.partition(b" ")
                self._stream = STDERR if name == b"stderr" else STDOUT
        self._is_in_line = not text.endswith(b"\n")
        if self._stream not in self.streams or (self.until_ms and self._time > self._last_time):
            return b""
        if self.has_timestamps:
            # Some clients cut off exactly the width of a time with nanoseconds.
            text = self._time.removesuffix(b"Z") + b"000000Z " + text
        return text if self.is_raw else _HEAD.pack(self._stream, len(text)) + text
