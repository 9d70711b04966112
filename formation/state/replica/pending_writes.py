"""Pending local writes, which wait first for a block and then for their requested level. Results go to a callback.

Consecutive writes of one topic share a block, in arrival order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from formation.core.errors import ConflictError, DeniedError, FormationError, UnavailableError, UsageError
from formation.core.event import Topic
from formation.state.change_feed import Level
from formation.state.log.block import BLOCK_OP_COUNT_MAX, LaneId
from formation.state.log.op import OP_SIZE_MAX_BYTES, PlainOp, estimated_size_bytes
from formation.state.machine.accounts import ALREADY_APPLIED, NOT_CURRENT_KEY

# Writes waiting for a block: a few seconds at full speed. Further callers get a retryable error.
WRITE_COUNT_MAX = 8192
# Writes that have a block and wait for their level.
WAITING_COUNT_MAX = 65_536
# Estimated size of one block's operations, leaving space for its header and 64 dependencies within 256 KiB.
BLOCK_OPS_SIZE_MAX_BYTES = 240 * 1024


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies a write's block, to wait for its level or to read the write at another node."""

    lane: str
    """84 hex digits."""
    seq: int


class WriteRequest(msgspec.Struct, frozen=True, kw_only=True):
    """An operation that a client wants written."""

    verb: str
    object_id: str
    body: bytes
    """CBOR map of the event's fields; empty with an intent."""
    account: bytes | None = None
    """32-byte key of the account for which the node writes under a delegation."""
    intent: bytes | None = None
    """COSE_Sign1 of an account's intent."""


Done = Callable[[Token | FormationError], None]
"""Called once, with the write's token or the error that ended it."""


@dataclass(slots=True, eq=False)
class Write:
    """One pending operation."""

    kind: Topic
    op: PlainOp
    size_bytes: int
    level: Level
    done: Done
    seq: int = 0
    """Its block's seq; 0 until it has a block."""
    index: int = 0


class Writes:
    """One node's pending writes."""

    __slots__ = ("_done_count", "_placed_count", "_queue", "_waiting")

    def __init__(self) -> None:
        self._queue: deque[Write] = deque()
        self._waiting: dict[Level, deque[Write]] = {level: deque() for level in Level}
        """Writes that have a block, in block order."""
        self._placed_count = self._done_count = 0

    @property
    def are_waiting(self) -> bool:
        """Whether any write is waiting for a block."""
        return bool(self._queue)

    def put(self, kind: Topic, op: PlainOp, level: Level, done: Done) -> Write:
        """Queue a write.

        Raises:
          UsageError: the operation is too large.
          UnavailableError: too many writes are pending.
        """
        size_bytes = estimated_size_bytes(op)
        if size_bytes > OP_SIZE_MAX_BYTES:
            raise UsageError(
                f"an operation of about {size_bytes} bytes, the limit is {OP_SIZE_MAX_BYTES}",
                hint="put large data into the image",
            )
        if len(self._queue) >= WRITE_COUNT_MAX or self._placed_count - self._done_count >= WAITING_COUNT_MAX:
            raise UnavailableError(
                f"this node's outbox is full: {self._placed_count - self._done_count + len(self._queue)} writes are pending",
                hint="try again in a few seconds; formation status shows whether there is a quorum",
            )
        write = Write(kind, op, size_bytes, level, done)
        self._queue.append(write)
        return write

    def withdraw(self, write: Write) -> None:
        """Cancel a write, unless it already has a block."""
        if write in self._queue:
            self._queue.remove(write)

    def take_block(self, seq: int) -> list[Write]:
        """Dequeue as many consecutive writes of one topic as fit in block `seq`; empty if none are waiting."""
        taken: list[Write] = []
        size_bytes = 0
        while self._queue and len(taken) < BLOCK_OP_COUNT_MAX:
            write = self._queue[0]
            size_bytes += write.size_bytes
            if taken and (write.kind is not taken[0].kind or size_bytes > BLOCK_OPS_SIZE_MAX_BYTES):
                break
            self._queue.popleft()
            write.seq, write.index = seq, len(taken)
            taken.append(write)
            self._waiting[write.level].append(write)
        self._placed_count += len(taken)
        return taken

    def release(self, level: Level, seq: int, lane: LaneId | None) -> None:
        """Complete the writes waiting for `level`, which our lane has reached up to `seq`."""
        waiting = self._waiting[level]
        while waiting and waiting[0].seq <= seq:
            self._end(waiting.popleft(), lane)

    def release_final(self, seq: int, voids: tuple[str, ...], lane: LaneId | None) -> None:
        """Complete the writes waiting for finality up to block `seq`, failing those of its operations that are void."""
        waiting = self._waiting[Level.FINAL]
        while waiting and waiting[0].seq <= seq:
            write = waiting.popleft()
            self._end(write, lane, void=voids[write.index] if write.seq == seq else "")

    def _end(self, write: Write, lane: LaneId | None, *, void: str = "") -> None:
        self._done_count += 1
        if void and void != ALREADY_APPLIED:
            kind = DeniedError if void == NOT_CURRENT_KEY else ConflictError
            write.done(kind(void, hint="formation op show reports the operation's status"))
        else:
            write.done(Token(lane="" if lane is None else lane.hex(), seq=write.seq))

    def fail_all(self, error: FormationError) -> None:
        """Fail every pending write."""
        self._done_count = self._placed_count
        for queue in (self._queue, *self._waiting.values()):
            failed = list(queue)
            queue.clear()
            for write in failed:
                write.done(error)
