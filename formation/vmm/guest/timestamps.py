"""Prefixes console lines with their start time: `2026-01-31T12:00:00.000Z text`. Does no I/O.

Timestamps have a fixed length and sort chronologically. Lines without a recorded time get the Unix epoch.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from datetime import datetime, timedelta
from operator import itemgetter

from formation.vmm.guest.streams import LINE, Changes, stream_name

_EPOCH = datetime.fromisoformat("1970-01-01")
# The end of the year 9999.
_TIME_MS_MAX = 253_402_300_799_999


def timed_lines(data: bytes, marks: Sequence[tuple[int, int]], *, offset: int, changes: Changes | None = None) -> bytes:
    """Prefix each line with its timestamp.

    Args:
      marks: (log offset of a chunk, milliseconds since the Unix epoch), in log order.
      offset: the log offset of `data`.
      changes: those of the whole log, if the name of its stream is to follow each timestamp.
    """
    lines = []
    for line in LINE.finditer(data):
        count = bisect_right(marks, offset + line.start(), key=itemgetter(0))
        name = b"" if changes is None else stream_name(changes, offset + line.start())
        lines.append(_stamp(marks[count - 1][1] if count else 0) + name + line[0])
    return b"".join(lines)


def lines_since(timed: bytes, since_ms: int, *, is_timed: bool) -> bytes:
    """Keep the `timed_lines` from `since_ms` on, with or without their timestamps."""
    first = _stamp(since_ms)
    return b"".join(line if is_timed else line[len(first) :] for line in LINE.findall(timed) if line >= first)


def timed_chunk(data: bytes, at_ms: int, *, before: bytes) -> bytes:
    """Timestamp each line that starts in a live chunk. `before` is the previous chunk, or empty."""
    stamp = _stamp(at_ms)
    return (stamp if before[-1:] in (b"", b"\n") else b"") + stamp.join(LINE.findall(data))


def _stamp(at_ms: int) -> bytes:
    moment = _EPOCH + timedelta(milliseconds=min(max(at_ms, 0), _TIME_MS_MAX))
    return moment.isoformat(timespec="milliseconds").encode() + b"Z "
