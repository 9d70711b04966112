"""Chooses the peer for the next sync round.

A voter syncs only with voters. Other nodes also sync with followers that subscribe to this cluster's gossip, because they may
not reach any voter. Responses are verified, so a malicious peer can only withhold data or be slow. To limit that, at least half
of the rounds go to a connected voter, and a failing peer is backed off exponentially while others are available.
"""

from __future__ import annotations

import random
from collections.abc import Collection

from formation.core.ids import NodeId
from formation.state.consensus.membership import CommitteeState

# Share of rounds reserved for voters, which get new data first.
VOTER_SHARE = 0.5
BACKOFF_FIRST_S = 2.0
# A long-failing peer is still tried every few minutes, since it may become the only route.
BACKOFF_MAX_S = 240.0
# Failed peers tracked: more than are ever connected.
BACKOFF_PEER_COUNT_MAX = 1024


def voters_to_ask(committee: CommitteeState) -> tuple[NodeId, ...]:
    """Return the nodes that count as voters here.

    That includes the voters of a decided change, because the only old voter that saw the handover become final may be down.
    """
    return tuple(dict.fromkeys(node_id for each in committee.current_and_next() for node_id in each.node_ids))


def candidates(
    connected: Collection[NodeId], *, voters: Collection[NodeId], followers: Collection[NodeId], own: NodeId
) -> frozenset[NodeId]:
    """Return the peers with which this node may sync."""
    wanted = frozenset(voters) if own in voters else frozenset(voters) | frozenset(followers)
    return (frozenset(connected) & wanted) - {own}


class SyncPeers:
    """Picks sync peers, and backs off from those that fail."""

    __slots__ = ("_resting", "_rng")

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._resting: dict[NodeId, tuple[float, float]] = {}
        """Peer → (end of its backoff in monotonic seconds, length of that backoff)."""

    def pick(self, peers: Collection[NodeId], *, voters: Collection[NodeId], now_s: float) -> NodeId | None:
        """Pick one of these peers; None if there are none."""
        if not peers:
            return None
        available = sorted(peer for peer in peers if self._backoff_until_s(peer) <= now_s)
        if not available:
            # Backoff applies only while another peer is available.
            return min(sorted(peers), key=self._backoff_until_s)
        voting = [peer for peer in available if peer in voters]
        if voting and self._rng.random() < VOTER_SHARE:
            return self._rng.choice(voting)
        return self._rng.choice(available)

    def note_failed(self, peer: NodeId, *, now_s: float) -> None:
        """Back off from a peer that timed out or sent an invalid response."""
        _, last_s = self._resting.pop(peer, (0.0, 0.0))
        backoff_s = min(2 * last_s, BACKOFF_MAX_S) if last_s else BACKOFF_FIRST_S
        self._resting[peer] = (now_s + backoff_s, backoff_s)
        if len(self._resting) > BACKOFF_PEER_COUNT_MAX:
            del self._resting[next(iter(self._resting))]

    def note_answered(self, peer: NodeId) -> None:
        """Clear a peer's backoff after a completed round."""
        self._resting.pop(peer, None)

    def _backoff_until_s(self, peer: NodeId) -> float:
        return self._resting.get(peer, (float("-inf"), 0.0))[0]
