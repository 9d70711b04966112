"""Transient connections, for requests to nodes of other clusters and for Kademlia queries.

A transient connection is closed when its last user finishes, so that a root cell's node does not stay connected to thousands of
cells. A connection stays open if it existed before, or if the peer is known or needed for a relay reservation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from formation.core.ids import NodeId
from formation.p2p.discovery.service import LOW_WATER, Discovery
from formation.p2p.peers.table import PeerTable
from formation.p2p.router.rpc import Requests
from formation.p2p.transport import Transport

# Half of `Discovery`'s concurrent dials, so that dead addresses in other clusters cannot block dials in this one. Each request
# costs a handshake (a few ms of CPU) and a few KiB, and only a few per second are expected.
VISIT_CONCURRENCY_MAX = 8
# The maximum time spent closing a connection.
CLOSE_TIMEOUT_S = 2.0


class TransientDialer:
    """Opens transient connections and closes them after use."""

    def __init__(self, transport: Transport, discovery: Discovery, table: PeerTable, requests: Requests) -> None:
        self._transport = transport
        self._discovery = discovery
        self._table = table
        self._requests = requests
        self._limiter = trio.CapacityLimiter(VISIT_CONCURRENCY_MAX)
        self._visiting: Counter[NodeId] = Counter()
        self._opened: set[NodeId] = set()
        self._closing: dict[NodeId, trio.Event] = {}

    async def request(
        self, node_id: NodeId, addresses: tuple[str, ...], protocol: str, payload: bytes, *, response_size_max_bytes: int
    ) -> bytes:
        """Send a request to a node at these addresses. The caller sets the timeout. Raises as `Requests.request` does."""
        async with self._limiter, self._connected(node_id, addresses):
            return await self._requests.request(node_id, protocol, payload, response_size_max_bytes=response_size_max_bytes)

    @asynccontextmanager
    async def of_own_network(self, node_id: NodeId, addresses: tuple[str, ...]) -> AsyncIterator[None]:
        """Connect to a peer of this cluster for the block. If the block succeeds and peers are few, keep the connection.

        The caller limits concurrency (WALK_CONCURRENCY_MAX), so that lookups do not queue behind requests to other clusters.

        Raises:
          UnavailableError: the peer is unreachable there, or is blocked on this node.
        """
        if node_id in self._transport.connected() and node_id not in self._visiting and node_id not in self._closing:
            yield
            return
        async with self._connected(node_id, addresses):
            yield
            if node_id in self._opened and len(self._transport.connected()) <= LOW_WATER:
                self._opened.discard(node_id)
                self._discovery.keep(node_id)

    @asynccontextmanager
    async def _connected(self, node_id: NodeId, addresses: tuple[str, ...]) -> AsyncIterator[None]:
        self._visiting[node_id] += 1
        try:
            if node_id in self._closing:
                await self._closing[node_id].wait()
            if await self._discovery.connect_at(node_id, addresses):
                self._opened.add(node_id)
            yield
        finally:
            await self._leave(node_id)

    async def _leave(self, node_id: NodeId) -> None:
        self._visiting[node_id] -= 1
        if self._visiting[node_id]:
            return
        del self._visiting[node_id]
        was_opened = node_id in self._opened
        self._opened.discard(node_id)
        if was_opened and not self._table.is_known(node_id) and not self._discovery.is_needed(node_id):
            self._closing[node_id] = trio.Event()
            with trio.CancelScope(shield=True, deadline=trio.current_time() + CLOSE_TIMEOUT_S):
                await self._transport.close_peer(node_id)
            self._closing.pop(node_id).set()
