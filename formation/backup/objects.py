"""The clear part of an object, which is all that a holder without keys can read. See docs/internals/storage.md.

A point is a tree of fixed height: the root, five levels of index pages for each disk, and blocks. Each page states its position
and is valid only there. A hostile tree therefore cannot be deeper than an honest one, or reach a page twice within a disk, and
a traversal needs no record of what it has visited. Blocks have no position, so equal blocks are stored once.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping
from typing import NamedTuple

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.errors import DecodeError
from formation.core.model.copies import OBJECT_ID_SIZE_BYTES
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES

OBJECT_FORMAT = 1
# A full page stays below 4 KiB, which bounds the index that one changed block costs.
SLOT_BITS = 6
SLOT_COUNT = 1 << SLOT_BITS
BLOCK_LEVEL = 0
LEAF_LEVEL = 1
# 64 ** 5 blocks are 256 TiB. The height is the same for all disks, so a disk that grows keeps its pages.
TOP_LEVEL = 5
ROOT_LEVEL = 6
# More than a VM can have today, so that the limit on volumes can rise without a new format.
DISK_COUNT_MAX = 32
PAYLOAD_SIZE_MAX_BYTES = BLOCK_SIZE_BYTES
# A root also has the VM's spec and secrets.
ROOT_PAYLOAD_SIZE_MAX_BYTES = SECRETS_SIZE_MAX_BYTES + PAYLOAD_SIZE_MAX_BYTES
# The margins cover the header, the cipher's overhead and zstd's worst case.
OBJECT_SIZE_MAX_BYTES = ROOT_PAYLOAD_SIZE_MAX_BYTES + 16 * 1024
_NON_ROOT_SIZE_MAX_BYTES = PAYLOAD_SIZE_MAX_BYTES + 4096

# Format, level, index, and a bitmap of the slots that have a child.
_FIXED = struct.Struct(">BBIQ")
_FULL = (1 << SLOT_COUNT) - 1


class Position(NamedTuple):
    """Where an object belongs in a disk's tree."""

    level: int
    number: int
    """Counts the pages of a level from the start of the disk; 0 for a root or a block."""

    def child(self, slot: int) -> Position:
        """Return the position that the child in this slot must state."""
        if self.level in (ROOT_LEVEL, LEAF_LEVEL):
            return Position(self.level - 1, 0)
        return Position(self.level - 1, self.number << SLOT_BITS | slot)


ROOT = Position(ROOT_LEVEL, 0)
TOP = Position(TOP_LEVEL, 0)
BLOCK = Position(BLOCK_LEVEL, 0)


class Header(NamedTuple):
    """The clear part of an object."""

    position: Position
    children: dict[int, bytes]
    """Object ids by slot, in ascending order."""
    size_bytes: int


def payload_size_max_bytes(position: Position) -> int:
    """Return the limit of an object's plaintext."""
    return ROOT_PAYLOAD_SIZE_MAX_BYTES if position == ROOT else PAYLOAD_SIZE_MAX_BYTES


def object_id(data: bytes) -> bytes:
    """Return the 32-byte id of an object."""
    return hashlib.sha256(data).digest()


def children_of(data: bytes) -> tuple[bytes, ...]:
    """Return the ids that an object refers to. Raises `DecodeError` if the data is not an object."""
    return tuple(decode_header(data).children.values())


def is_block(data: bytes) -> bool:
    """Whether an object holds disk content, as opposed to the index. Raises `DecodeError` if the data is not an object."""
    return decode_header(data).position == BLOCK


def encode_header(position: Position, children: Mapping[int, bytes]) -> bytes:
    """Return the clear part of an object."""
    slots = sorted(children)
    return _FIXED.pack(OBJECT_FORMAT, *position, sum(1 << slot for slot in slots)) + b"".join(children[slot] for slot in slots)


def decode_header(data: bytes, expected: Position | None = None) -> Header:
    """Parse the clear part of an object. Raises `DecodeError` if it is malformed or states another position."""
    if not _FIXED.size <= len(data) <= OBJECT_SIZE_MAX_BYTES:
        raise DecodeError(f"backup object: invalid size of {len(data)} bytes")
    version, level, number, bitmap = _FIXED.unpack_from(data)
    if version != OBJECT_FORMAT:
        raise DecodeError(f"backup object: unknown format {version}", hint="if a newer version wrote it, upgrade Formation")
    position = Position(level, number)
    if position != ROOT and len(data) > _NON_ROOT_SIZE_MAX_BYTES:
        raise DecodeError(f"backup object: invalid size of {len(data)} bytes")
    if position == BLOCK:
        is_valid = bitmap == 0
    elif position == ROOT:
        is_valid = bitmap >> DISK_COUNT_MAX == 0
    else:
        is_valid = LEAF_LEVEL <= level <= TOP_LEVEL and bitmap != 0 and number < SLOT_COUNT ** (TOP_LEVEL - level)
    size_bytes = _FIXED.size + bitmap.bit_count() * OBJECT_ID_SIZE_BYTES
    if not is_valid or size_bytes > len(data):
        raise DecodeError("backup object: invalid header")
    if expected is not None and position != expected:
        raise DecodeError(f"backup object: found {tuple(position)} at position {tuple(expected)} of the tree")
    slots = [slot for slot in range(bitmap.bit_length()) if bitmap >> slot & 1] if bitmap != _FULL else range(SLOT_COUNT)
    children = dict(zip(slots, struct.unpack_from(f"{OBJECT_ID_SIZE_BYTES}s" * len(slots), data, _FIXED.size), strict=True))
    return Header(position, children, size_bytes)
