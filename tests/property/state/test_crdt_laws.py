"""A CRDT's value depends only on the set of operations, not on their order, duplicates or merge path.

Each type is compared with a naive model that keeps the whole set. The tests try every permutation of small sets, with
duplicates, and split over three replicas that then merge.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from formation.core.codec import encode
from formation.state import crdt
from formation.state.crdt import Elements, Fields, MultiValue, ORSet, ORValue, PNCounter, Stamp

AUTHORS = (b"ann", b"bob")
# Two authors with three interleaved writes each. The tie-breaker decides between the two writes at hlc 2.
WRITES: dict[bytes, tuple[Stamp, bytes]] = {
    tie: ((hlc, tie), author)
    for author, hlcs in zip(AUTHORS, ((1, 2, 5), (2, 3, 4)), strict=True)
    for hlc in hlcs
    for tie in (author[:1] + bytes([hlc]),)
}
TIES = sorted(WRITES)


@dataclass(frozen=True)
class Write:
    tie: bytes
    key: str = "x"
    seen: frozenset[bytes] = frozenset()

    @property
    def stamp(self) -> Stamp:
        return WRITES[self.tie][0]

    @property
    def author(self) -> bytes:
        return WRITES[self.tie][1]

    @property
    def value(self) -> str:
        return f"{self.key}@{self.tie.hex()}"


@dataclass(frozen=True)
class Remove:
    seen: frozenset[bytes]
    keys: frozenset[str] = frozenset("x")
    mark: int = 0


Op = Any


@dataclass(frozen=True)
class Kind:
    """One type under test: how to create, write, read and reload it, and its naive model."""

    make: Callable[[], Any]
    write: Callable[[Any, Op], None]
    read: Callable[[Any], Any]
    model: Callable[[frozenset[Op]], Any]
    load: Callable[[Any], Any]


def check(kind: Kind, ops: Sequence[Op], orders: Iterable[Sequence[Op]]) -> None:
    """Check that all orders give one value and one dump, also with duplicates, merges and reloads."""
    expected = kind.model(frozenset(ops))
    dumps = set()
    for order in orders:
        plain, doubled = kind.make(), kind.make()
        for op in order:
            kind.write(plain, op)
        for op in (*order, *order):
            kind.write(doubled, op)
        replicas = [kind.make() for _ in range(3)]
        for index, op in enumerate(order):
            kind.write(replicas[index % 3], op)
        one, two, three = replicas
        right = kind.load(two.dump())
        right.merge(three)
        left = one.copy()
        left.merge(two)
        left.merge(three)
        left.merge(left.copy())
        one.merge(right)
        before = encode(two.dump())
        for made in (plain, doubled, left, one, kind.load(plain.dump()), plain.copy()):
            assert kind.read(made) == expected
            dumps.add(encode(made.dump()))
        assert encode(two.dump()) == before, "merging changed the other"
    assert len(dumps) == 1


def live(ops: frozenset[Op], key: str = "x") -> list[Write]:
    """Return the writes of a key that are their author's newest and were not removed or replaced, oldest first."""
    writes = [op for op in ops if isinstance(op, Write) and op.key == key]
    named = {dot for op in ops if isinstance(op, Remove) and key in op.keys for dot in op.seen}
    named |= {dot for op in writes for dot in op.seen if dot != op.tie}
    newest = {author: max(op.stamp for op in writes if op.author == author) for author in {op.author for op in writes}}
    return sorted((op for op in writes if op.stamp == newest[op.author] and op.tie not in named), key=lambda op: op.stamp)


def latest(ops: frozenset[Op], key: str = "x") -> Any:
    words = live(ops, key)
    return words[-1].value if words else None


def write_or_value(cell: ORValue, op: Op) -> None:
    if isinstance(op, Write):
        cell.put(op.value, op.stamp, op.author)
    else:
        cell.remove(op.seen, op.mark)


def write_or_set(elements: ORSet, op: Op) -> None:
    if isinstance(op, Write):
        elements.add(op.key, op.stamp, op.author)
    else:
        elements.remove(op.keys, op.seen, op.mark)


def newest_by_key(ops: frozenset[Op]) -> dict[str, Write]:
    return {key: max((op for op in ops if op.key == key), key=lambda op: op.stamp) for key in {op.key for op in ops}}


VALUE = Kind(
    ORValue,
    write_or_value,
    lambda cell: (cell.is_present, cell.read()),
    lambda ops: (bool(live(ops)), latest(ops)),
    ORValue.load,
)
MULTI = Kind(
    MultiValue,
    lambda word, op: word.write(op.value, op.stamp, op.author, seen=op.seen, mark=op.stamp[0]),
    lambda word: (word.read(), word.dots()),
    lambda ops: (tuple(op.value for op in live(ops)), tuple(op.tie for op in live(ops))),
    MultiValue.load,
)
SET = Kind(ORSet, write_or_set, ORSet.read, lambda ops: tuple(key for key in "xy" if live(ops, key)), ORSet.load)
FIELDS = Kind(
    Fields,
    lambda cells, op: cells.write(op.key, op.value, op.stamp),
    Fields.read,
    lambda ops: {key: op.value for key, op in newest_by_key(ops).items()},
    Fields.load,
)
ELEMENTS = Kind(
    Elements,
    lambda cells, op: cells.write(op.key, op.author == AUTHORS[0], op.stamp),
    Elements.read,
    lambda ops: tuple(sorted(key for key, op in newest_by_key(ops).items() if op.author == AUTHORS[0])),
    Elements.load,
)
COUNTER = Kind(
    PNCounter,
    lambda counter, op: counter.add(op[3], *op[:3]),
    PNCounter.read,
    lambda ops: sum(op[3] for op in ops),
    PNCounter.load,
)

writes = st.builds(Write, st.sampled_from(TIES))
keyed = st.builds(Write, st.sampled_from(TIES), st.sampled_from("xy"))
words = st.sampled_from(TIES).flatmap(
    # The tie-breaker identifies the operation, so it must determine the set of seen dots.
    lambda tie: st.just(Write(tie, seen=frozenset(dot for dot in TIES if (hash_of(tie, dot)) % 3 == 0)))
)
dots = st.frozensets(st.sampled_from(TIES), max_size=3)
removes = st.builds(Remove, dots, st.just(frozenset("x")), st.integers(0, 2))
keyed_removes = st.builds(Remove, dots, st.frozensets(st.sampled_from("xy")), st.integers(0, 2))


def hash_of(tie: bytes, dot: bytes) -> int:
    return sum(tie) * 7 + sum(dot) * 13


def some(ops: st.SearchStrategy[Op]) -> st.SearchStrategy[list[Op]]:
    return st.lists(ops, min_size=1, max_size=5, unique=True)


KINDS: dict[str, tuple[Kind, st.SearchStrategy[list[Op]]]] = {
    "fields": (FIELDS, some(keyed)),
    "elements": (ELEMENTS, some(keyed)),
    "multi-value": (MULTI, some(words)),
    "or-value": (VALUE, some(st.one_of(writes, removes))),
    "or-set": (SET, some(st.one_of(keyed, keyed_removes))),
}
# The tie-breaker identifies a write, so it must determine the key.
KINDS["fields"] = (FIELDS, some(st.builds(Write, st.sampled_from(TIES)).map(lambda op: Write(op.tie, "xy"[op.tie[1] % 2]))))
KINDS["elements"] = (ELEMENTS, KINDS["fields"][1])


@pytest.mark.parametrize("name", KINDS)
@settings(max_examples=40, deadline=None)
@given(st.data())
def test_every_order_with_duplicates_and_merges_matches_the_model(name: str, data: st.DataObject) -> None:
    kind, strategy = KINDS[name]
    ops = data.draw(strategy)
    check(kind, ops, itertools.permutations(ops))


def in_lane_order(order: Sequence[tuple[bytes, int, int, int]]) -> bool:
    return all(one[0] != other[0] or one < other for one, other in itertools.combinations(order, 2))


additions = st.lists(
    st.tuples(st.sampled_from((b"l", b"m")), st.integers(1, 2), st.integers(0, 1), st.integers(-5, 5)),
    max_size=5,
    unique_by=lambda op: op[:3],
)


@settings(max_examples=80, deadline=None)
@given(additions)
def test_a_counter_counts_each_operation_once_in_any_interleaving_of_lanes(ops: list[tuple[bytes, int, int, int]]) -> None:
    """Each lane's operations arrive in order, but may be repeated."""
    for order in filter(in_lane_order, itertools.permutations(ops)):
        counters = [PNCounter() for _ in range(2)]
        for index, op in enumerate(order):
            # The first replica gets a prefix of each lane. The second gets everything, replayed from the start at each step.
            for again in order[: index + 1]:
                COUNTER.write(counters[1], again)
            if index < len(order) // 2:
                COUNTER.write(counters[0], op)
        counters[0].merge(counters[1])
        counters[1].merge(counters[0].copy())
        expected = COUNTER.model(frozenset(ops))
        assert [counter.read() for counter in counters] == [expected, expected]
        assert counters[0].dump() == counters[1].dump() == PNCounter.load(counters[0].dump()).dump()


class _Forgetful(ORValue):
    """Loses a removal that arrives before its write."""

    __slots__ = ()

    def _hide(self, marks: Iterable[tuple[bytes, int]]) -> None:
        here = {stamp[1] for stamp, _ in self._newest.values()}
        super()._hide([pair for pair in marks if pair[0] in here])


class _FirstWins(Fields):
    """Keeps the first write."""

    __slots__ = ()

    def write(self, name: str, value: Any, stamp: Stamp) -> None:
        if self.stamp(name) is None:
            super().write(name, value, stamp)


class _UnsortedDump(ORSet):
    """Dumps in arrival order."""

    __slots__ = ()

    def dump(self) -> list[Any]:
        return [[key, cell.dump()] for key, cell in self._cells.items()]


@pytest.mark.parametrize(
    ("mutant", "ops"),
    [
        (Kind(_Forgetful, VALUE.write, VALUE.read, VALUE.model, VALUE.load), [Write(TIES[0]), Remove(frozenset(TIES[:1]))]),
        (Kind(_FirstWins, FIELDS.write, FIELDS.read, FIELDS.model, FIELDS.load), [Write(TIES[0]), Write(TIES[1])]),
        (Kind(_UnsortedDump, SET.write, SET.read, SET.model, SET.load), [Write(TIES[0], "x"), Write(TIES[1], "y")]),
    ],
)
def test_model_detects_each_mutant(mutant: Kind, ops: list[Op]) -> None:
    with pytest.raises(AssertionError):
        check(mutant, ops, itertools.permutations(ops))


@settings(max_examples=60, deadline=None)
@given(st.lists(st.one_of(keyed, keyed_removes), max_size=8), st.randoms(use_true_random=False))
def test_forgetting_settled_dots_changes_no_value(ops: list[Op], rng: Any) -> None:
    """If each operation is applied only once, the tombstone of an applied write can be dropped at any time."""
    applied: list[bytes] = []
    forgetful, plain = ORSet(), ORSet()
    # Apply writes in stamp order, as within a lane, and insert removals anywhere.
    queue: list[Op] = sorted({op for op in ops if isinstance(op, Write)}, key=lambda op: op.stamp)
    for removal in ops:
        if isinstance(removal, Remove):
            queue.insert(rng.randrange(len(queue) + 1), removal)
    for index, op in enumerate(queue):
        for cells in (forgetful, plain):
            write_or_set(cells, op)
        if isinstance(op, Write):
            applied.append(op.tie)
        coming = {later.tie for later in queue[index + 1 :] if isinstance(later, Write)}
        forgetful.forget(lambda dot, _, coming=coming: dot not in coming)  # type: ignore[misc]
        assert forgetful.read() == plain.read()
    forgetful.forget(lambda *_: True)
    assert all(cell[1][1] == [] for cell in forgetful.dump()), "a tombstone was kept"


def test_saturated_sums_stay_in_sixty_four_bits() -> None:
    """Each lane's sum and the total must fit an untagged CBOR integer."""
    counter = PNCounter()
    for lane in (b"l", b"m"):
        counter.add(crdt.SUM_MAX, lane, 1, 0)
        counter.add(1, lane, 1, 1)
    assert counter.read() == crdt.SUM_MAX
    assert [row[3] for row in counter.dump()] == [crdt.SUM_MAX] * 2
