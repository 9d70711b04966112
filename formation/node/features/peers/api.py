"""API routes that list, ping and ban peers. Bans require the unix socket or an account in `node.admins`."""

from __future__ import annotations

import math

import trio

from formation.api.cluster import BAN_PEER, GET_PEER, LIST_PEERS, PING_PEER, UNBAN_PEER, PeerPing, ShownPeer, UnbannedPeer
from formation.core.errors import UnavailableError, UsageError
from formation.core.ids import NodeId, check_label, pick_by_name_or_prefix, public_key_of_node
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route
from formation.node.queries.local import LocalNode
from formation.p2p.kad.wire import role_key
from formation.p2p.service import PeerState

# Allows for a lookup, a dial and an intercontinental round trip.
PING_TIMEOUT_S = 15.0
# Allows for a Kademlia lookup that is queued behind others.
ROLE_TIMEOUT_S = 30.0
ROLE_PEER_COUNT_MAX = 32


class PeerApi:
    """Handlers for the peer routes."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_PEERS, self.get_peers, query=("role",), listed_by="node_id"),
            json_route(GET_PEER, self.get_peer),
            json_route(BAN_PEER, self.post_ban),
            json_route(UNBAN_PEER, self.post_unban),
            json_route(PING_PEER, self.post_ping),
        )

    async def get_peers(self, request: RouteRequest) -> list[ShownPeer]:
        """List known, connected and penalised peers. With `role`, look up the peers that advertise that role instead.

        Raises:
          UsageError: the role name is invalid.
        """
        if role := request.query.get("role", ""):
            return await self._peers_of_role(check_label(role, what="role"))
        states = {state.node_id: state for state in self._local.p2p.peers()}
        ids = sorted(states.keys() | {stands.node_id for stands in self._local.p2p.scores()})
        return [self._peer(node_id, states.get(node_id)) for node_id in ids]

    async def _peers_of_role(self, role: str) -> list[ShownPeer]:
        found: tuple[NodeId, ...] = ()
        with trio.move_on_after(ROLE_TIMEOUT_S):
            found = await self._local.p2p.find_providers(role_key(role), count_max=ROLE_PEER_COUNT_MAX)
        states = {state.node_id: state for state in self._local.p2p.peers()}
        return [self._peer(node_id, states.get(node_id)) for node_id in sorted(found)]

    async def get_peer(self, request: RouteRequest) -> ShownPeer:
        """Get a peer."""
        return self._shown(self._find(request.path["ref"]))

    async def post_ban(self, request: RouteRequest) -> ShownPeer:
        """Ban a peer. The ban persists across restarts.

        Raises:
          DeniedError: the caller is not an admin.
          UsageError: the peer is this node, or the ban list is full.
        """
        check_admin(request, "ban or unban peers")
        node_id = self._find(request.path["ref"])
        await self._local.p2p.ban(node_id)
        return self._shown(node_id)

    async def post_unban(self, request: RouteRequest) -> UnbannedPeer:
        """Lift a peer's ban and reset its score to 0.

        Raises:
          DeniedError: the caller is not an admin.
        """
        check_admin(request, "ban or unban peers")
        node_id = self._find(request.path["ref"])
        was_banned = await self._local.p2p.unban(node_id)
        return {**self._shown(node_id), "was_banned": was_banned}

    async def post_ping(self, request: RouteRequest) -> PeerPing:
        """Measure the round-trip time to a peer, connecting first if necessary.

        Raises:
          UnavailableError: the peer does not respond, or this node rejects it.
        """
        node_id = self._find(request.path["ref"])
        if node_id == self._local.node_id:
            raise UsageError("the target must be another node, not this one", hint="formation peer list shows the other nodes")
        with trio.move_on_after(PING_TIMEOUT_S) as scope:
            latency_s = await self._local.p2p.ping(node_id)
        if scope.cancelled_caught:
            raise UnavailableError(
                f"{self._local.node_name(node_id)} did not respond within {PING_TIMEOUT_S:.0f} s",
                hint=f"formation peer show {node_id}",
            )
        return {"node_id": node_id, "name": self._local.node_name(node_id), "latency_ms": round(latency_s * 1000, 2)}

    def _shown(self, node_id: NodeId) -> ShownPeer:
        states = {state.node_id: state for state in self._local.p2p.peers()}
        return self._peer(node_id, states.get(node_id))

    def _peer(self, node_id: NodeId, state: PeerState | None) -> ShownPeer:
        stands = self._local.p2p.score_of(node_id)
        addresses = () if state is None else state.addresses
        return {
            "node_id": node_id,
            "name": self._local.node_name(node_id),
            "is_voter": node_id in self._local.state.replica.state.committee.committee.node_ids,
            "is_known": state is not None and state.is_known,
            "connected": state is not None and state.connected,
            "linked": state is not None and state.linked,
            "since_s": None if state is None else round(state.since_s, 1),
            "addresses": list(dict.fromkeys((*addresses, *self._local.p2p.remembered_addresses(node_id)))),
            # Adding 0.0 turns -0.0 into 0.0.
            "score": round(stands.score, 1) + 0.0,
            "offence_count": stands.offence_count,
            "last_offence": stands.last_offence,
            "refused_by": "" if stands.refusal is None else stands.refusal.value,
            "banned_for_s": None if math.isinf(stands.banned_for_s) else round(stands.banned_for_s, 1),
        }

    def _find(self, wanted: str) -> NodeId:
        """Resolve a peer's id, name or unique prefix. A full node id is accepted even if the peer is unknown.

        Raises:
          NotFoundError, ConflictError: no peer matches, or several do.
        """
        try:
            public_key_of_node(wanted)
        except UsageError:
            ids = {state.node_id for state in self._local.p2p.peers()} | {stands.node_id for stands in self._local.p2p.scores()}
            candidates = [(node_id, self._local.node_name(node_id)) for node_id in sorted(ids)]
            hint = "formation peer list shows the known peers; for any other node, pass its full id"
            return NodeId(pick_by_name_or_prefix(wanted, candidates=candidates, what="peer", hint=hint))
        return NodeId(wanted)
