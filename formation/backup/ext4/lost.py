"""The parts of an image that its backup could not provide. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right


class LostRanges:
    """A set of byte ranges. It is true unless it is empty."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._starts)

    def add(self, start: int, end: int) -> None:
        """Add a range, which excludes `end`."""
        first, last = bisect_left(self._ends, start), bisect_right(self._starts, end)
        self._starts[first:last] = [min([start, *self._starts[first:last]])]
        self._ends[first:last] = [max([end, *self._ends[first:last]])]

    def overlaps(self, start: int, end: int) -> bool:
        """Whether any byte of a range is lost."""
        return bisect_right(self._ends, start) < bisect_left(self._starts, end)
