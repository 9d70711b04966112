"""Writes owners, modes and times into a finished layer.

mkfs.erofs copies them from a tree, but an unprivileged node cannot give a file away, and a privileged one should not create an
untrusted setuid program. The fields have fixed sizes, so they are replaced in place.
Source: Linux, fs/erofs/erofs_fs.h.
"""

from __future__ import annotations

import hashlib
import mmap
import stat
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from formation.pack.fs.erofs_reader import ErofsReader

_COMPACT_ID_MAX = 0xFFFF

_MODE_OFFSET, _OWNER_OFFSET, _TIME_OFFSET = 4, 24, 32
# The checksum covers the superblock and the rest of the first block, which holds the first inodes.
_SUPERBLOCK_OFFSET, _CHECKSUM_OFFSET, _FEATURES_OFFSET, _BLOCK_SIZE_BYTES = 1024, 1028, 1032, 4096
HAS_CHECKSUM = 1
_CRC32C_POLYNOMIAL = 0x82F63B78
# The year 2025. A time must be in the past, or PHP does not cache the file and make warns.
_DATES_START_S, _DATES_LENGTH_S = 1_735_689_600, 365 * 24 * 3600


@dataclass(frozen=True, slots=True)
class FileMetadata:
    """The permission bits and owner that a file has in a guest."""

    mode: int
    user_id: int
    group_id: int

    @property
    def needs_extended_inode(self) -> bool:
        """A compact inode has 16-bit ids."""
        return max(self.user_id, self.group_id) > _COMPACT_ID_MAX


def write_metadata(layer: Path, metadata: Mapping[str, FileMetadata]) -> None:
    """Apply `metadata`, by path relative to the root, to a layer that this node has just made. Raises OSError on failure."""
    with layer.open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        reader = ErofsReader(data)
        for entry in reader.walk():
            if (wanted := metadata.get(entry.path)) is None:
                continue
            at = reader.inode_offset(entry.inode)
            if not stat.S_ISLNK(entry.mode):
                struct.pack_into("<H", data, at + _MODE_OFFSET, stat.S_IFMT(entry.mode) | wanted.mode)
            is_extended = data[at] & 1
            struct.pack_into("<II" if is_extended else "<HH", data, at + _OWNER_OFFSET, wanted.user_id, wanted.group_id)
        update_checksum(data)


def date_files(layer: Path) -> None:
    """Give the regular files of a new layer, which has extended inodes, a time that its content decides. May raise OSError.

    A web server derives its ETag and Last-Modified from the time, so an edit must change it, and a real time would not be
    reproducible. Python's sources keep the time 0, which their compiled files record.
    """
    with layer.open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        time_s = _DATES_START_S + int(hashlib.file_digest(file, "sha256").hexdigest(), 16) % _DATES_LENGTH_S
        reader = ErofsReader(data)
        for entry in reader.walk():
            at = reader.inode_offset(entry.inode)
            if stat.S_ISREG(entry.mode) and not entry.path.endswith(".py") and data[at] & 1:
                struct.pack_into("<Q", data, at + _TIME_OFFSET, time_s)
        update_checksum(data)


def update_checksum(data: mmap.mmap | bytearray) -> None:
    """Set the checksum of a layer, or of its first block."""
    if data[_FEATURES_OFFSET] & HAS_CHECKSUM:
        struct.pack_into("<I", data, _CHECKSUM_OFFSET, 0)
        struct.pack_into("<I", data, _CHECKSUM_OFFSET, _crc32c(data[_SUPERBLOCK_OFFSET:_BLOCK_SIZE_BYTES]))


def _crc32c(data: bytes | bytearray) -> int:
    """CRC-32C without the final inversion, as EROFS stores it."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ _crc32c_of_byte(crc & 0xFF ^ byte)
    return crc


@cache
def _crc32c_of_byte(crc: int) -> int:
    for _ in range(8):
        crc = crc >> 1 ^ (_CRC32C_POLYNOMIAL if crc & 1 else 0)
    return crc
