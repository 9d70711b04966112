"""Corrects a single wrong byte in a small object, by searching for the content that has its id.

The small objects are the index pages and most metadata of file systems, each of which many files depend on. The id is a hash,
so a result is exactly what was written.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Collection, Iterator, Sequence

from formation.backup.objects import object_id
from formation.backup.target.pack import ENTRY, parse_pack_name
from formation.backup.target.pack_index import Place
from formation.backup.target.packs import Packs
from formation.core.units import KIB

# The time of a search grows with the square of the size. At these sizes, it hashes about 4 GiB.
BYTE_SEARCH_SIZE_MAX_BYTES = 5 * KIB
BIT_SEARCH_SIZE_MAX_BYTES = 32 * KIB
# More damage than this is of another kind.
FAILED_SEARCH_COUNT_MAX = 4
CORRECTED_COUNT_MAX = 64
TABLE_COUNT_MAX = 16
_BITS = tuple(1 << bit for bit in range(8))


def corrected(data: bytes, wanted: bytes) -> bytes | None:
    """Return the object with this id, if `data` differs from it in at most one bit or, if it is very small, in one byte."""
    if object_id(data) == wanted:
        return data
    found = _search(data, wanted, _BITS) if len(data) <= BIT_SEARCH_SIZE_MAX_BYTES else None
    if found is None and len(data) <= BYTE_SEARCH_SIZE_MAX_BYTES:
        return _search(data, wanted, range(1, 256))
    return found


def _search(data: bytes, wanted: bytes, masks: Sequence[int]) -> bytes | None:
    start = hashlib.sha256()
    for at, byte in enumerate(data):
        rest = bytearray(data[at:])
        for mask in masks:
            rest[0], attempt = byte ^ mask, start.copy()
            attempt.update(rest)
            if attempt.digest() == wanted:
                return data[:at] + rest
        start.update(data[at : at + 1])
    return None


class Corrector:
    """Recovers objects of which packs have no intact copy. Threads may share it."""

    def __init__(self, packs: Packs) -> None:
        self._packs, self._lock = packs, threading.Lock()
        self._found: dict[bytes, bytes] = {}
        self._failed: set[bytes] = set()
        self._listed: list[Place] | None = None

    def read(self, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Return those of the objects that can be corrected."""
        with self._lock:
            for wanted in set(ids) - self._found.keys() - self._failed:
                if len(self._failed) < FAILED_SEARCH_COUNT_MAX and len(self._found) < CORRECTED_COUNT_MAX:
                    self._correct(wanted)
            return {key: self._found[key] for key in ids if key in self._found}

    def _correct(self, wanted: bytes) -> None:
        if self._listed is None:
            self._listed = list(self._damaged_tables())
        # The wrong byte may also be in the table, in either half of the id.
        similar = (each for each in self._listed if each.object_id[:16] == wanted[:16] or each.object_id[16:] == wanted[16:])
        places = [
            each for each in (*self._packs.index.places(wanted), *similar) if 0 < each.size_bytes <= BIT_SEARCH_SIZE_MAX_BYTES
        ]
        for _, data in self._packs.read_places(places[:1]):
            if (content := corrected(bytes(data), wanted)) is None:
                self._failed.add(wanted)
            else:
                self._found[wanted] = content

    def _damaged_tables(self) -> Iterator[Place]:
        """Yield the entries that the index has left out."""
        sizes = self._packs.index.packs()
        for pack in filter(None, map(parse_pack_name, sorted(self._packs.index.damaged_packs())[:TABLE_COUNT_MAX])):
            if sizes[pack.name] == pack.size_bytes:
                ((_, table),) = self._packs.read_places([Place(pack.name, 0, pack.object_count * ENTRY.size, b"")])
                for key, offset, size_bytes in ENTRY.iter_unpack(table[: len(table) - len(table) % ENTRY.size]):
                    if offset + size_bytes <= pack.size_bytes and not self._packs.index.places(key):
                        yield Place(pack.name, offset, size_bytes, key)
