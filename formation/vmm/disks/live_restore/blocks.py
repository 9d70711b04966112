"""Finds and verifies single blocks of a point's disk, in a source that may be slow or hostile."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import trio

from formation.backup.cipher import Cipher
from formation.backup.incomplete_disk import IncompleteDisk, blocks_of
from formation.backup.index import Disk, Entry, find_disk, read_page, read_slots
from formation.backup.keyring import Keyring
from formation.backup.objects import LEAF_LEVEL, SLOT_COUNT, TOP, Position
from formation.backup.reader import decrypt_block
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.errors import DecodeError, NotFoundError

Read = Callable[[Collection[bytes]], Awaitable[Mapping[bytes, bytes]]]
"""Returns those of at most `SLOT_COUNT` objects that the source has, checked against their ids. Raises `FormationError`."""

# The index of 4 GiB, in about 5 MiB.
PAGE_COUNT_MAX = 256
_FIX = "put its files back, or restore another one (formation backup list)"


@dataclass(frozen=True, slots=True)
class _Found:
    """Implements `tree.Pages`."""

    objects: Mapping[bytes, bytes]

    def get(self, object_id: bytes, /) -> bytes:
        if object_id not in self.objects:
            raise NotFoundError("a part of the backup's index is missing or damaged", hint=_FIX)
        return self.objects[object_id]


class Blocks:
    """One disk of a point. Its methods raise `NotFoundError` or `DecodeError` for damage, and whatever `read` raises."""

    def __init__(self, read: Read, keyring: Keyring, root: bytes, name: str) -> None:
        self._read, self._cipher, self._root, self._name = read, Cipher(keyring), root, name
        self._disk: Disk | None = None
        self._pages: dict[Position, dict[int, Entry]] = {}
        """The least recently used comes first."""

    async def disk(self) -> Disk:
        """Return the disk's entry in the root."""
        if self._disk is None:
            self._disk = find_disk(_Found(await self._read([self._root])), self._cipher, self._root, self._name)
        return self._disk

    async def masks(self) -> dict[int, int]:
        """Check the whole index, and return a mask of the blocks with data for each leaf."""
        disk, masks = await self.disk(), dict[int, int]()
        block_count = blocks_of(0, disk.size_bytes).stop

        async def descend(pages: Mapping[Position, Entry]) -> None:
            found = _Found(await self._read([entry.object_id for entry in pages.values()]))
            opened = await trio.to_thread.run_sync(
                lambda: {position: read_slots(found, self._cipher, position, entry) for position, entry in pages.items()}
            )
            for position, slots in opened.items():
                last_child = position.number * SLOT_COUNT + max(slots, default=0)
                if last_child * SLOT_COUNT ** (position.level - LEAF_LEVEL) >= block_count:
                    raise self._beyond_end()
                if position.level == LEAF_LEVEL:
                    masks[position.number] = sum(1 << slot for slot in slots)
                else:
                    entries = read_page(found, self._cipher, position, pages[position])
                    await descend({position.child(slot): entry for slot, entry in entries.items()})

        if disk.top is not None:
            await descend({TOP: disk.top})
        return masks

    async def copy(self, numbers: Sequence[int], target: IncompleteDisk) -> None:
        """Write at most `SLOT_COUNT` blocks. The intact ones are written even if others are not. Raises `OSError` too."""
        entries: dict[int, Entry] = {}
        for number in numbers:
            if entry := (await self._page(Position(LEAF_LEVEL, number // SLOT_COUNT))).get(number % SLOT_COUNT):
                entries[number] = entry
        found = await self._read(list(dict.fromkeys(entry.object_id for entry in entries.values())))
        await trio.to_thread.run_sync(self._write, entries, found, target)
        if target.missing(numbers):
            raise NotFoundError("a part of the backup is missing or damaged", hint=_FIX)

    def _write(self, entries: Mapping[int, Entry], found: Mapping[bytes, bytes], target: IncompleteDisk) -> None:
        for number, entry in entries.items():
            if entry.object_id in found and target.missing([number]):
                content = decrypt_block(self._cipher, found[entry.object_id], entry)
                if any(content[target.trailer.size_bytes - number * BLOCK_SIZE_BYTES :]):
                    raise self._beyond_end()
                target.put(number, content)

    async def _page(self, position: Position) -> dict[int, Entry]:
        if (entries := self._pages.pop(position, None)) is None:
            if position == TOP:
                entry = (await self.disk()).top
            else:
                parent = await self._page(Position(position.level + 1, position.number // SLOT_COUNT))
                entry = parent.get(position.number % SLOT_COUNT)
            entries = read_page(_Found(await self._read([entry.object_id])), self._cipher, position, entry) if entry else {}
        self._pages[position] = entries
        if len(self._pages) > PAGE_COUNT_MAX:
            del self._pages[next(iter(self._pages))]
        return entries

    def _beyond_end(self) -> DecodeError:
        return DecodeError(f"backup of disk {self._name}: there is data beyond the end of the disk")
