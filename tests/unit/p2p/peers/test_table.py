from __future__ import annotations

from formation.core.ids import NodeId
from formation.p2p.peers.table import ADDRESS_COUNT_MAX, ADDRESS_LENGTH_MAX, UNKNOWN_PEER_COUNT_MAX, PeerTable, dials_first

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def test_our_own_id_is_not_a_peer() -> None:
    """The cluster manifest also lists this node."""
    table = PeerTable(A, {A: ("/x",), B: ("/y",)})
    assert table.known() == (B,)
    assert not table.add_known(A, (), now_s=0)


def test_an_unknown_peer_is_listed_only_while_connected() -> None:
    table = PeerTable(A, {})
    table.set_connected(C, True, now_s=1)
    assert [(s.node_id, s.is_known, s.connected) for s in table.states(now_s=3)] == [(C, False, True)]
    table.set_connected(C, False, now_s=4)
    assert table.states(now_s=5) == ()
    table.set_connected(C, False, now_s=6)
    assert table.states(now_s=6) == ()


def test_a_known_peer_stays_listed_with_the_time_since_its_last_change() -> None:
    table = PeerTable(A, {B: ("/y",)})
    table.set_connected(B, True, now_s=10)
    table.set_connected(B, True, now_s=12)
    table.set_linked(B, True)
    (state,) = table.states(now_s=15)
    assert (state.connected, state.linked, state.since_s, state.addresses) == (True, True, 5, ("/y",))
    table.set_connected(B, False, now_s=20)
    assert not table.states(now_s=21)[0].connected
    assert table.states(now_s=21)[0].since_s == 1


def test_a_peer_never_seen_counts_as_down_since_startup() -> None:
    table = PeerTable(A, {B: ()})
    table.begin(now_s=1000)
    assert table.states(now_s=1003)[0].since_s == 3


def test_unknown_peers_are_limited() -> None:
    table = PeerTable(A, {})
    for index in range(UNKNOWN_PEER_COUNT_MAX + 10):
        table.set_connected(NodeId(f"s{index}"), True, now_s=0)
    assert len(table.states(now_s=0)) == UNKNOWN_PEER_COUNT_MAX


def test_learned_addresses_are_limited_and_follow_configured_ones() -> None:
    """Newer ones replace older ones. Overlong addresses and those of unknown peers are dropped."""
    table = PeerTable(A, {B: ("/given",)})
    table.learn_addresses(B, ["/old"])
    table.learn_addresses(B, ["/given", "/new", "/" + "x" * ADDRESS_LENGTH_MAX])
    table.learn_addresses(C, ["/c"])
    assert table.addresses(B) == ("/given", "/new")
    assert table.given_addresses(B) == ("/given",)
    assert table.addresses(C) == table.given_addresses(C) == ()
    table.learn_addresses(B, [f"/{index}" for index in range(50)])
    assert len(table.addresses(B)) == ADDRESS_COUNT_MAX


def test_adding_a_known_peer_again_replaces_its_addresses() -> None:
    table = PeerTable(A, {})
    assert table.add_known(B, ("/1",), now_s=0)
    assert not table.add_known(B, ("/2",), now_s=0)
    assert table.addresses(B) == ("/2",)


def test_a_link_of_an_unlisted_peer_is_ignored() -> None:
    """A link may close after its peer was removed."""
    table = PeerTable(A, {})
    table.set_linked(C, True)
    assert table.states(now_s=0) == ()


def test_exactly_one_of_a_pair_dials_first() -> None:
    assert dials_first(A, B) != dials_first(B, A)
