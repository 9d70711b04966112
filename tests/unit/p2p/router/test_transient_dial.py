from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.testing.transport import LoopbackNetwork, address_of
from tests.unit.p2p.test_service import PROTOCOL, A, B, D, double, make, running, until

E = NodeId("e")


async def test_a_transient_connection_is_closed_after_its_last_request(autojump_clock: MockClock) -> None:
    """A connection that existed before stays open."""
    network = LoopbackNetwork(1)
    one, other, outsider = make(network, A, "ab"), make(network, B, "ab"), make(network, D, "d")
    gate = trio.Event()

    async def slow(node_id: NodeId, payload: bytes) -> bytes:
        await gate.wait()
        return payload

    for service in (other, outsider):
        service.serve_requests(PROTOCOL, double, request_size_max_bytes=100)
    outsider.serve_requests("/slow/1", slow, request_size_max_bytes=100)

    async def visit(node_id: NodeId, protocol: str = PROTOCOL) -> bytes:
        return await one.request_at(node_id, (address_of(node_id),), protocol, b"x", response_size_max_bytes=100)

    def is_up(node_id: NodeId) -> bool:
        return any(peer.connected for peer in one.peers() if peer.node_id == node_id)

    async with running(one, other, outsider) as nursery:
        await until(lambda: is_up(B))
        assert await visit(B) == b"xx"
        assert is_up(B)
        nursery.start_soon(visit, D, "/slow/1")
        await until(lambda: is_up(D))
        assert await visit(D) == b"xx"
        assert is_up(D)
        gate.set()
        await until(lambda: not is_up(D))
        assert await visit(D) == b"xx"
        await until(lambda: not is_up(D))
        with pytest.raises(UnavailableError):
            await visit(E)
        with pytest.raises(UnavailableError):
            await visit(D, "/nothing/1")
        await until(lambda: not is_up(D))


async def test_a_request_does_not_use_a_connection_that_is_closing(autojump_clock, monkeypatch):
    network = LoopbackNetwork(1)
    one, outsider = make(network, A, "a", linked="a"), make(network, D, "d", linked="d")
    close_peer, closing = one._transport.close_peer, trio.Event()

    async def close_slowly(node_id):
        closing.set()
        await trio.sleep(0.5)
        await close_peer(node_id)

    async def answer_slowly(node_id, payload):
        await trio.sleep(1 if closing.is_set() else 0)
        return payload

    async def visit():
        assert await one.request_at(D, (address_of(D),), PROTOCOL, b"x", response_size_max_bytes=100) == b"x"

    monkeypatch.setattr(one._transport, "close_peer", close_slowly)
    outsider.serve_requests(PROTOCOL, answer_slowly, request_size_max_bytes=100)
    async with running(one, outsider) as nursery:
        nursery.start_soon(visit)
        await until(closing.is_set)
        await visit()
