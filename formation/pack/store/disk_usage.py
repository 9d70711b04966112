"""Measures the disk space of files and trees as `du` does: by allocated blocks, with each hard-linked file counted once."""

from __future__ import annotations

import os
import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

# The unit of `st_blocks`, stat(2).
BLOCK_SIZE_BYTES = 512

Inode = tuple[int, int]
"""A device and an inode number."""


@dataclass(slots=True)
class Footprint:
    """The files below some paths. Only those with several links are remembered, so a large tree needs little memory."""

    single_bytes: int = 0
    """The size of the directories, and of the files that have one link."""
    linked: dict[Inode, os.stat_result] = field(default_factory=dict)
    links: Counter[Inode] = field(default_factory=Counter)
    """How many links of each file in `linked` are below the paths."""

    def add(self, other: Footprint) -> None:
        """Include the files below other paths, which must not overlap with these."""
        self.single_bytes += other.single_bytes
        self.linked |= other.linked
        self.links.update(other.links)

    @property
    def size_bytes(self) -> int:
        """The space that the files occupy."""
        return self.single_bytes + sum(status.st_blocks for status in self.linked.values()) * BLOCK_SIZE_BYTES

    @property
    def exclusive_bytes(self) -> int:
        """The space that removing the paths would free."""
        own = (status for inode, status in self.linked.items() if self.links[inode] >= status.st_nlink)
        return self.single_bytes + sum(status.st_blocks for status in own) * BLOCK_SIZE_BYTES


def measure(paths: Iterable[Path], *, skipped: frozenset[str] = frozenset()) -> Footprint:
    """Measure files and trees, except the `skipped` paths, without following links. Blocks; ignores what it cannot read."""
    found = Footprint()
    for status in _walk([str(path) for path in paths], skipped):
        if status.st_nlink == 1 or stat.S_ISDIR(status.st_mode):
            found.single_bytes += status.st_blocks * BLOCK_SIZE_BYTES
        else:
            found.linked[status.st_dev, status.st_ino] = status
            found.links[status.st_dev, status.st_ino] += 1
    return found


def _walk(waiting: list[str], skipped: frozenset[str]) -> Iterator[os.stat_result]:
    while waiting:
        if (path := waiting.pop()) in skipped:
            continue
        with suppress(OSError):
            status = os.lstat(path)
            yield status
            if stat.S_ISDIR(status.st_mode):
                waiting += [f"{path}/{name}" for name in os.listdir(path)]
