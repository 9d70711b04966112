"""The merged CRDT state of one object.

An `ObjectState` is the join of all class-C operations on its object, so it does not depend on their order. Ownership and
deletion do depend on order, and are set when operations become final. A record's own fields are stored under the writer "". A
VM's status is stored per writing node, and readers use the lease holder's.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache
from operator import gt
from typing import Any

from formation.core.codec import ARRAY, UNSIGNED, encode, item_head
from formation.core.event import (
    Effect,
    ImageHeld,
    RecordKind,
    ValueCounted,
    ValuePut,
    ValueRemoved,
    VmDescribed,
    VmLabelled,
)
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES
from formation.state.crdt import Elements, Fields, MultiValue, ORSet, ORValue, PNCounter, Settled, Stamp, Wins
from formation.state.log.block import ValidatedOp
from formation.state.log.validate import written_fields

CONTAINERS_WRITER = "containers"
"""The key among an app VM's fields under which the ids of its containers are. No node has this id."""

# Constant parts of the dump of an object that holds only a value: the head of the 11-element array, no owner, not created,
# deleted or placed; (the charge;) no fields, holders, labels or description; (the value;) no counter.
_VALUE_BEGINNING = item_head(ARRAY, 11) + encode(["", None, False, None])[1:]
_VALUE_MIDDLE = encode([[], None, None, None])[1:]
_VALUE_END = encode([None])[1:]


@dataclass(slots=True, eq=False)
class ObjectState:
    """The state of one object. Rarely used parts are allocated on first write."""

    owner: str = ""
    """The owner's AccountId; empty if there is none."""
    made: Stamp | None = None
    """Stamp of the intent that created the object."""
    is_deleted: bool = False
    placed: tuple[str, str, int, int, int] | None = None
    """(NodeId, reason, hlc, fence height, fence index) of the newest placement, even if its lease has expired."""
    charged: int = 0
    """Bytes counted against the owner's quota."""
    fields: dict[str, Fields] = field(default_factory=dict)
    holders: Elements | None = None
    labels: ORSet | None = None
    words: MultiValue | None = None
    value: ORValue | None = None
    count: PNCounter | None = None
    version: int = 0
    """Changes on every write, for cache invalidation."""

    def join(self, op: ValidatedOp, *, mark: int, wins: Wins = gt) -> None:
        """Join one class-C operation.

        Args:
          mark: spine time, stored with the tombstones that the operation leaves. Irrelevant for state that is not final.
        """
        event = op.event
        assert event is not None
        match event.effect:
            case Effect.KEEP:
                self._keep(op, mark, wins)
            case Effect.PUT | Effect.SET:
                if event.effect is Effect.PUT and event.record is RecordKind.VM and (self.made is None or op.stamp < self.made):
                    self.made, self.owner = op.stamp, op.account
                writer, values = written_fields(op)
                fields = self.fields.get(writer)
                if fields is None:
                    fields = self.fields[writer] = Fields()
                for name, value in values.items():
                    fields.write(name, value, op.stamp, wins)
            case Effect.ADD | Effect.REMOVE:
                if self.holders is None:
                    self.holders = Elements()
                self.holders.write(op.node_id, isinstance(event, ImageHeld), op.stamp, wins)
            case Effect.LABEL:
                assert isinstance(event, VmLabelled)
                if self.labels is None:
                    self.labels = ORSet()
                for label in event.add:
                    self.labels.add(label, op.stamp, author_of(op))
                self.labels.remove(event.remove, event.seen, mark)
            case Effect.DESCRIBE:
                assert isinstance(event, VmDescribed)
                if self.words is None:
                    self.words = MultiValue()
                self.words.write(event.text, op.stamp, author_of(op), seen=event.seen, mark=mark)
            case _:
                raise AssertionError(f"{event.verb} is not joined into cells")

    def _keep(self, op: ValidatedOp, mark: int, wins: Wins) -> None:
        event = op.event
        if isinstance(event, ValueCounted):
            if self.count is None:
                self.count = PNCounter()
            self.count.add(event.delta, op.lane, op.seq, op.index)
            return
        if self.value is None:
            self.value = ORValue()
        if isinstance(event, ValuePut):
            self.value.put(event.value, op.stamp, author_of(op), wins)
        else:
            assert isinstance(event, ValueRemoved)
            self.value.remove(event.seen, mark)

    @property
    def has_tombstones(self) -> bool:
        """Whether there are tombstones that `forget` might drop."""
        return any(part is not None and part.has_tombstones for part in (self.labels, self.words, self.value))

    def forget(self, is_settled: Settled) -> bool:
        """Drop settled tombstones, and return whether the object is now empty."""
        for part in (self.labels, self.words, self.value):
            if part is not None:
                part.forget(is_settled)
        if self.value is None or not self.value.is_empty:
            return False
        self.value = None
        return self.count is None

    def lower_stamps(self, hlc: int) -> None:
        """Let writes from the millisecond after `hlc` on replace all present ones."""
        for part in (*self.fields.values(), self.labels, self.words, self.value):
            if part is not None:
                part.lower_stamps(hlc)
        if self.placed is not None:
            self.placed = (*self.placed[:2], min(self.placed[2], hlc), *self.placed[3:])

    def copy(self) -> ObjectState:
        """Return an independent copy."""
        clone = ObjectState()
        clone.owner, clone.made, clone.is_deleted, clone.placed = self.owner, self.made, self.is_deleted, self.placed
        clone.charged = self.charged
        clone.fields = {writer: fields.copy() for writer, fields in self.fields.items()}
        clone.holders = None if self.holders is None else self.holders.copy()
        clone.labels = None if self.labels is None else self.labels.copy()
        clone.words = None if self.words is None else self.words.copy()
        clone.value = None if self.value is None else self.value.copy()
        clone.count = None if self.count is None else self.count.copy()
        return clone

    def dump(self) -> list[Any]:
        """Return canonical plain values for the state root and snapshots."""
        return [
            self.owner,
            None if self.made is None else list(self.made),
            self.is_deleted,
            None if self.placed is None else list(self.placed),
            self.charged,
            [[writer, fields.dump()] for writer, fields in sorted(self.fields.items())],
            None if self.holders is None else self.holders.dump(),
            None if self.labels is None else self.labels.dump(),
            None if self.words is None else self.words.dump(),
            None if self.value is None else self.value.dump(),
            None if self.count is None else self.count.dump(),
        ]

    def encoded(self) -> bytes:
        """Return the deterministic CBOR of `dump`, with a fast path for objects that hold only a value (the common case)."""
        value = self.value.encoded() if self.value is not None and self._is_value_alone else None
        if value is None:
            # Other objects may contain maps, which need canonical key order.
            return encode(self.dump())
        return b"".join((_VALUE_BEGINNING, item_head(UNSIGNED, self.charged), _VALUE_MIDDLE, value, _VALUE_END))

    @property
    def _is_value_alone(self) -> bool:
        return (
            not self.fields
            and self.count is None
            and not self.owner
            and self.made is None
            and self.placed is None
            and not self.is_deleted
            and self.holders is None
            and self.labels is None
            and self.words is None
        )

    @classmethod
    def load(cls, plain: list[Any]) -> ObjectState:
        """Load a value produced by `dump`."""
        cell = cls()
        cell.owner, made, cell.is_deleted, placed, cell.charged, fields, holders, labels, words, value, count = plain
        cell.made = None if made is None else (made[0], made[1])
        cell.placed = None if placed is None else (placed[0], placed[1], placed[2], placed[3], placed[4])
        cell.fields = {writer: Fields.load(part) for writer, part in fields}
        cell.holders = None if holders is None else Elements.load(holders)
        cell.labels = None if labels is None else ORSet.load(labels)
        cell.words = None if words is None else MultiValue.load(words)
        cell.value = None if value is None else ORValue.load(value)
        cell.count = None if count is None else PNCounter.load(count)
        return cell


def author_of(op: ValidatedOp) -> bytes:
    """Return the CRDT author of an operation: the account for an intent, or node key plus account under a delegation."""
    return op.account.encode() if op.digest else _delegate(op.lane[:PUBLIC_KEY_SIZE_BYTES], op.account)


@lru_cache(maxsize=16_384)
def _delegate(node_key: bytes, account: str) -> bytes:
    return node_key + account.encode()
