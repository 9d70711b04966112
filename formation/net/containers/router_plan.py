"""Writes the plan by which an app VM routes for its containers, without NAT or a packet filter. No I/O.

A namespace has a private address on the user-mode network, and its containers' mesh addresses. A packet is routed by the table
of its sender's `Group`, or dropped if its source is not the sender's. That table leads directly to the containers that are
fully open to the group in both directions. Other mesh traffic goes to the node, whose firewall knows about single ports.

`pack/guest/net/router.c` adds the lines in order, and removes those that the next plan lacks. A running guest may be older than
its node, so a line's meaning must not change.

| line | meaning |
|---|---|
| `name NAME VALUE ,N,N,` | these namespaces resolve the name to an address, or the reverse name to a label |
| `container N ID ROLE ADDRESS PORT...` | a member of namespace N, with its hostname's address and its published TCP ports |
| `router` | forward packets, but only by the rules below |
| `handshake` | see `pack/guest/net/handshake.c` |
| `namespace N [SERVER]` | a namespace with a name server; with the node's name server, it has a mesh interface |
| `address N ADDRESS` | a mesh address in a namespace |
| `range N PREFIX SOURCE MTU` | its routes to the mesh |
| `ipv4 N` | IPv6 is off on its two interfaces |
| `udp N PORT` | its IPv6 replies from this port leave through the mesh |
| `forwarding N [ADDRESS]` | it forwards packets, and keeps the replies from this mesh address out of its tunnels |
| `guarded N [masquerade] [vpn]` | its owner may be a VPN, or is known as one; see `pack/guest/net/vpn/guard.c` |
| `replies N FIRST LAST [PREFIX]` | so do its IPv4 datagrams from these ports to the prefix; without one, routes go first |
| `route TABLE PREFIX [INTERFACE [GATEWAY]]` | a route of the VM; without an interface, it drops |
| `rule TABLE SOURCE INTERFACE` | such packets use that table |
| `offline 0 INTERFACE` | packets from this interface are refused, whatever its `rule` says |
| `exempt TABLE SOURCE INTERFACE WHICH` | except those to this prefix, or from this TCP port |
| `neighbour 0 ADDRESS INTERFACE [MAC]` | a fixed neighbour; without a MAC address, the VM answers for the address |
| `fixed`, `peer`, `dns`, `search` | see `addressing` |
| `end` | the plan is complete |
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from itertools import product

from formation.core.linux.private_ranges import LAN_NETWORKS
from formation.core.model.vm_networks import Network
from formation.core.model.workload.vpn import is_known_vpn
from formation.core.spec import VmRecord
from formation.core.spec.lan import lan_options
from formation.core.spec.layout import options_of
from formation.core.spec.visitors import replying_ranges
from formation.net.config.acl import Group, Networks
from formation.net.config.firewall import number_groups
from formation.net.config.ipam import GATEWAY_IPV4, GATEWAY_IPV6, GATEWAY_MAC
from formation.net.config.plan import MTU
from formation.net.containers.addressing import address_lines, fixed_addresses, resolver_lines
from formation.net.containers.namespaces import NUMBERS, PRIVATE_RANGE, Membership, private_address
from formation.net.dns.docker_names import DockerNames, project_app

_USER_MODE_GATEWAY = "10.0.2.2"
_ANY_IPV4, _ANY_IPV6 = "0.0.0.0/0", "::/0"
# The kernel reserves the tables 253 to 255. Each group has two tables after these, which are for arriving packets.
_PRIVATE_TABLE, _MESH_TABLE = 256, 257
_LISTED = re.compile(rb"^container ([0-9]{3}) (vm-[a-z2-7]{16}) (owner|member)$", re.MULTILINE)
_NAME = re.compile(r"[a-z0-9_.-]{1,253}")


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshRoutes:
    """What the namespaces need to know about the mesh."""

    name_server: str
    ipv6_prefix: str
    ipv4_prefix: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Container:
    """A container with its namespace and its mesh addresses, which are empty if it has none."""

    record: VmRecord
    membership: Membership
    ipv4: str = ""
    ipv6: str = ""
    is_live: bool = False
    is_deleted: bool = False

    @property
    def number(self) -> int:
        """Its namespace."""
        return self.membership.number

    @property
    def mesh_addresses(self) -> tuple[str, ...]:
        """Those that it has."""
        return tuple(filter(None, (self.ipv4, self.ipv6)))


def write_plan(
    containers: Sequence[Container],
    *,
    networks: Networks,
    mesh: MeshRoutes | None,
    lan_lines: Sequence[str] = (),
    is_cut_off: bool = False,
) -> bytes:
    """Return the input of `agent router apply`.

    Args:
      lan_lines: from the module `lan_plan`.
      is_cut_off: no container may connect through the user-mode network.
    """
    plan = _Plan(containers, networks, mesh)
    lines = (
        *plan.names(),
        *plan.members(),
        *plan.uplinks(),
        *plan.namespaces(),
        *plan.vpns(),
        *plan.tables(),
        *plan.rules(is_cut_off=is_cut_off),
        *plan.addressing(),
        *lan_lines,
        "end",
    )
    return "".join(f"{line}\n" for line in dict.fromkeys(lines)).encode()


def parse_listing(output: bytes) -> tuple[bool, dict[str, Membership]]:
    """Parse the untrusted output of `agent router list`: whether the guest is on the mesh, and each container's namespace."""
    listed = {vm_id.decode(): Membership(int(number), role == b"owner") for number, vm_id, role in _LISTED.findall(output)}
    return output.startswith(b"mesh\n"), {vm_id: each for vm_id, each in listed.items() if each.number in NUMBERS}


class _Plan:
    def __init__(self, containers: Sequence[Container], networks: Networks, mesh: MeshRoutes | None) -> None:
        self._without_ipv6 = {each.number for each in containers if _needs_no_ipv6(each)}
        containers = [replace(each, ipv6="") if each.number in self._without_ipv6 else each for each in containers]
        self._containers = sorted(containers, key=lambda each: (each.number, not each.membership.is_owner, each.record.vm_id))
        self._networks, self._mesh = networks, mesh
        self._owners = {each.number: each for each in reversed(self._containers)}
        """The container whose addresses and networks each namespace uses for new connections."""
        records = [each.record for each in containers]
        self._groups = {record.vm_id: networks.group_of(record, records) for record in records}
        self._offsets = {group: 2 * number for group, number in number_groups(set(self._groups.values())).items()}

    def names(self) -> Iterator[str]:
        by_networks: dict[tuple[str, ...], list[int]] = defaultdict(list)
        for number, owner in self._owners.items():
            by_networks[self._group(owner).networks].append(number)
        viewers: dict[tuple[str, str], list[int]] = defaultdict(list)
        for networks, numbers in by_networks.items():
            for entry in set(self._entries(networks)):
                viewers[entry] += numbers
        for (name, value), numbers in sorted(viewers.items()):
            yield f"name {name} {value} ,{','.join(map(str, sorted(numbers)))},"

    def members(self) -> Iterator[str]:
        for each in self._containers:
            role = "owner" if each.membership.is_owner else "member"
            ports = sorted({port.guest_port for port in each.record.spec.host_ports if port.transport == "tcp"})
            yield " ".join(map(str, ("container", each.number, each.record.vm_id, role, self._address(each), *ports)))

    def uplinks(self) -> Iterator[str]:
        yield from ("router", "handshake")
        # The VM itself sends ICMP errors to its containers.
        yield from (f"rule {_PRIVATE_TABLE} {_ANY_IPV4} {interface}" for interface in ("eth0", "lo"))
        if self._mesh is not None:
            for source in (_ANY_IPV4, _ANY_IPV6):
                yield from (f"rule {_MESH_TABLE} {source} {interface}" for interface in ("eth1", "lo"))
            # The node would not answer ARP if the VM's own IPv4 address were missing or outdated.
            yield f"neighbour 0 {GATEWAY_IPV4} eth1 {GATEWAY_MAC.hex(':')}"

    def namespaces(self) -> Iterator[str]:
        for each in self._containers:
            yield f"namespace {each.number} {self._mesh.name_server if self._mesh else ''}".rstrip()
            if each.number in self._without_ipv6:
                yield f"ipv4 {each.number}"
            yield from (f"address {each.number} {address}" for address in each.mesh_addresses)
            if self._mesh is None:
                continue
            owner = self._owners[each.number]
            for prefix, source in ((self._mesh.ipv4_prefix, owner.ipv4), (self._mesh.ipv6_prefix, owner.ipv6)):
                if source:
                    yield f"range {each.number} {prefix} {source} {MTU}"
            # With a link, IPv6 clients are on the LAN.
            published = () if lan_options(each.record.spec).links else each.record.spec.publish
            yield from (f"udp {each.number} {port.guest_port}" for port in published if port.transport == "udp")
            for ports, prefix in product(replying_ranges(each.record.spec), ("", *LAN_NETWORKS)):
                yield f"replies {each.number} {ports[0]} {ports[-1]} {prefix}".rstrip()

    def vpns(self) -> Iterator[str]:
        for vpn in (each for each in self._containers if _may_change_network(each.record)):
            sharing = (each for each in self._containers if each.number == vpn.number)
            yield from (f"forwarding {vpn.number} {each.ipv4}".rstrip() for each in sharing)
            if _is_guarded(vpn):
                # A server such as wg-easy sets up NAT only for eth0, which in Docker also leads to the other containers.
                yield f"guarded {vpn.number}{' masquerade' * _is_server(vpn)}{' vpn' * _is_vpn(vpn)}"

    def tables(self) -> Iterator[str]:
        for each in self._containers:
            yield from self._lines_for("route", each, offset=0)
            yield f"neighbour 0 {private_address(each.number)} eth0"
            yield from (f"neighbour 0 {address} eth1" for address in each.mesh_addresses)
        for group, offset in self._offsets.items():
            yield f"route {_PRIVATE_TABLE + offset} {PRIVATE_RANGE}"
            yield f"route {_PRIVATE_TABLE + offset} {_ANY_IPV4} eth0 {_USER_MODE_GATEWAY}"
            if self._mesh is not None:
                yield f"route {_MESH_TABLE + offset} {_ANY_IPV4} eth1 {GATEWAY_IPV4}"
                yield f"route {_MESH_TABLE + offset} {_ANY_IPV6} eth1 {GATEWAY_IPV6.ip}"
            reached = {other for other in self._offsets if self._networks.are_fully_open(group, other)}
            for each in self._containers:
                if self._group(each) in reached:
                    yield from self._lines_for("route", each, offset=offset)

    def rules(self, *, is_cut_off: bool) -> Iterator[str]:
        # The node lets such a VM reach its NAS, which only its kernel may use.
        is_sealed_here = any(each.record.spec.is_sealed and each.record.spec.nas_mounts for each in self._containers)
        for owner in self._owners.values():
            if is_cut_off or is_sealed_here or (owner.record.spec.guest and owner.record.spec.guest.is_offline):
                yield from self._offline_lines(owner)
        for each in self._containers:
            yield from self._lines_for("rule", each, offset=self._offsets[self._group(each)])

    def addressing(self) -> Iterator[str]:
        owners = sorted(self._owners.values(), key=lambda each: (not each.is_deleted, each.record.created_ms))
        fixed = fixed_addresses({each.number: each.record.spec for each in owners})
        for number, owner in self._owners.items():
            group = self._group(owner)
            reached = {
                address: holder
                for address, holder in fixed.items()
                if holder == number or self._networks.are_fully_open(group, self._group(self._owners[holder]))
            }
            table = _PRIVATE_TABLE + self._offsets[group]
            yield from address_lines(number, reached, table=table, may_be_vpn=_may_change_network(owner.record))
            yield from resolver_lines(number, owner.record.spec)

    def _offline_lines(self, owner: Container) -> Iterator[str]:
        """Leave a namespace the other containers, and its replies to the ingress. The node filters its mesh traffic."""
        table, interface = _PRIVATE_TABLE + self._offsets[self._group(owner)], f"private{owner.number}"
        ports = (port.guest_port for port in owner.record.spec.host_ports if port.transport == "tcp")
        for which in (PRIVATE_RANGE, *ports):
            yield f"exempt {table} {private_address(owner.number)} {interface} {which}"
        yield f"offline 0 {interface}"

    def _lines_for(self, kind: str, each: Container, *, offset: int) -> Iterator[str]:
        """Yield a route to each address of a container, or a rule for the packets from it."""
        if each is self._owners[each.number]:
            yield f"{kind} {_PRIVATE_TABLE + offset} {private_address(each.number)} private{each.number}"
        yield from (f"{kind} {_MESH_TABLE + offset} {address} mesh{each.number}" for address in each.mesh_addresses)

    def _entries(self, networks: tuple[str, ...]) -> Iterator[tuple[str, str]]:
        """Yield each (name, value) that a namespace in these networks resolves."""
        named: dict[str, list[Container]] = defaultdict(list)
        for each in self._containers:
            common = set(networks).intersection(self._group(self._owners[each.number]).networks)
            if not common or each.is_deleted:
                continue
            if each is self._owners[each.number]:
                yield IPv4Address(self._address(each)).reverse_pointer, each.record.spec.name
            for name in self._names_of(each, common):
                named[name].append(each)
        for name, found in named.items():
            yield from ((name, self._address(each)) for each in _preferred(found))

    def _names_of(self, each: Container, networks: set[str]) -> set[str]:
        record = each.record
        names = {record.spec.name}
        if original := record.spec.stands_in_for:
            originals = [other.record for other in self._containers if original in _own_names(other.record)]
            if not originals or not each.is_live:
                return names
            record = originals[0]
        names |= {*_own_names(record), record.spec.app.service.lower() if record.spec.app else ""}
        targets = (record.vm_id, record.spec.scaling.service) if record.spec.scaling else (record.vm_id,)
        docker, found = DockerNames(self._networks, record.owner), set[str]()
        if record.spec.app:
            names.update(docker.generated(project_app(record.spec), record.spec.app.service, record.spec.replica))
        for network in networks:
            aliases = (self._networks.aliases_of(Network(record.owner, network), target) for target in targets)
            plain = names.union(*aliases) - {""}
            found.update(plain, map(".".join, product(plain, docker.network_names(network, record.spec))))
        return set(filter(_NAME.fullmatch, map(str.lower, found)))

    def _address(self, each: Container) -> str:
        """Prefer the mesh address, so that a service that binds to its hostname is reached from other VMs too."""
        return self._owners[each.number].ipv4 or private_address(each.number)

    def _group(self, each: Container) -> Group:
        return self._groups[each.record.vm_id]


def _may_change_network(record: VmRecord) -> bool:
    options = options_of(record.spec)
    return options.needs_modules and (options.is_privileged or not {"NET_ADMIN", "ALL"}.isdisjoint(options.added_capabilities))


def _is_guarded(each: Container) -> bool:
    """A guard would remove the routes to the LAN, and its NAT would open the mesh to it."""
    return each.membership.is_owner and _may_change_network(each.record) and options_of(each.record.spec).lan is None


def _is_vpn(each: Container) -> bool:
    spec = each.record.spec
    return spec.guest is not None and is_known_vpn(spec.image_name, spec.guest.sysctls)


def _is_server(each: Container) -> bool:
    guest = each.record.spec.guest
    return guest is not None and guest.sysctls.get("net.ipv4.ip_forward") == "1"


def _needs_no_ipv6(each: Container) -> bool:
    """A VPN client gets none, as in Docker: gluetun takes any route, even that for multicast, for a way to IPv6 servers."""
    return bool(each.ipv4) and not each.is_deleted and _is_guarded(each) and _is_vpn(each) and not _is_server(each)


def _own_names(record: VmRecord) -> tuple[str, ...]:
    spec = record.spec
    return (spec.name, spec.scaling.service) if spec.scaling else (spec.name,)


def _preferred(found: list[Container]) -> list[Container]:
    """Choose as the node's name server does: some clients resolve a name only once, so a stand-in is the second choice."""
    live = [each for each in found if each.is_live]
    return [each for each in live if not each.record.spec.stands_in_for] or live or found
