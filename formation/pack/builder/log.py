"""A build's log: written to a file, streamed to the client, and its last lines kept for error messages."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

LAST_LINE_COUNT = 20
"""Enough to show an error from a compiler or package manager."""
# Displayed lines are truncated to this length. The file has the full lines.
LINE_LENGTH_MAX = 400
# Limits the streaming rate, so that a noisy step cannot keep the node busy.
FLUSH_INTERVAL_S = 0.1
# Log files kept in addition to the current one.
KEPT_COUNT = 20


class BuildLog:
    """The log of one build. Use as a context manager.

    Args:
      path: the log file, in a directory that holds only logs.
      on_line: called with each complete line. In a burst, only the last lines are passed.
      size_max_bytes: the limit per step. Further output is not written to the file.
    """

    def __init__(self, path: Path, *, on_line: Callable[[str], None], size_max_bytes: int) -> None:
        self.path = path
        self._on_line, self._size_max_bytes = on_line, size_max_bytes
        self._waiting: deque[str] = deque(maxlen=LAST_LINE_COUNT)
        self._flush_at = 0.0
        path.parent.mkdir(parents=True, exist_ok=True)
        for old in sorted(path.parent.glob("*.log"), key=lambda p: p.stat().st_mtime)[:-KEPT_COUNT]:
            old.unlink(missing_ok=True)
        self._file = path.open("wb")
        self._begin()

    def __enter__(self) -> BuildLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.flush()
        self._file.close()

    def _begin(self) -> None:
        self._last: deque[str] = deque(maxlen=LAST_LINE_COUNT)
        self._rest = b""
        self._written_bytes = 0

    def begin_step(self, title: str) -> None:
        """Start the log section of the next step."""
        self.flush()
        self._begin()
        self._file.write(f"\n--- {title}\n".encode())

    def write(self, piece: bytes) -> None:
        """Append a step's output, which may end in the middle of a line."""
        if self._written_bytes < self._size_max_bytes:
            self._file.write(piece[: self._size_max_bytes - self._written_bytes])
            self._file.flush()
        self._written_bytes += len(piece)
        *lines, rest = (self._rest + piece).split(b"\n")
        for line in lines[-LAST_LINE_COUNT:]:
            self._keep(line)
        self.flush_if_due()
        # Bound the memory used by a line that never ends.
        self._rest = rest[-LINE_LENGTH_MAX * 4 :]

    def last_lines(self) -> str:
        """Return the last lines of the current step's output."""
        if self._rest:
            self._keep(self._rest)
            self._rest = b""
        self.flush()
        return "\n".join(self._last)

    def flush_if_due(self) -> None:
        """Pass the pending lines on, unless that was done a moment ago. Call it also while a step prints nothing."""
        if self._waiting and time.monotonic() >= self._flush_at:
            self.flush()

    def flush(self) -> None:
        """Pass the pending lines to `on_line`."""
        while self._waiting:
            self._on_line(self._waiting.popleft())
        self._flush_at = time.monotonic() + FLUSH_INTERVAL_S

    def _keep(self, line: bytes) -> None:
        # For a progress bar, keep only the text after the last carriage return.
        text = line[-LINE_LENGTH_MAX * 8 :].decode(errors="replace").rstrip("\r").rpartition("\r")[2][:LINE_LENGTH_MAX].rstrip()
        if text:
            self._last.append(text)
            self._waiting.append(text)
