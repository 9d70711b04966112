"""Admission control for py-libp2p 0.8.1: limits on inbound handshakes, connections and streams.

Symptom: 512 idle sockets or 512 fresh keys lock out all other peers, including voters. Cause: the library has one limit for
handshakes and connections, and rejects the latest arrival. Fix: handshakes time out after HANDSHAKE_TIMEOUT_S, and a full
`SlotTable` evicts from the busiest source address. Known peers are always admitted. Each connection is one listener task, so
cancelling the task closes it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import trio
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.exceptions import SwarmException

from formation.core.ids import NodeId
from formation.p2p.libp2p.muxer import close_quietly
from formation.p2p.limits.connections import SlotTable, group_of

# Inbound connections. Each costs a file descriptor and 90 KB, which a small host can afford.
CONNECTION_COUNT_MAX = 512
# Each handshake costs 2 to 4 ms of CPU, so more would time out anyway. An honest one takes 4 round trips.
HANDSHAKE_COUNT_MAX = 128
# 4 round trips on the slowest expected links (300 ms), with a loaded machine at either end.
HANDSHAKE_TIMEOUT_S = 10.0
# Allows two simultaneous dials, twice: connections from before a restart are detected as dead within 10 s.
CONNECTIONS_PER_PEER_MAX = 4
# Inbound streams. Links, gossip, Kademlia and 32 requests need far fewer, and each may buffer a full window.
STREAMS_PER_CONNECTION_MAX = 128
# Across all connections, at about 8 KB each. Above this, each connection gets an equal share, at least the minimum.
STREAM_COUNT_MAX = 8192
STREAM_SHARE_MIN = 8

_logger = logging.getLogger(__name__)


class Admission:
    """The handshake, connection and stream limits of one host."""

    def __init__(self) -> None:
        self.is_reserved: Callable[[NodeId], bool] = lambda node_id: False
        """Returns whether a peer is known, and therefore always admitted."""
        self.handshakes: SlotTable[Any] = SlotTable(HANDSHAKE_COUNT_MAX, gives_way_oldest=True)
        self.connections: SlotTable[Any] = SlotTable(CONNECTION_COUNT_MAX, gives_way_oldest=False)
        self._scopes: dict[Any, trio.CancelScope] = {}
        self._groups: dict[Any, str] = {}
        self.handshake_failed_count = 0
        self.stream_count = 0
        """Open inbound streams."""
        self.stream_refused_count = 0

    def begin(self, task: Any, scope: trio.CancelScope, host: str | None) -> None:
        """Register an accepted socket. This may evict the oldest handshake of the busiest address."""
        self._scopes[task], self._groups[task] = scope, group_of(host)
        _, displaced = self.handshakes.take(task, self._groups[task])
        if displaced is not None:
            self._scopes[displaced].cancel()

    def admit(self, task: Any, node_id: NodeId) -> bool:
        """Register a completed handshake. Return whether the connection is admitted."""
        self.handshakes.release(task)
        admitted, displaced = self.connections.take(task, self._groups[task], is_reserved=self.is_reserved(node_id))
        if displaced is not None:
            self._scopes[displaced].cancel()
        return admitted

    def end(self, task: Any) -> None:
        """Release the slots of a closed socket."""
        self.handshakes.release(task)
        self.connections.release(task)
        del self._scopes[task], self._groups[task]

    def may_open(self, own_count: int) -> bool:
        """Return whether a connection with `own_count` inbound streams may open another."""
        share = STREAMS_PER_CONNECTION_MAX
        if self.stream_count >= STREAM_COUNT_MAX:
            share = max(STREAM_SHARE_MIN, STREAM_COUNT_MAX // max(1, len(self.connections)))
        if own_count < min(share, STREAMS_PER_CONNECTION_MAX):
            return True
        self.stream_refused_count += 1
        return False


async def handle_inbound_connection(self: Any, stream: Any, maddr: Any) -> None:
    """Replace `Swarm._handle_inbound_connection`: serve one accepted socket until it closes.

    This also fixes a leak: the original waits for the swarm to end instead of the connection, so the host stops accepting after
    250 inbound connections.
    """
    admission: Admission = self.admission
    task = trio.lowlevel.current_task()
    connection = RawConnection(stream, False)
    remote = stream.get_remote_address()
    try:
        with trio.CancelScope() as scope:
            admission.begin(task, scope, remote[0] if remote else None)
            # A failed swarm drops its peers before its listeners are closed, and the peers dial again at once.
            if self.manager.is_cancelled:
                return
            muxed = await self.upgrade_inbound_raw_conn(connection, maddr)
            await muxed.event_closed.wait()
    except Exception as exc:  # noqa: BLE001 - a failed handshake must end only that connection
        admission.handshake_failed_count += 1
        _logger.debug("inbound connection failed: %r", exc)
    finally:
        admission.end(task)
        with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
            await close_quietly(connection)


def admitting(add_conn: Any) -> Any:
    """Wrap `Swarm.add_conn` to require a slot and to limit each peer to CONNECTIONS_PER_PEER_MAX connections."""

    async def add_conn_admitted(self: Any, muxed_conn: Any, direction: str = "unknown") -> Any:
        peer_id = muxed_conn.peer_id
        if direction == "inbound" and not self.admission.admit(trio.lowlevel.current_task(), NodeId(peer_id.to_base58())):
            if (resources := getattr(muxed_conn, "_resource_scope", None)) is not None:
                resources.close()
            await muxed_conn.close()
            raise SwarmException("no free connection slot")
        # Keep the newest connections: after a peer restarts, its older ones are dead.
        alive = [conn for conn in self.connections.get(peer_id, ()) if not conn.is_closed]
        for conn in alive[: max(0, len(alive) + 1 - CONNECTIONS_PER_PEER_MAX)]:
            self.manager.run_task(close_quietly, conn)
        try:
            return await add_conn(self, muxed_conn, direction=direction)
        finally:
            # The library registers a connection that closed while it started after its cleanup, and would keep it for ever.
            for conn in self.connections.get(peer_id, ()):
                if conn.is_closed:
                    self.remove_conn(conn)

    return add_conn_admitted
