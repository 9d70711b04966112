"""Lines of a console with the time at which each began: `2026-01-31T12:00:00.000Z text`.

Pure. Times have one length and sort as they pass. One that is not known, of a log older than this, is the Unix epoch.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Sequence
from datetime import datetime, timedelta
from operator import itemgetter

_LINE = re.compile(rb"[^\n]*\n|[^\n]+")
_EPOCH = datetime.fromisoformat("1970-01-01")
# The end of the year 9999.
_TIME_MS_MAX = 253_402_300_799_999


def timed_lines(data: bytes, marks: Sequence[tuple[int, int]], *, offset: int) -> bytes:
    """Whole lines, each behind its time.

    Args:
      marks: (where in the log a chunk begins, milliseconds since the Unix epoch), in the log's order.
      offset: where in the log `data` begins.
    """
    lines = []
    for line in _LINE.finditer(data):
        count = bisect_right(marks, offset + line.start(), key=itemgetter(0))
        lines.append(_stamp(marks[count - 1][1] if count else 0) + line[0])
    return b"".join(lines)


def lines_since(timed: bytes, since_ms: int, *, is_timed: bool) -> bytes:
    """Those of `timed_lines` that are not older, with their times or without."""
    first = _stamp(since_ms)
    return b"".join(line if is_timed else line[len(first) :] for line in _LINE.findall(timed) if line >= first)


def timed_chunk(data: bytes, at_ms: int, *, before: bytes) -> bytes:
    """What came just now, with the time before each line that begins in it.

    Args:
      before: what was shown last; empty: nothing.
    """
    stamp = _stamp(at_ms)
    return (stamp if before[-1:] in (b"", b"\n") else b"") + stamp.join(_LINE.findall(data))


def _stamp(at_ms: int) -> bytes:
    moment = _EPOCH + timedelta(milliseconds=min(max(at_ms, 0), _TIME_MS_MAX))
    return moment.isoformat(timespec="milliseconds").encode() + b"Z "
