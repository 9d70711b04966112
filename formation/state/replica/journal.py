"""Batches the replica's records into commits, and tracks the checkpoint that starts a new journal. No I/O.

Records are queued in the order in which they occur. Messages that must be durable before they are sent (acks, votes, proposals,
freezes, feed rows) are held back until `stored` returns them. Each commit takes everything queued. Records that nothing waits
for trigger a commit only after a delay.

A checkpoint is *captured* at the height where it is due: its buckets, its root and the records that a new journal must start
with, plus all later ones. Once a quorum agrees on the root and it is our turn, the buckets are *staged* a few at a time between
commits, and one commit starts the new journal. A capture superseded by the next is never stored; its buckets are merged into
the next.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

from formation.core.clock import NS_PER_MS
from formation.core.codec import Hash
from formation.state.change_feed import Row
from formation.state.checkpoint.tree import LazyBuckets, SnapshotHead
from formation.state.consensus.effects import Promise
from formation.state.consensus.handover import FreezeEntry
from formation.state.log.ack import AckEntry
from formation.state.replica.effects import CheckpointStart, Commit, Effect, Stage, WakeAt
from formation.state.store.interface import Record

# Certification can be recomputed from acks, so its record waits for the next urgent commit or this delay. With a single writer,
# that halves the number of commits.
COMMIT_LAZY_MS = 5
# The same when a vote or the next block of a stream will bring a commit, which may take over 5 ms on a small machine.
COMMIT_EXPECTED_MS = 50
# Voters store a checkpoint in turn, by index, so that the others stay responsive while one writes (0.7 s for 60 MB). All have
# started within 3 s, before the next checkpoint can be due.
STORE_STAGGER_MS = 400
STORE_TURN_COUNT = 8
# Recent checkpoint roots kept, because a proposal may carry one that has been superseded.
ROOT_COUNT_MAX = 16


class JournalKind(IntEnum):
    """Journal record types. A record with the same bytes as a frame has the same number."""

    BLOCK = 1
    """COSE_Sign1 of a block that joined its chain."""
    ACK = 2
    """COSE_Sign1 of our own ack, or of another voter's that our freeze relies on."""
    EVIDENCE = 3
    PROPOSAL = 4
    NOTARIZE = 5
    NULLIFY = 6
    FINALIZE = 7
    FREEZE = 8
    VOTES = 9
    """CBOR of Votes: a certificate."""
    FINAL = 10
    """CBOR of the FinalCertificate that proves the newest applied height."""
    RISEN = 11
    """CBOR [lane, seq]: the lane is certified up to this block."""
    APPLIED = 12
    """COSE_Sign1 of the proposal whose height was applied."""
    LINK = 13
    """CBOR of the FinalChain for the height just applied, which ended an epoch."""
    PROOF = 14
    """CBOR of the FinalChain that proves the checkpoint at which the journal starts."""
    EQUIVOCATION = 15
    """CBOR of an Equivocation against a key that is not banned yet."""
    LET_GO = 16
    """Id of a dropped lane: its author may no longer write, and none of its blocks was acknowledged."""
    FORMER = 17
    """The end of a previous epoch (`PreviousEpoch.dump`), for peers that missed it."""
    ABSTENTION = 18
    """CBOR of the Abstention that a repair has put in force; empty to end it."""


SPINE_RECORDS = frozenset((JournalKind.PROPOSAL, JournalKind.NOTARIZE, JournalKind.NULLIFY, JournalKind.FINALIZE))
KEPT_RECORDS = SPINE_RECORDS | {
    JournalKind.ABSTENTION,
    JournalKind.ACK,
    JournalKind.EVIDENCE,
    JournalKind.EQUIVOCATION,
    JournalKind.FREEZE,
    JournalKind.FINAL,
    JournalKind.VOTES,
}
"""Pending record types that must be carried over into a new journal."""


@dataclass(slots=True)
class Capture:
    """A due checkpoint that waits for a quorum to agree on its root."""

    height: int
    root: Hash
    meta: bytes
    buckets: LazyBuckets
    head: SnapshotHead
    records: list[Record]
    """Records that were not final at the checkpoint, then all later ones."""
    store_at_ns: int | None = None
    """When to store the checkpoint; None until a quorum agrees on it."""
    is_staging: bool = False
    """The I/O driver has been asked to stage the buckets."""
    is_staged: bool = False
    """Staging has finished."""
    proof: bytes = b""
    """CBOR of the FinalChain whose first proposal carries the root."""

    @property
    def is_open(self) -> bool:
        """Whether no quorum has agreed on the checkpoint yet."""
        return self.store_at_ns is None

    def is_due(self, now_ns: int) -> bool:
        """Whether the checkpoint is agreed and it is our turn to store it."""
        return self.store_at_ns is not None and self.store_at_ns <= now_ns


@dataclass(slots=True)
class _Batch:
    """Records for the next commit, and the messages that it will release."""

    records: list[Record] = field(default_factory=list)
    promises: list[Promise] = field(default_factory=list)
    freezes: list[FreezeEntry] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)
    is_urgent: bool = False
    """Something is waiting for the commit."""
    due_ns: int | None = None
    """Deadline for committing lazy records; None if there are none."""


@dataclass(frozen=True, slots=True)
class Committed:
    """What a durable commit releases."""

    acks: tuple[AckEntry, ...]
    promises: tuple[Promise, ...]
    freezes: tuple[FreezeEntry, ...]
    rows: tuple[Row, ...]
    own_seq: int
    """Our own lane's head as of this commit."""
    capture: Capture | None


class Journal:
    """Pending records, commits in progress, and the due checkpoint."""

    def __init__(self) -> None:
        self.capture: Capture | None = None
        self.roots: dict[int, Hash] = {}
        """Height → root of recent checkpoints."""
        self.next_position = 1
        """Position of the feed's next row."""
        self._gathered = _Batch()
        self._in_commit: dict[int, Committed] = {}
        self._number = 0

    # ── queueing ────────────────────────────────────────────────────────────────────────────────────────────────

    def record(self, record: Record) -> None:
        """Queue a record and request a commit."""
        self._gathered.is_urgent = True
        self._put(record)

    def record_lazily(self, record: Record, now_ns: int, *, is_commit_expected: bool) -> Effect | None:
        """Queue a record that nothing waits for. Return a wake-up effect if a new deadline is needed."""
        gathered = self._gathered
        self._put(record)
        due_ns = now_ns + (COMMIT_EXPECTED_MS if is_commit_expected else COMMIT_LAZY_MS) * NS_PER_MS
        if gathered.due_ns is not None and gathered.due_ns <= due_ns:
            return None
        gathered.due_ns = due_ns
        return WakeAt(gathered.due_ns, is_for_commit=True)

    def _put(self, record: Record) -> None:
        self._gathered.records.append(record)
        if self.capture is not None:
            self.capture.records.append(record)

    def promise(self, promise: Promise) -> None:
        """Hold our vote or proposal until its record is durable."""
        self._gathered.promises.append(promise)

    def freeze(self, frozen: FreezeEntry) -> None:
        """Hold our freeze until its record is durable."""
        self._gathered.freezes.append(frozen)

    def report(self, row: Row) -> None:
        """Hold a feed row until its record is durable."""
        self._gathered.rows.append(row)
        self.next_position += row.count

    def forget_gathered(self) -> tuple[Row, ...]:
        """Discard the queue during recovery, when it is already on disk, and return its feed rows."""
        rows = tuple(self._gathered.rows)
        self._gathered = _Batch()
        return rows

    def kept_records(self) -> list[Record]:
        """Return the pending records that a new journal must include."""
        return [record for record in self._gathered.records if record.kind in KEPT_RECORDS]

    def wakes(self, now_ns: int, *, stagger_ns: int) -> list[Effect]:
        """Return all future deadlines. They are repeated on each tick, because the I/O driver may keep only the earliest."""
        wakes: list[Effect] = []
        gathered, capture = self._gathered, self.capture
        # Clamp the deadlines in case the clock was set back.
        if capture is not None and capture.store_at_ns is not None and capture.store_at_ns > now_ns:
            capture.store_at_ns = min(capture.store_at_ns, now_ns + stagger_ns)
            wakes.append(WakeAt(capture.store_at_ns))
        if gathered.due_ns is not None and not gathered.is_urgent and gathered.due_ns > now_ns:
            gathered.due_ns = min(gathered.due_ns, now_ns + COMMIT_EXPECTED_MS * NS_PER_MS)
            wakes.append(WakeAt(gathered.due_ns, is_for_commit=True))
        return wakes

    # ── committing ──────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def is_urgent(self) -> bool:
        """Whether a record that is not lazy is pending."""
        return self._gathered.is_urgent

    def is_due(self, now_ns: int) -> bool:
        """Whether the store has work. A checkpoint does not count while its buckets are being staged."""
        gathered, capture = self._gathered, self.capture
        if gathered.is_urgent or (gathered.due_ns is not None and gathered.due_ns <= now_ns):
            return True
        return capture is not None and capture.is_due(now_ns) and (capture.is_staged or not capture.is_staging)

    def begin_commit(self, acks: tuple[AckEntry, ...], *, own_seq: int, now_ns: int) -> list[Effect]:
        """Return the effects that commit the pending records and advance a due checkpoint.

        Args:
          acks: our acks whose records are pending.
          own_seq: our own lane's head.
        """
        effects: list[Effect] = []
        capture = self.capture if self.capture is not None and self.capture.is_due(now_ns) else None
        if capture is not None and not capture.is_staged:
            if not capture.is_staging:
                capture.is_staging = True
                effects.append(Stage(capture.height, capture.buckets))
            capture = None
        gathered = self._gathered
        if not gathered.records and capture is None:
            return effects
        self._gathered = _Batch()
        self._number += 1
        self._in_commit[self._number] = Committed(
            acks, tuple(gathered.promises), tuple(gathered.freezes), tuple(gathered.rows), own_seq, capture
        )
        if capture is None:
            effects.append(Commit(self._number, tuple(gathered.records)))
        else:
            self.capture = None
            start = CheckpointStart(capture.height, capture.meta)
            effects.append(Commit(self._number, tuple(capture.records), start))
        return effects

    def stored(self, number: int) -> Committed:
        """Mark a commit as durable and return what it releases."""
        return self._in_commit.pop(number)

    # ── the checkpoint ──────────────────────────────────────────────────────────────────────────────────────────

    def begin_capture(self, capture: Capture) -> None:
        """Start tracking a due checkpoint."""
        if self.capture is not None:
            # The previous capture was never stored, so carry its buckets over.
            capture.buckets = capture.buckets.over(self.capture.buckets)
        self.capture = capture
        self.roots[capture.height] = capture.root
        if len(self.roots) > ROOT_COUNT_MAX:
            del self.roots[min(self.roots)]

    def staged(self, height: int) -> None:
        """Record that a checkpoint's buckets are staged. Ignored if the checkpoint has been superseded."""
        if self.capture is not None and self.capture.height == height:
            self.capture.is_staged = True


def stagger_ns(voter: int | None) -> int:
    """Return how long a voter waits for its turn to store a checkpoint."""
    return (voter or 0) % STORE_TURN_COUNT * STORE_STAGGER_MS * NS_PER_MS
