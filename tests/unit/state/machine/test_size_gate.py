"""Committees of sizes that 0.1.0 rejects wait until no member would fold the log differently."""

from __future__ import annotations

import pytest

from formation.core.codec import encode
from formation.core.event import AccountImported, CellRecorded, CommitteeProposed, Event, NodeAdmitted, NodeDismissed, RootNamed
from formation.core.manifest import FORMAT, Founding, Manifest, Predecessor, SuccessorGenesis, found_network
from formation.state.consensus.handover import Handover
from formation.state.consensus.membership import CommitteeState
from formation.state.log.block import NO_HASH
from formation.state.log.committee import Committee
from formation.state.sync.peer_selection import voters_to_ask
from tests.unit.state import signed_values
from tests.unit.state.machine.test_addresses import Cluster
from tests.unit.state.machine.test_apply import ADA, wish, word
from tests.unit.state.replicas import KEYS, node_id, seats

WAITS = "needs version 0.2.0 on all nodes; older or unknown: "


def cluster_of(*versions: str) -> Cluster:
    """Return four voters. Node i has advertised `versions[i]`, unless that is empty."""
    cluster = Cluster()
    for index, version in enumerate(versions):
        if version:
            cluster.advertise(index, version)
    return cluster


def upgraded() -> Cluster:
    return cluster_of(*["0.2.0"] * 4)


def resize(cluster: Cluster, count: int) -> str:
    """Propose the first `count` nodes at a quorum, and hand over if that is decided. Return the void reason."""
    state = cluster.state.committee
    event, object_id = CommitteeProposed(voters=seats(count)), f"epoch/{state.committee.epoch + 1}"
    (void,) = set(cluster.apply(*(word(event, object_id, author=voter) for voter in range(state.committee.quorum_size))))
    if not void:
        state.hand_over()
    return void


@pytest.mark.parametrize("count", [2, 3, 5, 6])
def test_new_size_changes_nothing_until_the_last_voter_is_upgraded(count: int) -> None:
    cluster = cluster_of("0.2.0", "0.2.0", "0.2.0", "0.1.0")
    cluster.state.take_dirty()
    assert resize(cluster, count).endswith(WAITS + "n3")
    assert not cluster.state.take_dirty()
    cluster.advertise(3)
    assert resize(cluster, count) == ""
    assert len(cluster.state.committee.seats) == count


@pytest.mark.parametrize("count", [1, 7])
def test_legacy_size_needs_no_upgrade(count: int) -> None:
    assert resize(cluster_of(*["0.1.0"] * 4), count) == ""


def test_log_without_versions_is_folded_as_by_the_older_release() -> None:
    assert resize(cluster_of(), 3).endswith(WAITS + "n0, n1, n2")


def test_voter_that_never_started_can_be_removed_but_not_kept() -> None:
    cluster = cluster_of("0.2.0", "0.2.0", "0.2.0")
    assert resize(cluster, 5).endswith(WAITS + "n3")
    assert resize(cluster, 3) == ""


def test_admitted_node_counts_from_its_advertisement_until_its_dismissal() -> None:
    cluster = upgraded()
    assert cluster.apply(word(NodeAdmitted(), node_id(5)), word(NodeAdmitted(), node_id(6))) == ["", ""]
    cluster.advertise(5, "0.1.0")
    assert resize(cluster, 3).endswith(WAITS + "n5")
    assert cluster.apply(word(NodeDismissed(), node_id(5))) == [""]
    assert resize(cluster, 3) == ""


def test_node_known_to_be_older_gets_no_seat_in_or_after_a_new_size() -> None:
    cluster = cluster_of("0.2.0", "0.2.0", "0.2.0", "0.2.0", "", "", "0.1.0")
    assert resize(cluster, 6) == ""
    assert resize(cluster, 7).endswith(WAITS + "n6")


def test_voter_cannot_block_its_removal_by_claiming_to_be_older() -> None:
    cluster = upgraded()
    assert resize(cluster, 6) == ""
    cluster.advertise(5, "0.1.0")
    assert resize(cluster, 5) == ""

    cluster = cluster_of("0.2.0", "0.2.0", "0.2.0", "0.1.0")
    assert cluster.state.ban(KEYS[3], b"")
    assert resize(cluster, 3) == ""


def test_admitted_voter_stays_a_member_when_it_is_removed() -> None:
    cluster = cluster_of("0.2.0", "0.2.0", "0.1.0", "0.2.0")
    assert "already a voter" in cluster.apply(word(NodeAdmitted(), node_id(3)))[0]
    cluster.advertise(2)
    assert cluster.apply(word(NodeAdmitted(), node_id(3))) == [""]
    assert resize(cluster, 2) == ""
    assert [cluster.state.may_write(key) for key in KEYS[:4]] == [True, True, False, True]


def link_to(count: int) -> bytes:
    following = Committee(1, signed_values.FOUNDERS.voters[:count])
    handover = encode(Handover(freezes=(NO_HASH,) * 3, cut=(), closed=(), next=following))
    return signed_values.final(signed_values.proposal(height=5, parent=b"p" * 32, handover=handover))


FOUR = signed_values.MANIFEST.to_cbor()
THREE = found_network(
    "three", voters=[(f"n{i}", key, ("/memory/1",)) for i, key in enumerate(signed_values.KEYS[:3])], founded_ms=1
).to_cbor()


def successor() -> bytes:
    """Return a recovered cluster's manifest. It has one voter, but 0.1.0 cannot parse it."""
    before = Predecessor(ancestors=(bytes(32),), last_height=1, height=2, root=bytes(32))
    genesis = SuccessorGenesis(FORMAT, "next", 1, signed_values.MANIFEST.voters[:1], before)
    return Manifest(genesis, Founding(genesis).sign(signed_values.KEYS[0]).signatures).to_cbor()


@pytest.mark.parametrize(
    ("event", "void_after_upgrade"),
    [
        (CellRecorded(manifest=THREE, servers=(), links=()), ""),
        (CellRecorded(manifest=FOUR, servers=(), links=(link_to(3),)), ""),
        (RootNamed(manifest=THREE, servers=(), links=()), ""),
        (RootNamed(manifest=FOUR, servers=(), links=(link_to(2),)), ""),
        (CellRecorded(manifest=successor(), servers=(), links=()), ""),
        (RootNamed(manifest=successor(), servers=(), links=()), ""),
        (AccountImported(links=(link_to(3),), checkpoint=b"x", item=b"x"), "this cluster has no root cell"),
    ],
)
def test_other_cell_of_a_new_size_waits_for_this_clusters_upgrade(event: Event, void_after_upgrade: str) -> None:
    cluster = cluster_of("0.2.0", "0.2.0", "0.2.0", "0.1.0")
    is_root = isinstance(event, RootNamed)
    op = wish(event, "cell/berlin") if isinstance(event, CellRecorded) else word(event, "root" if is_root else ADA)
    cluster.state.take_dirty()
    assert cluster.apply(op)[0].endswith(WAITS + "n3")
    assert not cluster.state.take_dirty()
    cluster.advertise(3)
    assert cluster.apply(op) == [void_after_upgrade]


def test_other_cell_of_a_legacy_size_needs_no_upgrade() -> None:
    event = CellRecorded(manifest=FOUR, servers=(), links=(link_to(1),))
    assert cluster_of(*["0.1.0"] * 4).apply(wish(event, "cell/berlin")) == [""]


@pytest.mark.parametrize(("before", "after", "indispensable"), [(1, 2, [0]), (2, 1, [0]), (2, 3, []), (1, 4, []), (3, 2, [])])
def test_decided_committee_counts_because_a_voter_may_miss_the_handover(
    before: int, after: int, indispensable: list[int]
) -> None:
    state = CommitteeState(seats(before))
    assert [i for i, key in enumerate(KEYS) if state.is_indispensable(key)] == (list(range(before)) if before < 3 else [])
    for key in KEYS[:before]:
        state.apply(key, CommitteeProposed(voters=seats(after)), "epoch/1", height=1)
    assert [i for i, key in enumerate(KEYS) if state.is_indispensable(key)] == indispensable
    assert set(voters_to_ask(state)) == set(map(node_id, range(max(before, after))))
