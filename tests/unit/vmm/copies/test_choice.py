"""The choice of holders."""

from hypothesis import given
from hypothesis import strategies as st

from formation.vmm.copies.choice import (
    AWAY_S_MAX,
    AWAY_S_MIN,
    Candidate,
    away_limit_s,
    choose_holders,
    domains_of,
    uncopied_limit_s,
)


def choose(*candidates, count=1, current=(), **options):
    return choose_holders("vm-a", candidates, count=count, current=current, runner="runner", **options)


def node(node_id, **fields):
    return Candidate(node_id=node_id, **fields)


def either_order(winner, loser, **options):
    """Return whether the first kind of node wins, whichever id the hash prefers."""
    return all(choose(node(a, **winner), node(b, **loser), **options) == (a,) for a, b in ("xy", "yx"))


def test_preferences_among_new_nodes():
    assert either_order({"can_run": False}, {"is_named": False, "can_run": False, "has_data": True})
    assert either_order({"has_data": True, "has_capacity": False}, {})
    assert either_order({}, {"has_capacity": False})
    assert either_order({"has_capacity": False}, {"can_run": False})
    assert either_order({"domains": {"zone": "b"}}, {"domains": {"zone": "a"}}, runner_domains={"zone": "a"})


def test_a_second_copy_avoids_the_domain_of_the_first():
    nodes = [node(name, domains=domains_of({"zone": name[0], "disk": "ssd"}, name)) for name in ("a1", "a2", "a3", "b1")]
    assert sorted(name[0] for name in choose(*nodes, count=2)) == ["a", "b"]


def test_a_holder_stays_while_it_reboots_and_when_better_nodes_join():
    holder = node("h", has_data=True, is_away=True, can_run=False, domains={"zone": "a"})
    assert choose(holder, node("new"), current=("h",), runner_domains={"zone": "a"}) == ("h",)


def test_an_unreachable_node_is_not_chosen_anew():
    assert choose(node("x", is_away=True, has_data=True), node("y")) == ("y",)


def test_with_failover_a_holder_that_cannot_run_the_vm_serves_until_a_standby_has_the_data():
    old = node("old", has_data=True, can_run=False)
    assert choose(old, node("standby"), current=("old",), has_failover=True) == ("old", "standby")
    assert choose(old, node("standby", has_data=True), current=("old", "standby"), has_failover=True) == ("standby",)


def test_a_failing_holder_is_replaced_and_returns_if_its_successor_has_nothing_yet():
    assert choose(node("h", has_data=True, problem="is unreachable"), node("new"), current=("h",)) == ("new",)
    assert choose(node("h", has_data=True), node("new"), current=("new",)) == ("h",)
    assert choose(node("h", has_data=True), node("new", has_data=True), current=("new",)) == ("new",)


def test_without_a_usable_node_the_runner_holds_the_points():
    assert choose() == ("runner",)
    assert choose(node("x"), count=0, current=("x",)) == ("runner",)
    assert choose(node("h", problem="has no space"), node("x", problem="has no space"), current=("h",)) == ("h", "runner")
    assert choose(node("x"), current=("runner",)) == ("x",)
    assert choose_holders("vm-a", [], count=1, current=()) == ()


def test_more_data_is_awaited_longer():
    assert AWAY_S_MIN == away_limit_s(0) < away_limit_s(500_000_000) < away_limit_s(1 << 40) == AWAY_S_MAX
    assert [uncopied_limit_s(size, 5) for size in (0, 500_000_000, 1 << 40)] == [5, 40, AWAY_S_MAX]
    assert uncopied_limit_s(0, 3600) == AWAY_S_MIN


FLAGS = dict.fromkeys(("is_away", "is_leaving", "is_named", "can_run", "has_capacity", "has_data"), st.booleans())


@given(
    st.lists(
        st.builds(Candidate, node_id=st.sampled_from("abcdefgh"), problem=st.sampled_from(["", "fails"]), **FLAGS),
        unique_by=lambda one: one.node_id,
    ),
    st.integers(0, 6),
    st.sets(st.sampled_from("abcdefgh"), max_size=6),
    st.booleans(),
)
def test_a_choice_is_stable(candidates, count, current, has_failover):
    """Otherwise an idle VM would write a new plan in every round."""
    first = choose(*candidates, count=count, current=tuple(current), has_failover=has_failover)
    assert first
    assert choose(*reversed(candidates), count=count, current=first, has_failover=has_failover) == first


def test_a_draining_holder_serves_until_its_successor_has_the_data():
    old = node("old", has_data=True, is_leaving=True)
    assert choose(old, current=("old",)) == ("old",)
    assert choose(old, node("new"), current=("old",)) == ("new", "old")
    assert choose(old, node("new", has_data=True), current=("new", "old")) == ("new",)
