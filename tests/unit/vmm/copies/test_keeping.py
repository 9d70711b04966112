"""Which trees a node keeps."""

from msgspec.structs import replace

from formation.core.model.copies import BackupSet, CopyPolicy, Point
from formation.vmm.copies.keeping import (
    ARRIVAL_COUNT_MAX,
    ARRIVAL_GRACE_MS,
    ARRIVAL_KEEP_MS,
    ORPHAN_KEEP_MS,
    Arrival,
    Catalog,
    is_abandoned,
    successors,
    updated,
    with_arrival,
)


def root(number):
    return bytes([number]) * 32


def point(number, holders=("me",), **changes):
    fields = {"fence": (1, 0), "root": root(number), "taken_ms": number, "recorded_ms": number, "size_bytes": 1, "image": ""}
    return Point(**fields | changes, number=number, holders=holders)


def state(*points, holders=("me",), last_number=0, count=1):
    last_number = max((last_number, *(one.number for one in points)))
    fields = {"set_id": "vm", "owner": "o", "name": "db", "policy": CopyPolicy(count=count)}
    return BackupSet(**fields, points=points, holders=holders, last_number=last_number)


def seeing(catalog, final, *, now_ms=100, final_ms=100, **options):
    return updated(catalog, final, "me", now_ms=now_ms, final_ms=final_ms, **options)


def offer(number, **changes):
    return Arrival(**{"root": root(number), "at_ms": 0, "is_offered": True, "is_whole": True} | changes)


HELD = seeing(Catalog(), state(point(1), point(2), point(3)))


def test_pruned_points_go_but_those_that_the_state_has_not_reached_stay():
    assert seeing(HELD, state(point(3), point(4))).roots == {root(3), root(4)}
    assert seeing(HELD, state(last_number=3)).roots == set()
    assert seeing(HELD, state(point(1), holders=())).roots == HELD.roots


def test_points_of_another_history_stay_after_their_numbers_are_pruned():
    forked = seeing(HELD, state(point(1), point(2, root=root(20), recorded_ms=50)))
    later = seeing(forked, state(point(9)))
    assert later.roots == {root(2), root(3), root(9)}
    end_ms = 100 + ORPHAN_KEEP_MS
    assert seeing(later, state(point(9)), now_ms=end_ms) == later
    assert seeing(later, state(point(9)), now_ms=end_ms, final_ms=end_ms, is_time_doubtful=True) == later
    assert seeing(later, state(point(9)), now_ms=end_ms, final_ms=end_ms).roots == {root(9)}


def test_replaced_holder_keeps_a_point_until_it_is_released():
    final = state(point(3, holders=("new",)), holders=("new",))
    assert seeing(HELD, final).roots == {root(3)}
    assert seeing(seeing(HELD, final, released=[3]), final).roots == set()
    assert seeing(HELD, state(point(3), holders=("new",)), released=[3]).roots == {root(3)}


def test_runner_cannot_make_holders_release_by_choosing_itself_or_too_few():
    def heirs(holders, *, having=None, count=1, node="me", is_leaving=False):
        final = state(point(1, holders=(node, *(holders if having is None else having))), holders=holders, count=count)
        return successors(
            final, final.points[0], node, runner="runner", is_leaving=is_leaving, is_live=lambda one: one != "dead"
        )

    assert heirs(("a",)) == heirs(("a", "dead")) == heirs(("a",), count=2, is_leaving=True) == ("a",)
    assert heirs(("a",), count=2, node="runner") == ("a",)
    assert heirs(("runner",)) == heirs(("dead",)) == heirs(("a",), count=2) == heirs(("a", "me")) == ()
    assert heirs(("a", "b"), having=("a",)) == ()


def test_signed_tree_expires_by_consensus_time_or_when_a_later_one_is_recorded():
    catalog = Catalog(arrivals=(offer(1), offer(2), offer(3)))
    assert len(seeing(catalog, state(), now_ms=10 * ARRIVAL_KEEP_MS).roots) == 3
    assert seeing(catalog, state(), final_ms=ARRIVAL_KEEP_MS).roots == set()
    assert seeing(catalog, state(point(2))).roots == {root(2), root(3)}


def test_unsigned_trees_expire_by_the_clock():
    catalog = Catalog(arrivals=(offer(1, is_whole=False), offer(2, is_offered=False)))
    assert len(seeing(catalog, state()).roots) == 2
    assert seeing(catalog, state(), now_ms=ARRIVAL_GRACE_MS).roots == {root(1)}
    assert seeing(catalog, state(), now_ms=ARRIVAL_KEEP_MS).roots == set()


def test_many_failed_attempts_displace_neither_the_longest_one_nor_a_signed_tree():
    catalog = Catalog(arrivals=(offer(1), offer(2, is_whole=False, received_bytes=1 << 30)))
    for number in range(3, 100):
        catalog = with_arrival(catalog, offer(number, is_whole=False))
    assert len(catalog.arrivals) == ARRIVAL_COUNT_MAX
    assert {root(1), root(2), root(99)} <= catalog.roots


def test_only_a_store_that_the_state_never_showed_is_abandoned():
    assert is_abandoned(Catalog(), final_ms=ARRIVAL_KEEP_MS + 1)
    assert not is_abandoned(Catalog(arrivals=(offer(1, at_ms=5),)), final_ms=ARRIVAL_KEEP_MS + 1)
    assert not is_abandoned(replace(Catalog(), was_recorded=True), final_ms=100 * ARRIVAL_KEEP_MS)
