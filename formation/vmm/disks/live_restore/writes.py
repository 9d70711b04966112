"""Tells the blocks of an incomplete disk that are still its source's from those that its guest may have written.

Every write to such a disk asks the node first, so nothing has to be stored. After a node restart, all blocks that had arrived
by then count as written.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable

import trio

from formation.backup.masks import Masks, masks_of
from formation.backup.objects import SLOT_COUNT
from formation.backup.source import blocks_in_use


class GuestWrites:
    """One disk's writes, from a moment at which it lacked the blocks `missing`."""

    def __init__(self, missing: Masks) -> None:
        self.untouched = dict(missing)
        """Blocks that have the source's data, or will get it."""
        self.written: dict[int, int] = {}
        """After `include_earlier`, a block that is in neither of the two is all zeros."""
        self._has_earlier = False
        self._run_id, self._count = secrets.token_hex(8), 0

    @property
    def mark(self) -> str:
        """A word that changes before each write, and with the node's process."""
        return f"writes-{self._run_id}-{self._count}"

    def note(self, blocks: Iterable[int]) -> None:
        """Call this before a guest writes to blocks."""
        self._count += 1
        for block in blocks:
            leaf, slot = divmod(block, SLOT_COUNT)
            self.written[leaf] = self.written.get(leaf, 0) | 1 << slot
            self.untouched[leaf] = self.untouched.get(leaf, 0) & ~(1 << slot)

    async def include_earlier(self, fd: int, size_bytes: int) -> None:
        """Count the data that the file had at first as written. Only the first call reads the file. Raises `OSError`."""
        if not self._has_earlier:
            in_use = await trio.to_thread.run_sync(masks_of, blocks_in_use(fd, size_bytes))
            for leaf, mask in in_use.items():
                self.written[leaf] = self.written.get(leaf, 0) | mask & ~self.untouched.get(leaf, 0)
            self._has_earlier = True
