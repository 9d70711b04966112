"""Sets of a disk's blocks, with one bit for each. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from formation.backup.objects import SLOT_COUNT

Masks = Mapping[int, int]
"""The number of a leaf page -> a bit for each of its blocks; the lowest bit is the first block."""


def masks_of(blocks: Iterable[int]) -> dict[int, int]:
    """Return the set of these blocks."""
    masks: dict[int, int] = {}
    for block in blocks:
        leaf, slot = divmod(block, SLOT_COUNT)
        masks[leaf] = masks.get(leaf, 0) | 1 << slot
    return masks


def has_block(masks: Masks, block: int) -> bool:
    """Whether a set has a block."""
    return bool(masks.get(block // SLOT_COUNT, 0) >> block % SLOT_COUNT & 1)


def blocks_in(*sets: Masks) -> Iterator[int]:
    """Yield the blocks that any of the sets has, in ascending order."""
    for leaf in sorted({leaf for masks in sets for leaf in masks}):
        mask = 0
        for masks in sets:
            mask |= masks.get(leaf, 0)
        yield from (leaf * SLOT_COUNT + slot for slot in range(SLOT_COUNT) if mask >> slot & 1)
