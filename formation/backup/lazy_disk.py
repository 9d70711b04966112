"""A disk of a point as a sparse file, whose blocks are fetched when they are first read."""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from formation.backup.cipher import Cipher
from formation.backup.ext4.lost import LostRanges
from formation.backup.index import Entry, find_disk, read_page
from formation.backup.keyring import Keyring
from formation.backup.objects import LEAF_LEVEL, SLOT_COUNT, TOP, Position, object_id
from formation.backup.reader import decrypt_block
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import storage_errors, write_at
from formation.core.errors import DecodeError, NotFoundError

ReadObjects = Callable[[Collection[bytes]], Mapping[bytes, bytes]]
"""Returns those of the objects that are intact."""

# 8 MiB in one request.
BATCH_COUNT_MAX = 32
# A sequential reader gets this share of what it has read in advance, which bounds what is fetched in vain.
READ_AHEAD_SHARE = 0.25
# The index of 4 GiB.
_PAGE_COUNT_MAX = 256
# Lost blocks read as empty directory blocks, because debugfs would end a listing at a block of zeros.
_LOST_BLOCK = struct.pack("<IH4090x", 0, 4096) * (BLOCK_SIZE_BYTES // 4096)


class LazyDisk:
    """Writes to the empty file `fd`, which is in `folder`. Raises `NotFoundError` or `DecodeError` without the root."""

    def __init__(self, read: ReadObjects, keyring: Keyring, root: bytes, name: str, fd: int, folder: Path) -> None:
        self.lost = LostRanges()
        """The damage that `fill` has met so far."""
        self._read, self._cipher, self._fd, self._folder = read, Cipher(keyring), fd, folder
        self._disk = find_disk(self, self._cipher, root, name)
        self._block_count = -(-self._disk.size_bytes // BLOCK_SIZE_BYTES)
        self._present: set[int] = set()
        self._run = range(0)
        """The blocks that were last fetched in sequence."""
        self._page = lru_cache(_PAGE_COUNT_MAX)(self._read_page)
        with storage_errors("write to", folder):
            os.ftruncate(fd, self._disk.size_bytes)

    def get(self, wanted: bytes, /) -> bytes:
        """Implement `tree.Pages`."""
        if object_id(data := self._read([wanted]).get(wanted, b"")) != wanted:
            raise NotFoundError("the index of the backup is missing or damaged", hint="choose another one with --at TIME")
        return data

    def fill(self, offset: int, size_bytes: int) -> None:
        """Make a range of the file present. What a program has written there since stays."""
        end = min(-(-(offset + size_bytes) // BLOCK_SIZE_BYTES), self._block_count)
        for number in range(offset // BLOCK_SIZE_BYTES, end):
            if number not in self._present:
                start = self._run.start if number == self._run.stop else number
                count = min(BATCH_COUNT_MAX, 1 + int((number - start) * READ_AHEAD_SHARE))
                self._run = range(start, min(number + count, self._block_count))
                self._fetch([each for each in range(number, self._run.stop) if each not in self._present])

    def _fetch(self, numbers: list[int]) -> None:
        entries: dict[int, Entry] = {}
        contents: dict[int, bytes | None] = {}
        for number in numbers:
            if (page := self._page(Position(LEAF_LEVEL, number // SLOT_COUNT))) is None:
                contents[number] = None
            elif entry := page.get(number % SLOT_COUNT):
                entries[number] = entry
        found = self._read({entry.object_id for entry in entries.values()}) if entries else {}
        for number, entry in entries.items():
            contents[number] = None
            with suppress(DecodeError):
                contents[number] = decrypt_block(self._cipher, found.get(entry.object_id, b""), entry)
        for number, content in contents.items():
            offset = number * BLOCK_SIZE_BYTES
            if content is None:
                self.lost.add(offset, offset + BLOCK_SIZE_BYTES)
            with storage_errors("write to", self._folder):
                write_at(self._fd, (content or _LOST_BLOCK)[: self._disk.size_bytes - offset], offset)
        self._present.update(numbers)

    def _read_page(self, position: Position) -> dict[int, Entry] | None:
        """Return a page's entries; None if it, or a page above it, is lost."""
        entry = self._disk.top
        if position != TOP:
            if (parent := self._page(Position(position.level + 1, position.number // SLOT_COUNT))) is None:
                return None
            entry = parent.get(position.number % SLOT_COUNT)
        try:
            return read_page(self, self._cipher, position, entry)
        except (NotFoundError, DecodeError):
            return None
