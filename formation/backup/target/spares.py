"""The other targets of a restore. Objects are named by their content, so any target's copy replaces a damaged one."""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from pathlib import Path

from formation.backup.target.location import Access
from formation.backup.target.packs import Packs
from formation.backup.target.rclone import open_storage
from formation.backup.target.storage import Storage
from formation.core.errors import FormationError, UnavailableError


class Spares:
    """Contacts a target only when an object is needed, and not again after it has failed. Threads may share it."""

    def __init__(self, targets: Sequence[Access], folder: str, cache: Path) -> None:
        self._targets, self._folder, self._cache = dict(enumerate(targets)), folder, cache
        self._lock, self._is_closed = threading.Lock(), False
        self._storages: list[Storage] = []
        self._packs: dict[int, Packs] = {}

    def read(self, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Return those of the objects that a target has intact."""
        found: dict[bytes, bytes] = {}
        with self._lock:
            for number in list(self._targets):
                if not (rest := set(ids) - found.keys()):
                    break
                try:
                    found |= self._open(number).read(rest)
                except FormationError:
                    del self._targets[number]
        return found

    def close(self) -> None:
        """End the reads in progress, and wait for them."""
        self._is_closed = True
        for storage in self._storages:
            storage.close()
        with self._lock:
            # A read may have opened another one meanwhile.
            for storage in self._storages:
                storage.close()
            for packs in self._packs.values():
                packs.close()

    def _open(self, number: int) -> Packs:
        self._check()
        if number not in self._packs:
            self._storages.append(storage := open_storage(self._targets[number]))
            self._packs[number] = Packs(storage, self._folder, self._cache / f"spare-{number}.db", self._check)
            self._packs[number].refresh()
        return self._packs[number]

    def _check(self) -> None:
        if self._is_closed:
            raise UnavailableError("the transfer was interrupted", hint="try again")
