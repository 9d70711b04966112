"""What the mesh is on one node: from the replicated state to what should be, and from there to what must be done.

Rules: (1) a node is believed which tunnel is its own if that tunnel's key says so (`core.tunnel_key`); (2) a VM's address is
with the node that the state placed it on, so no node can speak for another's VMs, and a VM that moves takes its address along;
(3) a node knows only addresses of VMs that may have to do with its own: all others could not talk to them anyway; (4) `plan`
names what differs and nothing else, and after its changes there is nothing left to plan; (5) who may talk is settled before
anything new can.

Pure.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from ipaddress import IPv6Address
from types import MappingProxyType

from formation.core.ids import NetworkId
from formation.core.spec import NodeRecord, VmRecord
from formation.core.tunnel_key import proven_tunnel
from formation.net.access import Networks
from formation.net.ipam import node_address, vm_address, vm_address_text
from formation.net.policy import Element, Policy, make_policy, tap_of
from formation.net.wireguard import Endpoint, Peer, PeerChange
from formation.p2p.multiaddrs import Scope, endpoint_of, ip_of, scope_of

# IPv6 asks for this much of every path, and it fits through tunnels in tunnels: no packet is ever too large for the next hop.
# Guests send long segments that are cut here, so larger packets would save little.
MTU = 1280
# WireGuard forgets a session after this long; a peer that keeps it alive is heard every two minutes.
SILENT_MS = 180_000

Route = tuple[str, IPv6Address]
"""(tap, address): what is for the address goes to that VM."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What should be."""

    peers: Mapping[bytes, Peer] = field(default_factory=dict)
    """By public key; with endpoint and addresses."""
    taps: frozenset[str] = frozenset()
    routes: frozenset[Route] = frozenset()
    policy: Policy = frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """What is."""

    peers: Mapping[bytes, Peer] = field(default_factory=dict)
    taps: frozenset[str] = frozenset()
    routes: frozenset[Route] = frozenset()
    policy: Policy | None = None
    """None: there is none, or somebody else had a hand in it."""


@dataclass(frozen=True, slots=True)
class SetPolicy:
    """Let this hold, and nothing else, whatever is there."""

    policy: Policy


@dataclass(frozen=True, slots=True)
class ChangePolicy:
    """Let this hold, too, and that no longer; at once."""

    added: frozenset[Element]
    removed: frozenset[Element]


@dataclass(frozen=True, slots=True)
class SetTap:
    """Make a VM's interface, or remove it."""

    tap: str
    is_wanted: bool


@dataclass(frozen=True, slots=True)
class SetRoute:
    """Lead an address to a VM, or no longer."""

    route: Route
    is_wanted: bool


@dataclass(frozen=True, slots=True)
class SetPeers:
    """Change some peers, at once."""

    changes: tuple[PeerChange, ...]


Change = SetPolicy | ChangePolicy | SetTap | SetRoute | SetPeers


def derive(
    *,
    own_id: str,
    network_id: NetworkId,
    nodes: Iterable[NodeRecord],
    vms: Iterable[VmRecord],
    attached: Collection[str],
    networks: Networks,
    endpoints: Mapping[bytes, Endpoint] = MappingProxyType({}),
    devices: Mapping[str, bytes] = MappingProxyType({}),
) -> Wanted:
    """What should be on a node.

    Args:
      own_id: that node's.
      nodes: those that may take part.
      attached: ids of the VMs that have an interface here.
      networks: what the VMs' owners say of them.
      endpoints: where tunnels were found to be reached, by public key; the others are where their records say.
      devices: public keys of those of `vms` that are devices which joined here, by their ids.
    """
    vms = tuple(vms)
    accounts = networks.accounts_near(vm.owner for vm in vms if vm.vm_id in attached or vm.vm_id in devices)
    known = {vm.vm_id: vm for vm in vms if vm.owner in accounts}
    addresses = {vm_id: vm_address(network_id, vm_id) for vm_id in {*known, *attached}}
    address = partial(vm_address_text, network_id)
    policy, near = make_policy(
        known.values(), here=frozenset(attached), networks=networks, address=address, devices=devices.keys()
    )
    by_holder: dict[str, set[IPv6Address]] = {}
    for vm_id in near:
        by_holder.setdefault(holder_of(known[vm_id]), set()).add(addresses[vm_id])
    peers: dict[bytes, Peer] = {}
    for node in sorted(nodes, key=lambda node: node.node_id):
        key = tunnel_of(node)
        if key is not None and node.node_id != own_id:
            own = {node_address(network_id, node.node_id), *by_holder.get(node.node_id, ())}
            peers[key] = Peer(endpoint=endpoints.get(key) or place_of(node), addresses=frozenset(own))
    for vm_id, key in devices.items():
        # Whoever names a key that others have, too, gives them an address and takes none from them.
        there = peers.get(key, Peer())
        peers[key] = replace(there, addresses=there.addresses | {addresses[vm_id]})
    return Wanted(
        peers=peers,
        taps=frozenset(map(tap_of, attached)),
        routes=frozenset(
            (tap_of(vm_id), addresses[vm_id]) for vm_id in attached if vm_id in known and holder_of(known[vm_id]) == own_id
        ),
        policy=policy,
    )


def holder_of(vm: VmRecord) -> str:
    """The node that has a VM; empty: none."""
    return vm.placement.node_id if vm.placement is not None and vm.placement.expires_ms else ""


def tunnel_of(node: NodeRecord) -> bytes | None:
    """The public key of a node's tunnel; None: it has none, or names another's."""
    return None if node.mesh is None else proven_tunnel(node.node_id, key=node.mesh.key, proof=node.mesh.proof)


def place_of(node: NodeRecord) -> Endpoint | None:
    """Where a node's tunnel is reached; None: it names no address.

    At the one that its operator wrote, else at that of its own which is known furthest.
    """
    assert node.mesh is not None
    return _best_place(node.public_address, node.addresses, node.mesh.port)


# One for each node of a large network: all are looked at after each change.
@lru_cache(maxsize=4096)
def _best_place(public_address: str, addresses: tuple[str, ...], port: int) -> Endpoint | None:
    hosts = (public_address, *(place[0] for address in addresses if (place := endpoint_of(address))))
    usable = list(filter(_is_usable, hosts))
    if not usable:
        return None
    is_given = usable[0] == public_address and scope_of(usable[0]) > Scope.HOST
    return Endpoint(ip_of(usable[0] if is_given else max(usable, key=scope_of)), port)


def _is_usable(host: str) -> bool:
    try:
        ip = ip_of(host)
    except ValueError:
        return False
    return not (ip.is_unspecified or ip.is_multicast or ip.is_link_local)


def plan(wanted: Wanted, seen: Seen, *, now_ms: int) -> tuple[Change, ...]:
    """What must be done, in this order; nothing, if all is as it should be.

    Args:
      now_ms: milliseconds since the Unix epoch.
    """
    changes: list[Change] = []
    if seen.policy is None:
        changes.append(SetPolicy(wanted.policy))
    elif wanted.policy != seen.policy:
        changes.append(ChangePolicy(added=wanted.policy - seen.policy, removed=seen.policy - wanted.policy))
    changes += (SetRoute(route, False) for route in sorted(seen.routes - wanted.routes) if route[0] in wanted.taps)
    changes += (SetTap(tap, False) for tap in sorted(seen.taps - wanted.taps))
    changes += (SetTap(tap, True) for tap in sorted(wanted.taps - seen.taps))
    changes += (SetRoute(route, True) for route in sorted(wanted.routes - seen.routes))
    if peers := tuple(_plan_peers(wanted.peers, seen.peers, now_ms=now_ms)):
        changes.append(SetPeers(peers))
    return tuple(changes)


def _plan_peers(wanted: Mapping[bytes, Peer], seen: Mapping[bytes, Peer], *, now_ms: int) -> Iterable[PeerChange]:
    for key, peer in sorted(wanted.items()):
        there = seen.get(key)
        if there is None:
            yield PeerChange(key=key, endpoint=peer.endpoint, added=peer.addresses)
            continue
        is_heard = now_ms - there.heard_ms < SILENT_MS
        is_elsewhere = peer.endpoint is not None and peer.endpoint != there.endpoint and not is_heard
        added, removed = peer.addresses - there.addresses, there.addresses - peer.addresses
        if is_elsewhere or added or removed:
            yield PeerChange(key=key, endpoint=peer.endpoint if is_elsewhere else None, added=added, removed=removed)
    # Last: where a node has a new key, its addresses go over to that without a moment in which they are nobody's.
    for key in sorted(seen.keys() - wanted.keys()):
        yield PeerChange(key=key, is_gone=True)
