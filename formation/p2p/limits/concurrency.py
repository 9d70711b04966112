"""Limits concurrent work for peers, in total and per peer. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from formation.core.errors import UnavailableError
from formation.core.ids import NodeId


class Slots:
    """The concurrency slots of one protocol.

    Args:
      count_max: the total number of slots.
      per_peer_max: the slots that one peer may hold, so that it cannot lock out the others.
    """

    __slots__ = ("_count_max", "_held", "_per_peer_max")

    def __init__(self, *, count_max: int, per_peer_max: int) -> None:
        assert 0 < per_peer_max <= count_max
        self._count_max = count_max
        self._per_peer_max = per_peer_max
        self._held: Counter[NodeId] = Counter()

    def __len__(self) -> int:
        return self._held.total()

    @contextmanager
    def take(self, node_id: NodeId) -> Iterator[None]:
        """Hold a slot for a peer.

        Raises:
          UnavailableError: the peer has reached its limit, or all slots are in use.
        """
        if self._held[node_id] >= self._per_peer_max or len(self) >= self._count_max:
            raise UnavailableError(
                "too many streams of this kind are open on the remote node", hint="close one, or try again later"
            )
        self._held[node_id] += 1
        try:
            yield
        finally:
            self._held[node_id] -= 1
            # Keep no state for idle peers.
            if not self._held[node_id]:
                del self._held[node_id]
