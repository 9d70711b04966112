"""nftables rules that carry published ports between the host and the guests' taps. No I/O.

The host neither forwards nor routes these packets, so its settings, addresses and routes stay as they are. A veth pair without
addresses joins it to the mesh namespace:

    client -> host input firewall -> `dup` to the veth -> DNAT in the namespace -> tap
    client <- `dup` to the client's route <- host prerouting <- veth <- tap

Rules: (1) the host diverts only what its own firewall has accepted; (2) the namespace tracks only packets from the veth, and
packets from a publishing guest to addresses outside the mesh; (3) a guest can send out only replies, and datagrams from a
published UDP port to destinations that the egress policy allows; (4) no client appears to a guest with a mesh address.

A port that the node's process forwards takes this path only while the host has no socket for a packet, as during a restart.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Network
from typing import NamedTuple

from formation.core.linux.private_ranges import LAN_NETWORKS, PRIVATE_NETWORKS
from formation.core.spec import PortMap
from formation.net.config.egress import EgressTarget, Rule
from formation.net.config.firewall import TAP_PREFIX, TRUSTED_MARK
from formation.net.config.ipam import GATEWAY_IPV4, LINK_NETWORK, LOCAL_CLIENT_IPV4, NAME_SERVER_IPV4, USER_MODE_NETWORK

MESH_TABLE = "formation_ports"
UPLINK = "host0"
"""The veth's end in the mesh namespace."""
ROUTE_MARK = TRUSTED_MARK - 0x100
"""Routes an IPv4 packet to `UPLINK`."""
LOCAL_CLIENT_IPV6 = IPv6Address("100::1")
"""The address that a guest sees for ::1. It is in the discard prefix (RFC 6666), so no real client has it."""

# Loopback addresses cannot be routed, so 127.x.y.z crosses the veth as this reserved range's 240.x.y.z.
_LOOPBACK_ALIAS = "240.0.0.0"
_NEVER_REACHED = ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3")
# After the input chains of iptables (0), firewalld (10), SELinux (50) and source NAT (100).
_AFTER_FIREWALL = 1000
# Zone 0 is the default zone.
_ZONE_COUNT = 0xFFFF
_RST = 0x04
# TCP's usual flags, most frequent first: ACK, with PSH, SYN, and ACK with FIN, FIN and PSH, or RST. Each may have ECN bits.
_TCP_FLAGS = tuple(ecn | flags for ecn in (0, 0x40, 0x80, 0xC0) for flags in (0x10, 0x18, 0x02, 0x11, 0x19, 0x14))
# A raw write does not update the checksum, so the host would count an error. The urgent pointer takes up the difference.
_RESETS_WITH_VALID_CHECKSUM = "; ".join(
    f"meta l4proto tcp @th,104,8 {flags} @th,144,16 set {(flags - _RST) % 0xFFFF} @th,104,8 set {_RST} accept"
    for flags in _TCP_FLAGS
)

_PORT = "meta l4proto . th dport"
_CONNECTION = "ip saddr . tcp sport . tcp dport"
# In the milliseconds between two transactions. Any further connection goes to the hypervisor's listener.
_BEGUN_COUNT_MAX = 4096
# Any socket matches. A guest would send its datagrams for the internet through its first interface.
_UNLESS_SERVED = f"socket transparent <= 1 accept; meta l4proto udp ip saddr != {{ {', '.join(LAN_NETWORKS)} }} accept"
STANDBY_PROBE = f"table ip formation_probe {{ chain standby {{ {_UNLESS_SERVED}; }}; }}\ndelete table ip formation_probe\n"
"""Commands that change nothing, and fail if the kernel cannot have standby ports."""

Connection = tuple[IPv4Address, int, int]
"""A TCP connection to a published port: the client's address, its port, and the host port."""


class StandbyPort(NamedTuple):
    """A port that the node's process forwards to a guest of its own."""

    address: IPv4Address
    """0.0.0.0 means all."""
    port: PortMap


@dataclass(frozen=True, slots=True, kw_only=True)
class Guest:
    """A running guest whose published ports take the kernel path."""

    tap: str
    ipv4: IPv4Address
    ipv6: IPv6Address
    ports: tuple[PortMap, ...]
    standby: tuple[StandbyPort, ...] = ()
    is_offline: bool = False
    """Whether it may send only replies."""
    rules: tuple[Rule, ...] = ()
    """Its app's exceptions to the egress policy. This path does not redirect."""

    @property
    def has_udp(self) -> bool:
        """Whether datagrams can reach it."""
        return any(port.transport == "udp" for port in (*self.ports, *(each.port for each in self.standby)))

    @property
    def zone(self) -> int:
        """The conntrack zone. It changes with the ports, so a reused port does not inherit another guest's UDP flows."""
        udp = sorted((port.transport, port.host_port, port.guest_port) for port in self.ports if port.transport == "udp")
        return int.from_bytes(blake2b(f"{self.tap}{self.ipv4}{udp}".encode(), digest_size=4).digest()) % _ZONE_COUNT + 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Publication:
    """Everything that a node publishes on the kernel path."""

    guests: tuple[Guest, ...]
    ipv4: IPv4Address
    """The host's address; 0.0.0.0 means all."""
    ipv6: IPv6Address | None
    """The host's address; :: means all, and None means none."""
    mesh_ipv4: IPv4Network
    mesh_ipv6: tuple[IPv6Network, ...]
    source: IPv4Address | None = None
    """The source address of datagrams that a guest sends from a published port on its own; None blocks them."""
    own: tuple[IPv4Address, ...] = ()
    """The host's addresses, which those datagrams must not reach."""
    lans: tuple[IPv4Interface, ...] = ()
    """The host's address in each subnet whose broadcasts reach the published UDP ports, as in Docker."""
    allowed: tuple[EgressTarget, ...] = ()
    """The operator's exceptions to the egress policy."""


def host_table_of(name: str) -> str:
    """Return the name of the host's tables for a mesh namespace."""
    return f"{MESH_TABLE}_{name}"


def clear_host_rules(table: str) -> str:
    """Return the nft(8) commands that remove the host's tables, whether or not they exist."""
    return "".join(f"table {family} {table}\ndelete table {family} {table}\n" for family in ("ip", "ip6"))


def clear_mesh_rules() -> str:
    """Return the nft(8) commands that remove the namespace's table, whether or not it exists."""
    return f"table inet {MESH_TABLE}\ndelete table inet {MESH_TABLE}\n"


def write_host_rules(
    wanted: Publication, *, table: str, link: str, has_nat: bool, exempt: Collection[Connection], arriving: Collection[int] = ()
) -> str:
    """Return one transaction that replaces the host's tables. There is one per family, because `dup` requires that.

    Args:
      link: the veth's end in the host.
      has_nat: whether the host translates addresses. Translated connections stay on the user-mode path, because replies from
        the veth would not be translated back.
      exempt: connections that the hypervisor's listener accepted, and that stay with it.
      arriving: TCP ports of which only new connections are diverted. The others can then be listed, without missing one.
    """
    ports = [_key(port) for guest in wanted.guests for port in guest.ports]
    has_udp = any(guest.has_udp for guest in wanted.guests)
    # The rule turns on the host's connection tracking, whose reassembly fragmented datagrams need. It is omitted if possible.
    translated = "ct status & (snat | dnat) != 0 accept" if has_nat or has_udp else ""
    kept = _set(f"{address} . {client_port} . {port}" for address, client_port, port in sorted(exempt))
    new_ports = _set(map(str, sorted(arriving)))
    begun = f"set begun {{ typeof {_CONNECTION}; flags dynamic; size {_BEGUN_COUNT_MAX}; }}" if arriving else ""

    def divert(family: str, address: IPv4Address | IPv6Address, skips: Iterable[str], next_hop: str, others: str = "") -> str:
        to_address = "" if address.is_unspecified else f"{family} daddr {address}"
        return f"""
  chain divert {{
    type filter hook input priority {_AFTER_FIREWALL}
    {f"meta pkttype host {to_address} {_PORT} {_set(ports)} goto guest" if ports else ""}
    {others}
  }}
  chain guest {{
    {"; ".join(filter(None, skips))}
    dup to {next_hop} device "{link}"
    meta l4proto != tcp drop
    # A dropped packet never confirms its conntrack entry, and a stateful firewall would then reject the connection's later
    # packets. The original therefore continues as a reset, which the host's TCP stack ignores.
    # `tcp flags set` would also write the header length, which newer kernels refuse.
    {_RESETS_WITH_VALID_CHECKSUM}
    meta l4proto tcp @th,104,8 set {_RST} accept
  }}"""

    skips: tuple[str, ...] = (
        f"ip saddr {_LOOPBACK_ALIAS}/8 drop",
        translated,
        f"{_CONNECTION} {kept} accept" if exempt else "",
        f"tcp dport {new_ports} tcp flags & (syn | ack) == syn add @begun {{ {_CONNECTION} }}" if arriving else "",
        f"tcp dport {new_ports} {_CONNECTION} != @begun accept" if arriving else "",
    )
    others = [f"meta pkttype broadcast {_PORT} {_set(ports)} goto broadcast"] if ports and wanted.ipv4.is_unspecified else []
    standby = _standby_ports(wanted)
    others += (f"meta pkttype host {to} {_PORT} {_set(_key(port) for _, port in standby[to])} goto standby" for to in standby)
    readdressed = "; ".join(f"meta l4proto udp ip saddr {lan.network} ip daddr set {lan.ip} goto guest" for lan in wanted.lans)
    rules = f"""{clear_host_rules(table)}
table ip {table} {{
  {begun}{divert("ip", wanted.ipv4, skips, str(GATEWAY_IPV4), "; ".join(others))}
  chain standby {{
    {_UNLESS_SERVED if standby else ""}
    goto guest
  }}
  # A reply comes from the destination of its request, which must therefore be the host.
  chain broadcast {{
    {readdressed}
  }}
  chain to_guest {{
    type filter hook postrouting priority raw
    oifname != "{link}" accept
    ip saddr 127.0.0.0/8 ip saddr set ip saddr & 0.255.255.255 | {_LOOPBACK_ALIAS}
  }}
  chain from_guest {{
    type filter hook prerouting priority raw
    iifname != "{link}" accept
    # Conntrack would leave a checksum state that makes a receiver behind another veth drop the copy.
    meta l4proto udp notrack
    ip daddr {_LOOPBACK_ALIAS}/8 ip daddr set ip daddr & 0.255.255.255 | 127.0.0.0
  }}
  # After connection tracking, and before reverse path filters.
  chain reply {{
    type filter hook prerouting priority -190
    iifname "{link}" dup to ip daddr drop
  }}
}}
"""
    if wanted.ipv6 is None:
        return rules
    skips = (
        f"ip6 saddr {_set(map(str, (*wanted.mesh_ipv6, LOCAL_CLIENT_IPV6)))} drop",
        "ip6 saddr fe80::/10 accept",
        translated,
    )
    # The multicast route is the only one that an interface without addresses has.
    return f"""{rules}
table ip6 {table} {{{divert("ip6", wanted.ipv6, skips, "ff02::1")}
  chain to_guest {{
    type filter hook postrouting priority raw
    oifname != "{link}" accept
    ip6 saddr ::1 ip6 saddr set {LOCAL_CLIENT_IPV6}
    ip6 daddr ::1 ip6 daddr set {LOCAL_CLIENT_IPV6 + 1}
  }}
  chain from_guest {{
    type filter hook prerouting priority raw
    iifname != "{link}" accept
    meta l4proto udp notrack
    ip6 daddr {LOCAL_CLIENT_IPV6} ip6 daddr set ::1
    ip6 saddr {LOCAL_CLIENT_IPV6 + 1} ip6 saddr set ::1
  }}
  chain reply {{
    type filter hook prerouting priority -190
    iifname "{link}" dup to ip6 daddr drop
  }}
}}
"""


def write_mesh_rules(wanted: Publication) -> str:
    """Return one transaction that replaces the namespace's table."""
    ports = [(guest, port) for guest in wanted.guests for port in guest.ports]
    groups = [*_standby_ports(wanted).items(), *([("", ports)] if ports else [])]
    port_zones = ((to, _set(f"{_key(port)} : {guest.zone}" for guest, port in group)) for to, group in groups)
    tracked = "; ".join(
        f'iifname "{UPLINK}" {to} meta pkttype set host ct zone set {_PORT} map {zones} accept' for to, zones in port_zones
    )
    # The containers of an app VM share a tap. The mesh firewall has verified the source address.
    ipv4_zones = _set(f"{guest.ipv4} : {guest.zone}" for guest in wanted.guests)
    ipv6_zones = _set(f"{guest.ipv6} : {guest.zone}" for guest in wanted.guests)
    targets = ((to, _set(f"{_key(port)} : {guest.ipv4} . {port.guest_port}" for guest, port in group)) for to, group in groups)
    to_ipv4 = "; ".join(f'iifname "{UPLINK}" meta nfproto ipv4 {to} dnat ip to {_PORT} map {each}' for to, each in targets)
    ipv6_targets = _set(f"{_key(port)} : {guest.ipv6} . {port.guest_port}" for guest, port in ports)
    to_ipv6 = f'iifname "{UPLINK}" meta nfproto ipv6 dnat ip6 to {_PORT} map {ipv6_targets}' if ports else ""
    senders = [(guest, port) for guest, port in ports if port.transport == "udp" and wanted.source and not guest.is_offline]
    may_send = "; ".join(f"ip saddr {guest.ipv4} udp sport {port.guest_port} goto egress" for guest, port in senders)
    send_as = "; ".join(
        f'oifname "{UPLINK}" ip saddr {guest.ipv4} udp sport {port.guest_port} snat ip to {wanted.source}:{port.host_port}'
        for guest, port in senders
    )
    allowed = "; ".join(f"{_sent_to(target)} goto trust" for target in wanted.allowed)
    permitted = "; ".join(
        f"ip saddr {guest.ipv4} {_sent_to(rule.target)} {'goto trust' if rule.verdict else 'drop'}"
        for guest in dict(senders)
        for rule in guest.rules
        if isinstance(rule.verdict, bool)
    )
    blocked = "; ".join(f"ip daddr {network} drop" for network in (*_NEVER_REACHED, *PRIVATE_NETWORKS, *wanted.own))
    disguised = "; ".join(
        f'iifname "{UPLINK}" ip saddr {network} snat ip to {LOCAL_CLIENT_IPV4}'
        for network in (f"{_LOOPBACK_ALIAS}/8", wanted.mesh_ipv4, LINK_NETWORK, USER_MODE_NETWORK)
    )
    return f"""{clear_mesh_rules()}
table inet {MESH_TABLE} {{
  # A packet that has a zone is exempt from the mesh firewall's `notrack`.
  chain track {{
    type filter hook prerouting priority raw - 10
    ip daddr {wanted.mesh_ipv4} iifname != "{UPLINK}" accept
    ip6 daddr {_set(map(str, (*wanted.mesh_ipv6, "fe80::/10", "ff00::/8")))} iifname != "{UPLINK}" accept
    # IPv6 packets arrive in multicast frames.
    {tracked}
    iifname "{UPLINK}" drop
    iifname != "{TAP_PREFIX}*" accept
    ip daddr != {{ {GATEWAY_IPV4}, {NAME_SERVER_IPV4} }} ct zone set ip saddr map {ipv4_zones}
    ct zone set ip6 saddr map {ipv6_zones}
  }}
  chain steer {{
    type filter hook prerouting priority mangle
    ct state != untracked iifname "{TAP_PREFIX}*" meta mark set {ROUTE_MARK}
  }}
  chain to_guest {{
    type nat hook prerouting priority dstnat
    {to_ipv4}
    {to_ipv6}
  }}
  chain sources {{
    type nat hook postrouting priority srcnat
    {disguised}
    {send_as}
  }}
  chain to_node {{
    type filter hook input priority filter - 5
    iifname "{UPLINK}" drop
  }}
  # The host would pass on even multicast.
  chain from_node {{
    type filter hook output priority filter - 5
    oifname "{UPLINK}" drop
  }}
  chain through {{
    type filter hook forward priority filter - 5
    iifname "{UPLINK}" goto inbound
    oifname "{UPLINK}" goto outbound
  }}
  chain inbound {{
    oifname "{TAP_PREFIX}*" ct status & (snat | dnat) != 0 goto trust
    drop
  }}
  chain outbound {{
    ct status dnat ct direction reply goto trust
    {may_send}
    drop
  }}
  chain egress {{
    ct state invalid,untracked drop
    {allowed}
    {permitted}
    {blocked}
    goto trust
  }}
  chain trust {{
    meta mark set {TRUSTED_MARK}
  }}
}}
"""


def _standby_ports(wanted: Publication) -> dict[str, list[tuple[Guest, PortMap]]]:
    """Return the guests' standby ports by the match for their address, the wildcard last."""
    found: dict[str, list[tuple[Guest, PortMap]]] = {}
    for guest in wanted.guests:
        for address, port in guest.standby:
            found.setdefault("" if address.is_unspecified else f"ip daddr {address}", []).append((guest, port))
    return dict(sorted(found.items(), key=lambda item: not item[0]))


def _key(port: PortMap) -> str:
    return f"{port.transport} . {port.host_port}"


def _sent_to(target: EgressTarget) -> str:
    return f"ip daddr {target.network} {f'udp dport {target.port}' if target.port else ''}"


def _set(elements: Iterable[str]) -> str:
    return f"{{ {', '.join(elements)} }}"
