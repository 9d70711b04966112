"""Reads a backup for hours, while its target may be unplugged, exchanged or repacked."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from formation.backup.target.location import Access
from formation.backup.target.packs import Packs
from formation.backup.target.rclone import open_storage
from formation.backup.target.spares import Spares
from formation.backup.target.storage import AbsentTargetError, read_marker
from formation.core.errors import FormationError

INDEX_FILE = "index.db"
# A lost pack makes many reads fail, and one listing serves them all.
LISTING_INTERVAL_S_MIN = 10.0


class TransferReader:
    """Threads may share it. After an outage, only another reader tries the target again.

    Args:
      marker: identifies the disk that has the backup.
      cache: a directory, which may have an `INDEX_FILE` from an earlier reader.
    """

    def __init__(self, access: Access, others: Sequence[Access], *, marker: str, folder: str, cache: Path) -> None:
        self._marker, self._storage = marker, open_storage(access)
        try:
            self._packs = Packs(self._storage, folder, cache / INDEX_FILE, lambda: None)
        except BaseException:
            self._storage.close()
            raise
        self._spares = Spares(others, folder, cache)
        self._outage: FormationError | None = None
        self._listing, self._listed_s = threading.Lock(), -math.inf

    def read(self, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Return those of the objects that any target has intact. Raises `FormationError` if an outage may hide the rest."""
        found: dict[bytes, bytes] = {}
        for read in (self._packs.index.pages, self._read_target, self._spares.read):
            found |= read(set(ids) - found.keys())
            if found.keys() >= set(ids):
                return found
        if self._outage is not None:
            raise self._outage
        return found

    def close(self) -> None:
        """Make the reads in progress fail."""
        self._storage.close()
        self._spares.close()
        self._packs.close()

    def _read_target(self, ids: Collection[bytes]) -> dict[bytes, bytes]:
        if self._outage is not None:
            return {}
        try:
            found = self._packs.read(ids)
            if rest := set(ids) - found.keys():
                self._refresh()
                found |= self._packs.read(rest)
                self._check_disk()
        except FormationError as exc:
            self._outage = exc
            return {}
        return found

    def _refresh(self) -> None:
        """A repair, or another machine's pruning, may have put the objects into new packs."""
        with self._listing:
            if time.monotonic() - self._listed_s >= LISTING_INTERVAL_S_MIN:
                self._check_disk()
                self._packs.refresh()
                self._listed_s = time.monotonic()

    def _check_disk(self) -> None:
        if read_marker(self._storage) != self._marker:
            raise AbsentTargetError(f"another disk is at {self._storage.location}", hint="mount the former one")
