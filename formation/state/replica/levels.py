"""Passes observed and certified blocks on to the journal, the overlay, the view and the change feed. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter

from formation.core.codec import ARRAY, UNSIGNED, bytes_head, item_head
from formation.core.event import Effect as EventEffect
from formation.core.event import RecordKind, Topic
from formation.state.change_feed import Change, Level, Row
from formation.state.log.block import Entry, LaneId, ValidatedOp
from formation.state.log.chain import Lane
from formation.state.log.validate import IntentVerifier, validate_block
from formation.state.machine.apply import State
from formation.state.machine.object_table import CELL_KINDS
from formation.state.replica.acks import ORDERED_KINDS
from formation.state.replica.journal import Journal, JournalKind
from formation.state.replica.lanes import Lanes
from formation.state.replica.proposals import CutOracle
from formation.state.store.interface import Record
from formation.state.view import View

_DIGEST = attrgetter("digest")


class Levels:
    """Tracks the operations that are not final yet. Implements `view.Observed`."""

    def __init__(self, state: State, lanes: Lanes, journal: Journal, oracle: CutOracle, verifier: IntentVerifier) -> None:
        self._state, self._lanes, self._journal, self._oracle = state, lanes, journal, oracle
        self._intent_verifier = verifier
        self._observed_index: dict[tuple[RecordKind, str], list[ValidatedOp]] | None = None
        self.counts = [0, 0]
        """Operations [observed, certified] since genesis."""
        self.view = View(state, self)

    def record(self, now_ns: int) -> None:
        """Journal new evidence and the blocks that reached a level, and queue their rows for the feed."""
        if self._lanes.forks.new_evidence:
            for raw in self._lanes.forks.new_evidence:
                self._journal.record(Record(JournalKind.EVIDENCE, raw))
            self._lanes.forks.new_evidence = []
        log, self._lanes.table.log = self._lanes.table.log, []
        if log:
            self._observed_index = None
        for level, entry in log:
            block = entry.block
            if (lane := self._lanes.get(LaneId(block.lane))) is None:
                # Closing one lane can release a block of another that the same height then closes. A replay would skip that
                # block, so reporting it would shift the feed's positions after a restart.
                continue
            count = len(block.ops)
            if level is Level.OBSERVED:
                self._journal.record(Record(JournalKind.BLOCK, entry.raw, block.lane, block.seq))
                self.counts[0] += count
            else:
                self.counts[1] += count
                self._note_certified(lane, entry, now_ns)
            self._journal.report(Row(position=self._journal.next_position, count=count, level=level, entry=entry))

    def _note_certified(self, lane: Lane, entry: Entry, now_ns: int) -> None:
        # Validate now, while the spine is not waiting: verifying intent signatures is the slowest step.
        judged = self.judged(entry)
        self._state.certify(entry.hash, judged)
        is_ordered = entry.block.kind in ORDERED_KINDS and any(op.is_ordered for op in judged)
        risen = Record(JournalKind.RISEN, encode_risen(lane.id, entry.block.seq))
        wake = self._journal.record_lazily(risen, now_ns, is_commit_expected=is_ordered or lane.is_streaming)
        if wake is not None:
            self._lanes.out.append(wake)
        is_awaited = is_ordered or _is_awaited(entry, judged)
        self._oracle.note_certified(entry, is_awaited=is_awaited, now_ns=now_ns)

    def judged(self, entry: Entry) -> tuple[ValidatedOp, ...]:
        """Return a block's operations after stateless validation."""
        return entry.judged or validate_block(entry, self._intent_verifier)

    def observed_ops(self, record: RecordKind, object_id: str) -> Sequence[ValidatedOp]:
        """Return the uncertified commutative operations on an object."""
        return self._observed().get((record, object_id), ())

    def observed_ids(self, record: RecordKind) -> Iterable[str]:
        """Return the ids of the objects that have uncertified commutative operations."""
        return (object_id for kind, object_id in self._observed() if kind is record)

    def forget_observed(self) -> None:
        """Invalidate the index of observed operations after lanes were dropped or a height was applied."""
        self._observed_index = None

    def _observed(self) -> dict[tuple[RecordKind, str], list[ValidatedOp]]:
        if self._observed_index is None:
            index: dict[tuple[RecordKind, str], list[ValidatedOp]] = {}
            for lane in map(self._lanes.get, self._lanes.table.uncertified):
                for _, entry in sorted(lane.chain.items()) if lane is not None else ():
                    for op in self.judged(entry):
                        if op.event is not None and not op.is_ordered and op.event.effect is not EventEffect.NOTE:
                            index.setdefault((op.record, op.object_id), []).append(op)
            self._observed_index = index
        return self._observed_index

    def expand(self, row: Row) -> tuple[Change, ...]:
        """Return the changes in a feed row."""
        verdict_pairs = (
            row.decided if row.entry is None else tuple((op, self.void_now(op, row.level)) for op in self.judged(row.entry))
        )
        return tuple(self._change(op, row.position + i, row.level, void) for i, (op, void) in enumerate(verdict_pairs))

    def void_now(self, op: ValidatedOp, level: Level) -> str:
        """Return why a non-final operation is void in the current state, or ""."""
        if op.void or op.is_ordered or level is Level.OBSERVED:
            return op.void
        cell = self._state.cell(op.record, op.object_id) if op.record in CELL_KINDS else None
        void = self._state.void_reason(op, owner=None if cell is None else cell.owner)
        # A reader may come after the end of the turn that signed it.
        return "" if self._state.intents.has_acted(op.digest) else void

    def _change(self, op: ValidatedOp, position: int, level: Level, void: str) -> Change:
        return Change(
            position=position,
            level=level,
            record=op.record,
            object_id=op.object_id,
            verb=op.verb,
            topic=op.topic,
            event=op.event,
            node_id=op.node_id,
            account=op.account,
            hlc=op.hlc,
            trace_id=op.trace_id or (self.view.trace_id(op.object_id) if op.record is RecordKind.VM else ""),
            void=void,
            lane=op.lane,
            seq=op.seq,
            index=op.index,
        )


def _is_awaited(entry: Entry, ops: Sequence[ValidatedOp]) -> bool:
    """Whether a client may be waiting until the block is final, as the senders of intents and images do."""
    return any(map(_DIGEST, ops)) or (entry.block.kind == Topic.IMAGE and any(op.record is RecordKind.IMAGE for op in ops))


def encode_risen(lane: bytes, seq: int) -> bytes:
    """Encode CBOR [lane, seq] by hand, because this runs for every certified block."""
    return b"".join((item_head(ARRAY, 2), bytes_head(len(lane)), lane, item_head(UNSIGNED, seq)))
