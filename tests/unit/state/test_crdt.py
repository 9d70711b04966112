from __future__ import annotations

from typing import Any

import pytest

from formation.core.codec import encode
from formation.state.crdt import (
    REMOVE_PAIR_COUNT_MAX,
    Elements,
    Fields,
    MultiValue,
    ORSet,
    ORValue,
    PNCounter,
    stamp_of,
)

ANN, BOB = b"ann", b"bob"
LANE = b"l" * 42


def test_stamps_order_by_hlc_lane_seq_and_index() -> None:
    places = [(1, LANE, 2, 0), (2, LANE, 1, 300), (2, LANE, 1, 1000), (2, LANE, 256, 0), (2, b"m" * 42, 1, 0)]
    assert sorted(stamp_of(*place) for place in reversed(places)) == [stamp_of(*place) for place in places]
    assert len(stamp_of(1, LANE, 1, 0)[1]) == 54


def test_concurrent_writes_are_both_visible_until_a_write_has_seen_both() -> None:
    word = MultiValue()
    word.write("web", (1, b"a1"), ANN)
    word.write("shop", (2, b"b1"), BOB)
    assert word.read() == ("web", "shop")
    word.write("web shop", (3, b"a2"), ANN, seen=word.dots())
    assert word.read() == ("web shop",)


def test_author_implicitly_replaces_its_own_earlier_write() -> None:
    word = MultiValue()
    word.write("second", (2, b"a2"), ANN)
    word.write("first", (1, b"a1"), ANN)
    assert word.read() == ("second",)


def test_write_that_lists_itself_as_seen_stays_visible() -> None:
    word = MultiValue()
    word.write("here", (1, b"a1"), ANN, seen=(b"a1",))
    assert word.read() == ("here",)


def test_adding_wins_over_a_removal_that_did_not_see_it() -> None:
    labels = ORSet()
    labels.add("blue", (1, b"a1"), ANN)
    seen = labels.dots("blue")
    labels.add("blue", (2, b"b1"), BOB)
    labels.remove(["blue"], seen)
    assert labels.read() == ("blue",)
    labels.remove(["blue"], labels.dots("blue"))
    assert labels.read() == ()
    assert labels.dots("green") == ()


def test_elements_added_together_can_be_removed_separately() -> None:
    labels = ORSet()
    for label in ("blue", "green"):
        labels.add(label, (1, b"a1"), ANN)
    labels.remove(["green"], [b"a1"])
    assert labels.read() == ("blue",)


def test_a_removal_of_too_many_pairs_removes_nothing() -> None:
    """The number of tombstones would be elements times dots."""
    labels = ORSet()
    labels.add("e0", (1, b"a1"), ANN)
    elements = [f"e{index}" for index in range(REMOVE_PAIR_COUNT_MAX // 2)]
    before = labels.dump()
    labels.remove(elements, [b"a1", b"a2", b"a3"])
    assert labels.dump() == before
    labels.remove(elements, [])
    assert labels.dump() == before
    labels.remove(elements, [b"a1", b"a2"])
    assert labels.read() == ()


def test_a_removed_value_is_not_kept() -> None:
    """A tombstone stores only the dot."""
    cell = ORValue()
    cell.put(b"v" * 30_000, (1, b"a1"), ANN)
    cell.remove([b"a1"])
    assert not cell.is_present
    assert cell.read() is None
    assert cell.stamp() is None
    assert len(encode(cell.dump())) < 100


def test_removal_that_precedes_its_write_wins_until_it_is_forgotten() -> None:
    cell = ORValue()
    cell.remove([b"a1"], mark=7)
    cell.put("late", (1, b"a1"), ANN)
    assert not cell.is_present
    cell.forget(lambda dot, mark: mark < 7)
    cell.put("late", (1, b"a1"), ANN)
    assert not cell.is_present
    cell.forget(lambda dot, mark: mark <= 7)
    assert cell.is_empty


def test_tombstone_keeps_the_highest_mark() -> None:
    """It must live as long as its latest removal needs it."""
    cell = ORValue()
    for mark in (3, 9, 5):
        cell.remove([b"a1"], mark)
    assert cell.dump() == [[], [[b"a1", 9]]]


def test_value_keeps_one_write_per_author() -> None:
    cell = ORValue()
    for number in range(10_000):
        cell.put(number, stamp_of(number, LANE, number + 1, 0), (ANN, BOB)[number % 2])
    assert len(cell.dump()[0]) == 2
    assert cell.read() == 9_999
    assert cell.stamp() == stamp_of(9_999, LANE, 10_000, 0)


def test_a_removed_element_is_dropped_with_its_tombstones() -> None:
    cells = ORSet()
    for element in ("one", "two"):
        cells.add(element, (1, b"a1"), ANN)
    cells.remove(["one"], [b"a1"])
    cells.forget(lambda *_: True)
    assert [row[0] for row in cells.dump()] == ["two"]


def test_a_counter_counts_a_repeated_operation_once() -> None:
    counter = PNCounter()
    for _ in range(2):
        counter.add(5, LANE, 1, 0)
        counter.add(-2, LANE, 1, 1)
    assert counter.read() == 3
    assert counter.copy().read() == 3


def test_newest_write_of_an_element_wins() -> None:
    holders = Elements()
    for node, present, hlc in (("one", True, 3), ("one", False, 2), ("two", True, 1), ("two", False, 2)):
        holders.write(node, present, (hlc, b"t"))
    assert holders.read() == ("one",)


def test_field_stamp_is_that_of_the_winning_write() -> None:
    fields = Fields()
    assert fields.stamp("name") is None
    fields.write("name", "web", (2, b"b"))
    fields.write("name", "old", (1, b"a"))
    assert fields.stamp("name") == (2, b"b")
    assert fields.read() == {"name": "web"}


def filled() -> dict[str, Any]:
    """Return one non-empty instance of each CRDT, by class name."""
    fields, elements = Fields(), Elements()
    fields.write("name", "web", (1, b"a1"))
    elements.write("node", True, (1, b"a1"))
    word, value, labels = MultiValue(), ORValue(), ORSet()
    word.write("web", (1, b"a1"), ANN, seen=(b"b0",), mark=3)
    value.put("web", (1, b"a1"), ANN)
    labels.add("blue", (1, b"a1"), ANN)
    counter = PNCounter()
    counter.add(5, LANE, 1, 0)
    made = (fields, elements, word, value, labels, counter)
    return {type(one).__name__: one for one in made}


def change(one: Any) -> None:
    later = (2, b"a2")
    match one:
        case Fields():
            one.write("name", "shop", later)
        case Elements():
            one.write("node", False, later)
        case MultiValue():
            one.write("shop", later, ANN)
        case ORValue():
            one.remove([b"a1"])
        case ORSet():
            one.remove(["blue"], [b"a1"])
        case PNCounter():
            one.add(1, LANE, 1, 1)


def reloaded(one: Any) -> Any:
    return type(one).load(one.dump())


def copied(one: Any) -> Any:
    return one.copy()


@pytest.mark.parametrize("name", filled())
def test_copies_are_independent_until_merged(name: str) -> None:
    for clone_of in (copied, reloaded):
        one = filled()[name]
        clone = clone_of(one)
        before = encode(one.dump())
        assert encode(clone.dump()) == before
        change(clone)
        assert encode(one.dump()) == before != encode(clone.dump())
        one.merge(clone)
        assert encode(one.dump()) == encode(clone.dump())


def test_set_forgets_its_tombstones() -> None:
    labels = ORSet()
    labels.remove(["blue"], [b"a1"])
    labels.forget(lambda *_: True)
    assert labels.dump() == []
