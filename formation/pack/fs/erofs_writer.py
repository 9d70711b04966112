"""Writes a layer from inodes in memory and content in a `Spool`.

mkfs.erofs 1.5 needs the files on disk, and compresses them ten times as slowly for a layer of the same size. Here no name of an
image reaches the host's file system, and the result depends neither on the host's programs nor on the node's user.

The superblock is followed by all inodes, and those by all data blocks, both in the order of the paths. An inode is followed by
its attributes, and then by a compressed file's index, or by data that fits into the same block.
Source: Linux, fs/erofs/erofs_fs.h.
"""

from __future__ import annotations

import os
import stat
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from formation.core.units import MIB
from formation.pack.fs.erofs_content import BLOCK_SIZE_BYTES, CLUSTER_SIZE_BYTES, Content, Spool, blocks_for
from formation.pack.fs.erofs_metadata import HAS_CHECKSUM, update_checksum
from formation.pack.fs.erofs_reader import (
    ATTRIBUTE,
    ATTRIBUTE_PREFIXES,
    ATTRIBUTES_HEADER_SIZE,
    BLOCK_BITS,
    DIRENT,
    EXTENDED_INODE,
    INLINE,
    MAGIC,
    PLAIN,
    SLOT_SIZE,
    SUPERBLOCK,
    SUPERBLOCK_OFFSET,
)

_COMPRESSED = 1
_HAS_TIMES = 2
# The rest of the superblock: no UUID or label, the features "zero padding" and "big clusters", and LZ4 as the only algorithm.
_FEATURES = struct.pack("<32x I H 42x", 0x3, 0x1)
# Its own size, the longest distance of a match, and the most blocks of a cluster.
_LZ4_SETTINGS = struct.pack("<HHH10x", 14, 0xFFFF, CLUSTER_SIZE_BYTES // BLOCK_SIZE_BYTES)
_INODES_OFFSET = SUPERBLOCK_OFFSET + SUPERBLOCK.size + len(_FEATURES) + len(_LZ4_SETTINGS)
_INDEX_ALIGNMENT, _ATTRIBUTE_ALIGNMENT = 8, 4
_DIRENT_TYPES = {stat.S_IFREG: 1, stat.S_IFDIR: 2, stat.S_IFCHR: 3, stat.S_IFIFO: 5, stat.S_IFLNK: 7}
_BUFFER_SIZE_BYTES = 1 * MIB


@dataclass(eq=False, slots=True, kw_only=True)
class Inode:
    """A file of any type. Hard links share an instance. The caller has applied Linux's limits to names and attributes."""

    mode: int
    """Includes the file type. A character device is a whiteout."""
    user_id: int = 0
    group_id: int = 0
    modified_s: int = 0
    attributes: tuple[tuple[str, bytes], ...] = ()
    data: Content | bytes | dict[bytes, Inode] = b""
    """A file's content, a link's target, or a directory's entries."""


_DirectoryBlock = list[tuple[bytes, Inode]]


@dataclass(slots=True, kw_only=True)
class _Place:
    offset: int
    layout: int
    size_bytes: int
    first_block: int
    """Counted from the first data block."""
    data: Content | bytes | list[_DirectoryBlock]
    link_count: int = 0


class LayerWriter:
    """Lays out the layer with this root directory."""

    def __init__(self, root: Inode) -> None:
        self._root = root
        self._places: dict[Inode, _Place] = {}
        self._inodes_end, self._data_block_count = _INODES_OFFSET, 0
        self._place(root, parent=root)
        self._data_address = blocks_for(self._inodes_end)
        self.size_bytes = (self._data_address + self._data_block_count) * BLOCK_SIZE_BYTES

    def write(self, path: Path, spool: Spool) -> None:
        """Write the layer as a new file. Blocks, and may raise OSError."""
        with path.open("x+b", _BUFFER_SIZE_BYTES) as inodes, path.open("r+b", _BUFFER_SIZE_BYTES) as blocks:
            offset = inodes.write(self._superblock())
            blocks.seek(self._data_address * BLOCK_SIZE_BYTES)
            for number, (inode, place) in enumerate(self._places.items(), start=1):
                offset += inodes.write(bytes(place.offset - offset) + self._encode(inode, place, number))
                if place.layout == INLINE:
                    offset += sum(map(inodes.write, self._data(place, spool)))
                else:
                    stored_bytes = sum(map(blocks.write, self._data(place, spool)))
                    blocks.write(bytes(-stored_bytes % BLOCK_SIZE_BYTES))
            inodes.write(bytes(-offset % BLOCK_SIZE_BYTES))
            assert blocks.tell() == self.size_bytes
            inodes.seek(0)
            update_checksum(first := bytearray(inodes.read(BLOCK_SIZE_BYTES)))
            inodes.seek(0)
            inodes.write(first)

    def _place(self, inode: Inode, *, parent: Inode) -> None:
        if not isinstance(inode.data, dict):
            self._allocate(inode, inode.data)
            return
        entries = sorted({**inode.data, b".": inode, b"..": parent}.items())
        self._allocate(inode, _directory_blocks(entries))
        for _, child in entries:
            if child not in self._places:
                self._place(child, parent=inode)
            self._places[child].link_count += 1

    def _allocate(self, inode: Inode, data: Content | bytes | list[_DirectoryBlock]) -> None:
        size_bytes = _size_of(data)
        head_bytes, index_bytes = EXTENDED_INODE.size + len(_encode_attributes(inode)), 0
        if isinstance(data, Content) and data.is_compressed:
            layout, block_count = _COMPRESSED, blocks_for(data.stored_bytes)
            index_bytes = -head_bytes % _INDEX_ALIGNMENT + data.index_size_bytes
        elif 0 < size_bytes <= BLOCK_SIZE_BYTES - head_bytes:
            layout, block_count = INLINE, 0
            head_bytes += size_bytes
        else:
            layout, block_count = PLAIN, blocks_for(size_bytes)
        offset = self._inodes_end + -self._inodes_end % SLOT_SIZE
        if offset % BLOCK_SIZE_BYTES + head_bytes > BLOCK_SIZE_BYTES:
            offset += -offset % BLOCK_SIZE_BYTES
        self._places[inode] = _Place(
            offset=offset, layout=layout, size_bytes=size_bytes, first_block=self._data_block_count, data=data
        )
        self._inodes_end = offset + head_bytes + index_bytes
        self._data_block_count += block_count

    def _superblock(self) -> bytes:
        root, block_count = self._places[self._root].offset // SLOT_SIZE, blocks_for(self.size_bytes)
        fields = (MAGIC, 0, HAS_CHECKSUM | _HAS_TIMES, BLOCK_BITS, 0, root, len(self._places), 0, 0, block_count, 0, 0)
        return bytes(SUPERBLOCK_OFFSET) + SUPERBLOCK.pack(*fields) + _FEATURES + _LZ4_SETTINGS

    def _encode(self, inode: Inode, place: _Place, number: int) -> bytes:
        attributes, index = _encode_attributes(inode), b""
        attribute_slots = (len(attributes) - ATTRIBUTES_HEADER_SIZE) // _ATTRIBUTE_ALIGNMENT + 1 if attributes else 0
        address = self._data_address + place.first_block
        # This field is also a device's number, and the number of a compressed file's blocks.
        location = address if place.layout == PLAIN and place.size_bytes else 0
        if place.layout == _COMPRESSED:
            assert isinstance(place.data, Content)
            location = blocks_for(place.data.stored_bytes)
            index = bytes(-len(attributes) % _INDEX_ALIGNMENT) + place.data.index(address)
        head = EXTENDED_INODE.pack(
            *(place.layout << 1 | 1, attribute_slots, inode.mode, 0, place.size_bytes, location, number),
            *(inode.user_id, inode.group_id, inode.modified_s, 0, place.link_count),
        )
        return head + attributes + index

    def _data(self, place: _Place, spool: Spool) -> Iterable[bytes]:
        if isinstance(place.data, Content):
            return spool.read(place.data)
        if isinstance(place.data, bytes):
            return (place.data,)
        *full, last = (_encode_entries(block, self._places) for block in place.data)
        return (*(block.ljust(BLOCK_SIZE_BYTES, b"\0") for block in full), last)


def _size_of(data: Content | bytes | list[_DirectoryBlock]) -> int:
    if isinstance(data, list):
        return (len(data) - 1) * BLOCK_SIZE_BYTES + sum(DIRENT.size + len(name) for name, _ in data[-1])
    return len(data) if isinstance(data, bytes) else data.size_bytes


def _directory_blocks(entries: Iterable[tuple[bytes, Inode]]) -> list[_DirectoryBlock]:
    blocks: list[_DirectoryBlock] = []
    free_bytes = 0
    for entry in entries:
        size_bytes = DIRENT.size + len(entry[0])
        if size_bytes > free_bytes:
            blocks.append([])
            free_bytes = BLOCK_SIZE_BYTES
        blocks[-1].append(entry)
        free_bytes -= size_bytes
    return blocks


def _encode_entries(block: _DirectoryBlock, places: Mapping[Inode, _Place]) -> bytes:
    rows, name_offset = [], len(block) * DIRENT.size
    for name, inode in block:
        rows.append(DIRENT.pack(places[inode].offset // SLOT_SIZE, name_offset, _DIRENT_TYPES[stat.S_IFMT(inode.mode)], 0))
        name_offset += len(name)
    return b"".join((*rows, *(name for name, _ in block)))


def _encode_attributes(inode: Inode) -> bytes:
    if not inode.attributes:
        return b""
    encoded = bytearray(ATTRIBUTES_HEADER_SIZE)
    for name, value in inode.attributes:
        kind, prefix = next(each for each in ATTRIBUTE_PREFIXES.items() if name.startswith(each[1]))
        rest = os.fsencode(name.removeprefix(prefix))
        encoded += ATTRIBUTE.pack(len(rest), kind, len(value)) + rest + value
        encoded += bytes(-len(encoded) % _ATTRIBUTE_ALIGNMENT)
    return bytes(encoded)
