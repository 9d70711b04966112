"""A local cache of the heads of a target's packs, in SQLite so that memory stays flat. Threads may share it."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from formation.backup.objects import object_id
from formation.backup.target.pack import Packed
from formation.core.errors import HostError, NotFoundError

# SQLite before 3.32 takes at most 999 values in a statement.
_ROW_COUNT_MAX = 128
_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA foreign_keys = ON;
CREATE TABLE IF NOT EXISTS packs (pack INTEGER PRIMARY KEY, name TEXT UNIQUE, stored INTEGER);
CREATE TABLE IF NOT EXISTS objects (id BLOB, pack INTEGER REFERENCES packs ON DELETE CASCADE, start, size, page);
CREATE INDEX IF NOT EXISTS by_id ON objects (id);
CREATE INDEX IF NOT EXISTS by_pack ON objects (pack);
CREATE TABLE IF NOT EXISTS notes (key TEXT PRIMARY KEY, value BLOB);
CREATE TEMP TABLE marks (id BLOB PRIMARY KEY) WITHOUT ROWID;
"""


class Place(NamedTuple):
    """Where an object is stored."""

    pack: str
    offset: int
    size_bytes: int
    object_id: bytes


class PackIndex:
    """Its methods raise `HostError`, and delete the file if it is damaged."""

    def __init__(self, path: Path) -> None:
        self._path, self._lock = path, threading.RLock()
        with self._locked():
            self._db = sqlite3.connect(path, check_same_thread=False)
            self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Close the file."""
        with self._locked():
            self._db.close()

    def has(self, object_id: bytes) -> bool:
        """Whether a pack has the object."""
        return bool(self._query("SELECT 1 FROM objects WHERE id = ?", object_id))

    def absent(self, ids: Collection[bytes]) -> set[bytes]:
        """Return those of the objects that no pack has."""
        query = "SELECT column1 FROM (VALUES {}) WHERE NOT EXISTS (SELECT 1 FROM objects WHERE id = column1)"
        return {key for (key,) in self._query_rows(query, [(key,) for key in ids])}

    def get(self, wanted: bytes, /) -> bytes:
        """Return an index page, or raise `NotFoundError`."""
        for (page,) in self._query("SELECT page FROM objects WHERE id = ? AND page NOT NULL", wanted):
            if object_id(page) == wanted:
                return bytes(page)
        raise NotFoundError(f"the target lacks the index page {wanted.hex()[:16]}")

    def places(self, object_id: bytes) -> list[Place]:
        """Return all copies of an object."""
        query = "SELECT name, start, size, id FROM objects JOIN packs USING (pack) WHERE id = ?"
        return [Place(*row) for row in self._query(query, object_id)]

    def packs(self) -> dict[str, int]:
        """Return the sizes of the packs' files, by name."""
        return dict(self._query("SELECT name, stored FROM packs"))

    def put_pack(self, name: str, stored_bytes: int, entries: Iterable[Packed]) -> None:
        """Add or replace a pack."""
        with self._locked(), self._db:
            self._db.execute("DELETE FROM packs WHERE name = ?", (name,))
            number = self._db.execute("INSERT INTO packs VALUES (NULL, ?, ?)", (name, stored_bytes)).lastrowid
            self._query_rows("INSERT INTO objects VALUES {}", [(key, number, *rest) for key, *rest in entries])

    def drop_pack(self, name: str) -> None:
        """Forget a pack."""
        with self._locked(), self._db:
            self._db.execute("DELETE FROM packs WHERE name = ?", (name,))

    def notes(self) -> dict[str, bytes]:
        """Return what the caller has cached."""
        return dict(self._query("SELECT key, value FROM notes"))

    def set_note(self, key: str, value: bytes | None) -> None:
        """Cache a value, or forget it."""
        with self._locked(), self._db:
            self._db.execute("REPLACE INTO notes VALUES (?, ?)", (key, value))
            self._db.execute("DELETE FROM notes WHERE value IS NULL")

    def clear_marks(self) -> None:
        """Start a garbage collection."""
        self._query("DELETE FROM marks")

    def mark(self, ids: Collection[bytes]) -> None:
        """Note that a backup needs these objects."""
        self._query_rows("INSERT OR IGNORE INTO marks VALUES {}", [(key,) for key in ids])

    def marked_bytes(self) -> dict[str, int]:
        """Return the size of the marked objects of each pack that has any."""
        return dict(self._query("SELECT name, sum(size) FROM packs JOIN objects USING (pack) WHERE id IN marks GROUP BY pack"))

    def marked_in(self, name: str) -> dict[bytes, int]:
        """Return the sizes of a pack's marked objects, by id."""
        return dict(
            self._query("SELECT id, size FROM packs JOIN objects USING (pack) JOIN marks USING (id) WHERE name = ?", name)
        )

    def _query_rows(self, query: str, rows: Sequence[Sequence[object]]) -> list[Any]:
        """Run a query with rows in place of its `{}`. One statement for each row would take several times as long."""
        found = []
        for start in range(0, len(rows), _ROW_COUNT_MAX):
            batch = rows[start : start + _ROW_COUNT_MAX]
            placeholders = ",".join([f"({','.join('?' * len(batch[0]))})"] * len(batch))
            found += self._query(query.format(placeholders), *chain.from_iterable(batch))
        return found

    def _query(self, query: str, *values: object) -> list[Any]:
        with self._locked():
            return self._db.execute(query, values).fetchall()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except sqlite3.Error as exc:
                if type(exc) is sqlite3.DatabaseError:
                    for suffix in ("-wal", ""):
                        Path(f"{self._path}{suffix}").unlink(missing_ok=True)
                hint = "check the free space on that disk, and try again"
                raise HostError(f"cannot use the cache {self._path}: {exc}", hint=hint) from exc
