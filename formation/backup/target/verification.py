"""Chooses the files that a run reads back from a target. Pure.

A file's name gives it a fixed time within each cycle, and the file is due whenever that time has passed. Each run thus reads
a share in proportion to the time since the last one, however many files come and go.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import NamedTuple

from formation.core.units import MIB

DAY_MS = 86_400_000
# This leaves three days of a month for runs that are late.
CYCLE_MS = 28 * DAY_MS
MONTH_MS = 31 * DAY_MS
# Reading this takes a few seconds from a slow disk.
SMALL_SIZE_BYTES = 128 * MIB
SAMPLE_SIZE_BYTES = 8 * MIB
SAMPLE_COUNT_MAX = 256


class StoredFile(NamedTuple):
    """A pack or a record. Those that have waited longest sort first."""

    verified_ms: int
    """When it was last read, or else when it was first seen."""
    is_read: bool
    name: str
    size_bytes: int


def due_files(files: Iterable[StoredFile], now_ms: int) -> list[StoredFile]:
    """Return the files whose time has come, the most urgent first."""

    def is_due(file: StoredFile) -> bool:
        phase_ms = zlib.crc32(file.name.encode()) * CYCLE_MS >> 32
        return (file.verified_ms + phase_ms) // CYCLE_MS != (now_ms + phase_ms) // CYCLE_MS

    return sorted(filter(is_due, files))


def sample(files: Iterable[StoredFile], *, rereads: bool) -> list[StoredFile]:
    """Return files to read before their time: all of a small repository, and otherwise mainly the latest unread ones."""
    ordered = sorted(files)
    size_bytes = SMALL_SIZE_BYTES if size_of(ordered) <= SMALL_SIZE_BYTES else SAMPLE_SIZE_BYTES
    unread = [file for file in reversed(ordered) if not file.is_read]
    others = [file for file in ordered if file.is_read and rereads]
    return up_to([*unread, *others][:SAMPLE_COUNT_MAX], size_bytes)


def up_to(files: Iterable[StoredFile], size_bytes: float) -> list[StoredFile]:
    """Return the first files, up to the one with which they reach a size."""
    chosen = []
    for file in files:
        if size_bytes <= 0:
            break
        chosen.append(file)
        size_bytes -= file.size_bytes
    return chosen


def size_of(files: Iterable[StoredFile]) -> int:
    """Return their total size."""
    return sum(file.size_bytes for file in files)


def monthly_bytes(stored_bytes: int) -> int:
    """Return how much is due in the longest month."""
    return stored_bytes * MONTH_MS // CYCLE_MS
