"""The peer-to-peer benchmarks count what really arrived. Timings are not checked here."""

from __future__ import annotations

import os
import signal

import pytest

from bench.macro.p2p_gossip import DIRECT, GOSSIP, edges_of, run, running_mesh
from bench.macro.p2p_network import OURS, all_do, connect, running_peers
from bench.sheet import CannotMeasureError

pytestmark = [pytest.mark.deep("bench"), pytest.mark.processes, pytest.mark.slow]


def test_graph_of_sixteen_is_a_ring_with_two_dials_each() -> None:
    """Each pair appears once, the ring is complete, and the same seed gives the same graph."""
    edges = edges_of(16, GOSSIP, 1)
    pairs = {frozenset(edge) for edge in edges}
    assert len(pairs) == len(edges) == 16 + 2 * 16
    assert {frozenset((node, (node + 1) % 16)) for node in range(16)} <= pairs
    assert edges == edges_of(16, GOSSIP, 1) != edges_of(16, GOSSIP, 2)
    assert len(edges_of(16, DIRECT, 1)) == 16 * 15 / 2


@pytest.mark.parametrize("way", [GOSSIP, DIRECT])
def test_every_message_is_counted_once_at_each_other_node(way: str) -> None:
    """Messages of an earlier run are not counted again."""
    with running_mesh(OURS, 3, way) as peers:
        run(peers, way, size=1024, rate_per_s=60.0, duration_s=0.5)
        run(peers, way, size=300, rate_per_s=30.0, duration_s=0.5)
        assert all_do(peers, "received") == [10, 10, 10]


def test_a_dead_peer_fails_the_measurement() -> None:
    with running_peers([OURS, OURS]) as peers:
        connect(*peers)
        os.kill(peers[1].pid, signal.SIGKILL)
        with pytest.raises(CannotMeasureError, match="ended"):
            all_do(peers, "connected")


def test_stream_counts_what_the_other_side_read() -> None:
    with running_peers([OURS, OURS]) as (one, other):
        connect(one, other)
        assert one("pour", peer=other.node_id, size=1 << 20, piece=65536)["size"] == 1 << 20
        assert len(one("round_trips", peer=other.node_id, count=3, size=32)) == 3
        assert len(one("requests", peer=other.node_id, count=3, size=32)) == 3


def test_a_farm_connects_as_distinct_peers() -> None:
    with running_peers([OURS, OURS]) as (subject, farm):
        farm("farm", count=5, peer=subject.node_id, addresses=subject.addresses)
        assert subject("connected") == 5
