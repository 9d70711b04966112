"""CRDTs: registers, sets and counters whose value does not depend on the order in which writes arrive.

A stamp (hlc, tie) orders writes. The tie is lane ‖ seq ‖ index for a node's write, and the digest for a signed intent, so
distinct writes never share a stamp. The tie is also the write's **dot**, by which a later write says that it saw this one. Each
class is a join semilattice: writes commute and are idempotent, and `merge` is also associative.

In the observed-remove types (`MultiValue`, `ORSet`, `ORValue`) a write is live unless a removal names its dot or the
same author wrote again later. The second rule keeps one write per author (Bieniusa et al. 2012, "An optimized conflict-free
replicated set"). An author is anyone sure to have seen its own earlier writes: an account for intents, or node key ‖ account
under a delegation (not the lane, so that restarts leave no entries behind).

**Tombstones.** The dot of a removed write is kept so that the write stays removed if it arrives late or twice. The caller
applies each operation once and knows when a write can no longer arrive, so it calls `forget(is_settled)`, at the same point of
the order on every replica. A dot is settled when it and all older writes by its author are applied or permanently void:

- lane ‖ seq ‖ index: the final cut has reached that seq, or the lane was closed below it;
- an intent's digest: a full intent lifetime has passed since the removal, which is newer than the intent it saw. For this,
  each removal carries a caller-chosen *mark*, such as spine time;
- a dot of any other length names nothing and is settled at once.

`dump()` returns canonical, sorted lists that can be encoded as CBOR, and `load()` reverses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import gt, itemgetter
from typing import Any, Self

from formation.core.codec import ARRAY, UNSIGNED, bytes_head, encode, item_head
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES

Stamp = tuple[int, bytes]
"""(hlc, tie); sorts in write order."""

Wins = Callable[[Stamp, Stamp], bool]
"""(new, held) -> whether the new write replaces the held one."""

Settled = Callable[[bytes, int], bool]
"""(dot, mark of its newest removal) -> whether it and its author's older writes can no longer arrive."""

_SEQ_SIZE_BYTES = 8
_PAIR, _WRITE, _NOTHING = item_head(ARRAY, 2), item_head(ARRAY, 4), encode(None)
"""CBOR fragments for `ORValue.encoded`."""
INDEX_SIZE_BYTES = 4
# A removal leaves elements × dots tombstones: 64 × 64 would turn a 12 KB operation into 0.8 MB. 256 pairs take at most 48 KB,
# less than one operation may hold.
REMOVE_PAIR_COUNT_MAX = 256
# Sums saturate here to stay within CBOR and SQLite integers.
SUM_MAX = (1 << 63) - 1


def stamp_of(hlc: int, lane: bytes, seq: int, index: int) -> Stamp:
    """Return the stamp of a node's own operation."""
    return (hlc, lane + seq.to_bytes(_SEQ_SIZE_BYTES, "big") + index.to_bytes(INDEX_SIZE_BYTES, "big"))


def follows(new: Stamp, held: Stamp) -> bool:
    """Order two writes of one node by their positions in its lanes, which no clock affects, and all others by their stamps."""
    if new[1][:PUBLIC_KEY_SIZE_BYTES] == held[1][:PUBLIC_KEY_SIZE_BYTES]:
        return new[1] > held[1]
    return new > held


def _lower(writes: dict[Any, tuple[Stamp, Any]], hlc: int) -> None:
    """Move the stamps above `hlc` down to just above it, in the same order."""
    ranks = {late: rank for rank, late in enumerate(sorted({stamp[0] for stamp, _ in writes.values() if stamp[0] > hlc}), 1)}
    writes.update({key: ((hlc + ranks[at], tie), value) for key, ((at, tie), value) in writes.items() if at in ranks})


class _Registers:
    """Last-writer-wins registers by name: each keeps the write with the highest stamp."""

    __slots__ = ("_cells",)

    def __init__(self) -> None:
        self._cells: dict[str, tuple[Stamp, Any]] = {}

    def write(self, name: str, value: Any, stamp: Stamp, wins: Wins = gt) -> None:
        """Join one write."""
        cell = self._cells.get(name)
        if cell is None or wins(stamp, cell[0]):
            self._cells[name] = (stamp, value)

    def merge(self, other: Self) -> None:
        """Merge another replica's state."""
        for name, (stamp, value) in other._cells.items():
            self.write(name, value, stamp)

    def copy(self) -> Self:
        """Return an independent copy. The immutable entries are shared."""
        clone = type(self)()
        clone._cells = dict(self._cells)
        return clone


class Fields(_Registers):
    """A map of last-writer-wins fields."""

    __slots__ = ()

    def lower_stamps(self, hlc: int) -> None:
        """Let writes from the millisecond after `hlc` on replace all present ones."""
        _lower(self._cells, hlc)

    def replace(self, name: str, value: Any, stamp: Stamp) -> None:
        """Write a field in final order, overriding its value regardless of stamps. The field's stamp never decreases."""
        cell = self._cells.get(name)
        self._cells[name] = (stamp if cell is None else max(cell[0], stamp), value)

    def remove(self, name: str) -> None:
        """Remove a field in final order. Only for a field that no later commutative operation writes."""
        self._cells.pop(name, None)

    def get(self, name: str) -> Any:
        """Return one field's value; None if it is absent."""
        cell = self._cells.get(name)
        return None if cell is None else cell[1]

    def read(self) -> dict[str, Any]:
        """Return the field values."""
        return {name: cell[1] for name, cell in self._cells.items()}

    def stamp(self, name: str) -> Stamp | None:
        """Return the stamp of the field's winning write."""
        cell = self._cells.get(name)
        return None if cell is None else cell[0]

    def dump(self) -> list[Any]:
        """Return [name, hlc, tie, value] per field, sorted by name."""
        return [[name, *stamp, value] for name, (stamp, value) in sorted(self._cells.items(), key=itemgetter(0))]

    @classmethod
    def load(cls, plain: list[Any]) -> Fields:
        """Load a value produced by `dump`."""
        made = cls()
        made._cells = {name: ((hlc, tie), value) for name, hlc, tie, value in plain}
        return made


class Elements(_Registers):
    """A set in which each element has a single writer (a node adds and removes itself).

    With one writer per element, an observed-remove set reduces to last-writer-wins. An addition writes True, a removal False.
    """

    __slots__ = ()

    @property
    def count(self) -> int:
        """Number of elements stored, including removed ones."""
        return len(self._cells)

    def keep(self, wanted: Callable[[str], bool]) -> None:
        """Forget elements that `wanted` rejects. Their writers must not write again."""
        self._cells = {element: cell for element, cell in self._cells.items() if wanted(element)}

    def read(self) -> tuple[str, ...]:
        """Return the present elements, sorted."""
        return tuple(sorted(e for e, cell in self._cells.items() if cell[1]))

    def dump(self) -> list[Any]:
        """Return [element, hlc, tie, 1 if present else 0], sorted by element."""
        return [[element, *stamp, int(present)] for element, (stamp, present) in sorted(self._cells.items(), key=itemgetter(0))]

    @classmethod
    def load(cls, plain: list[Any]) -> Elements:
        """Load a value produced by `dump`."""
        made = cls()
        made._cells = {element: ((hlc, tie), bool(present)) for element, hlc, tie, present in plain}
        return made


class _Writes:
    """State of one observed-remove value: each author's newest write, and the removed dots."""

    __slots__ = ("_newest", "_removed")

    def __init__(self) -> None:
        self._newest: dict[bytes, tuple[Stamp, Any]] = {}
        """Each author's newest write. A removed write's value is replaced by None, since it may be large and is never read."""
        self._removed: dict[bytes, int] = {}
        """Dot -> highest mark of the removals that named it."""

    @property
    def is_empty(self) -> bool:
        """Whether there are no writes and no tombstones, so that the value can be dropped."""
        return not self._newest and not self._removed

    @property
    def has_tombstones(self) -> bool:
        """Whether there are tombstones that `forget` might drop."""
        return bool(self._removed)

    @property
    def removed_count(self) -> int:
        """Number of tombstones."""
        return len(self._removed)

    def is_of(self, author: bytes) -> bool:
        """Whether only `author` has written and nothing was removed."""
        return not self._removed and (not self._newest or (len(self._newest) == 1 and author in self._newest))

    def dots(self) -> tuple[bytes, ...]:
        """Return the dots of the live writes, oldest first. A removal made now must name these."""
        return tuple(stamp[1] for stamp, _ in self._live())

    def forget(self, is_settled: Settled) -> None:
        """Drop settled tombstones."""
        settled = {dot for dot, mark in self._removed.items() if is_settled(dot, mark)}
        for dot in settled:
            del self._removed[dot]
        for author in [author for author, (stamp, _) in self._newest.items() if stamp[1] in settled]:
            del self._newest[author]

    def lower_stamps(self, hlc: int) -> None:
        """Let writes from the millisecond after `hlc` on replace all present ones."""
        _lower(self._newest, hlc)

    def dump(self) -> list[Any]:
        """Return [[[author, hlc, tie, value]…], [[dot, mark]…]], both sorted."""
        return [
            [[author, *stamp, value] for author, (stamp, value) in sorted(self._newest.items(), key=itemgetter(0))],
            [[dot, mark] for dot, mark in sorted(self._removed.items())],
        ]

    def _live(self) -> list[tuple[Stamp, Any]]:
        return sorted((write for write in self._newest.values() if write[0][1] not in self._removed), key=itemgetter(0))

    def _join(self, value: Any, stamp: Stamp, author: bytes) -> None:
        held = self._newest.get(author)
        if held is None or held[0] < stamp:
            self._newest[author] = (stamp, None if stamp[1] in self._removed else value)

    def _hide(self, marks: Iterable[tuple[bytes, int]]) -> None:
        for dot, mark in marks:
            if self._removed.get(dot, -1) < mark:
                self._removed[dot] = mark
        for author, (stamp, value) in self._newest.items():
            if value is not None and stamp[1] in self._removed:
                self._newest[author] = (stamp, None)

    def merge(self, other: Self) -> None:
        """Merge another replica's state."""
        self._hide(other._removed.items())
        for author, (stamp, value) in other._newest.items():
            self._join(value, stamp, author)

    def copy(self) -> Self:
        """Return an independent copy."""
        clone = type(self)()
        clone._newest, clone._removed = dict(self._newest), dict(self._removed)
        return clone

    @classmethod
    def load(cls, plain: list[Any]) -> Self:
        """Load a value produced by `dump`."""
        made = cls()
        made._newest = {author: ((hlc, tie), value) for author, hlc, tie, value in plain[0]}
        made._removed = dict(plain[1])
        return made


class MultiValue(_Writes):
    """A multi-value register: a write replaces the writes that it saw, and concurrent writes are all kept."""

    __slots__ = ()

    def write(self, value: Any, stamp: Stamp, author: bytes, *, seen: Iterable[bytes] = (), mark: int = 0) -> None:
        """Join a write that saw the dots in `seen`."""
        # Ignore the write's own dot, or it would remove itself.
        self._hide((dot, mark) for dot in seen if dot != stamp[1])
        self._join(value, stamp, author)

    def read(self) -> tuple[Any, ...]:
        """Return the live values, oldest first."""
        return tuple(value for _, value in self._live())


class ORValue(_Writes):
    """One key of an observed-remove map. It is present while any put is live, and reads as the latest live put."""

    __slots__ = ()

    def put(self, value: Any, stamp: Stamp, author: bytes, wins: Wins = gt) -> None:
        """Join one put; its dot is the stamp's tie."""
        # `_join`, inlined because this is the state machine's hottest path.
        held = self._newest.get(author)
        if held is None or wins(stamp, held[0]):
            self._newest[author] = (stamp, None if stamp[1] in self._removed else value)

    def sizes_beside(self, author: bytes) -> tuple[int, ...]:
        """Return the stored size of each other author's value. Values must be bytes."""
        return tuple(len(value or b"") for writer, (_, value) in self._newest.items() if writer != author)

    def remove(self, seen: Iterable[bytes], mark: int = 0) -> None:
        """Remove the puts named in `seen`. Other puts stay (add wins)."""
        self._hide((dot, mark) for dot in seen)

    def encoded(self) -> bytes | None:
        """Return the deterministic CBOR of `dump`, four times faster than the encoder; None if a value is not bytes."""
        parts = [_PAIR, item_head(ARRAY, len(self._newest))]
        for author, ((hlc, tie), value) in sorted(self._newest.items(), key=itemgetter(0)):
            parts += (_WRITE, bytes_head(len(author)), author, item_head(UNSIGNED, hlc), bytes_head(len(tie)), tie)
            if value is None:
                parts.append(_NOTHING)
            elif type(value) is bytes:
                parts += (bytes_head(len(value)), value)
            else:
                return None
        parts.append(item_head(ARRAY, len(self._removed)))
        for dot, mark in sorted(self._removed.items()):
            parts += (_PAIR, bytes_head(len(dot)), dot, item_head(UNSIGNED, mark))
        return b"".join(parts)

    @property
    def is_present(self) -> bool:
        """Whether a put is live."""
        return any(stamp[1] not in self._removed for stamp, _ in self._newest.values())

    def read(self) -> Any:
        """Return the latest live value, or None (see `is_present`)."""
        live = self._live()
        return live[-1][1] if live else None

    def stamp(self) -> Stamp | None:
        """Return the stamp of the latest live put."""
        live = self._live()
        return live[-1][0] if live else None


class ORSet:
    """An observed-remove set: an addition wins over a removal that did not see it."""

    __slots__ = ("_cells",)

    def __init__(self) -> None:
        self._cells: dict[str, ORValue] = {}

    def add(self, element: str, stamp: Stamp, author: bytes) -> None:
        """Join one addition; several elements may share one operation's stamp."""
        self._cell(element).put(1, stamp, author)

    def remove(self, elements: Iterable[str], seen: Iterable[bytes], mark: int = 0) -> None:
        """Remove the additions with these dots from each element.

        Does nothing if there are more than `REMOVE_PAIR_COUNT_MAX` (element, dot) pairs. The caller voids such an operation
        first, so that its author gets an error.
        """
        wanted, dots = tuple(elements), tuple(seen)
        if dots and len(wanted) * len(dots) <= REMOVE_PAIR_COUNT_MAX:
            for element in wanted:
                self._cell(element).remove(dots, mark)

    def read(self) -> tuple[str, ...]:
        """Return the present elements, sorted."""
        return tuple(sorted(element for element, cell in self._cells.items() if cell.is_present))

    @property
    def has_tombstones(self) -> bool:
        """Whether there are tombstones that `forget` might drop."""
        return any(cell.has_tombstones for cell in self._cells.values())

    def dots(self, element: str) -> tuple[bytes, ...]:
        """Return the dots of an element's live additions."""
        cell = self._cells.get(element)
        return () if cell is None else cell.dots()

    def forget(self, is_settled: Settled) -> None:
        """Drop settled tombstones."""
        for key, cell in list(self._cells.items()):
            cell.forget(is_settled)
            if cell.is_empty:
                del self._cells[key]

    def lower_stamps(self, hlc: int) -> None:
        """Let writes from the millisecond after `hlc` on replace all present ones."""
        for cell in self._cells.values():
            cell.lower_stamps(hlc)

    def merge(self, other: ORSet) -> None:
        """Merge another replica's state."""
        for key, cell in other._cells.items():
            self._cell(key).merge(cell)

    def copy(self) -> ORSet:
        """Return an independent copy."""
        clone = ORSet()
        clone._cells = {key: cell.copy() for key, cell in self._cells.items()}
        return clone

    def dump(self) -> list[Any]:
        """Return [element, `ORValue` dump of its additions] pairs, sorted by element."""
        return [[key, cell.dump()] for key, cell in sorted(self._cells.items())]

    @classmethod
    def load(cls, plain: list[Any]) -> ORSet:
        """Load a value produced by `dump`."""
        made = cls()
        made._cells = {key: ORValue.load(cell) for key, cell in plain}
        return made

    def _cell(self, key: str) -> ORValue:
        cell = self._cells.get(key)
        if cell is None:
            cell = self._cells[key] = ORValue()
        return cell


class PNCounter:
    """A counter with one signed sum per lane, and the lane position that the sum includes.

    A lane's operations arrive in order, so the sum with the later position includes the other, and an operation at or before
    that position is already counted. The caller deduplicates an intent that several nodes carry.
    """

    __slots__ = ("_sums",)

    def __init__(self) -> None:
        self._sums: dict[bytes, tuple[int, int, int]] = {}
        """Lane -> (seq, index, sum)."""

    def add(self, delta: int, lane: bytes, seq: int, index: int) -> None:
        """Join one addition; sums saturate at ±`SUM_MAX`."""
        held = self._sums.get(lane, (0, -1, 0))
        if (seq, index) > held[:2]:
            self._sums[lane] = (seq, index, _saturated(held[2] + delta))

    @property
    def lane_count(self) -> int:
        """Number of lanes that contributed."""
        return len(self._sums)

    def has_lane(self, lane: bytes) -> bool:
        """Whether this lane contributed."""
        return lane in self._sums

    def read(self) -> int:
        """Return the total."""
        return _saturated(sum(held[2] for held in self._sums.values()))

    def merge(self, other: PNCounter) -> None:
        """Merge another replica's state."""
        for lane, theirs in other._sums.items():
            if lane not in self._sums or self._sums[lane][:2] < theirs[:2]:
                self._sums[lane] = theirs

    def copy(self) -> PNCounter:
        """Return an independent copy."""
        clone = PNCounter()
        clone._sums = dict(self._sums)
        return clone

    def dump(self) -> list[Any]:
        """Return [lane, seq, index, sum], sorted by lane."""
        return [[lane, *held] for lane, held in sorted(self._sums.items())]

    @classmethod
    def load(cls, plain: list[Any]) -> PNCounter:
        """Load a value produced by `dump`."""
        made = cls()
        made._sums = {lane: (seq, index, total) for lane, seq, index, total in plain}
        return made


def _saturated(total: int) -> int:
    return max(-SUM_MAX, min(SUM_MAX, total))
