"""Packs: files of many objects. Pure.

A pack's *head* is its table and its index pages, so the heads alone tell which trees are whole. Its name states both sizes,
which lets a listing reveal an interrupted upload. Each entry stands alone, so a damaged one costs only its own object.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from formation.backup.objects import OBJECT_SIZE_MAX_BYTES, is_block, object_id
from formation.core.units import MIB

# 64 requests per GiB. Three packs are in memory during an upload.
PACK_SIZE_BYTES = 16 * MIB
PACK_SIZE_MAX_BYTES = 2 * PACK_SIZE_BYTES
OBJECT_COUNT_MAX = 4096

ENTRY = struct.Struct(">32sII")
_NAME = re.compile(r"[0-9a-f]{24}-([1-9][0-9]{0,3})-([1-9][0-9]{0,8})-([1-9][0-9]{0,8})")


class Pack(NamedTuple):
    """What a pack's name says."""

    name: str
    object_count: int
    head_bytes: int
    size_bytes: int


class Packed(NamedTuple):
    """An object in a pack."""

    object_id: bytes
    offset: int
    size_bytes: int
    page: bytes | None
    """The object, unless it is a block."""


def parse_pack_name(name: str) -> Pack | None:
    """Return None for a file that is not a pack."""
    if (found := _NAME.fullmatch(name)) is None:
        return None
    pack = Pack(name, int(found[1]), int(found[2]), int(found[3]))
    return pack if pack.object_count * ENTRY.size <= pack.head_bytes <= pack.size_bytes <= PACK_SIZE_MAX_BYTES else None


def encode_pack(objects: Mapping[bytes, bytes], nonce: bytes) -> tuple[Pack, list[bytes]]:
    """Return a pack's name and content. The first piece is its head."""
    pages = {key: data for key, data in objects.items() if not is_block(data)}
    blocks = {key: data for key, data in objects.items() if key not in pages}
    table, offset = [], len(objects) * ENTRY.size
    for key, data in (pages | blocks).items():
        table.append(ENTRY.pack(key, offset, len(data)))
        offset += len(data)
    head = b"".join((*table, *pages.values()))
    name = f"{nonce.hex()}-{len(objects)}-{len(head)}-{offset}"
    return Pack(name, len(objects), len(head), offset), [head, *blocks.values()]


def decode_pack(pack: Pack, data: bytes, stored_bytes: int) -> Iterator[Packed]:
    """Yield the entries within a file of this size, of which `data` is the start. Omit objects in `data` that are damaged."""
    count = min(pack.object_count, len(data) // ENTRY.size)
    for key, offset, size_bytes in ENTRY.iter_unpack(data[: count * ENTRY.size]):
        if not 0 < size_bytes <= min(OBJECT_SIZE_MAX_BYTES, min(stored_bytes, pack.size_bytes) - offset):
            continue
        content = data[offset : offset + size_bytes]
        if offset >= max(len(data), pack.head_bytes) or object_id(content) == key:
            yield Packed(key, offset, size_bytes, content if offset < pack.head_bytes else None)
