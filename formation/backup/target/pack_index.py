"""What a node knows of one repository at a target, in SQLite so that memory stays flat. Threads may share it."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from formation.backup.objects import object_id
from formation.backup.target.pack import ENTRY, Pack, Packed
from formation.backup.target.verification import StoredFile
from formation.core.errors import HostError, NotFoundError

# SQLite before 3.32 takes at most 999 values in a statement.
_ROW_COUNT_MAX = 128
# Only a target that cannot be pruned has more records.
RECORD_COPY_COUNT_MAX = 1024
# Forgetting a tree only costs a traversal. This covers the default retention of an app with twenty volumes.
WHOLE_TREE_COUNT_MAX = 1024
# The cache, in KiB, holds the ids of about 80 GiB.
_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA cache_size = -16384;
PRAGMA foreign_keys = ON;
CREATE TABLE IF NOT EXISTS packs (pack INTEGER PRIMARY KEY, name TEXT UNIQUE, stored INTEGER);
CREATE TABLE IF NOT EXISTS objects (id BLOB, pack INTEGER REFERENCES packs ON DELETE CASCADE, start, size, page);
CREATE INDEX IF NOT EXISTS by_id ON objects (id);
CREATE INDEX IF NOT EXISTS by_pack ON objects (pack);
CREATE TABLE IF NOT EXISTS notes (key TEXT PRIMARY KEY, value BLOB);
CREATE TABLE IF NOT EXISTS damaged (pack INTEGER PRIMARY KEY REFERENCES packs ON DELETE CASCADE);
CREATE TABLE IF NOT EXISTS records (name TEXT PRIMARY KEY, state TEXT, summary BLOB, copy BLOB);
CREATE TABLE IF NOT EXISTS verified (name TEXT PRIMARY KEY, at_ms INTEGER, is_read INTEGER);
CREATE TABLE IF NOT EXISTS rescued (id BLOB PRIMARY KEY, page BLOB);
CREATE TABLE IF NOT EXISTS whole (root BLOB PRIMARY KEY);
CREATE TEMP TABLE marks (id BLOB PRIMARY KEY) WITHOUT ROWID;
CREATE TEMP TABLE arrived (id, pack, start, size, page);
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

    def sync(self) -> None:
        """Make the changes so far survive a power cut."""
        self._query("PRAGMA wal_checkpoint")

    def copy_to(self, path: Path) -> None:
        """Write another index with the same content."""
        with self._locked(), closing(sqlite3.connect(path)) as copy:
            self._db.backup(copy)

    def find(self, ids: Collection[bytes]) -> dict[bytes, str]:
        """Return the name of a pack for each of the objects that is in one."""
        query = "SELECT id, name FROM (VALUES {}) CROSS JOIN objects ON id = column1 JOIN packs USING (pack)"
        return dict(self._query_rows(query, [(key,) for key in ids]))

    def get(self, wanted: bytes, /) -> bytes:
        """Return an index page, or raise `NotFoundError`."""
        query = "SELECT page, name FROM objects JOIN packs USING (pack) WHERE id = ? AND page NOT NULL"
        for page, name in self._query(query, wanted):
            if object_id(page) == wanted:
                return bytes(page)
            # The page was intact when it was cached. If it counted as absent, the data below it would look like garbage.
            self.drop_pack(name)
            raise HostError(f"the cache {self._path} was damaged", hint="check that disk with dmesg, and try again")
        raise NotFoundError(f"the target lacks the index page {wanted.hex()[:16]}")

    def pages(self, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Return those of the objects that are index pages and intact here, including rescued ones."""
        query = "SELECT page FROM (VALUES {}) CROSS JOIN objects ON id = column1 WHERE page NOT NULL"
        stored = [page for (page,) in self._query_rows(query, [(key,) for key in ids])]
        return {key: page for page in (*stored, *self.rescued_pages(ids)) if (key := object_id(page)) in ids}

    def places(self, object_id: bytes) -> list[Place]:
        """Return all copies of an object."""
        query = "SELECT name, start, size, id FROM objects JOIN packs USING (pack) WHERE id = ?"
        return [Place(*row) for row in self._query(query, object_id)]

    def packs(self) -> dict[str, int]:
        """Return the sizes of the packs' files, by name."""
        return dict(self._query("SELECT name, stored FROM packs"))

    def put_pack(self, name: str, stored_bytes: int, entries: Iterable[Packed], *, is_damaged: bool = False) -> None:
        """Add or replace a pack."""
        with self._locked(), self._db:
            number = self._replace_pack(name, stored_bytes)
            self._query_rows("INSERT INTO objects VALUES {}", [(key, number, *rest) for key, *rest in entries])
            if is_damaged:
                self._db.execute("INSERT INTO damaged VALUES (?)", (number,))
                self._db.execute("DELETE FROM whole")

    def put_intact_packs(self, packs: Iterable[tuple[Pack, Iterable[Packed]]]) -> None:
        """Add packs with one statement. Ids are random, so a statement for each pack would journal a page for each object."""
        with self._locked(), self._db:
            for pack, entries in packs:
                number = self._replace_pack(pack.name, pack.size_bytes)
                self._query_rows("INSERT INTO arrived VALUES {}", [(key, number, *rest) for key, *rest in entries])
            self._db.execute("INSERT INTO objects SELECT * FROM arrived")
            self._db.execute("DELETE FROM arrived")

    def _replace_pack(self, name: str, stored_bytes: int) -> int | None:
        self._db.execute("DELETE FROM packs WHERE name = ?", (name,))
        return self._db.execute("INSERT INTO packs VALUES (NULL, ?, ?)", (name, stored_bytes)).lastrowid

    def damaged_packs(self) -> set[str]:
        """Return the packs that lack some of their objects."""
        return {name for (name,) in self._query("SELECT name FROM packs JOIN damaged USING (pack)")}

    def rescue_pages(self, name: str) -> None:
        """Keep the index pages of a lost or damaged pack for its repair. Another target has the blocks, but rarely those."""
        self._change(
            "INSERT OR IGNORE INTO rescued "
            "SELECT id, page FROM objects JOIN packs USING (pack) WHERE name = ? AND page NOT NULL",
            name,
        )

    def rescued_pages(self, ids: Collection[bytes]) -> list[bytes]:
        """Return those of the objects that `rescue_pages` has kept."""
        rows = self._query_rows("SELECT page FROM rescued WHERE id IN (VALUES {})", [(key,) for key in ids])
        return [page for (page,) in rows]

    def clear_rescued(self) -> None:
        """Forget the rescued pages."""
        self._change("DELETE FROM rescued")

    def drop_pack(self, name: str) -> None:
        """Forget a pack."""
        with self._locked(), self._db:
            self._db.execute("DELETE FROM packs WHERE name = ?", (name,))
            self._db.execute("DELETE FROM whole")

    def whole_trees(self) -> list[bytes]:
        """Return the trees that were found whole since this index last lost an object, with the latest one last."""
        return [root for (root,) in self._query("SELECT root FROM whole ORDER BY rowid")]

    def note_whole(self, root: bytes) -> None:
        """Note that this index has all objects of a tree."""
        with self._locked(), self._db:
            self._db.execute("REPLACE INTO whole VALUES (?)", (root,))
            self._db.execute(
                "DELETE FROM whole WHERE rowid IN (SELECT rowid FROM whole ORDER BY rowid DESC LIMIT -1 OFFSET ?)",
                (WHOLE_TREE_COUNT_MAX,),
            )

    def notes(self) -> dict[str, bytes]:
        """Return what the caller has cached."""
        return dict(self._query("SELECT key, value FROM notes"))

    def set_note(self, key: str, value: bytes | None) -> None:
        """Cache a value, or forget it."""
        with self._locked(), self._db:
            self._db.execute("REPLACE INTO notes VALUES (?, ?)", (key, value))
            self._db.execute("DELETE FROM notes WHERE value IS NULL")

    def record_states(self) -> dict[str, str]:
        """Return the state of each record, by name."""
        return dict(self._query("SELECT name, state FROM records"))

    def set_record_state(self, name: str, state: str) -> None:
        """Add a record, or change its state."""
        self._change(
            "INSERT INTO records (name, state) VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET state = excluded.state",
            name,
            str(state),
        )

    def record_summary(self, name: str) -> bytes:
        """Return a record's summary, or nothing."""
        return next((data or b"" for (data,) in self._query("SELECT summary FROM records WHERE name = ?", name)), b"")

    def record_copy(self, name: str) -> bytes:
        """Return a record as it was stored, or nothing."""
        return next((data or b"" for (data,) in self._query("SELECT copy FROM records WHERE name = ?", name)), b"")

    def set_record_copy(self, name: str, copy: bytes, summary: bytes) -> None:
        """Keep the content of a record that has a state."""
        self._change("UPDATE records SET copy = ?, summary = ? WHERE name = ?", copy, summary, name)
        self._change(
            "UPDATE records SET copy = NULL "
            "WHERE rowid IN (SELECT rowid FROM records WHERE length(copy) ORDER BY rowid DESC LIMIT -1 OFFSET ?)",
            RECORD_COPY_COUNT_MAX,
        )

    def drop_record(self, name: str) -> None:
        """Forget a record."""
        self._change("DELETE FROM records WHERE name = ?", name)

    def track(self, sizes: Mapping[str, int], now_ms: int) -> list[StoredFile]:
        """Track the verification of exactly these files, and return them."""
        with self._locked(), self._db:
            known = {name for (name,) in self._query("SELECT name FROM verified")}
            self._query_rows("DELETE FROM verified WHERE name IN (VALUES {})", [(name,) for name in known - sizes.keys()])
            self._query_rows("INSERT INTO verified VALUES {}", [(name, now_ms, False) for name in sizes if name not in known])
            rows = self._query("SELECT name, at_ms, is_read FROM verified")
        return [StoredFile(at_ms, bool(is_read), name, sizes[name]) for name, at_ms, is_read in rows]

    def set_verified(self, name: str, now_ms: int) -> None:
        """Note that a file was read."""
        self._change("REPLACE INTO verified VALUES (?, ?, 1)", name, now_ms)

    def clear_marks(self) -> None:
        """Start a garbage collection."""
        self._query("DELETE FROM marks")

    def mark(self, ids: Collection[bytes]) -> None:
        """Note that a backup needs these objects."""
        self._query_rows("INSERT OR IGNORE INTO marks VALUES {}", [(key,) for key in ids])

    def marked_bytes(self) -> dict[str, int]:
        """Return the space that the marked objects take in each pack that has any."""
        query = "SELECT name, sum(size + ?) FROM packs JOIN objects USING (pack) WHERE id IN marks GROUP BY pack"
        return dict(self._query(query, ENTRY.size))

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

    def _change(self, statement: str, *values: object) -> None:
        with self._locked(), self._db:
            self._db.execute(statement, values)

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
