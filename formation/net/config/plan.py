"""Derives a node's desired mesh state from the replicated state, and plans the changes that reach it. No I/O.

Rules: (1) a node's tunnel key is accepted only with a proof made with that key; (2) a VM's address is routed to the node that
the VM is placed on, so no node can impersonate another's VMs and the address follows a migration; (3) a node learns only the
addresses of VMs that can talk to its own or that its ingress serves; (4) `plan` returns only differences, and nothing once they
are applied; (5) the firewall is updated before any new path opens.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from ipaddress import IPv4Address, IPv4Network
from types import MappingProxyType

from formation.core.crypto.wireguard_key import proven_tunnel
from formation.core.ids import NetworkId, is_vm_id
from formation.core.model.workload.gate import Gates
from formation.core.spec import NodeRecord, VmRecord
from formation.net.config.acl import Networks
from formation.net.config.firewall import (
    Element,
    Grant,
    Policy,
    local_taps,
    make_boundary_policy,
    make_ingress_policy,
    make_policy,
    make_routed_policy,
    tap_of,
)
from formation.net.config.ipam import node_address, vm_address
from formation.net.config.visitor_rules import NO_VISITS, Visits, visitor_elements
from formation.net.wireguard.device import KEEPALIVE_S, Address, Endpoint, Peer, PeerChange
from formation.p2p.wire.multiaddrs import Scope, endpoint_of, ip_of, scope_of

# The IPv6 minimum. Guests use segmentation offload, so a larger MTU would gain little. The firewall keeps TCP below it.
MTU = 1280
LINK_MTU = 1500
"""Of a guest's mesh interface, whose routes have `MTU`. QUIC ignores those, and probes for itself from 1,308 bytes up."""
# A busy tunnel handshakes every two minutes. An idle one may do so only at the first keepalive after its session has expired
# at 180 s, and repeats a lost handshake after 5 s.
SILENT_MS = (180 + KEEPALIVE_S + 5) * 1000
# Covers both addresses of all VMs of a large cell, because each reconciliation formats them.
_ADDRESS_CACHE_COUNT_MAX = 32_768

Route = tuple[str, Address]
"""(tap, address): traffic for the address goes to that tap."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DesiredMesh:
    """The desired state."""

    peers: Mapping[bytes, Peer] = field(default_factory=dict)
    """Keyed by public key."""
    taps: frozenset[str] = frozenset()
    routes: frozenset[Route] = frozenset()
    policy: Policy = frozenset()
    addresses: frozenset[IPv4Address] = frozenset()
    """The node's own IPv4 address, once it is allocated."""
    ranges: frozenset[IPv4Network] = frozenset()
    """The cluster's IPv4 range, which is routed into the tunnel."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedMesh:
    """The observed state."""

    peers: Mapping[bytes, Peer] = field(default_factory=dict)
    taps: frozenset[str] = frozenset()
    routes: frozenset[Route] = frozenset()
    policy: Policy | None = None
    """None if there is no policy, or if something else has modified it."""
    addresses: frozenset[IPv4Address] = frozenset()
    ranges: frozenset[IPv4Network] = frozenset()


@dataclass(frozen=True, slots=True)
class SetPolicy:
    """Replace the whole firewall policy."""

    policy: Policy


@dataclass(frozen=True, slots=True)
class ChangePolicy:
    """Add and remove policy elements atomically."""

    added: frozenset[Element]
    removed: frozenset[Element]


@dataclass(frozen=True, slots=True)
class SetTap:
    """Create or remove a VM's tap."""

    tap: str
    is_wanted: bool


@dataclass(frozen=True, slots=True)
class SetRoute:
    """Add or remove the route to a VM."""

    route: Route
    is_wanted: bool


@dataclass(frozen=True, slots=True)
class SetAddress:
    """Add or remove the node's own IPv4 address."""

    address: IPv4Address
    is_wanted: bool


@dataclass(frozen=True, slots=True)
class SetRange:
    """Add or remove the route of an IPv4 range into the tunnel."""

    prefix: IPv4Network
    is_wanted: bool


@dataclass(frozen=True, slots=True)
class SetPeers:
    """Change several WireGuard peers at once."""

    changes: tuple[PeerChange, ...]


Change = SetPolicy | ChangePolicy | SetTap | SetRoute | SetAddress | SetRange | SetPeers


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
    ipv4_of: Callable[[str], IPv4Address | None] = lambda _: None,
    ipv4_range: IPv4Network | None = None,
    published: Mapping[str, frozenset[int]] = MappingProxyType({}),
    grants: Collection[Grant] = (),
    visits: Visits = NO_VISITS,
    gates: Gates = MappingProxyType({}),
) -> DesiredMesh:
    """Return a node's desired mesh state.

    Args:
      own_id: the node's id.
      nodes: the nodes that may join the mesh.
      attached: the ids of the VMs that have an interface on this node.
      networks: the owners' network settings.
      endpoints: discovered endpoints by public key; other peers use the address in their node record.
      devices: the public keys of the entries in `vms` that are devices of this gateway, by id.
      ipv4_of: returns the IPv4 address of a VM or node by id, if it has one.
      ipv4_range: the range to route into the tunnel, if there is one.
      published: the TCP ports that are published for ingress, by VM id: of local VMs, and on an ingress node of all VMs.
      grants: the routed ports of local VMs, those that this node forwards, and those of its ingress for devices.
    """

    @cache
    def addresses(identity: str) -> tuple[Address, ...]:
        ipv6 = (vm_address if is_vm_id(identity) else node_address)(network_id, identity)
        return (ipv6,) if (ipv4 := ipv4_of(identity)) is None else (ipv6, ipv4)

    @cache
    def texts(identity: str) -> tuple[str, ...]:
        return tuple(map(_text_of, addresses(identity)))

    known = {vm.vm_id: vm for vm in vms}
    accounts = networks.associated_accounts(known[vm_id].owner for vm_id in (*attached, *devices) if vm_id in known)
    associated = (vm for vm in known.values() if vm.owner in accounts)
    policy, near = make_policy(associated, here=frozenset(attached), networks=networks, addresses=texts, devices=devices.keys())
    ports = {vm_id: found for vm_id in published if vm_id in known and (found := published[vm_id] & _tcp_ports(known[vm_id]))}
    by_holder: dict[str, set[Address]] = {}
    grants = [grant for grant in grants if grant.vm_id in known or grant.vm_id == own_id]
    for vm_id in near | ports.keys() | {grant.vm_id for grant in grants} - {own_id}:
        by_holder.setdefault(holder_of(known[vm_id]), set()).update(addresses(vm_id))
    peers: dict[bytes, Peer] = {}
    peer_ids = []
    for node in sorted(nodes, key=lambda node: node.node_id):
        key = tunnel_of(node)
        if key is not None and node.node_id != own_id:
            allowed = frozenset((*addresses(node.node_id), *by_holder.get(node.node_id, ())))
            peers[key] = Peer(endpoint=endpoints.get(key) or tunnel_endpoint_of(node), addresses=allowed)
            peer_ids.append(node.node_id)
    for vm_id, key in devices.items():
        # A device that claims another peer's key only adds an address to that peer and removes none.
        there = peers.get(key, Peer())
        peers[key] = replace(there, addresses=there.addresses.union(addresses(vm_id)))
    if ports:
        policy |= make_ingress_policy(ports, own_id=own_id, node_ids=peer_ids, addresses=texts)
    policy |= make_routed_policy(grants, addresses=texts)
    if attached:
        policy |= set(visitor_elements(visits, node_ids=(own_id, *peer_ids), ipv4_of=ipv4_of))
    taps = local_taps(attached, known.values())
    policy |= make_boundary_policy(known.values(), here=taps, gates=gates, addresses=texts)
    held = (vm_id for vm_id in taps if vm_id in known and holder_of(known[vm_id]) == own_id)
    return DesiredMesh(
        peers=peers,
        taps=frozenset(map(tap_of, attached)),
        routes=frozenset((taps[vm_id], address) for vm_id in held for address in addresses(vm_id)),
        policy=policy,
        addresses=frozenset(() if (own := ipv4_of(own_id)) is None else (own,)),
        ranges=frozenset(() if ipv4_range is None else (ipv4_range,)),
    )


@lru_cache(maxsize=_ADDRESS_CACHE_COUNT_MAX)
def _text_of(address: Address) -> str:
    return str(address)


def _tcp_ports(vm: VmRecord) -> set[int]:
    """Return the guest ports that an ingress claim may lead to."""
    return {port.guest_port for port in vm.spec.publish if port.transport == "tcp"}


def holder_of(vm: VmRecord) -> str:
    """Return the node that a VM is placed on, or "" if there is none.

    An expired lease does not change the result: the guest may still be running, as when only its node's process is down, and
    no other node can run it before it has claimed the placement.
    """
    return vm.placement.node_id if vm.placement is not None else ""


def tunnel_of(node: NodeRecord) -> bytes | None:
    """Return a node's tunnel public key, or None if it has none or its proof is invalid."""
    return None if node.mesh is None else proven_tunnel(node.node_id, key=node.mesh.key, proof=node.mesh.proof)


def tunnel_endpoint_of(node: NodeRecord) -> Endpoint | None:
    """Return a node's tunnel endpoint: its configured public address, else its widest-scope address, else None."""
    assert node.mesh is not None
    return _best_endpoint(node.public_address, node.addresses, node.mesh.port)


def recorded_address_of(node: NodeRecord) -> Address | None:
    """Return the address that `tunnel_endpoint_of` chooses, also for a node without a tunnel."""
    found = _best_endpoint(node.public_address, node.addresses, 0)
    return None if found is None else found.address


# One entry per node of a large cluster, because all are evaluated after each change.
@lru_cache(maxsize=4096)
def _best_endpoint(public_address: str, addresses: tuple[str, ...], port: int) -> Endpoint | None:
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


def plan(wanted: DesiredMesh, seen: ObservedMesh, *, now_ms: int) -> tuple[Change, ...]:
    """Return the ordered changes that turn the observed state into the desired one.

    Args:
      now_ms: milliseconds since the Unix epoch.
    """
    changes: list[Change] = []
    if seen.policy is None:
        changes.append(SetPolicy(wanted.policy))
    elif wanted.policy != seen.policy:
        changes.append(ChangePolicy(added=wanted.policy - seen.policy, removed=seen.policy - wanted.policy))
    changes += (SetRoute(route, False) for route in _sorted(seen.routes - wanted.routes) if route[0] in wanted.taps)
    changes += (SetTap(tap, False) for tap in sorted(seen.taps - wanted.taps))
    changes += (SetTap(tap, True) for tap in sorted(wanted.taps - seen.taps))
    changes += (SetRoute(route, True) for route in _sorted(wanted.routes - seen.routes))
    changes += (SetAddress(address, False) for address in sorted(seen.addresses - wanted.addresses))
    changes += (SetAddress(address, True) for address in sorted(wanted.addresses - seen.addresses))
    changes += (SetRange(prefix, False) for prefix in sorted(seen.ranges - wanted.ranges))
    changes += (SetRange(prefix, True) for prefix in sorted(wanted.ranges - seen.ranges))
    if peers := tuple(_plan_peers(wanted.peers, seen.peers, now_ms=now_ms)):
        changes.append(SetPeers(peers))
    return tuple(changes)


def _sorted(routes: Iterable[Route]) -> list[Route]:
    return sorted(routes, key=lambda route: (route[0], route[1].packed))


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
    # Remove peers last, so that after a key rotation the addresses move to the new peer without a gap.
    for key in sorted(seen.keys() - wanted.keys()):
        yield PeerChange(key=key, is_gone=True)
