"""The checkpoint database: buckets, meta and the journal's current generation in one SQLite file.

The next checkpoint's buckets can be *staged* a few at a time, unsynced, as rows of a future generation. One transaction (WAL,
synchronous=FULL) then activates them by updating the meta table. Superseded rows are also deleted a few at a time, so that a
commit never waits for a whole checkpoint. A bucket's current row is its newest one that is not staged. Rows staged by an
earlier process are deleted before the next write.

SQLite detects only structural corruption, and treats a corrupt WAL tail as truncated. So each bucket has a CRC-32, and a *seal*
(SHA-256 of cluster id, journal generation, meta and all CRCs) detects missing or stale rows. The journal files' generation
detects a lost last transaction.

The table `migrations` lists the applied steps of MIGRATIONS. Missing steps run on open, each in one transaction. A file with an
unknown step comes from a newer version and is rejected, as is schema 1, which only demonstration clusters used.
"""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from struct import Struct
from typing import Any
from zlib import crc32

from formation.core.errors import HostError, UsageError
from formation.state.store.correction import corrections
from formation.state.store.disk_files import HINT_DISK_ERROR, disk_full
from formation.state.store.interface import DamagedStoreError, NewerStoreError
from formation.state.store.spare import Checkpoint

# The WAL is truncated to this size after a large checkpoint.
WAL_SIZE_MAX_BYTES = 16 * 1024 * 1024
# Longer than a backup program would hold a lock. After that, the error reports the lock.
BUSY_TIMEOUT_S = 5.0
RELEASE_0_1_0 = 1
# UnicodeDecodeError occurs when SQLite's error message quotes corrupt text.
_FAILURES = (sqlite3.Error, UnicodeDecodeError)
_HEAD_KEYS = ("network", "journal", "meta", "seal")
# Rows deleted per call: about as much work as one staging step.
TIDY_COUNT = 64
# generation, frame count
_JOURNAL = Struct(">QQ")


@dataclass(frozen=True, slots=True)
class Migration:
    """One schema migration. Never edit one that has been released."""

    version: int
    what: str
    statements: tuple[str, ...]


MIGRATIONS: tuple[Migration, ...] = (
    Migration(
        2,
        "checkpointed buckets",
        (
            "CREATE TABLE meta (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID",
            # The CRC precedes the content, so that reading all CRCs does not read the contents.
            "CREATE TABLE buckets (number INTEGER PRIMARY KEY, crc INTEGER NOT NULL, content BLOB NOT NULL)",
        ),
    ),
    Migration(
        3,
        "buckets of several checkpoints",
        (
            "ALTER TABLE buckets RENAME TO old",
            """
            CREATE TABLE buckets (
                number INTEGER, generation INTEGER, crc INTEGER NOT NULL, content BLOB NOT NULL,
                PRIMARY KEY (number, generation)
            ) WITHOUT ROWID
            """,
            "INSERT INTO buckets SELECT number, 0, crc, content FROM old",
            "DROP TABLE old",
        ),
    ),
)


class SqliteView:
    """Buckets and meta as of the last checkpoint. Allows one writer; the caller must not read during `write`."""

    def __init__(self, path: Path, *, migrations: Sequence[Migration] = MIGRATIONS) -> None:
        self.path = path
        self.generation = 0
        """The journal's current generation; 0 for a new store."""
        self.frame_count = 0
        """Frames that the generation started with. Finding fewer means that the disk lost synced data."""
        self.meta = b""
        self._migrations = migrations
        self._network_id = b""
        self._crcs: dict[int, int] = {}
        self._generations: dict[int, int] = {}
        """Bucket number → generation of its current row."""
        self._staged_for = 0
        self._staged: dict[int, int | None] = {}
        """Bucket number → CRC of the staged content; None for a deletion."""
        self._has_leftovers = False
        """Whether an earlier process left staged rows."""
        self._superseded: list[tuple[int, int]] = []
        self._connection: sqlite3.Connection | None = None

    def open(self, network_id: bytes) -> list[str]:
        """Open or create the file, migrate its schema and verify it. Return log messages about migrations.

        Raises:
          HostError: the file is damaged, has an unsupported version, or cannot be accessed.
          UsageError: the file belongs to another cluster.
        """
        self._network_id = network_id
        try:
            # Any worker thread may use the connection, because the store serialises access.
            db = self._connection = sqlite3.connect(
                self.path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_S
            )
            if shutil.disk_usage(self.path.parent).free < WAL_SIZE_MAX_BYTES:
                # In this mode the WAL's index is in memory, so that the database opens on a full disk.
                db.execute("PRAGMA locking_mode=EXCLUSIVE")
            db.execute("PRAGMA journal_mode=WAL")
            db.execute("PRAGMA synchronous=FULL")
            db.execute(f"PRAGMA journal_size_limit={WAL_SIZE_MAX_BYTES}")
            # A killed process may have left a transaction only in the page cache. A WAL checkpoint syncs it, so that what we
            # read below is durable before we act on it.
            try:
                db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            except sqlite3.Error as exc:
                # The WAL is synced before the database grows, and stays valid.
                if _code_of(exc) != sqlite3.SQLITE_FULL:
                    raise
            notes = self._migrate(db)
            self._read_head(db)
        except _FAILURES as exc:
            raise self._error(exc) from exc
        return notes

    def _migrate(self, db: sqlite3.Connection) -> list[str]:
        tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
        if tables and "migrations" not in tables:
            raise self._refuse_old(db, tables)
        done = {version for (version,) in db.execute("SELECT version FROM migrations")} if tables else set()
        known = {migration.version for migration in self._migrations}
        if done - known and known - done:
            raise self._damage("its list of migrations is corrupt")
        if done - known:
            raise NewerStoreError(
                f"state store {self.path} has schema {max(done - known)}, this version knows {max(known)}",
                hint="upgrade Formation on this node",
            )
        notes: list[str] = []
        for migration in self._migrations:
            if migration.version not in done:
                self._step(db, migration)
                if done:
                    notes.append(f"{self.path}: migrated to schema {migration.version} ({migration.what})")
        return notes

    def _step(self, db: sqlite3.Connection, migration: Migration) -> None:
        db.execute("BEGIN IMMEDIATE")
        try:
            db.execute("CREATE TABLE IF NOT EXISTS migrations (version INTEGER PRIMARY KEY, what TEXT NOT NULL)")
            for statement in migration.statements:
                db.execute(statement)
            db.execute("INSERT INTO migrations VALUES (?, ?)", (migration.version, migration.what))
            db.execute("COMMIT")
        except _FAILURES:
            if db.in_transaction:
                db.rollback()
            raise

    def _refuse_old(self, db: sqlite3.Connection, tables: set[str]) -> HostError:
        if {"meta", "blocks", "feed"} <= tables:
            rows = db.execute("SELECT value FROM meta WHERE key = 'schema'").fetchall()
            if rows == [(str(RELEASE_0_1_0).encode(),)]:
                return old_release(self.path)
        return self._damage("the file is not a state store")

    def _read_head(self, db: sqlite3.Connection) -> None:
        rows: dict[object, object] = dict(db.execute("SELECT key, value FROM meta").fetchall())
        found: list[tuple[object, object, object]] = db.execute("SELECT number, generation, crc FROM buckets").fetchall()
        if not rows and not found:
            self.generation, self.frame_count, self.meta = 0, 0, b""
            return
        # A flipped bit can also change a value's type.
        head = [value for key in _HEAD_KEYS if isinstance(value := rows.get(key), bytes)]
        if len(head) != len(_HEAD_KEYS) or len(head[1]) != _JOURNAL.size:
            raise self._damage("the meta table is corrupt")
        self.generation, self.frame_count = _JOURNAL.unpack(head[1])
        self._read_rows(found)
        network_id, journal, meta, seal = head
        if seal != seal_of(network_id, journal, meta, self._crcs):
            raise self._damage("its seal does not match")
        if network_id != self._network_id:
            raise UsageError(f"{self.path} belongs to another cluster", hint="give each cluster its own --data-dir")
        self.meta = meta

    def _read_rows(self, found: list[tuple[object, object, object]]) -> None:
        """Find each bucket's current row, and note superseded and leftover rows for deletion."""
        self._crcs, self._generations, self._superseded = {}, {}, []
        self._staged_for, self._staged, self._has_leftovers = 0, {}, False
        for number, generation, crc in found:
            if not (isinstance(number, int) and isinstance(generation, int) and isinstance(crc, int)):
                raise self._damage("a bucket's number, generation or checksum is corrupt")
            if generation > self.generation:
                self._has_leftovers = True
                continue
            older = self._generations.get(number, generation)
            if older != generation:
                self._superseded.append((number, min(older, generation)))
            if older <= generation:
                self._crcs[number], self._generations[number] = crc, generation

    def stage(self, generation: int, height: int, buckets: Mapping[int, bytes]) -> None:
        """Write buckets ahead of the checkpoint that `write` activates. They do not survive a crash.

        Args:
          generation: the checkpoint's future generation.
          height: the checkpoint's height. Buckets staged for another height are discarded.
          buckets: replace any staged earlier; b"" deletes a bucket.

        Raises:
          HostError: none of the buckets was staged.
        """
        assert generation > self.generation
        # A superseded checkpoint is never staged again.
        assert height >= self._staged_for
        rows = [(number, generation, _crc_of(number, content), content) for number, content in buckets.items() if content]
        gone = [(number, generation) for number, content in buckets.items() if not content and self._staged.get(number)]
        # No sync is needed: the activating transaction follows in the same WAL and syncs these rows too.
        with self._unsynced() as db:
            if height != self._staged_for:
                db.execute("DELETE FROM buckets WHERE generation > ?", (self.generation,))
            db.executemany("INSERT OR REPLACE INTO buckets VALUES (?, ?, ?, ?)", rows)
            db.executemany("DELETE FROM buckets WHERE number = ? AND generation = ?", gone)
        if height != self._staged_for:
            self._staged_for, self._staged = height, {}
        self._staged.update((number, crc) for number, _, crc, _ in rows)
        self._staged.update((number, None) for number, content in buckets.items() if not content)

    def tidy(self) -> bool:
        """Delete a few superseded rows, and return whether more remain.

        Raises:
          HostError: the write failed.
        """
        if not self._superseded:
            return False
        gone = self._superseded[:TIDY_COUNT]
        with self._unsynced() as db:
            db.executemany("DELETE FROM buckets WHERE number = ? AND generation = ?", gone)
        del self._superseded[:TIDY_COUNT]
        return bool(self._superseded)

    @contextmanager
    def _unsynced(self) -> Iterator[sqlite3.Connection]:
        """Run a transaction that is not durable until a later one syncs the WAL.

        Raises:
          HostError: the transaction was rolled back, or (WriteUnknownError) its outcome is unknown.
        """
        db = self._db()
        try:
            db.execute("PRAGMA synchronous=NORMAL")
            db.execute("BEGIN IMMEDIATE")
            yield db
            db.execute("COMMIT")
            db.execute("PRAGMA synchronous=FULL")
        except _FAILURES as exc:
            error = self._rolled_back(db, exc)
            db.execute("PRAGMA synchronous=FULL")
            raise error from exc

    def write(
        self, generation: int, frame_count: int, meta: bytes, buckets: Mapping[int, bytes], *, staged: int | None = None
    ) -> None:
        """Activate a checkpoint durably.

        Args:
          generation: the journal's new generation.
          frame_count: number of frames that the generation starts with.
          meta: replaces the previous value.
          buckets: changed buckets; b"" deletes one.
          staged: height whose staged buckets to include; None discards any staged buckets.

        Raises:
          WriteUnknownError: the checkpoint may or may not be active.
          HostError: the checkpoint is not active.
        """
        assert staged in (None, self._staged_for)
        changed: dict[int, int | None] = {} if staged is None else dict(self._staged)
        changed.update((number, _crc_of(number, content) if content else None) for number, content in buckets.items())
        crcs = {number: crc for number, crc in self._crcs.items() if number not in changed}
        crcs.update((number, crc) for number, crc in changed.items() if crc is not None)
        journal = _JOURNAL.pack(generation, frame_count)
        seal = seal_of(self._network_id, journal, meta, crcs)
        head = zip(_HEAD_KEYS, (self._network_id, journal, meta, seal), strict=True)
        db = self._db()
        try:
            db.execute("BEGIN IMMEDIATE")
            db.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", head)
            if staged is None and (self._staged or self._has_leftovers):
                db.execute("DELETE FROM buckets WHERE generation > ?", (self.generation,))
            db.executemany("DELETE FROM buckets WHERE number = ?", [(n,) for n, crc in changed.items() if crc is None])
            db.executemany(
                "INSERT OR REPLACE INTO buckets VALUES (?, ?, ?, ?)",
                ((number, generation, crcs[number], content) for number, content in buckets.items() if content),
            )
            db.execute("COMMIT")
        except _FAILURES as exc:
            raise self._rolled_back(db, exc) from exc
        self.generation, self.frame_count, self.meta, self._crcs = generation, frame_count, meta, crcs
        self._staged_for, self._staged, self._has_leftovers = 0, {}, False
        for number, crc in changed.items():
            older = self._generations.pop(number, None)
            if crc is not None:
                self._generations[number] = generation
                if older is not None:
                    self._superseded.append((number, older))

    def _rolled_back(self, db: sqlite3.Connection, exc: Exception) -> HostError:
        is_known = _code_of(exc) in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
        try:
            if db.in_transaction:
                db.rollback()
        except sqlite3.Error:
            is_known = False
        error = self._error(exc)
        return error if is_known else WriteUnknownError(error.message, hint=error.hint)

    def read_bucket(self, number: int) -> bytes:
        """Return a bucket's content; b"" if it is empty.

        Raises:
          HostError: the read failed, or the content is corrupt.
        """
        return self._checked(number, self._read_row(number)) if number in self._crcs else b""

    def _read_row(self, number: int) -> object:
        return self._read("SELECT content FROM buckets WHERE number = ? AND generation = ?", number, self._generations[number])

    def _read(self, query: str, *parameters: int) -> Any:
        """Return the first value that a query yields, or None."""
        try:
            rows = self._db().execute(query, parameters).fetchall()
        except _FAILURES as exc:
            raise self._error(exc) from exc
        return rows[0][0] if rows else None

    def buckets(self) -> Iterator[tuple[int, bytes]]:
        """Yield every (number, content) in ascending order. Raises like `read_bucket`."""
        for number in sorted(self._crcs):
            yield number, self.read_bucket(number)

    def contents(self, spare: Checkpoint | None) -> Checkpoint:
        """Return the checkpoint despite damage: unchanged buckets come from the spare, and one wrong byte is corrected.

        Raises:
          HostError: a bucket is unreadable even so.
        """
        known, buckets = dict(spare.buckets if spare else ()), []
        for number, crc in sorted(self._crcs.items()):
            content: object = known.get(number)
            if not isinstance(content, bytes) or _crc_of(number, content) != crc:
                row = self._read_row(number)
                content = next(corrections(row, crc, seed=number), None) if isinstance(row, bytes) else None
            buckets.append((number, self._checked(number, content)))
        return Checkpoint(
            network_id=self._network_id,
            generation=self.generation,
            frame_count=self.frame_count,
            meta=self.meta,
            buckets=tuple(buckets),
        )

    def verify(self) -> None:
        """Raise HostError if a bucket or a page is damaged, including the pages that only a write would use."""
        for number in self._crcs:
            self.read_bucket(number)
        if (verdict := self._read("PRAGMA integrity_check(1)")) != "ok":
            raise self._damage(" ".join(str(verdict).split()))

    def _checked(self, number: int, content: object) -> bytes:
        if not isinstance(content, bytes) or _crc_of(number, content) != self._crcs[number]:
            raise self._damage(f"bucket {number} fails its checksum")
        return content

    @property
    def content_size_bytes(self) -> int:
        """The size of the pages in use. Raises HostError."""
        query = (
            "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
        )
        return int(self._read(query))

    @property
    def size_bytes(self) -> int:
        """Disk space used, including the WAL."""
        found = 0
        for suffix in ("", "-wal", "-shm"):
            try:
                found += self.path.with_name(self.path.name + suffix).stat().st_blocks * 512
            except FileNotFoundError:
                continue
        return found

    def close(self) -> None:
        """Close the database. Never raises."""
        if self._connection is not None:
            try:
                self._connection.close()
            except sqlite3.Error:
                # Everything committed is already in the WAL, and the next open recovers it.
                pass
            self._connection = None

    def _db(self) -> sqlite3.Connection:
        assert self._connection is not None
        return self._connection

    def _damage(self, why: str) -> HostError:
        return DamagedStoreError(f"state store {self.path} is damaged: {why}")

    def _error(self, exc: Exception) -> HostError:
        """Convert an SQLite error to a user-facing error."""
        match _code_of(exc):
            case sqlite3.SQLITE_FULL:
                return disk_full(self.path)
            case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_LOCKED:
                what, hint = "is locked by another program", "close the program that has it open, such as a database browser"
            case sqlite3.SQLITE_READONLY | sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_PERM:
                what, hint = "cannot be opened for writing", "check owner and mode of the file and its directory"
            case sqlite3.SQLITE_IOERR:
                what, hint = "failed", HINT_DISK_ERROR
            case _:
                # Our statements are valid, so any other error means that the file is damaged.
                return self._damage(str(exc))
        return HostError(f"state store {self.path} {what}: {exc}", hint=hint)


class WriteUnknownError(HostError):
    """A transaction failed, and only reopening the file can show whether it was committed."""


def seal_of(network_id: bytes, journal: bytes, meta: bytes, crcs: Mapping[int, int]) -> bytes:
    """Return the SHA-256 of everything in a checkpoint."""
    digest = sha256()
    for part in (network_id, journal, meta):
        digest.update(len(part).to_bytes(8, "big") + part)
    for number in sorted(crcs):
        digest.update(number.to_bytes(8, "big", signed=True) + crcs[number].to_bytes(8, "big", signed=True))
    return digest.digest()


def old_release(path: Path) -> HostError:
    """Return the error for a store with schema 1."""
    return HostError(
        f"{path} holds state from a development build before 0.1.0, which no release can read",
        hint=f"move {path} away and create the cluster again: formation cluster leave --force, then formation init",
    )


def _crc_of(number: int, content: bytes) -> int:
    return crc32(content, number & 0xFFFFFFFF)


def _code_of(exc: Exception) -> int:
    return int(getattr(exc, "sqlite_errorcode", 0)) & 0xFF
