"""Tracks which nodes are alive, as seen from this node.

A node is alive while it is connected. The p2p layer probes connections, so it detects a killed process at once and a hung one
within seconds. This local view decides where new VMs go, never which node owns a placement.
"""

from __future__ import annotations

import trio

from formation.core.clock import NS_PER_S, Clock
from formation.core.ids import NodeId

# A connection that is re-established at once must not change placement decisions.
GRACE_S = 1.0
# Bounds memory, because anyone can connect with new keys. Far above any supported cluster size.
GONE_COUNT_MAX = 4096


class SteadyClock:
    """trio's clock. By a wall clock that is set back, a dead node would stay alive."""

    def now_ns(self) -> int:
        """Nanoseconds since an arbitrary start."""
        return int(trio.current_time() * NS_PER_S)


class Liveness:
    """Records which nodes are connected, and when the others disconnected."""

    def __init__(self, *, own_id: NodeId, clock: Clock) -> None:
        self._own_id = own_id
        self._clock = clock
        self._up: set[NodeId] = set()
        self._down_since_ns: dict[NodeId, int] = {}
        self._started_ns = clock.now_ns()

    def on_peer(self, node_id: NodeId, is_up: bool) -> None:
        """Record that a peer connected or disconnected."""
        if is_up:
            self._up.add(node_id)
            self._down_since_ns.pop(node_id, None)
        else:
            self._up.discard(node_id)
            self._down_since_ns.setdefault(node_id, self._clock.now_ns())
            if len(self._down_since_ns) > GONE_COUNT_MAX:
                # The dict is in time order, so this drops the node that has been gone longest.
                del self._down_since_ns[next(iter(self._down_since_ns))]

    def is_live(self, node_id: NodeId) -> bool:
        """Return whether VMs may be placed on the node."""
        if node_id == self._own_id or node_id in self._up:
            return True
        return node_id in self._down_since_ns and self.silent_s(node_id) < GRACE_S

    def silent_s(self, node_id: NodeId) -> float:
        """Return the seconds since the node was last connected, or 0 if it is connected."""
        if node_id == self._own_id or node_id in self._up:
            return 0.0
        return (self._clock.now_ns() - self._down_since_ns.get(node_id, self._started_ns)) / NS_PER_S
