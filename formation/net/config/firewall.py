"""One node's mesh firewall: fixed nftables rules, and the set elements that encode the policy. No I/O.

Rules: (1) everything that `Networks` does not allow is dropped; (2) a VM may send only from its own addresses, and WireGuard
limits a node to its own VMs' addresses; (3) the mesh cannot reach the host: the namespace has no route out, and the node
answers only pings, and DNS for its own VMs and devices; (4) traffic is forwarded between tunnels only for this node's devices;
(5) a node's address reaches only the TCP ports that are published for ingress, and so does a process without capabilities in
the namespace, except that an owner's nodes reach the routed ports of its apps and its private claims; (6) IPv4 and IPv6 have
separate sets and chains, which are generated from one text. The addresses of an app VM include those of its containers.
(7) An app's closed gate overrides everything that would let a packet cross the app's boundary; see also `held_connections`.
(8) The node's own process reaches any port of its guests on behalf of a visitor; see `visitors`. (9) The devices of the node's
owners reach its ingress.

Each packet is marked with the number of its sender's group. If two groups are fully open to each other, as within a network,
the mark and destination are in the set `whole`. Otherwise a packet passes if its sender may reach the port, or if it is a
reply: for TCP any packet other than a SYN, and for UDP one that matches a recent request. Every packet is checked against the
current policy, so revocation is immediate, and connections need no tracking, so they survive migration. Both nodes filter.

Only elements change, in one transaction per state change. Each lookup is atomic, but a packet needs several, so one that is in
the filter at the instant of a change to its own groups can be misjudged. A group's number is a hash of its definition, so it is
stable when other groups change.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple

from formation.core.model.vm_networks import Port
from formation.core.model.workload.gate import Gate, Gates, gate_of
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.net.config.acl import EVERYTHING, NOTHING, Access, Group, Networks
from formation.net.config.visitor_rules import HAS_OPTION, REPLY_MARK, write_flow_table, write_visitor_rules
from formation.net.linux.netns_client import ALIAS_PORT, PROBE_PORT, TUNNEL_PORT

TABLE = "formation"
TAP_PREFIX = "vm"
# IFNAMSIZ without the terminating NUL.
_INTERFACE_NAME_LENGTH_MAX = 15
TRUSTED_MARK = 0x7FFF_FFFF
"""Packets with this mark bypass the policy. Setting it needs a capability in the namespace, and arriving packets lose it."""
HELD_MARK = TRUSTED_MARK - 1
"""A VM's or a device's SYN for an app behind a gate."""
DIVERTED_MARK = TRUSTED_MARK - 2
"""A packet of a held connection, which the node receives in place of its destination."""
RELAYED_MARK = TRUSTED_MARK - 3
"""A packet that the node sends in place of either end of such a connection."""
# Group numbers start at 1, because 0 marks senders that are in no group, and end below the marks that have other uses.
_NUMBER_COUNT = 0x7FFF_0000
# UDP between networks: the reply timeout (as in conntrack), the flows tracked per node, and new flows per second per VM. One VM
# can fill only an eighth of the table, so a flood harms only its sender.
ASKED_S = 30
ASKED_COUNT_MAX = 1 << 18
ASKED_RATE = 1000
DNS_PORT = 53
# Linux's default range for the source ports of outbound connections.
CLIENT_PORTS = "32768-60999"
# With WireGuard's 80 bytes, a TCP packet of this size fits a path MTU of 1280, and so needs neither fragments nor ICMP errors.
# The interfaces cannot have this MTU, because IPv6 needs 1280. The limit also applies between local VMs, which may migrate.
TCP_PACKET_SIZE_MAX_BYTES = 1200

Element = tuple[str, str, str]
"""(set or map name, key, value) in nft(8) syntax. The value is empty for a set."""
Policy = frozenset[Element]
"""One node's firewall policy."""
Addresses = Callable[[str], tuple[str, ...]]
"""Returns the mesh addresses of a VM or node by id."""


class Grant(NamedTuple):
    """One node's access to one port of a guest, or one device's access to a port of its gateway."""

    node_id: str
    vm_id: str
    transport: str
    port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class _Family:
    """The words in which the rules for IPv4 and IPv6 differ."""

    suffix: str
    """Appended to the names of sets and chains."""
    ip: str
    address_type: str
    icmp: str
    icmp_replies: str
    """The ICMP types that count as replies."""
    tcp_headers_size_bytes: int


_IPV6 = _Family(
    suffix="",
    ip="ip6",
    address_type="ipv6_addr",
    icmp="icmpv6",
    icmp_replies="echo-reply, destination-unreachable, packet-too-big, time-exceeded",
    tcp_headers_size_bytes=60,
)
_IPV4 = _Family(
    suffix="4",
    ip="ip",
    address_type="ipv4_addr",
    icmp="icmp",
    icmp_replies="echo-reply, destination-unreachable, time-exceeded",
    tcp_headers_size_bytes=40,
)


def tap_of(vm_id: str) -> str:
    """Return a VM's tap name. It holds 65 bits of the VM id, which is unique enough on one machine."""
    return (TAP_PREFIX + vm_id.partition("-")[2])[:_INTERFACE_NAME_LENGTH_MAX]


def local_taps(attached: Collection[str], vms: Iterable[VmRecord]) -> dict[str, str]:
    """Return the tap of each attached VM, and of each of their containers, by id."""
    here = {vm.vm_id: vm for vm in vms if enclosing_vm_id(vm) in attached}
    taps = {vm_id: tap_of(vm_id) for vm_id in attached}
    for vm_id, vm in here.items():
        # Until it is final, a record can name any VM.
        if (enclosing := here.get(enclosing_vm_id(vm))) is not None and enclosing.owner == vm.owner:
            taps[vm_id] = tap_of(enclosing.vm_id)
    return taps


def make_policy(
    vms: Iterable[VmRecord],
    *,
    here: Set[str],
    networks: Networks,
    addresses: Addresses,
    devices: Set[str] = frozenset(),
) -> tuple[Policy, frozenset[str]]:
    """Build a node's firewall policy.

    Args:
      vms: the VMs of all accounts that may communicate with a local VM.
      here: the ids of the VMs with an interface on this node, including any that the state does not know.
      devices: the ids of the entries in `vms` that are devices of this gateway.

    Returns:
      The policy, and the ids of the VMs that may communicate with a local one.
    """
    vms = tuple(vms)
    taps = local_taps(here, vms)
    elements = {(_set("sources", ip), f'"{tap}" . {ip}', "") for vm_id, tap in taps.items() for ip in addresses(vm_id)}
    elements |= {(_set("laptops", ip), ip, "") for vm_id in devices for ip in addresses(vm_id)}
    here = taps.keys() | devices
    near: set[_Members] = set()
    members = _gather(vms, here, networks)
    members_here = [each for each in members if each.is_here]
    for target in members:
        for source in members if target.is_here else members_here:
            for exposed, vm_ids in target.by_exposed.items():
                access = networks.access(source.group, target.group, exposed)
                if access == NOTHING:
                    continue
                near |= {source, target}
                is_whole = access == EVERYTHING and _is_open(target, source, networks)
                for vm_id in vm_ids if source.is_here else here & set(vm_ids):
                    for ip in addresses(vm_id):
                        elements |= _elements(source.number, ip, access, is_whole=is_whole)
    numbers = {vm_id: each.number for each in near for vm_ids in each.by_exposed.values() for vm_id in vm_ids}
    elements |= {(_set("groups", ip), ip, f"0x{number:08x}") for vm_id, number in numbers.items() for ip in addresses(vm_id)}
    return frozenset(elements), frozenset(numbers)


def make_ingress_policy(ports: Mapping[str, Set[int]], *, own_id: str, node_ids: Iterable[str], addresses: Addresses) -> Policy:
    """Build the part of a node's policy that opens guest ports to the ingress.

    Args:
      ports: the TCP ports that are published for ingress, by VM id.
      node_ids: the other nodes that may reach those of local VMs.
    """
    elements = {(_set("own", ip), ip, "") for ip in addresses(own_id)}
    elements |= {(_set("nodes", ip), ip, "") for node_id in node_ids for ip in addresses(node_id)}
    for vm_id, numbers in ports.items():
        elements |= {(_set("published", ip), f"{ip} . {number}", "") for ip in addresses(vm_id) for number in numbers}
    return frozenset(elements)


def make_routed_policy(grants: Iterable[Grant], *, addresses: Addresses) -> Policy:
    """Build the part of a node's policy that opens routed ports."""
    return frozenset(
        (_set("routed", guest), f"{node} . {guest} . {grant.transport} . {grant.port}", "")
        for grant in grants
        for node in addresses(grant.node_id)
        for guest in addresses(grant.vm_id)
        if ":" not in node + guest
    )


def make_boundary_policy(vms: Collection[VmRecord], *, here: Collection[str], gates: Gates, addresses: Addresses) -> Policy:
    """Build the part of a node's policy for the VMs and containers `here` that are sealed or behind a closed gate."""
    elements: set[Element] = set()
    for vm in (each for each in vms if each.vm_id in here):
        gate = gate_of(vm, gates)
        sets = {
            "sealed": vm.spec.is_sealed,
            "held": gate is not Gate.OPEN,
            "gated": gate.is_closed,
            "calling": gate is Gate.OUTBOUND_ONLY,
        }
        if vm.spec.app is None or not any(sets.values()):
            continue
        app = (each for each in vms if each.owner == vm.owner and each.spec.app and each.spec.app.app == vm.spec.app.app)
        others = [ip for each in app for ip in addresses(each.vm_id)]
        for ip in addresses(vm.vm_id):
            elements |= {(_set(name, ip), ip, "") for name, is_member in sets.items() if is_member}
            elements |= {(_set("inside", ip), f"{ip} . {other}", "") for other in others if (":" in other) == (":" in ip)}
    return frozenset(elements)


def held_addresses(policy: Policy) -> frozenset[str]:
    """Return the addresses for which a policy holds new connections."""
    return frozenset(key for name, key, _ in policy if name == _set("held", key))


def _set(name: str, address: str) -> str:
    """Return the name of a set for the family of an address."""
    return name + (_IPV6 if ":" in address else _IPV4).suffix


@dataclass(slots=True, kw_only=True, eq=False)
class _Members:
    """A group with its number and members."""

    group: Group
    number: int
    is_here: bool = False
    """Whether any member has an interface on this node."""
    by_exposed: dict[frozenset[Port], list[str]] = field(default_factory=lambda: defaultdict(list))
    """The VM ids, grouped by the ports that their images expose."""


def _gather(vms: Iterable[VmRecord], here: Collection[str], networks: Networks) -> list[_Members]:
    by_owner: dict[str, list[VmRecord]] = defaultdict(list)
    for vm in vms:
        by_owner[vm.owner].append(vm)
    grouped = [(vm, networks.group_of(vm, own)) for own in by_owner.values() for vm in own]
    found = {
        group: _Members(group=group, number=number) for group, number in number_groups({each for _, each in grouped}).items()
    }
    for vm, group in grouped:
        members = found[group]
        members.by_exposed[_ports(vm.spec.expose)].append(vm.vm_id)
        members.is_here |= vm.vm_id in here
    return list(found.values())


def _is_open(source: _Members, target: _Members, networks: Networks) -> bool:
    """Return whether the source may reach all ports of all target VMs."""
    return all(networks.access(source.group, target.group, exposed) == EVERYTHING for exposed in target.by_exposed)


def _elements(number: int, address: str, access: Access, *, is_whole: bool) -> set[Element]:
    """Return the elements for one pair of a sender's group number and a destination address."""
    key = f"0x{number:08x} . {address}"
    if is_whole:
        return {(_set("whole", address), key, "")}
    name = _set("closed" if access.is_rest_open else "opened", address)
    ports = {(name, f"{key} . {port.transport} . {port.number}", "") for port in access.ports}
    return ports | {(_set("rest", address), key, "")} if access.is_rest_open else ports


@lru_cache(maxsize=1024)
def _ports(exposed: tuple[tuple[int, str], ...]) -> frozenset[Port]:
    return frozenset(Port(*each) for each in exposed)


def number_groups(groups: Iterable[Group]) -> Mapping[Group, int]:
    """Assign each group a unique number, which depends on other groups only after a hash collision."""
    taken: dict[int, Group] = {}
    for name, group in sorted((repr(group), group) for group in groups):
        number = int.from_bytes(blake2b(name.encode(), digest_size=8).digest()) % _NUMBER_COUNT
        while number + 1 in taken:
            number = (number + 1) % _NUMBER_COUNT
        taken[number + 1] = group
    return {group: number for number, group in taken.items()}


def in_parts(policy: Policy, count_max: int) -> list[Policy]:
    """Split a policy into parts to add in order. Gates come first. Groups come last, since senders without one are blocked."""
    ordered = sorted(policy, key=lambda element: (element[0].startswith("groups"), not element[0].startswith("gated")))
    return [frozenset(ordered[at : at + count_max]) for at in range(0, max(len(ordered), 1), count_max)]


def write_changes(added: Iterable[Element], removed: Iterable[Element]) -> str:
    """Return the nft(8) commands for one transaction that changes elements."""
    lines = [
        f"{verb} element inet {TABLE} {name} {{ {', '.join(words)} }}"
        for verb, elements in (("delete", removed), ("add", added))
        for name, words in _by_set(elements, with_values=verb == "add").items()
    ]
    return "\n".join(lines)


def write_table(policy: Policy, *, tunnel: str, may_reject: bool = True, is_rootless: bool = False) -> str:
    """Return the nft(8) commands for one transaction that replaces the whole table.

    Args:
      tunnel: the interface that leads to other nodes.
      may_reject: whether the kernel can answer a blocked packet with an error.
    """

    def by_family(chain: str, verb: str = "goto") -> str:
        return f"meta nfproto vmap {{ ipv4 : {verb} {chain}{_IPV4.suffix}, ipv6 : {verb} {chain}{_IPV6.suffix} }}"

    return f"""
table inet {TABLE} {{
}}
delete table inet {TABLE}
table inet {TABLE} {{
{_write_family(_IPV6, tunnel=tunnel)}
{_write_family(_IPV4, tunnel=tunnel)}
{write_visitor_rules(f"{TAP_PREFIX}*", uses_nat=is_rootless)}
  # Before defragmentation (-400), which would join a spoofed fragment to another VM's datagram.
  chain on_tap {{
    type filter hook prerouting priority -450
    iifname != "{TAP_PREFIX}*" accept
    ip6 saddr fe80::/10 icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    {by_family("from_vm")}
  }}
  # The kernel only ever lowers the maximum segment size.
  chain clamp {{
    meta nfproto ipv4 tcp option maxseg size set {TCP_PACKET_SIZE_MAX_BYTES - _IPV4.tcp_headers_size_bytes}
    meta nfproto ipv6 tcp option maxseg size set {TCP_PACKET_SIZE_MAX_BYTES - _IPV6.tcp_headers_size_bytes}
  }}
  chain on_arrival {{
    type filter hook prerouting priority raw
    notrack
    tcp flags & syn == syn jump clamp
    iifname "{TAP_PREFIX}*" meta mark {REPLY_MARK} accept
    meta mark set 0
    {by_family("arriving")}
  }}
  chain refuse {{
    {"meta l4proto tcp reject with tcp reset; reject with icmpx type admin-prohibited" if may_reject else "drop"}
  }}
  chain on_forward {{
    type filter hook forward priority filter; policy drop
    {by_family("boundary", "jump")}
    meta mark {TRUSTED_MARK} accept
    {by_family("through")}
  }}
  chain on_input {{
    type filter hook input priority filter; policy drop
    meta mark {TRUSTED_MARK} accept
    meta mark {DIVERTED_MARK} {by_family("diverted")}
    iifname "lo" accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    iifname "{TAP_PREFIX}*" meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept
    {by_family("to_node")}
  }}
  chain on_output {{
    type filter hook output priority filter; policy drop
    tcp flags & syn == syn jump clamp
    meta mark {TRUSTED_MARK} accept
    meta mark {RELAYED_MARK} {by_family("relayed_on")}
    # Sending ICMP, or from the DNS port, needs a capability.
    meta l4proto {{ icmp, icmpv6 }} accept
    meta l4proto {{ tcp, udp }} th sport {DNS_PORT} accept
    # Without root, tunnels and probes pass through the namespace helper. Their source ports are already bound.
    oifname "lo" udp sport {TUNNEL_PORT} udp dport {ALIAS_PORT} meta nfproto ipv6 accept
    oifname "lo" udp sport {PROBE_PORT} udp dport {ALIAS_PORT} ip6 saddr ::1 accept
    oifname "lo" udp sport {ALIAS_PORT} udp dport {{ {TUNNEL_PORT}, {PROBE_PORT} }} accept
    {by_family("from_node")}
  }}
}}
{"" if is_rootless else write_flow_table(f"{TAP_PREFIX}*")}
{write_changes(policy, ())}
"""


def _write_family(family: _Family, *, tunnel: str) -> str:
    """Return the sets and chains of one address family."""
    v, address, icmp = family.suffix, family.address_type, family.icmp
    saddr, daddr = f"{family.ip} saddr", f"{family.ip} daddr"
    routed = f"{saddr} . {daddr} . meta l4proto . th dport @routed{v}"
    expiring = f"size {ASKED_COUNT_MAX}; flags dynamic, timeout; timeout {ASKED_S}s;"
    return f"""
  map groups{v} {{ type {address} : mark; }}
  set whole{v} {{ type mark . {address}; }}
  set rest{v} {{ type mark . {address}; }}
  set opened{v} {{ type mark . {address} . inet_proto . inet_service; }}
  set closed{v} {{ type mark . {address} . inet_proto . inet_service; }}
  set sources{v} {{ type ifname . {address}; }}
  # External devices; `devices` is an nft keyword.
  set laptops{v} {{ type {address}; }}
  set own{v} {{ type {address}; }}
  set nodes{v} {{ type {address}; }}
  set published{v} {{ type {address} . inet_service; }}
  set routed{v} {{ type {address} . {address} . inet_proto . inet_service; }}
  set asked{v} {{ type {address} . inet_service . {address} . inet_service; {expiring} }}
  set asking{v} {{ type {address}; {expiring} }}
  set sealed{v} {{ type {address}; }}
  set held{v} {{ type {address}; }}
  set gated{v} {{ type {address}; }}
  set calling{v} {{ type {address}; }}
  set inside{v} {{ type {address} . {address}; }}
  chain boundary{v} {{
    {daddr} @held{v} {daddr} . {saddr} != @inside{v} tcp flags & (syn | ack) == syn drop
    {saddr} @gated{v} {saddr} . {daddr} != @inside{v} jump from_gated{v}
    {daddr} @gated{v} {daddr} . {saddr} != @inside{v} jump to_gated{v}
    # The groups already keep a sealed VM from others, but it would wait for its timeout.
    {saddr} @sealed{v} {saddr} . {daddr} != @inside{v} tcp flags & (syn | ack) == syn goto refuse
  }}
  # The reset discards a response that would otherwise be delivered after the gate has opened.
  chain from_gated{v} {{
    {saddr} @calling{v} meta mark != {TRUSTED_MARK} th sport {CLIENT_PORTS} return
    goto refuse
  }}
  chain to_gated{v} {{
    tcp flags & (syn | ack) == syn drop
    {daddr} @calling{v} meta mark != {TRUSTED_MARK} meta mark != 0 th dport {CLIENT_PORTS} return
    drop
  }}
  chain from_vm{v} {{
    iifname . {saddr} @sources{v} accept
    drop
  }}
  chain arriving{v} {{
    meta mark set {saddr} map @groups{v}
    {daddr} @held{v} tcp flags & (syn | ack) == syn goto hold{v}
  }}
  chain hold{v} {{
    meta mark != 0 {daddr} . {saddr} != @inside{v} meta mark set {HELD_MARK}
  }}
  chain diverted{v} {{
    {saddr} @gated{v} jump from_gated{v}
    meta mark set 0
    meta mark set {saddr} map @groups{v}
    goto through{v}
  }}
  chain relayed_on{v} {{
    tcp flags & rst == rst accept
    {daddr} @held{v} tcp flags & (syn | ack) == syn drop
    {daddr} @gated{v} jump to_gated{v}
    accept
  }}
  chain through{v} {{
    iifname "{tunnel}" oifname "{tunnel}" {saddr} != @laptops{v} {daddr} != @laptops{v} drop
    meta mark . {daddr} @whole{v} accept
    {saddr} @nodes{v} {daddr} . tcp dport @published{v} accept
    {daddr} @nodes{v} {saddr} . tcp sport @published{v} tcp flags & (syn | ack) != syn accept
    {routed} accept
    jump routed_reply{v}
    # A ct rule enables defragmentation, and only the first fragment has ports.
    ct state invalid drop
    jump questions{v}
    jump answers{v}
  }}
  chain routed_reply{v} {{
    tcp flags & (syn | ack) == syn return
    th dport > 1023 {daddr} . {saddr} . meta l4proto . th sport @routed{v} accept
  }}
  chain questions{v} {{
    meta mark . {daddr} . meta l4proto . th dport @opened{v} goto question{v}
    meta mark . {daddr} . meta l4proto . th dport @closed{v} return
    meta mark . {daddr} @rest{v} goto question{v}
  }}
  chain question{v} {{
    meta l4proto != udp accept
    {saddr} . udp sport . {daddr} . udp dport != @asked{v} jump new_question{v}
    update @asked{v} {{ {saddr} . udp sport . {daddr} . udp dport }}
    accept
  }}
  chain new_question{v} {{
    update @asking{v} {{ {saddr} limit rate over {ASKED_RATE}/second burst {ASKED_RATE} packets }} drop
  }}
  chain answers{v} {{
    meta l4proto != {{ tcp, udp, {icmp} }} drop
    tcp flags & (syn | ack) == syn drop
    {icmp} type != {{ {family.icmp_replies} }} drop
    meta l4proto udp {daddr} . udp dport . {saddr} . udp sport != @asked{v} drop
    meta mark set 0
    meta mark set {daddr} map @groups{v}
    meta mark . {saddr} . meta l4proto . th sport @opened{v} accept
    meta mark . {saddr} . meta l4proto . th sport @closed{v} drop
    meta mark . {saddr} @rest{v} accept
  }}
  chain to_node{v} {{
    {saddr} @gated{v} goto refuse
    meta mark {REPLY_MARK} accept
    {saddr} . tcp sport @published{v} tcp flags & (syn | ack) != syn accept
    jump routed_reply{v}
    {icmp} type {{ echo-request, echo-reply, destination-unreachable }} accept
    {saddr} @laptops{v} meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept
    {saddr} @laptops{v} {routed} accept
  }}
  chain from_node{v} {{
    oifname "{TAP_PREFIX}*" tcp flags & rst == rst accept
    {daddr} @held{v} tcp flags & (syn | ack) == syn drop
    {daddr} @gated{v} drop
    oifname "{TAP_PREFIX}*" {HAS_OPTION} accept
    {saddr} @own{v} {daddr} . tcp dport @published{v} accept
    {routed} accept
    {daddr} @laptops{v} jump routed_reply{v}
  }}"""


def _by_set(elements: Iterable[Element], *, with_values: bool) -> Mapping[str, list[str]]:
    found: dict[str, list[str]] = defaultdict(list)
    for name, key, value in sorted(elements):
        found[name].append(f"{key} : {value}" if value and with_values else key)
    return found
