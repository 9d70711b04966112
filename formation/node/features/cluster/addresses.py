"""The addresses at which another machine can probably reach a member now."""

from __future__ import annotations

import re
from collections.abc import Iterable

from formation.core.ids import NodeId, public_key_of_node
from formation.core.model.join_token import ADDRESS_COUNT_MAX, Member
from formation.core.model.peer_address import DIALABLE_PATTERN, host_multiaddr, is_loopback_address, is_public_address
from formation.node.queries.local import LocalNode
from formation.p2p.nat.port_mapping import MappingStatus
from formation.p2p.peers.address_book import is_dialable
from formation.p2p.peers.table import best_first
from formation.p2p.wire.multiaddrs import Scope, endpoint_of, ip_of, scope_of


def dialable_addresses(local: LocalNode, node_id: str) -> tuple[str, ...]:
    """Return a node's best few addresses, the most widely reachable first. Loopback addresses count only without others."""
    p2p, record = local.p2p, local.state.view.node(node_id)
    if node_id == local.node_id:
        found = p2p.reachability()
        certain = [*found.reachable, *(found.mapping.addresses if found.mapping else ())]
        known = list(p2p.own_addresses())
        public, listen = local.public_address(), (*local.settings.listen, *(record.addresses if record else ()))
        # A detected address is the machine's own, so nothing forwards it to another listener.
        targets = () if local.settings.address_detection else listen
    else:
        certain = [p2p.reached_address(NodeId(node_id))]
        known = list(p2p.remembered_addresses(NodeId(node_id)))
        for peer in p2p.peers():
            if peer.node_id == node_id:
                known += peer.addresses
        public, listen = (record.public_address, record.addresses) if record else ("", ())
        targets = tuple(address for address in listen if not is_loopback_address(address))
    # Without a forwarded port the public address fails, which costs a joining machine nothing: it tries all at once.
    forwarded = [f"{host_multiaddr(public)}/tcp/{address.rpartition('/')[2]}" for address in targets]
    invited = local.state.view.invitation_of(node_id)
    dialled = [invited.dial] if invited is not None and invited.dial else []
    candidates = (*dialled, *certain, *(address for address in forwarded if _scope(address) != Scope.HOST), *known, *listen)
    usable = sorted(filter(_is_usable, candidates), key=_scope, reverse=True)
    return best_first([address for address in usable if _scope(address) != Scope.HOST] or usable, ADDRESS_COUNT_MAX)


def reachable_members(local: LocalNode, *, count_max: int) -> tuple[Member, ...]:
    """Return this node, the connected voters and the other connected members, as far as their addresses are known."""
    view = local.state.view
    connected = {peer.node_id for peer in local.p2p.peers() if peer.connected}
    members: list[Member] = []
    for node_id in dict.fromkeys((local.node_id, *(each for each in view.member_ids() if each in connected))):
        if len(members) < count_max and view.may_write(node_id) and (addresses := dialable_addresses(local, node_id)):
            members.append(Member(public_key_of_node(node_id), addresses))
    return tuple(members)


def evidence_for(local: LocalNode, members: Iterable[Member]) -> dict[str, str]:
    """Return what this node knows about some of these addresses: `confirmed`, `connected`, `relayed`, `mapped` or `refuted`."""
    found = local.p2p.reachability()
    evidence: dict[str, str] = {}
    if found.mapping is not None:
        is_hidden = found.mapping.status is MappingStatus.DOUBLE_NAT
        evidence = dict.fromkeys(found.mapping.addresses, "refuted" if is_hidden else "mapped")
    for family in found.families:
        evidence |= {each.address: "refuted" for each in family.addresses if each.failed_count}
    for relay in found.relays:
        evidence |= dict.fromkeys(relay.addresses, "relayed")
    for member in members:
        # On its own LAN, this node may reach an address that is closed to the internet.
        if any(scope_of(host) == Scope.WORLD for host in local.p2p.hosts_of(member.node_id)):
            evidence[local.p2p.reached_address(member.node_id)] = "connected"
    evidence |= dict.fromkeys(found.reachable, "confirmed")
    return {address: kind for address, kind in evidence.items() if address}


def _is_usable(address: str) -> bool:
    if not re.fullmatch(DIALABLE_PATTERN, address) or not is_dialable(address):
        return False
    endpoint = endpoint_of(address)
    return endpoint is None or not ip_of(endpoint[0]).is_link_local


def _scope(address: str) -> int:
    endpoint = endpoint_of(address)
    if endpoint is None:
        return Scope.HOST if is_loopback_address(address) else Scope.WORLD if is_public_address(address) else Scope.SITE
    return scope_of(endpoint[0])
