"""The peer table: known peers, their addresses and their connection state. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from formation.core.ids import NodeId
from formation.p2p.wire.multiaddrs import is_circuit

# Per peer. A host has a few interfaces and perhaps a name, and more addresses would only slow down dialling.
ADDRESS_COUNT_MAX = 8
ADDRESS_LENGTH_MAX = 256
# Unknown peers are tracked while they are connected. This covers as many as the transport admits.
UNKNOWN_PEER_COUNT_MAX = 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerState:
    """A snapshot of one peer's state."""

    node_id: NodeId
    is_known: bool
    """Whether this node keeps dialling the peer."""
    connected: bool
    linked: bool
    """Whether the outbound link stream is open (voters only)."""
    since_s: float
    """Seconds since `connected` last changed."""
    addresses: tuple[str, ...]


@dataclass(slots=True)
class _Peer:
    is_known: bool
    given: tuple[str, ...] = ()
    learned: tuple[str, ...] = ()
    connected: bool = False
    linked: bool = False
    changed_s: float = 0.0

    def addresses(self) -> tuple[str, ...]:
        return best_first(self.given + self.learned, ADDRESS_COUNT_MAX)


class PeerTable:
    """Tracks known peers and connected unknown peers. Times are seconds on a monotonic clock."""

    __slots__ = ("_own_id", "_peers")

    def __init__(self, own_id: NodeId, known_peers: Mapping[NodeId, Iterable[str]], *, now_s: float = 0.0) -> None:
        self._own_id = own_id
        self._peers: dict[NodeId, _Peer] = {}
        for node_id, addresses in known_peers.items():
            self.add_known(node_id, addresses, now_s=now_s)

    def begin(self, *, now_s: float) -> None:
        """Start counting `since_s` from now, when the node starts."""
        for peer in self._peers.values():
            peer.changed_s = now_s

    def add_known(self, node_id: NodeId, addresses: Iterable[str], *, now_s: float) -> bool:
        """Mark a peer as known and return whether it is newly known. This node's own id is ignored."""
        if node_id == self._own_id:
            return False
        peer = self._peers.setdefault(node_id, _Peer(is_known=False, changed_s=now_s))
        was_known = peer.is_known
        peer.is_known = True
        peer.given = tuple(addresses)[:ADDRESS_COUNT_MAX]
        return not was_known

    def learn_addresses(self, node_id: NodeId, addresses: Iterable[str]) -> None:
        """Replace a peer's reported addresses, which are tried after the configured ones."""
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.learned = tuple(a for a in addresses if len(a) <= ADDRESS_LENGTH_MAX)[:ADDRESS_COUNT_MAX]

    def set_connected(self, node_id: NodeId, connected: bool, *, now_s: float) -> None:
        """Record a peer's connection state. An unknown peer is removed when it disconnects."""
        peer = self._peers.get(node_id)
        if peer is None:
            if not connected or len(self._peers) >= UNKNOWN_PEER_COUNT_MAX:
                return
            peer = self._peers[node_id] = _Peer(is_known=False)
        elif not connected and not peer.is_known:
            del self._peers[node_id]
            return
        if peer.connected != connected:
            peer.connected = connected
            peer.changed_s = now_s

    def set_linked(self, node_id: NodeId, linked: bool) -> None:
        """Record that the link to a peer opened or closed."""
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.linked = linked

    def known(self) -> tuple[NodeId, ...]:
        """Return the peers to keep connected."""
        return tuple(node_id for node_id, peer in self._peers.items() if peer.is_known)

    def is_known(self, node_id: NodeId) -> bool:
        """Return whether a peer is to be kept connected."""
        peer = self._peers.get(node_id)
        return peer is not None and peer.is_known

    def addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return a peer's addresses in dial order."""
        peer = self._peers.get(node_id)
        return () if peer is None else peer.addresses()

    def given_addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return a peer's addresses from the manifest or the committee."""
        peer = self._peers.get(node_id)
        return () if peer is None else peer.given

    def states(self, *, now_s: float) -> tuple[PeerState, ...]:
        """Return the state of all peers, sorted by id."""
        return tuple(
            PeerState(
                node_id=node_id,
                is_known=peer.is_known,
                connected=peer.connected,
                linked=peer.linked,
                since_s=max(0.0, now_s - peer.changed_s),
                addresses=peer.addresses(),
            )
            for node_id, peer in sorted(self._peers.items())
        )


def best_first(addresses: Iterable[str], count_max: int) -> tuple[str, ...]:
    """Return up to `count_max` addresses, direct before relayed, keeping one slot for a relayed address if there is one."""
    several = tuple(dict.fromkeys(addresses))
    direct, relayed = [a for a in several if not is_circuit(a)], [a for a in several if is_circuit(a)]
    kept = direct[: max(0, count_max - 1)] if relayed else direct[:count_max]
    return tuple((*kept, *relayed)[:count_max])


def dials_first(own_id: NodeId, node_id: NodeId) -> bool:
    """Return whether this node dials at once. The other node of the pair waits briefly, to avoid duplicate connections."""
    return own_id < node_id
