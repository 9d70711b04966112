"""The state store's interface.

A store holds a checkpoint (numbered buckets and one meta value) and a journal of later records, all opaque to it. `commit`
appends records atomically. `checkpoint` atomically updates buckets and meta, and replaces the journal with the given records.

Guarantees:
1. Once `commit` or `checkpoint` returns, its data survives any crash. An unfinished call survives completely or not at all,
   and only if all earlier ones did.
2. A failed `commit` may still appear, complete, after the next open.
3. `load` returns records in commit order. `read_blocks` returns the newest record for each (lane, seq).
4. One thread at a time calls open, load, commit, stage, tidy, checkpoint and close. `read_blocks` and `read_bucket` may run
   concurrently in other threads, and see each commit or checkpoint atomically.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from formation.core.errors import HostError

KIND_MAX = 255
SEQ_MAX = (1 << 63) - 1
LANE_SIZE_BYTES = 42
HINT_REPAIR = "with the node stopped, run: formation state repair"


class DiskFullError(HostError):
    """The disk is full. Nothing was written, and the call can be retried once there is space."""


class DamagedStoreError(HostError):
    """The store's files are damaged, missing, or older than what the node has written."""

    def __init__(self, message: str, *, hint: str = HINT_REPAIR) -> None:
        super().__init__(message, hint=hint)


class NewerStoreError(HostError):
    """A newer version of Formation wrote the store."""


@dataclass(frozen=True, slots=True)
class Record:
    """One journal record."""

    kind: int
    """1 to 255. The replica defines the meanings."""
    body: bytes
    """Opaque bytes."""
    lane: bytes = b""
    """42-byte lane id, for blocks only. It indexes the record for `read_blocks`."""
    seq: int = 0
    """The block's seq, below 2**63."""


def check_record(record: Record) -> None:
    """Assert that the record can be stored."""
    assert 1 <= record.kind <= KIND_MAX
    assert 0 <= record.seq <= SEQ_MAX
    assert len(record.lane) in (0, LANE_SIZE_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Loaded:
    """A store's contents. Exhaust both iterators before the next call to the store."""

    meta: bytes
    """The last checkpoint's meta value; b"" before the first."""
    buckets: Iterator[tuple[int, bytes]]
    """(number, content), in ascending order."""
    records: Iterator[Record]
    """The records come in commit order, starting with the last checkpoint's records."""
    notes: tuple[str, ...] = ()
    """Log messages about repairs made when the store was opened."""


class Store(Protocol):
    """Durable storage for a replica. All calls block; the module docstring has the threading rules."""

    def open(self, network_id: bytes) -> None:
        """Lock the store for this process, and repair what a crash left.

        Args:
          network_id: the 32-byte cluster id, which a new store records.

        Raises:
          HostError: the store is locked by another process, damaged or not writable.
          UsageError: the store belongs to another cluster.
        """

    @property
    def feed_id(self) -> str:
        """8 random hex digits that identify this store's change feed. Available after `open`."""

    def load(self) -> Loaded:
        """Return the store's contents. Call once, after `open`.

        Raises:
          HostError: a file is damaged. The iterators can raise this too.
        """

    def commit(self, records: Sequence[Record]) -> None:
        """Write records atomically and durably, with one sync.

        Raises:
          HostError: the records may not be durable. After a full disk, later commits work once there is space. After a failed
            sync, every later call raises and the process must stop.
        """

    def stage(self, height: int, buckets: Mapping[int, bytes]) -> None:
        """Write some of the next checkpoint's buckets early, so that no commit waits for all of them.

        Staged buckets are invisible until the checkpoint, and do not survive a crash.

        Args:
          height: the checkpoint's height, above 0. Buckets staged for another height are discarded.
          buckets: replace any staged earlier; b"" deletes a bucket.

        Raises:
          HostError: as for `commit`. None of the buckets was staged.
        """

    def tidy(self) -> bool:
        """Free some of the space that the last checkpoint superseded, and return whether more remains.

        Raises:
          HostError: the write failed.
        """

    def checkpoint(
        self, meta: bytes, buckets: Mapping[int, bytes], records: Sequence[Record], *, staged: int | None = None
    ) -> None:
        """Store a checkpoint and start a new journal, atomically and durably.

        Args:
          meta: replaces the previous value.
          buckets: changed buckets; b"" deletes one.
          records: journal records not covered by the buckets, which start the new journal.
          staged: height whose staged buckets to include; None discards any staged buckets.

        Raises:
          HostError: as for `commit`. The previous state is kept.
        """

    def read_blocks(self, lane: bytes, *, first_seq: int, last_seq: int, size_max_bytes: int) -> tuple[bytes, ...]:
        """Return a lane's consecutive blocks from `first_seq`: as many as fit, and at least one if it exists.

        Raises:
          HostError: the read failed, or the data is corrupt.
        """

    def read_bucket(self, number: int) -> bytes:
        """Return a bucket's content as of the last checkpoint; b"" if it is empty. Raises like `read_blocks`."""

    @property
    def size_bytes(self) -> int:
        """Disk space used."""

    def close(self) -> None:
        """Close and unlock the store. Idempotent, and never raises."""
