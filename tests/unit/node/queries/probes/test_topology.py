"""Which losses the real paths survive, in the topologies of homes."""

from __future__ import annotations

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from formation.node.queries.probes.topology import Cut, Link, Paths, Topology
from formation.node.queries.tolerance import tolerance_of, with_cuts

NORTH, SOUTH, WEST = "203.0.113.10", "198.51.100.10", "192.0.2.10"
SERVER = {"is_public": True, "is_relay": True, "is_mesh_relay": True}
FORWARDED = SERVER | {"is_behind_nat": True}
THREE = ("attic", "cellar", "shed")


def cluster(homes, *, relayed=(), via="", named=(), **roles):
    """`homes` maps each node to its public address. The pairs in `relayed` have no direct path."""

    def link(one, other):
        if {one, other} in [set(pair) for pair in relayed]:
            return Link(other, mesh_relay=via)
        return Link(other, "192.168.1.9" if homes[one] == homes[other] else homes[other], is_named=other in named)

    reports = {one: Paths(tuple(link(one, other) for other in homes if other != one), **roles.get(one, {})) for one in homes}
    return Topology(reports, nodes=homes)


def tolerated(topology, voters=THREE):
    return with_cuts(tolerance_of(len(voters), offline=(), banned=()), topology.cuts(voters), name_of=str)


def test_one_lan_tolerates_what_its_voters_do():
    lan = cluster(dict.fromkeys(THREE, NORTH))
    assert (lan.cuts(THREE), lan.spans_homes, lan.bound_to_address()) == ([], False, [])


def test_the_only_relay_is_a_single_point_of_failure():
    homes = {"attic": NORTH, "cellar": SOUTH, "shed": WEST}
    found = tolerated(cluster(homes, relayed=[("attic", "cellar")], via="shed", shed=SERVER))
    assert (found["failure_count"], found["failure_count_now"]) == (1, 0)
    assert found["text"] == (
        "0 failures, 0 Byzantine voters: without shed, the other voters have no quorum and "
        "VMs on attic and cellar cannot reach each other"
    )
    second = cluster(homes | {"barn": "192.0.2.77"}, relayed=[("attic", "cellar")], via="shed", shed=SERVER, barn=SERVER)
    assert second.cuts(THREE) == []
    assert cluster(homes, shed=SERVER).cuts(THREE) == []


def test_a_relay_of_tunnels_matters_with_one_voter_too():
    topology = cluster({"attic": NORTH, "cellar": SOUTH, "shed": WEST}, relayed=[("attic", "cellar")], via="shed", shed=SERVER)
    assert topology.cuts(["attic"]) == [Cut(lost=("shed",), ends_quorum=False, parted=(("attic", "cellar"),))]


def test_a_majority_behind_one_router_is_named():
    found = tolerated(cluster({"attic": NORTH, "cellar": NORTH, "shed": WEST}, shed=SERVER))
    assert found["failure_count_now"] == 1
    assert found["text"].endswith("but without the home of attic, cellar (one router), the other voters have no quorum")


def test_voters_that_are_not_connected_do_not_count_as_a_quorum():
    reports = {"shed": Paths((Link("attic", NORTH), Link("cellar", SOUTH))), "attic": Paths((Link("shed", WEST),))}
    assert [cut.lost for cut in Topology(reports, nodes=THREE).cuts(THREE)] == [("shed",)]
    del reports["attic"]
    assert Topology(reports, nodes=THREE).cuts(THREE) == []


def test_an_overlay_does_not_make_one_home():
    assert Topology({"attic": Paths((Link("cellar", "100.64.0.2"),))}, nodes=("attic", "cellar")).spans_homes


def test_only_a_homes_numeric_address_binds_the_cluster():
    homes = {"attic": NORTH, "cellar": SOUTH, "shed": WEST}
    assert cluster(homes, attic=FORWARDED).bound_to_address() == ["cellar", "shed"]
    assert cluster(homes, attic=FORWARDED, named=["attic"]).bound_to_address() == []
    assert cluster(homes, attic=FORWARDED, cellar=FORWARDED).bound_to_address() == []
    assert cluster(homes, attic=SERVER).bound_to_address() == []


NODES = st.sampled_from("abcde")
LINKS = st.builds(Link, NODES, st.sampled_from(["", NORTH, SOUTH, "10.0.0.1", "::1"]), st.booleans(), NODES | st.just(""))
REPORTS = st.builds(Paths, st.lists(LINKS, max_size=5).map(tuple), *[st.booleans()] * 5)


@given(st.dictionaries(NODES, REPORTS), st.sets(NODES), st.sets(NODES, min_size=1))
def test_contradictory_reports_still_give_an_answer(reports, nodes, voters):
    topology = Topology(reports, nodes=nodes)
    assert all(one == other or not one & other for one, other in combinations(topology.homes.values(), 2))
    assert set(topology.bound_to_address()) <= nodes
    assert tolerated(topology, sorted(voters))["text"]
