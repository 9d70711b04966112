"""State services on sparse, lossy graphs: every node gets every operation, although most have no link to a voter."""

from __future__ import annotations

import random

import pytest
import trio

from bench.micro import sparse
from bench.micro.sparse import GRAPHS, Setting, SparseNetwork, edges_of, measure
from formation.core.codec import encode
from formation.core.crypto.keys import KeyPair
from formation.core.ids import NodeId
from formation.p2p.service import P2pService
from formation.p2p.transport import Verdict
from formation.state.replica import gossip, sync_wire
from formation.testing.transport import address_of
from tests.runner.tiers import sweep

pytestmark = pytest.mark.slow

HARSH = (0.1, 0.5)


def setting(graph: str, *, node_count: int = 10, loss: float = 0.2, op_count: int = 3, seed: int = 1) -> Setting:
    return Setting(node_count=node_count, graph=graph, loss=loss, delay_s=HARSH, op_count=op_count, seed=seed)


@pytest.mark.parametrize("graph", GRAPHS)
def test_graphs_are_connected_and_voters_reach_each_other(graph: str) -> None:
    for seed in range(20):
        edges = edges_of(graph, 25, random.Random(seed))
        assert {(a, b) for a in range(4) for b in range(a + 1, 4)} <= edges
        reached, todo = {0}, [0]
        while todo:
            at = todo.pop()
            near = {b if a == at else a for a, b in edges if at in (a, b)} - reached
            reached |= near
            todo += near
        assert reached == set(range(25))


@pytest.mark.parametrize("graph", sweep(GRAPHS, "network", full=["random"]))
async def test_every_operation_reaches_every_node(graph: str, autojump_clock: trio.abc.Clock) -> None:
    """A fifth of all messages is lost, so delivery needs both relayed gossip and sync between followers."""
    result = await measure(setting(graph))
    assert result.delivered_count == result.wanted_count == 30
    assert len(result.last_s) == 3


async def test_unreachable_node_gets_nothing(autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shows that the delivery count can fall short."""
    monkeypatch.setattr(sparse, "DEADLINE_S", 60.0)
    monkeypatch.setattr(sparse, "edges_of", lambda *_: edges_of("ring", 6, random.Random(1)) - {(4, 5), (0, 5)})
    result = await measure(setting("ring", node_count=6, loss=0.0))
    assert result.delivered_count == result.wanted_count - 3
    assert result.last_s == ()


async def test_neighbours_of_one_voter_get_certificates_by_gossip(autojump_clock: trio.abc.Clock) -> None:
    """One voter's acks certify nothing, so it must relay the other voters' acks on request."""
    network = SparseNetwork(setting("ring", node_count=8, loss=0.0))
    async with trio.open_nursery() as nursery:
        await network.start(nursery)
        await trio.sleep(sparse.SETTLE_S)
        takes_part = ["vm" in service._broadcaster._subscribed for service in network.services]
        # Only the two voters at the ends of the ring's arc of followers join gossip.
        assert takes_part == [True, False, False, True, True, True, True, True]
        for service in network.services:
            nursery.start_soon(stop_sync, service._syncer)
        await network.write(0)
        await trio.sleep(10)
        assert network.record.delivered_count() == 8
        nursery.cancel_scope.cancel()


async def stop_sync(syncer: object) -> None:
    """Stop the syncer from picking any peer."""
    syncer._pick = lambda: None  # type: ignore[attr-defined]


class Liar:
    """A peer that joins gossip and claims to be far ahead, but serves invalid sync responses or never responds."""

    def __init__(self, network: SparseNetwork, key: KeyPair, victim: NodeId) -> None:
        self.p2p = P2pService(
            transport=network.network.transport(key.node_id),
            known_peers={victim: (address_of(victim),)},
            linked=frozenset(),
            rng=random.Random(1),
        )
        self.asked_count = 0
        self.p2p.serve_requests(sync_wire.PROTOCOL, self.serve, request_size_max_bytes=sync_wire.REQUEST_SIZE_MAX_BYTES)
        name = gossip.topic_name(network.manifest.network_id, gossip.TOPIC_ACK)
        self.p2p.subscribe_topic(name, lambda *_: Verdict.IGNORE, lambda *_: None)

    async def serve(self, _node_id: NodeId, data: bytes) -> bytes:
        self.asked_count += 1
        match sync_wire.decode_request(data):
            case sync_wire.Hello():
                fingerprints = random.Random(self.asked_count).randbytes(256 * sync_wire.BUCKET_FINGERPRINT_SIZE_BYTES)
                return encode(sync_wire.Buckets(fingerprints, 0, 1000, 1000))
            case sync_wire.SpinePull():
                if self.asked_count % 2:
                    return encode(sync_wire.SpinePulled((b"\x04rubbish", b"\x07", b""), False))
                return encode(sync_wire.SpinePulled((), True))
            case sync_wire.SnapshotRequest():
                return encode(sync_wire.SnapshotOffer((), b"forged", b"forged"))
            case _:
                await trio.sleep_forever()
                raise AssertionError


async def test_byzantine_neighbour_delays_sync_but_does_not_corrupt_it(autojump_clock: trio.abc.Clock) -> None:
    """The victim's only honest neighbour is a follower."""
    network = SparseNetwork(setting("ring", node_count=7, loss=0.0))
    victim, liar_key = network.keys[5].node_id, KeyPair(b"l" * 32)
    edges = [(network.keys[a].node_id, network.keys[b].node_id) for a, b in network.edges if (a, b) != (5, 6)]
    network.network.allow_only([*edges, (victim, liar_key.node_id)])
    liar = Liar(network, liar_key, victim)
    async with trio.open_nursery() as nursery:
        await nursery.start(liar.p2p.run)
        await network.start(nursery)
        # Disable gossip.
        network.network.gossip_loss = 1.0
        await trio.sleep(sparse.SETTLE_S)
        for number in range(3):
            await network.write(number)
        with trio.fail_after(200):
            while network.record.delivered_count() < 3 * 7:  # noqa: ASYNC110 - a count has no event
                await trio.sleep(1)
        await trio.sleep(30)
        honest, theirs = network.services[4].status(), network.services[5].status()
        assert (theirs.height, theirs.certified_count) == (honest.height, honest.certified_count)
        assert liar.asked_count > 3
        nursery.cancel_scope.cancel()
