"""A compact in-memory index of the blocks in the journal. A busy voter has 100,000 of them."""

from __future__ import annotations

from array import array
from bisect import bisect_right, insort
from dataclasses import dataclass
from operator import attrgetter

_FIRST_SEQ = attrgetter("first_seq")


class LaneIndex:
    """Maps (lane, seq) to the location of its newest record, in runs of consecutive seqs at 12 bytes per block."""

    def __init__(self) -> None:
        self._lanes: dict[bytes, list[_Run]] = {}

    def put(self, lane: bytes, seq: int, *, segment: int, offset: int, size_bytes: int) -> None:
        """Record a block's location, replacing any earlier one."""
        place = segment << 32 | offset
        runs = self._lanes.setdefault(lane, [])
        index = bisect_right(runs, seq, key=_FIRST_SEQ) - 1
        run = runs[index] if index >= 0 else None
        if run is not None and seq < run.first_seq + len(run.places):
            run.places[seq - run.first_seq], run.sizes[seq - run.first_seq] = place, size_bytes
        elif run is not None and seq == run.first_seq + len(run.places):
            run.places.append(place)
            run.sizes.append(size_bytes)
        else:
            insort(runs, _Run(seq, array("Q", [place]), array("I", [size_bytes])), key=_FIRST_SEQ)

    def get(self, lane: bytes, seq: int) -> tuple[int, int, int] | None:
        """Return the record's (segment, offset, size), or None."""
        runs = self._lanes.get(lane, ())
        index = bisect_right(runs, seq, key=_FIRST_SEQ) - 1
        if index < 0 or seq - runs[index].first_seq >= len(runs[index].places):
            return None
        run = runs[index]
        place = run.places[seq - run.first_seq]
        return place >> 32, place & 0xFFFFFFFF, run.sizes[seq - run.first_seq]


@dataclass(slots=True)
class _Run:
    first_seq: int
    places: array[int]
    """Segment number << 32 | offset. Segments are smaller than 4 GiB."""
    sizes: array[int]
