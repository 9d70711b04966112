"""How full a file system is, and how to name it to its operator."""

from __future__ import annotations

import math
import os
import shutil
import tempfile
from enum import IntEnum
from pathlib import Path

from formation.core.units import MIB

# Guests can write this much between two measurements. The share applies to small disks.
FULL_BYTES, FULL_SHARE = 256 * MIB, 0.02
# A disk stays full until this multiple is free, so that guests are not paused and resumed in quick turns.
FULL_END_FACTOR = 2


class Space(IntEnum):
    """The levels of free space, worst last."""

    ENOUGH = 0
    FULL = 1
    """Nothing new is started, and the node lives on its reserve."""
    EXHAUSTED = 2
    """The reserve is used up too, so the node cannot store the cluster's state."""


def headroom_bytes(path: Path, *, factor: float = 1) -> float:
    """Return how much can be written before a path's file system counts as full. `factor` scales that threshold."""
    try:
        usage = shutil.disk_usage(path)
    except OSError:
        # The next write reports the cause.
        return math.inf
    return usage.free - min(FULL_BYTES, usage.total * FULL_SHARE) * factor


def describe_disk(path: Path) -> str:
    """Name the file system of a path as `df` does."""
    path = Path(os.path.realpath(path))
    return f"the file system at {next(filter(os.path.ismount, (path, *path.parents)), path)}"


def accepts_writes(directory: Path) -> bool:
    """Whether new data reaches the disk. The free space of a thin volume or a network file system does not show that."""
    if headroom_bytes(directory) < 0:
        return False
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(os.urandom(MIB))
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        return False
    return True
