"""The part of the mesh firewall that gives relayed packets their visitor's address; see `visitors`. No I/O.

A root node rewrites the packets without connection tracking, whose zones belong to the kernel path of published ports. A
rootless node has no such path, and uses NAT, because newer kernels let no user namespace write to packets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from formation.core.linux.private_ranges import LAN_NETWORKS
from formation.net.config.ipam import LINK_NETWORK, LOCAL_CLIENT_IPV4
from formation.net.config.visitors import ADDRESS_OFFSET_BYTES, NEVER_SHOWN, OPTION_HEAD, PLACEHOLDERS, UNNAMED_PORTS

# How long a guest can reply after the visitor's last packet. It exceeds the idle time of a forwarded UDP flow.
FLOW_IDLE_S = 150
# About 1,700 new flows per second.
FLOW_COUNT_MAX = 1 << 18
REPLY_MARK = 0x8000_0000
"""Marks a reply to a visitor. No group of the firewall has this bit. A node's mark adds the end of its address."""
COPY_CHAIN = "copy_visitor"
"""Gets its rule from `host.visitor_copy`. Until then, the packets that need it are dropped."""
HAS_OPTION = f"ip hdrlength 7 @nh,160,16 0x{OPTION_HEAD.hex()}"

_TABLE = "formation_visitors"
_VISIT_MARK = 0xC000_0000
_IS_OUTSIDE, _IS_PRIVATE = "@nh,176,16 0", "@nh,176,16 1"


class MaskedPort(NamedTuple):
    """A guest's port whose replies to public addresses would not leave through its mesh interface."""

    vm_id: str
    transport: str
    port: int
    shows_private: bool
    """Its replies to private addresses would."""
    routes_placeholders: bool
    """False if the guest may be older than `PLACEHOLDERS`. It then gets link-local ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Visits:
    """What a node's firewall needs to know about relayed visitors."""

    mesh_range: IPv4Network | None = None
    trusted_node_ids: frozenset[str] = frozenset()
    masked: frozenset[MaskedPort] = frozenset()


NO_VISITS = Visits()


def visitor_elements(
    visits: Visits, *, node_ids: Iterable[str], ipv4_of: Callable[[str], IPv4Address | None]
) -> Iterator[tuple[str, str, str]]:
    """Yield the elements of the sets in `write_visitor_rules`."""
    if visits.mesh_range is not None:
        yield "mesh_range", str(visits.mesh_range), ""
    for node_id in node_ids:
        if (address := ipv4_of(node_id)) is not None:
            # A mesh range is smaller than a /8.
            number = int(address) & 0xFF_FFFF
            yield "relaying", str(address), ""
            yield "node_marks", str(address), f"{REPLY_MARK | number:#x}"
            yield "marked_nodes", f"{_VISIT_MARK | number:#x}", str(address)
            if node_id in visits.trusted_node_ids:
                yield "naming", str(address), ""
    for each in visits.masked:
        if (address := ipv4_of(each.vm_id)) is not None:
            sets = {"masked": True, "masked_private": not each.shows_private, "masked_locally": not each.routes_placeholders}
            yield from ((name, f"{address} . {each.transport} . {each.port}", "") for name in sets if sets[name])


def write_visitor_rules(taps: str, *, uses_nat: bool) -> str:
    """Return the sets and chains for the firewall's table. `taps` matches the names of the guests' interfaces."""
    port, port_type = "ip daddr . meta l4proto . th dport", "type ipv4_addr . inet_proto . inet_service;"
    as_visit = f"ct mark set {REPLY_MARK:#x}" if uses_nat else f"meta mark set meta mark | {_VISIT_MARK:#x}"
    as_placeholder = f"{'snat ip to' if uses_nat else 'ip saddr set'} ip saddr & 0.0.0.127 |"
    return f"""
  map node_marks {{ type ipv4_addr : mark; }}
  map marked_nodes {{ type mark : ipv4_addr; }}
  set relaying {{ type ipv4_addr; }}
  set naming {{ type ipv4_addr; }}
  set mesh_range {{ type ipv4_addr; flags interval; }}
  set masked {{ {port_type} }}
  set masked_private {{ {port_type} }}
  set masked_locally {{ {port_type} }}
  chain on_departure {{
    type {"nat" if uses_nat else "filter"} hook postrouting priority 200
    oifname "{taps}" meta l4proto {{ tcp, udp }} meta mark set ip saddr map @node_marks goto relayed
  }}
  chain relayed {{
    {HAS_OPTION} {as_visit} goto named_visitor
    tcp sport {UNNAMED_PORTS} {as_visit} goto unnamed_visitor
  }}
  chain named_visitor {{
    ip saddr != @naming goto unnamed_visitor
    {_IS_PRIVATE} {port} @masked_private accept
    {_IS_OUTSIDE} {port} @masked goto unnamed_visitor
    goto {COPY_CHAIN}
  }}
  chain {COPY_CHAIN} {{
  }}
  chain unnamed_visitor {{
    {port} != @masked_locally goto public_placeholder
    meta nfproto ipv4 {as_placeholder} {IPv4Network(LINK_NETWORK)[128]}
  }}
  chain public_placeholder {{
    meta nfproto ipv4 {as_placeholder} {PLACEHOLDERS[0]}
  }}
  chain after_departure {{
    type filter hook postrouting priority 205
    oifname "{taps}" {HAS_OPTION} goto check_visitor
  }}
  chain check_visitor {{
    {_IS_PRIVATE} ip saddr {LOCAL_CLIENT_IPV4} accept
    {_IS_PRIVATE} {port} @masked_private ip saddr @naming accept
    {port} @masked_locally ip saddr {IPv4Network(LINK_NETWORK)[128]}/25 accept
    ip saddr @mesh_range drop
    ip saddr {{ {", ".join(map(str, NEVER_SHOWN))} }} drop
    {_IS_OUTSIDE} ip saddr {{ {", ".join(LAN_NETWORKS)} }} drop
  }}
{_write_tracking(taps) if uses_nat else _write_restoring(taps)}"""


def _write_tracking(taps: str) -> str:
    """A packet that has a zone is exempt from the firewall's `notrack`."""
    # A node may reuse a UDP port for another visitor while the first flow is still tracked.
    by_visitor = f"meta l4proto udp {HAS_OPTION} ct original zone set jhash @nh,{8 * ADDRESS_OFFSET_BYTES},32 mod 65535 accept"
    return f"""
  chain track_arriving {{
    type filter hook prerouting priority raw - 20
    ip saddr @relaying goto track_relayed
    iifname "{taps}" ip saddr @mesh_range ip daddr != @mesh_range ct zone set 0
    ip daddr @relaying ip saddr . meta l4proto . th sport @masked_private ct zone set 0
  }}
  chain track_relayed {{
    {by_visitor}
    {HAS_OPTION} ct zone set 0
    tcp sport {UNNAMED_PORTS} ct zone set 0
    tcp flags & rst == rst ct zone set 0
  }}
  chain track_own {{
    type filter hook output priority raw
    oifname "{taps}" {by_visitor}
  }}
  chain to_visitor {{
    type filter hook input priority filter - 10
    ct direction reply ct mark {REPLY_MARK:#x} meta mark set {REPLY_MARK:#x}
  }}"""


def _write_restoring(taps: str) -> str:
    return f"""
  # Before the kernel path, which takes all packets for addresses outside the mesh.
  chain to_visitor {{
    type filter hook prerouting priority raw - 20
    iifname "{taps}" meta mark != 0 ip daddr set meta mark map @marked_nodes meta mark set {REPLY_MARK:#x}
  }}"""


def write_flow_table(taps: str) -> str:
    """Return the commands for a root node's table of flows. Unlike the firewall's, it keeps its elements."""
    expiring = f"size {FLOW_COUNT_MAX}; flags dynamic, timeout; timeout {FLOW_IDLE_S}s;"
    # nft 1.0.6 aborts if a rule changes a map whose key has a fifth field, such as the protocol.
    rest, rest_type = "th sport . ip daddr . th dport", "inet_service . ipv4_addr . inet_service"
    node, visitor = f"{{ ip saddr . {rest} : meta mark }}", f"{{ meta mark . {rest} : ip saddr }}"
    flow, reply = f"meta mark . ip saddr . {rest}", "ip daddr . th dport . ip saddr . th sport"
    is_syn = "tcp flags & (syn | ack) == syn"
    return f"""
table ip {_TABLE} {{
  map tcp_nodes {{ type ipv4_addr . {rest_type} : mark; {expiring} }}
  map tcp_visitors {{ type mark . {rest_type} : ipv4_addr; {expiring} }}
  map udp_nodes {{ type ipv4_addr . {rest_type} : mark; {expiring} }}
  set udp_flows {{ type mark . ipv4_addr . {rest_type}; {expiring} }}
}}
flush table ip {_TABLE}
table ip {_TABLE} {{
  # An update keeps the value of an earlier flow with the same key, so each new flow deletes that, on any path.
  chain to_guest {{
    type filter hook postrouting priority 210
    oifname != "{taps}" accept
    {is_syn} delete @tcp_nodes {node}
    meta l4proto udp {flow} != @udp_flows delete @udp_nodes {node}
    meta mark & {_VISIT_MARK:#x} == {_VISIT_MARK:#x} goto remember
    meta mark & {_VISIT_MARK:#x} == {REPLY_MARK:#x} goto from_node
  }}
  chain remember {{
    {is_syn} delete @tcp_visitors {visitor}
    meta l4proto tcp update @tcp_nodes {node} update @tcp_visitors {visitor}
    meta l4proto udp update @udp_nodes {node} update @udp_flows {{ {flow} }}
  }}
  # The reset for a closed socket, or for a closed gate, has no option.
  chain from_node {{
    meta mark set meta mark | {_VISIT_MARK:#x}
    {is_syn} delete @tcp_visitors {visitor}
    tcp flags & rst == rst ip saddr set meta mark . {rest} map @tcp_visitors
  }}
  chain from_guest {{
    type filter hook prerouting priority raw - 30
    iifname != "{taps}" accept
    tcp flags & (syn | ack) != syn meta mark set {reply} map @tcp_nodes
    meta l4proto udp meta mark set {reply} map @udp_nodes
  }}
}}
"""  # noqa: S608 - this is not SQL
