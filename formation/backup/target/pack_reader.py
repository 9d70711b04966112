"""Reads the objects of a backup from a target's packs."""

from __future__ import annotations

import threading
from collections.abc import Collection

from formation.backup import objects
from formation.backup.target.packs import Packs
from formation.backup.target.spares import Spares
from formation.core.errors import NotFoundError


class PackReader(threading.local):
    """Implements `tree.ObjectSource`. A thread that reads a leaf page gets that page's blocks in few requests."""

    def __init__(self, packs: Packs, spares: Spares | None = None) -> None:
        self._packs, self._spares = packs, spares
        self._blocks: dict[bytes, memoryview] = {}

    def read(self, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Return those of the objects that any target has intact."""
        found = self._packs.read(ids)
        if self._spares is not None and (rest := set(ids) - found.keys()):
            found |= self._spares.read(rest)
        return found

    def get(self, object_id: bytes) -> bytes:
        """Return a verified object, or raise `NotFoundError`."""
        try:
            page = self._packs.get(object_id)
        except NotFoundError:
            if (data := self.read([object_id]).get(object_id)) is None:
                raise incomplete() from None
            return data
        if (header := objects.decode_header(page)).position.level == objects.LEAF_LEVEL:
            places = [place for key in set(header.children.values()) for place in self._packs.index.places(key)[:1]]
            self._blocks.clear()
            self._blocks.update(self._packs.read_places(places))
        return page

    def get_unverified(self, object_id: bytes) -> bytes:
        """Return a block of the last leaf page, or nothing."""
        return bytes(self._blocks.get(object_id, b""))


def incomplete() -> NotFoundError:
    """Return the error for a backup that cannot be read whole."""
    return NotFoundError("a part of the backup is missing or damaged", hint="add --salvage to restore what is intact")
