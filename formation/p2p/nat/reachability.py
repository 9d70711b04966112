"""Decides whether this node is reachable, from the addresses that peers observe and their dial-backs. No I/O.

Each network that tried an address has one vote (`group_of`). A tie counts as unreachable, because an address that fails for
some peers should not be announced. Only the widest observed scope counts: a node behind a NAT is not public just because its
LAN reaches it.

A peer could lie to make this node announce a victim's address. Therefore (1) an address that is not on a local interface must
be confirmed by more than half of the networks asked, and (2) a peer cannot report an address of wider scope than its own. A
single peer is trusted if it is the only one.

The NAT type follows from how peers see the listen port: the same for all (*endpoint-independent*, hole punching works) or
different for each (*address-dependent*, it does not). AutoNAT v1 cannot distinguish an open port from a NAT that admits any
host already contacted, so such a node wrongly reserves no relay. Linux NAT does not behave that way.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from formation.core.ids import NodeId
from formation.p2p.limits.connections import group_of
from formation.p2p.nat.port_mapping import PortMapping
from formation.p2p.wire.multiaddrs import endpoint_of, family_of, same_ip, scope_of, scope_of_address


class Reach(Enum):
    """Whether others can connect to this node."""

    PUBLIC = "public"
    PRIVATE = "private"
    UNKNOWN = "unknown"


class NatKind(Enum):
    """The type of NAT in front of this node."""

    NONE = "none"
    ENDPOINT_INDEPENDENT = "endpoint-independent"
    ADDRESS_DEPENDENT = "address-dependent"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Sighting:
    """This node's address as observed by a peer."""

    observer: NodeId
    host: str
    """The observer's IP address."""
    local_host: str
    seen: str
    """The observed multiaddr."""
    is_from_listener: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class DialBack:
    """The result of a peer's dial-back. Peers that declined to dial have no entry."""

    by: NodeId
    host: str
    address: str
    fault: str
    """The cause of the failure; empty on success."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AddressReach:
    """The dial-back results for one address."""

    address: str
    ok_count: int
    failed_count: int
    why: str = ""
    """The latest cause of failure; empty if there is none."""
    needed_count: int = 1
    """The number of successful dial-backs required."""

    @property
    def is_reachable(self) -> bool:
        """Whether the successes outnumber the failures and reach `needed_count`."""
        return self.ok_count > self.failed_count and self.ok_count >= self.needed_count


@dataclass(frozen=True, slots=True, kw_only=True)
class FamilyReach:
    """The reachability of one address family."""

    family: int
    reach: Reach
    nat: NatKind
    seen_as: tuple[str, ...]
    addresses: tuple[AddressReach, ...]
    asked_count: int

    @property
    def is_punchable(self) -> bool:
        """Whether this node's NAT allows hole punching."""
        return self.nat in (NatKind.NONE, NatKind.ENDPOINT_INDEPENDENT)


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldRelay:
    """A relay at which this node holds a reservation."""

    node_id: NodeId
    addresses: tuple[str, ...]
    """Circuit addresses through the relay."""
    expires_in_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Reachability:
    """The latest reachability result."""

    verdict: Reach
    families: tuple[FamilyReach, ...] = ()
    relays: tuple[HeldRelay, ...] = ()
    relayed: tuple[tuple[NodeId, str], ...] = ()
    """Relayed peers, with the reason that each is not connected directly."""
    refusals: tuple[tuple[NodeId, str], ...] = ()
    """Peers that rejected a reservation, with the reason."""
    silent: tuple[tuple[NodeId, str], ...] = ()
    """Peers that did not attempt a requested dial-back, with the reason."""
    serves_as_relay: bool = False
    checked_ago_s: float | None = None
    mapping: PortMapping | None = None
    """The ports that the router maps; None unless `node.port_mapping` is on."""

    @property
    def is_reachable(self) -> bool | None:
        """Whether other nodes can dial this one directly; None if unknown."""
        return {Reach.PUBLIC: True, Reach.PRIVATE: False}.get(self.verdict)

    @property
    def reachable(self) -> tuple[str, ...]:
        """The addresses that were confirmed as reachable."""
        return tuple(a.address for family in self.families for a in family.addresses if a.is_reachable)


def assess_reachability(sightings: Iterable[Sighting], dial_backs: Iterable[DialBack]) -> tuple[FamilyReach, ...]:
    """Return the verdict for each address family that has evidence."""
    seen = [s for s in sightings if scope_of_address(s.seen) <= scope_of(s.host)]
    tried = [d for d in dial_backs if scope_of_address(d.address) <= scope_of(d.host)]
    families = sorted({family_of(s.seen) for s in seen} | {family_of(d.address) for d in tried})
    return tuple(
        _assess_family(
            family, [s for s in seen if family_of(s.seen) == family], [d for d in tried if family_of(d.address) == family]
        )
        for family in families
        if family
    )


def overall(families: Iterable[FamilyReach]) -> Reach:
    """Return the node's verdict: public if any address family is public."""
    found = {family.reach for family in families}
    return next((reach for reach in (Reach.PUBLIC, Reach.PRIVATE) if reach in found), Reach.UNKNOWN)


def _assess_family(family: int, sightings: list[Sighting], dial_backs: list[DialBack]) -> FamilyReach:
    widest = max((scope_of_address(s.seen) for s in sightings), default=0)
    sightings = [s for s in sightings if scope_of_address(s.seen) == widest]
    votes: dict[str, dict[str, str]] = {}
    for each in dial_backs:
        if scope_of_address(each.address) >= widest:
            of_address = votes.setdefault(each.address, {})
            group = group_of(each.host)
            # Within one network a success wins, because a failure can have many causes.
            of_address[group] = "" if of_address.get(group) == "" else each.fault
    asked_count = len({group for faults in votes.values() for group in faults})
    local_hosts = {s.local_host for s in sightings}
    addresses = tuple(
        _assess_address(address, faults, asked_count=asked_count, local_hosts=local_hosts)
        for address, faults in sorted(votes.items())
    )
    if any(address.is_reachable for address in addresses):
        reach = Reach.PUBLIC
    else:
        reach = Reach.PRIVATE if addresses else Reach.UNKNOWN
    return FamilyReach(
        family=family,
        reach=reach,
        nat=_nat(sightings),
        seen_as=tuple(sorted({s.seen for s in sightings})),
        addresses=addresses,
        asked_count=asked_count,
    )


def _assess_address(address: str, faults: dict[str, str], *, asked_count: int, local_hosts: set[str]) -> AddressReach:
    end = endpoint_of(address)
    is_own = end is not None and any(same_ip(end[0], host) for host in local_hosts)
    ok_count, needed_count = sum(not fault for fault in faults.values()), 1 if is_own else asked_count // 2 + 1
    why = next((fault for fault in reversed(faults.values()) if fault), "")
    return AddressReach(
        address=address,
        ok_count=ok_count,
        failed_count=len(faults) - ok_count,
        why=why or (f"too few peers confirmed this address, {needed_count} are needed" if ok_count < needed_count else ""),
        needed_count=needed_count,
    )


def _nat(sightings: list[Sighting]) -> NatKind:
    ends = [(s, end) for s in sightings if (end := endpoint_of(s.seen)) is not None]
    if ends and all(same_ip(end[0], s.local_host) for s, end in ends):
        return NatKind.NONE
    ports = {group_of(s.host): end for s, end in ends if s.is_from_listener}
    if len(ports) < 2:
        return NatKind.UNKNOWN
    return NatKind.ENDPOINT_INDEPENDENT if len(set(ports.values())) == 1 else NatKind.ADDRESS_DEPENDENT
