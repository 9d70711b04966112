"""The on-disk state store: a segment log for the journal, and SQLite for checkpoints.

    state/lock                  flock held by the process that has the store open
    state/feed                  the change feed's id: 8 hex digits, chosen for each new journal
    state/journal/*.log         every commit since the last checkpoint
    state/state.db              buckets, meta, and the journal's current generation
    state.spare                 a copy of the database's contents, for repairs

A checkpoint takes four steps: (1) stage its buckets in the database, a few at a time between commits; (2) write the records
that it keeps to a new journal generation, and sync; (3) write the remaining buckets, meta and the new generation number in one
transaction; (4) remove the old generation and sync the directory. After a crash before step 3 the old state applies: opening
removes the unfinished generation, and the next checkpoint removes the staged rows. After step 3, opening finishes step 4.

SQLite alone would be simpler, but is a poor journal (compare them with `python -m bench run store`). It writes everything
twice, and commits occasionally wait up to 20 ms for a WAL checkpoint, which delays the voter's acks. It has no checksums, so a
flipped bit in a block would be served. And freeing the journal would mean deleting every row instead of unlinking a file.
"""

from __future__ import annotations

import fcntl
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path
from threading import Lock

import structlog

from formation.core.errors import HostError
from formation.core.files.atomic_write import replace_durably
from formation.state.change_feed import FEED_ID_LENGTH
from formation.state.store.disk_files import Files, host_error
from formation.state.store.interface import DamagedStoreError, Loaded, Record
from formation.state.store.spare import Checkpoint, read_spare, spare_of, write_spare
from formation.state.store.sqlite import SqliteView, WriteUnknownError, old_release
from formation.state.store.wal import SEGMENT_SIZE_BYTES, SegmentLog

NETWORK_ID_SIZE_BYTES = 32
# Commits wait while the spare is written. A larger database renews its spare only when the store is opened.
SPARE_SIZE_MAX_BYTES = 8 * 1024 * 1024
_FOLDER_MODE = 0o700
_FEED_ID = re.compile(rf"[0-9a-f]{{{FEED_ID_LENGTH}}}")
_FEED_ID_LINE_LENGTH_MAX = 64

_logger = structlog.get_logger(__name__)


class DiskStore:
    """A store in one directory, which is created if its parent exists.

    Args:
      folder: a directory used only by this store.
      files: performs the journal's file operations; tests substitute a recorder.
      view: the database; tests substitute a recorder.
      segment_size_bytes: size of new segments.
      has_spare: keep a spare checkpoint, and reject a store that is older than its spare.
    """

    def __init__(
        self,
        folder: Path,
        *,
        files: Files | None = None,
        view: SqliteView | None = None,
        segment_size_bytes: int = SEGMENT_SIZE_BYTES,
        has_spare: bool = False,
    ) -> None:
        self._has_spare = has_spare
        self._folder = folder
        self._files = files or Files()
        self._view = view or SqliteView(folder / "state.db")
        self._log = SegmentLog(folder / "journal", self._files, segment_size_bytes=segment_size_bytes)
        self._lock_fd: int | None = None
        self._feed_id = ""
        self._network_id = b""
        self._notes: tuple[str, ...] = ()
        # Makes commits and checkpoints appear atomically to readers in other threads.
        self._guard = Lock()

    def open(self, network_id: bytes) -> None:
        """See Store."""
        assert len(network_id) == NETWORK_ID_SIZE_BYTES
        old = self._folder.with_name(f"{self._folder.name}.db")
        if old.exists():
            raise old_release(old)
        try:
            self._make_folders()
            self._take_lock()
            notes = self._view.open(network_id)
            spare = read_spare(self._folder, network_id) if self._has_spare else None
            if spare is not None and spare.generation > self._view.generation:
                raise DamagedStoreError(f"state store {self._folder} is damaged: it lacks a checkpoint that it once had")
            if self._view.generation:
                notes += self._log.open(network_id, self._view.generation, self._view.frame_count)
                self._feed_id = self._read_feed_id() or self._make_feed_id()
            else:
                # Replace the id before creating the journal, so that old feed positions are never valid in the new one.
                self._feed_id = self._make_feed_id()
                self._view.write(self._log.create(network_id).number, 0, b"", {})
            self._files.sync_folder(self._folder)
        except OSError as exc:
            self.close()
            raise host_error(self._folder, exc) from exc
        except BaseException:
            self.close()
            raise
        self._notes, self._network_id = tuple(notes), network_id
        if self._has_spare and (spare is None or spare.generation < self._view.generation):
            self._renew_spare(spare)

    def _renew_spare(self, previous: Checkpoint | None) -> None:
        try:
            with self._guard:
                contents = self._view.contents(previous)
            write_spare(self._folder, contents)
        except (OSError, HostError) as exc:
            # The store works without it, and the next checkpoint tries again.
            _logger.warning("state.spare_not_written", path=str(spare_of(self._folder)), reason=str(exc))

    def _make_folders(self) -> None:
        for folder in (self._folder, self._folder / "journal"):
            folder.mkdir(mode=_FOLDER_MODE, exist_ok=True)
            # Sync even if it existed: its creator may have been killed before syncing.
            self._files.sync_folder(folder.parent)

    def _take_lock(self) -> None:
        fd = os.open(self._folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as exc:
            os.close(fd)
            raise HostError(
                f"state store {self._folder} is in use by another process",
                hint="another node is running with this data directory: stop that node, or use a different --data-dir",
            ) from exc
        except OSError:
            os.close(fd)
            raise
        self._lock_fd = fd

    def _read_feed_id(self) -> str:
        try:
            text = (self._folder / "feed").read_bytes()[:_FEED_ID_LINE_LENGTH_MAX].decode("ascii", "replace").strip()
        except FileNotFoundError:
            return ""
        # A damaged id is replaced. Readers are then only told that their positions belong to another feed.
        return text if _FEED_ID.fullmatch(text) else ""

    def _make_feed_id(self) -> str:
        feed_id = secrets.token_hex(FEED_ID_LENGTH // 2)
        replace_durably(self._folder / "feed", f"{feed_id}\n".encode(), mode=0o600)
        return feed_id

    @property
    def feed_id(self) -> str:
        """See Store."""
        return self._feed_id

    def load(self) -> Loaded:
        """See Store."""
        return Loaded(
            meta=self._view.meta, buckets=self._view.buckets(), records=self._log.current.records(), notes=self._notes
        )

    def commit(self, records: Sequence[Record]) -> None:
        """See Store."""
        if not records:
            return
        journal = self._log.current
        placed = journal.write(records)
        journal.sync()
        with self._guard:
            journal.add_to_index(placed)

    def stage(self, height: int, buckets: Mapping[int, bytes]) -> None:
        """See Store."""
        current = self._log.current
        current.refuse_if_broken()
        with self._guard:
            try:
                self._view.stage(current.number + 1, height, buckets)
            except WriteUnknownError:
                current.break_off()
                raise

    def tidy(self) -> bool:
        """See Store."""
        with self._guard:
            return self._view.tidy()

    def checkpoint(
        self, meta: bytes, buckets: Mapping[int, bytes], records: Sequence[Record], *, staged: int | None = None
    ) -> None:
        """See Store."""
        current = self._log.current
        current.refuse_if_broken()
        following = self._log.begin(records)
        with self._guard:
            try:
                self._view.write(following.number, following.frame_count, meta, buckets, staged=staged)
            except WriteUnknownError:
                current.break_off()
                following.close()
                raise
            except HostError:
                self._log.abandon(following)
                raise
            self._log.switch(following)
            is_small = self._has_spare and self._view.content_size_bytes <= SPARE_SIZE_MAX_BYTES
        if is_small:
            self._renew_spare(read_spare(self._folder, self._network_id))

    def read_blocks(self, lane: bytes, *, first_seq: int, last_seq: int, size_max_bytes: int) -> tuple[bytes, ...]:
        """See Store."""
        found: list[bytes] = []
        size_bytes = 0
        with self._guard:
            journal = self._log.current
            for seq in range(first_seq, last_seq + 1):
                place = journal.index.get(lane, seq)
                if place is None:
                    break
                body = journal.read_record(*place).body
                size_bytes += len(body)
                if found and size_bytes > size_max_bytes:
                    break
                found.append(body)
        return tuple(found)

    def read_bucket(self, number: int) -> bytes:
        """See Store."""
        with self._guard:
            return self._view.read_bucket(number)

    @property
    def size_bytes(self) -> int:
        """See Store."""
        return self._view.size_bytes + self._log.size_bytes

    def close(self) -> None:
        """See Store."""
        with self._guard:
            self._log.close()
            self._view.close()
            if self._lock_fd is not None:
                os.close(self._lock_fd)
                self._lock_fd = None
