"""The change feed: one entry per operation and level, numbered in the order in which this node saw them.

Positions are specific to one node's store, so readers keep the feed id with them (`Cursor`, `FEED_ID-POSITION`). Positions are
persisted with their blocks and survive a restart, so a reader resumes from the last one it saw. Readers share one bounded
window and hold only a cursor: a slow reader gets a `Gap` and never slows the node.

A row is a block that reached a level, or the results of a final height. Rows are expanded into changes only when read, and only
if they can match the reader's `ChangeFilter`.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from operator import attrgetter

import msgspec

from formation.core.clock import hlc_ms
from formation.core.event import EVENT_TYPES, Event, RecordKind, Topic
from formation.core.ids import public_key_of_node
from formation.state.log.block import Entry, ValidatedOp, lane_key

# About an hour of a busy cluster, for `formation events --since`. Views do not need older changes.
WINDOW_COUNT_MAX = 16_384
# Bodies can be 64 KiB each, so the count limit alone would allow a gigabyte.
WINDOW_SIZE_MAX_BYTES = 32 * 1024 * 1024
# Rows expanded per read. Each costs a few microseconds per operation and blocks other tasks.
SCAN_ROW_COUNT_MAX = 512
# 32 bits: enough to tell a reader's feeds apart, and short enough to copy.
FEED_ID_LENGTH = 8
# Positions are SQLite's integers, below 2**63.
POSITION_DIGITS_MAX = 18
_CURSOR = re.compile(rf"(?:([0-9a-f]{{{FEED_ID_LENGTH}}})-)?([0-9]{{1,{POSITION_DIGITS_MAX}}})")


class Level(StrEnum):
    """How firmly an operation is committed (docs/internals/protocol.md)."""

    OBSERVED = "observed"
    """The block is valid on this node."""
    CERTIFIED = "certified"
    """A quorum of voters has the block on disk, and no other block can replace it."""
    FINAL = "final"
    """The spine has ordered the block. Reported for class-O operations, and for others that turn out void."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """A reader's position in the feed, written as `FEED_ID-POSITION`."""

    feed_id: str
    """8 hex digits; empty in cursors saved by older clients."""
    position: int

    def __str__(self) -> str:
        return f"{self.feed_id}-{self.position}" if self.feed_id else str(self.position)


def parse_cursor(text: str) -> Cursor | None:
    """Parse a cursor or a bare position; None if the text is neither."""
    match = _CURSOR.fullmatch(text)
    return None if match is None else Cursor(match[1] or "", int(match[2]))


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeFilter:
    """A reader's filter. Unset fields match everything, and all set fields must match."""

    topics: frozenset[Topic] | None = None
    records: frozenset[RecordKind] | None = None
    levels: frozenset[Level] | None = None
    accounts: frozenset[str] | None = None
    """Accounts on whose behalf the operation was written."""
    node_ids: frozenset[str] | None = None
    """Block authors."""
    object_id: str = ""
    key_prefix: str = ""
    """Prefix of a value's key."""
    trace_id: str = ""

    def may_hold(self, row: Row) -> bool:
        """Whether the row may contain a matching change, decided without expanding it."""
        if self.levels is not None and row.level not in self.levels:
            return False
        entry = row.entry
        if entry is None:
            return any(self._is_about(op) for op, _ in row.decided) if row.decided else True
        if self.topics is not None and entry.block.kind not in self.topics:
            return False
        if self.records is not None and all(entry.block.kind not in TOPICS_OF_RECORD[record] for record in self.records):
            return False
        if self.node_ids is not None and lane_key(entry.block.lane) not in map(_key_of, self.node_ids):
            return False
        return entry.judged is None or any(map(self._is_about, entry.judged))

    def _is_about(self, op: ValidatedOp | Change) -> bool:
        return (
            (self.topics is None or op.topic in self.topics)
            and (self.records is None or op.record in self.records)
            and (self.accounts is None or op.account in self.accounts)
            and (self.node_ids is None or op.node_id in self.node_ids)
            and (not self.object_id or op.object_id == self.object_id)
            and (not self.key_prefix or op.object_id.partition("/")[2].startswith(self.key_prefix))
        )

    def passes(self, change: Change) -> bool:
        """Whether the change matches."""
        return (
            self._is_about(change)
            and (self.levels is None or change.level in self.levels)
            and (not self.trace_id or change.trace_id == self.trace_id)
        )


EVERYTHING = ChangeFilter()


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """Operations that reached a level together."""

    position: int
    """Position of the first change."""
    count: int
    level: Level
    entry: Entry | None
    """The block, if all its operations reached the level."""
    decided: tuple[tuple[ValidatedOp, str], ...] = ()
    """(operation, void reason) pairs, for a final height."""

    @property
    def at_ms(self) -> int | None:
        """Time of the newest operation by its author's clock, in Unix milliseconds; None for an empty row."""
        if self.entry is not None:
            return hlc_ms(self.entry.block.hlc)
        return max((hlc_ms(op.hlc) for op, _ in self.decided), default=None)

    @property
    def size_bytes(self) -> int:
        """Approximate memory cost."""
        return len(self.entry.raw) if self.entry is not None else 256 * self.count


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """One operation at one level."""

    position: int
    level: Level
    record: RecordKind
    object_id: str
    verb: str
    topic: Topic
    event: Event | None
    """None if the operation could not be decoded."""
    node_id: str
    """Author of the block."""
    account: str
    """AccountId on whose behalf the operation was written; empty for a node's own operation."""
    hlc: int
    trace_id: str
    void: str
    """Why the operation has no effect; empty if it has one."""
    lane: bytes = b""
    seq: int = 0
    index: int = 0
    """The operation's index in block `seq` of `lane`."""

    @property
    def at_ms(self) -> int:
        """Milliseconds since the Unix epoch, by the author's clock."""
        return self.hlc >> 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """Changes that have left the window. The reader should re-read the current state."""

    missed_count: int
    """Counts all changes, regardless of the reader's filter."""
    position: int
    """The last position missed. Reading continues after it."""

    @property
    def first_position(self) -> int:
        """The first position missed."""
        return self.position - self.missed_count + 1


class Feed:
    """The window of newest changes. Never blocks; the state service waits for new ones."""

    __slots__ = ("_count", "_count_max", "_expand", "_rows", "_size_bytes", "_size_max_bytes", "last_position")

    def __init__(
        self,
        expand: Callable[[Row], Sequence[Change]],
        *,
        count_max: int = WINDOW_COUNT_MAX,
        size_max_bytes: int = WINDOW_SIZE_MAX_BYTES,
    ) -> None:
        """`expand` converts a row into its changes."""
        self._expand = expand
        self._rows: deque[Row] = deque()
        self._count_max = count_max
        self._size_max_bytes = size_max_bytes
        self._count = 0
        self._size_bytes = 0
        self.last_position = 0

    def begin(self, position: int) -> None:
        """Start after `position`, the last one published before the checkpoint."""
        assert not self._rows
        self.last_position = position

    def publish(self, rows: Sequence[Row]) -> None:
        """Append rows with consecutive positions."""
        for row in rows:
            assert row.position == self.last_position + 1
            self.last_position += row.count
            self._rows.append(row)
            self._count += row.count
            self._size_bytes += row.size_bytes
        while len(self._rows) > 1 and (self._count > self._count_max or self._size_bytes > self._size_max_bytes):
            gone = self._rows.popleft()
            self._count -= gone.count
            self._size_bytes -= gone.size_bytes

    def newest_blocks(self) -> Iterator[tuple[Level, Entry]]:
        """Yield (level, block) from the window, newest first. A block can appear once per level."""
        return ((row.level, row.entry) for row in reversed(self._rows) if row.entry is not None)

    def position_before(self, at_ms: int) -> int:
        """Return the position to read from to get all changes at or after `at_ms` (Unix milliseconds, by authors' clocks).

        Returns 0 if the window may not reach back that far, so that the reader gets a `Gap`.
        """
        for index, row in enumerate(self._rows):
            if row.at_ms is not None and row.at_ms >= at_ms:
                return 0 if index == 0 else row.position - 1
        return self.last_position

    def read(self, since: int, *, count_max: int, wanted: ChangeFilter = EVERYTHING) -> tuple[tuple[Change | Gap, ...], int]:
        """Read up to about `count_max` matching changes after `since`, preceded by a `Gap` if some are gone.

        Returns:
          (changes, last position examined). If that position is above `since`, more may follow even when nothing matched.
        """
        if since >= self.last_position:
            return (), since
        first = self._rows[0].position if self._rows else self.last_position + 1
        found: list[Change | Gap] = []
        if since + 1 < first:
            found.append(Gap(missed_count=first - 1 - since, position=first - 1))
            since = first - 1
        start = bisect_right(self._rows, since + 1, key=attrgetter("position")) - 1
        position, look_count = since, 0
        for at in range(max(0, start), len(self._rows)):
            row = self._rows[at]
            position = row.position + row.count - 1
            if wanted.may_hold(row):
                look_count += 1
                found.extend(change for change in self._expand(row) if change.position > since and wanted.passes(change))
            if len(found) >= count_max or look_count >= SCAN_ROW_COUNT_MAX:
                break
        return tuple(found), position


@lru_cache(maxsize=256)
def _key_of(node_id: str) -> bytes:
    """Cached, because decoding base58 costs more than the rest of a row's filter."""
    return public_key_of_node(node_id)


# The topics that can carry each kind of record, so that a block can be filtered out without decoding it. An undecodable
# operation counts as its topic's own record kind.
TOPICS_OF_RECORD: dict[RecordKind, frozenset[Topic]] = {
    record: frozenset(event.topic for event in EVENT_TYPES if event.record is record)
    | frozenset(topic for topic in Topic if topic.value == record.value)
    for record in RecordKind
}
