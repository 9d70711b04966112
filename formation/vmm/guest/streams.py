"""Tells a container's standard error from its standard output, within the one log that has both. Does no I/O."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Sequence

LINE = re.compile(rb"[^\n]*\n|[^\n]+")
_NAMES = (b"stdout ", b"stderr ")

Changes = Sequence[int]
"""The ascending offsets at which some output changes its stream. It begins as standard output."""


def stream_name(changes: Changes, offset: int) -> bytes:
    """Return the prefix of a line that starts at this offset."""
    return _NAMES[bisect_right(changes, offset) % 2]


def named_lines(data: bytes, changes: Changes, *, continues_line: bool) -> bytes:
    """Prefix each line that starts in a chunk with its stream."""
    return b"".join(
        line[0] if continues_line and not line.start() else stream_name(changes, line.start()) + line[0]
        for line in LINE.finditer(data)
    )
