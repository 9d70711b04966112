"""The benchmarks' JavaScript reference peer counts as our peer does, and the two interoperate."""

from __future__ import annotations

import pytest

from bench.macro.p2p_gossip import DIRECT, GOSSIP, run, running_mesh
from bench.macro.p2p_network import JS, OURS, all_do, connect, running_peers, wait_each

pytestmark = [pytest.mark.deep("bench"), pytest.mark.slow]


@pytest.mark.parametrize("way", [GOSSIP, DIRECT])
def test_every_message_is_counted_once_at_each_other_node(way: str) -> None:
    """As in tests/e2e/test_p2p_bench.py."""
    with running_mesh(JS, 3, way) as peers:
        run(peers, way, size=1024, rate_per_s=60.0, duration_s=0.5)
        run(peers, way, size=300, rate_per_s=30.0, duration_s=0.5)
        assert all_do(peers, "received") == [10, 10, 10]


@pytest.mark.parametrize("kinds", [(OURS, JS), (JS, OURS), (JS, JS)])
def test_streams_carry_all_data_between_implementations(kinds: tuple[str, str]) -> None:
    with running_peers(kinds) as (one, other):
        connect(one, other)
        assert one("pour", peer=other.node_id, size=1 << 20, piece=65536)["size"] == 1 << 20
        assert len(one("round_trips", peer=other.node_id, count=3, size=32)) == 3
        assert len(one("requests", peer=other.node_id, count=3, size=32)) == 3


@pytest.mark.parametrize("kinds", [(OURS, JS), (JS, OURS)])
def test_a_farm_of_the_other_implementation_connects_as_distinct_peers(kinds: tuple[str, str]) -> None:
    with running_peers(kinds) as (subject, farm):
        farm("farm", count=5, peer=subject.node_id, addresses=subject.addresses)
        # The dialler sees a connection before the listener has registered it.
        wait_each([subject], "connected", [5])
        assert subject("connected") == 5
