"""Reads how full an ext4 image is, whether or not a guest has mounted it.

The totals in the superblock are current only after an unmount. The counts in the group descriptors follow a running guest
within 35 s, or at its next `sync`. The guest is untrusted, but can only misstate its own use.

Source of the offsets: super.rst and group_descr.rst in Documentation/filesystems/ext4 of Linux.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass

from formation.backup.ext4.check import SUPERBLOCK_OFFSET, SUPERBLOCK_SIZE_BYTES, parse_superblock

BLOCK_SIZE_BYTES = 4096
# 16 TiB, whose descriptors take 8 MiB.
GROUP_COUNT_MAX = 128 * 1024
# Linux keeps 2 % of the blocks for its own use, and at most this many.
KERNEL_RESERVE_BLOCKS = 4096
_BLOCKS_PER_GROUP = 8 * BLOCK_SIZE_BYTES
_INCOMPAT_META_BG = 0x10
# By the size of a descriptor: the low halves of the free blocks and inodes. A group of this size needs no high ones.
_DESCRIPTORS = {32: struct.Struct("<12xHH16x"), 64: struct.Struct("<12xHH48x")}


@dataclass(frozen=True, slots=True, kw_only=True)
class FileSystemSpace:
    """The figures of `df` and `df -i`."""

    used_bytes: int
    free_bytes: int
    used_inode_count: int
    free_inode_count: int


def read_space(read: Callable[[int, int], bytes]) -> FileSystemSpace | None:
    """Measure an image by `read(size, offset)`. Returns None unless it has the layout that mke2fs gives a VM's disk."""
    data = read(SUPERBLOCK_SIZE_BYTES, SUPERBLOCK_OFFSET)
    if (superblock := parse_superblock(data)) is None:
        return None
    inode_count, log_block_size, blocks_per_group = struct.unpack_from("<I20xI4xI", data)
    incompat, descriptor_size, first_meta_group, overhead_blocks = struct.unpack_from("<96xI154xH4xI320xI", data)
    block_count, descriptor = superblock.size_bytes // BLOCK_SIZE_BYTES, _DESCRIPTORS.get(descriptor_size or 32)
    group_count = -(-block_count // _BLOCKS_PER_GROUP)
    is_usual = (1024 << log_block_size, blocks_per_group) == (BLOCK_SIZE_BYTES, _BLOCKS_PER_GROUP)
    if descriptor is None or not is_usual or group_count > GROUP_COUNT_MAX:
        return None
    groups_per_block = BLOCK_SIZE_BYTES // descriptor.size
    if not incompat & _INCOMPAT_META_BG:
        table = read(group_count * descriptor.size, BLOCK_SIZE_BYTES)
    else:
        # A file system that has outgrown its table keeps each further block of it in the first group that the block describes.
        starts = (
            index + 1 if index < max(1, first_meta_group) else index * groups_per_block * _BLOCKS_PER_GROUP
            for index in range(-(-group_count // groups_per_block))
        )
        table = b"".join(read(BLOCK_SIZE_BYTES, start * BLOCK_SIZE_BYTES) for start in starts)[: group_count * descriptor.size]
    if not table or len(table) != group_count * descriptor.size:
        return None
    free_blocks, free_inodes = map(sum, zip(*descriptor.iter_unpack(table), strict=True))
    free_blocks, free_inodes = min(free_blocks, block_count), min(free_inodes, inode_count)
    return FileSystemSpace(
        used_bytes=max(0, block_count - overhead_blocks - free_blocks) * BLOCK_SIZE_BYTES,
        free_bytes=max(0, free_blocks - min(block_count // 50, KERNEL_RESERVE_BLOCKS)) * BLOCK_SIZE_BYTES,
        used_inode_count=inode_count - free_inodes,
        free_inode_count=free_inodes,
    )
