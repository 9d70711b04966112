"""Selects a relay for a peer and requests a session at it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from formation.core.codec import decode, encode
from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.net.nat.path_finder import RelaySession
from formation.net.nat.peer import PathPeer
from formation.net.nat.relay_server import RelayService
from formation.net.nat.signaling import PathCalls
from formation.net.nat.udp import LOOPBACK
from formation.net.nat.wire import PAIR_PROTOCOL, PairGrant, PairRequest
from formation.net.wireguard.device import Address, Endpoint
from formation.p2p.wire.multiaddrs import scope_of


@dataclass(eq=False, repr=False, kw_only=True)
class PathRelays:
    """The relays that one node can use, possibly including itself."""

    node_id: NodeId
    own: RelayService
    peers: Mapping[NodeId, PathPeer]
    """All other mesh members; the caller keeps the mapping up to date."""
    helpers: Collection[NodeId]
    """The cluster's other nodes, which have no tunnels but may relay; also kept up to date."""
    addresses_of: Callable[[NodeId], Sequence[Address]]
    """Returns the addresses at which this node's tunnel port may reach a node, best first."""
    calls: PathCalls

    def known(self) -> dict[NodeId, float]:
        """Return the relays reachable over UDP, including this node, with round-trip times in seconds, nearest first."""
        found = {self.node_id: 0.0} if self.own.is_serving else {}
        found |= {
            peer.node_id: peer.finder.rtt_s or 0.0 for peer in self.peers.values() if peer.is_relay and peer.direct is not None
        }
        return dict(sorted(found.items(), key=lambda item: item[1]))

    def choose(self, peer: PathPeer, *, shunned: Collection[NodeId]) -> NodeId | None:
        """Return the best relay for a peer, or None if none is left."""
        # A peer with a direct path has reported whether it relays. The others must be asked.
        unknown = {*self.helpers, *(each.node_id for each in self.peers.values() if each.direct is None)}
        return choose_relay(
            ours=self.known(),
            theirs={relay: rtt_s for relay, rtt_s in peer.relays.items() if relay in self.peers},
            others=sorted(self.calls.connected() & unknown, key=lambda other: (other in self.peers, other)),
            shunned=shunned,
        )

    async def request_session(self, relay_id: NodeId, peer_id: NodeId) -> RelaySession:
        """Request a session for this node and a peer at a relay.

        Raises:
          FormationError: the relay is unreachable or rejected the request.
        """
        address = self.address_of(relay_id)
        if relay_id == self.node_id:
            grant = self.own.grant(relay_id, peer_id)
        else:
            grant = decode(await self.calls.request(relay_id, PAIR_PROTOCOL, encode(PairRequest(peer_id))), PairGrant)
        return RelaySession(relay=relay_id, place=Endpoint(address, grant.port), key=grant.key, peer_key=grant.peer_key)

    def address_of(self, relay_id: NodeId) -> Address:
        """Return the address at which this node reaches a relay.

        Raises:
          UnavailableError: the address is unknown.
        """
        if relay_id == self.node_id:
            return LOOPBACK
        relay = self.peers.get(relay_id)
        if relay is not None and relay.direct is not None:
            return relay.direct.address
        found = self.addresses_of(relay_id)
        if not found:
            raise UnavailableError("the relay's address is unknown", hint="node.public_address")
        # Prefer IPv4, because the relay reports the observed address, and it is IPv4 that needs hole punching.
        scope = scope_of(str(found[0]))
        return next((each for each in found if each.version == 4 and scope_of(str(each)) >= scope), found[0])


def choose_relay(
    *, ours: Mapping[NodeId, float], theirs: Mapping[NodeId, float], others: Sequence[NodeId], shunned: Collection[NodeId]
) -> NodeId | None:
    """Return the relay with the lowest latency, or None if none is left.

    Args:
      ours: round-trip times in seconds to the relays that this node reaches over UDP.
      theirs: the same for the peer.
      others: nodes that might be relays, as a last resort, best first.
    """
    both = {relay: ours[relay] + theirs[relay] for relay in ours.keys() & theirs.keys()}
    for known in (both, ours, theirs):
        left = [(rtt_s, relay) for relay, rtt_s in known.items() if relay not in shunned]
        if left:
            return min(left)[1]
    return next((relay for relay in others if relay not in shunned), None)
