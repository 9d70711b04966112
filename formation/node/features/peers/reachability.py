"""API routes that report whether peers can connect to this node."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from formation.api.mesh import (
    CHECK_REACHABILITY,
    GET_REACHABILITY,
    FamilyReachability,
    NodeReachability,
    PeerReason,
    RelayReservation,
)
from formation.core.ids import NodeId
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode
from formation.p2p.nat.reachability import FamilyReach, HeldRelay
from formation.p2p.service import Reach, Reachability

FORWARD_HINT = "forward TCP port {port} to this host in the router, or open it in the firewall"


class NetApi:
    """Handlers for the reachability routes."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_REACHABILITY, self.get_net), json_route(CHECK_REACHABILITY, self.post_check))

    async def get_net(self, _: RouteRequest) -> NodeReachability:
        """Get the result of the last reachability check."""
        return reachability_json(self._local, self._local.p2p.reachability())

    async def post_check(self, _: RouteRequest) -> NodeReachability:
        """Check reachability by asking peers to dial back. Takes at most 15 s."""
        return reachability_json(self._local, await self._local.p2p.check_reachability())


def reachability_json(local: LocalNode, found: Reachability) -> NodeReachability:
    """Return the API representation of a reachability result."""
    return {
        "verdict": found.verdict.value,
        "is_reached": found.verdict is Reach.PUBLIC or bool(found.relays),
        "listen": list(local.settings.listen),
        "port_mapping": msgspec.to_builtins(found.mapping),
        "families": [_family_json(family) for family in found.families],
        "relays": [_relay_json(local, relay) for relay in found.relays],
        "relay_refusals": _with_reasons(local, found.refusals),
        "relayed_peers": _with_reasons(local, found.relayed),
        "silent_peers": _with_reasons(local, found.silent),
        "serves_as_relay": found.serves_as_relay,
        "answers_in_kademlia": local.p2p.is_kad_server,
        "checked_ago_s": None if found.checked_ago_s is None else round(found.checked_ago_s, 1),
        "advice": advice(found, local.settings.listen),
    }


def _family_json(family: FamilyReach) -> FamilyReachability:
    return {
        "family": f"IPv{family.family}",
        "verdict": family.reach.value,
        "nat": family.nat.value,
        "is_punchable": family.is_punchable,
        "asked_count": family.asked_count,
        "seen_as": list(family.seen_as),
        "addresses": [
            {
                "address": each.address,
                "is_reachable": each.is_reachable,
                "ok_count": each.ok_count,
                "failed_count": each.failed_count,
                "why": each.why,
            }
            for each in family.addresses
        ],
    }


def _relay_json(local: LocalNode, relay: HeldRelay) -> RelayReservation:
    return {
        "node_id": relay.node_id,
        "name": local.node_name(relay.node_id),
        "addresses": list(relay.addresses),
        "expires_in_s": round(relay.expires_in_s),
    }


def _with_reasons(local: LocalNode, peers: Iterable[tuple[NodeId, str]]) -> list[PeerReason]:
    return [{"node_id": node_id, "name": local.node_name(node_id), "why": why} for node_id, why in peers]


def advice(found: Reachability, listen: tuple[str, ...]) -> str:
    """Return advice on making this node reachable, or "" if it already is."""
    if found.verdict is Reach.PUBLIC:
        return ""
    if found.verdict is Reach.UNKNOWN:
        if found.silent:
            return "no peer dialled back: try again in a minute"
        return "the test needs a connected peer: see formation peer list"
    ports = sorted({address.split("/")[4] for address in listen if address.count("/") >= 4})
    hint = FORWARD_HINT.format(port=" and ".join(ports))
    if found.relays:
        return f"reachable through relays; for direct connections, {hint}"
    return f"{hint}; or add a public peer that serves as a relay (node.relay)"
