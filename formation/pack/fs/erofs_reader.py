"""Reads the file metadata of an EROFS image: names, owners, modes, links and extended attributes.

Images from peers are untrusted, so offsets and names are validated and directory cycles are rejected.
Source: Linux, fs/erofs/erofs_fs.h and Documentation/filesystems/erofs.rst.
"""

from __future__ import annotations

import mmap
import os
import stat
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from formation.core.errors import DecodeError
from formation.core.units import MIB, format_size

# Debian with a desktop has 300,000 files.
ENTRY_COUNT_MAX = 1_000_000
# Total bytes of paths, directories and attributes read; 30 MB for such a Debian. Without a limit, a 1 MB image with a million
# hard links to a file with large attributes would exhaust memory.
TEXT_SIZE_MAX_BYTES = 256 * MIB
# PATH_MAX of Linux.
PATH_SIZE_MAX_BYTES = 4096

SUPERBLOCK_OFFSET = 1024
# magic, checksum, compatible features, block size as a power of two, slots, root, …, metadata's and attributes' first blocks
SUPERBLOCK = struct.Struct("<III BB H Q QI I II")
MAGIC = 0xE0F5E1E2
BLOCK_BITS = 12
SLOT_SIZE = 32
# format, attributes, mode, links, size, reserved, first block, number, user, group
_COMPACT = struct.Struct("<HHHH II II HH 4x")
# format, attributes, mode, reserved, size, first block, number, user, group, time, nanoseconds, links
EXTENDED_INODE = struct.Struct("<HHHH Q II II QI I 16x")
PLAIN, INLINE = 0, 2
DIRENT = struct.Struct("<QHBB")
ATTRIBUTES_HEADER_SIZE = 12
ATTRIBUTE = struct.Struct("<BBH")
ATTRIBUTE_PREFIXES = {
    1: "user.",
    2: "system.posix_acl_access",
    3: "system.posix_acl_default",
    4: "trusted.",
    6: "security.",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ErofsEntry:
    """A file, directory, link or device node in an image."""

    path: str
    """Relative to the root; empty for the root itself."""
    inode: int
    """Hard links share an inode."""
    mode: int
    """Includes the file type bits."""
    user_id: int
    group_id: int
    size_bytes: int
    attributes: dict[str, bytes]
    """Extended attributes."""


def read_erofs(image: Path) -> tuple[ErofsEntry, ...]:
    """Return all entries, with each directory before its content.

    Raises:
      DecodeError: the image is invalid or unsafe.
      OSError: the file is unreadable.
    """
    with image.open("rb") as file:
        if os.fstat(file.fileno()).st_size < SUPERBLOCK_OFFSET + SUPERBLOCK.size:
            raise DecodeError("erofs: the file is too short to be an image")
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            try:
                return tuple(ErofsReader(data).walk())
            except (struct.error, IndexError, ValueError, OverflowError) as exc:
                raise DecodeError(f"erofs: corrupt image: {exc}") from exc


class ErofsReader:
    """Walks a mapped image; see `read_erofs`."""

    def __init__(self, data: mmap.mmap) -> None:
        self._data = data
        fields = SUPERBLOCK.unpack_from(data, SUPERBLOCK_OFFSET)
        if fields[0] != MAGIC or fields[3] != BLOCK_BITS:
            raise DecodeError("erofs: not an EROFS image with 4 KiB blocks")
        self._root: int = fields[5]
        self._metadata: int = fields[10] << BLOCK_BITS
        self._shared: int = fields[11] << BLOCK_BITS
        self._text_bytes = 0

    def walk(self) -> Iterator[ErofsEntry]:
        """Yield all entries, with each directory before its content."""
        folders = {self._root}
        waiting = [("", self._root)]
        count = 1
        while waiting:
            path, inode = waiting.pop()
            entry, content = self._read_inode(path, inode)
            yield entry
            if not stat.S_ISDIR(entry.mode):
                continue
            for name, child in self._names(content):
                if child in folders:
                    raise DecodeError(f"erofs: directory {name!r} is linked twice")
                if self._is_directory(child):
                    folders.add(child)
                below = f"{path}/{name}" if path else name
                size = len(os.fsencode(below))
                self._count_text(size)
                count += 1
                if count > ENTRY_COUNT_MAX or size >= PATH_SIZE_MAX_BYTES:
                    raise DecodeError(f"erofs: more than {ENTRY_COUNT_MAX} files, or a path that is too long")
                waiting.append((below, child))

    def _is_directory(self, inode: int) -> bool:
        mode: int = struct.unpack_from("<H", self._data, self.inode_offset(inode) + 4)[0]
        return stat.S_ISDIR(mode)

    def inode_offset(self, inode: int) -> int:
        """Return an inode's position in the image."""
        return self._metadata + inode * SLOT_SIZE

    def _read_inode(self, path: str, inode: int) -> tuple[ErofsEntry, bytes]:
        """Return an inode's entry and, for a directory, its raw content."""
        at = self.inode_offset(inode)
        (kind,) = struct.unpack_from("<H", self._data, at)
        if kind & 1:
            _, slots, mode, _, size, first, _, user, group, *_ = EXTENDED_INODE.unpack_from(self._data, at)
            at += EXTENDED_INODE.size
        else:
            _, slots, mode, _, size, _, first, _, user, group = _COMPACT.unpack_from(self._data, at)
            at += _COMPACT.size
        body_size = ATTRIBUTES_HEADER_SIZE + 4 * (slots - 1) if slots else 0
        content = b""
        if stat.S_ISDIR(mode):
            layout = kind >> 1 & 7
            if layout not in (PLAIN, INLINE) or size > len(self._data):
                raise DecodeError(f"erofs: directory {path!r} has an unsupported layout")
            tail = size % (1 << BLOCK_BITS) if layout == INLINE else 0
            start = first << BLOCK_BITS
            content = (self._slice(start, size - tail) if size > tail else b"") + self._slice(at + body_size, tail)
        entry = ErofsEntry(
            path=path,
            inode=inode,
            mode=mode,
            user_id=user,
            group_id=group,
            size_bytes=size,
            attributes=dict(self._attributes(at, body_size)) if slots else {},
        )
        return entry, content

    def _count_text(self, size: int) -> None:
        self._text_bytes += size
        if self._text_bytes > TEXT_SIZE_MAX_BYTES:
            raise DecodeError(f"erofs: more than {format_size(TEXT_SIZE_MAX_BYTES)} of names and attributes")

    def _slice(self, start: int, size: int) -> bytes:
        self._count_text(size)
        if start + size > len(self._data):
            raise DecodeError("erofs: the image is truncated")
        return self._data[start : start + size]

    def _names(self, content: bytes) -> Iterator[tuple[str, int]]:
        """Yield (name, inode) for each entry of a directory."""
        before = b""
        for start in range(0, len(content), 1 << BLOCK_BITS):
            block = content[start : start + (1 << BLOCK_BITS)]
            (_, first_offset, _, _) = DIRENT.unpack_from(block)
            count = first_offset // DIRENT.size
            rows = [DIRENT.unpack_from(block, index * DIRENT.size) for index in range(count)]
            ends = [*(row[1] for row in rows[1:]), len(block)]
            for (inode, offset, _, _), end in zip(rows, ends, strict=True):
                name = block[offset:end].split(b"\0", 1)[0]
                # Strict ordering rules out duplicates. A link and a directory with one name could redirect extraction.
                if not name or b"/" in name or name <= before:
                    raise DecodeError(f"erofs: name {name[:80]!r} is invalid or out of order")
                before = name
                if name not in (b".", b".."):
                    yield os.fsdecode(name), inode

    def _attributes(self, at: int, size: int) -> Iterator[tuple[str, bytes]]:
        end = at + size
        shared_count = self._data[at + 4]
        at += ATTRIBUTES_HEADER_SIZE
        for index in range(shared_count):
            (place,) = struct.unpack_from("<I", self._data, at + 4 * index)
            yield self._attribute(self._shared + 4 * place)[:2]
        at += 4 * shared_count
        while at < end:
            name, value, attribute_size = self._attribute(at)
            yield name, value
            at += attribute_size

    def _attribute(self, at: int) -> tuple[str, bytes, int]:
        name_size, prefix, value_size = ATTRIBUTE.unpack_from(self._data, at)
        if prefix not in ATTRIBUTE_PREFIXES:
            raise DecodeError("erofs: an extended attribute of an unknown kind")
        # Count the header too, so that empty attributes are also bounded.
        self._count_text(ATTRIBUTE.size)
        text = self._slice(at + ATTRIBUTE.size, name_size + value_size)
        size = ATTRIBUTE.size + name_size + value_size
        name = ATTRIBUTE_PREFIXES[prefix] + os.fsdecode(text[:name_size])
        return name, text[name_size:], (size + 3) & ~3
