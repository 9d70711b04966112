"""Shows a guest the address of a visitor whose connection a node relays. No I/O.

The relaying node connects from its own mesh address, and names the visitor in an IP option of each packet. The guest's node
replaces the source after its firewall has accepted the packet, and restores it in a reply before the firewall sees that. So
grants and gates apply unchanged, and a connection survives a migration, and a restart of the process of the guest's node.

Rules:

1. Only a node with the same owner as the guest's node may name a visitor. Setting the option needs a capability.
2. No visitor appears with an address that the guest would take for a VM, a node or a container.
3. If its address cannot be shown, a visitor from a private range appears as the node, and any other with a *placeholder*.

Sources: RFC 791 and RFC 4727, for the option.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, ip_address, ip_network
from zlib import crc32

from formation.core.linux.private_ranges import LAN_NETWORKS
from formation.net.config.ipam import LINK_NETWORK, LOCAL_CLIENT_IPV4, USER_MODE_NETWORK

PLACEHOLDERS = IPv4Network("192.88.99.0/24")
"""No host has had these since RFC 7526, and libraries count them as public, unlike the ranges for documentation.

The lower half stands for the visitors of one node each, and the upper half for IPv6 networks. See also pack/guest/mesh.c.
"""
UNKNOWN_VISITOR = PLACEHOLDERS[128]
UNNAMED_PORTS = "61000-65535"
"""A node's TCP connection from these ports has a visitor that it cannot name. Linux never chooses them by itself."""
OPTION_HEAD = bytes((158, 8))
"""The type for experiments, which is copied into fragments, and the length. Two bytes of flags and the address follow."""
ADDRESS_OFFSET_BYTES = 24
NEVER_SHOWN = tuple(map(IPv4Network, ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", USER_MODE_NETWORK, LINK_NETWORK)))

_PRIVATE = tuple(map(ip_network, (*LAN_NETWORKS, "::1", "fc00::/7", "fe80::/10")))


def visitor_of(host: str, mesh_range: IPv4Network | None) -> IPv4Address:
    """Return the address that stands for a client. Guests are reached over IPv4, so an IPv6 client cannot keep its own."""
    address = ip_address(host)
    if (ipv4 := address if isinstance(address, IPv4Address) else address.ipv4_mapped) is not None:
        if not any(ipv4 in network for network in (*NEVER_SHOWN, mesh_range or ())):
            return ipv4
        return UNKNOWN_VISITOR if is_outside(ipv4) and not ipv4.is_loopback else LOCAL_CLIENT_IPV4
    if any(address in network for network in _PRIVATE):
        return LOCAL_CLIENT_IPV4
    # One address for all would let a single client get everybody banned.
    return UNKNOWN_VISITOR + 1 + crc32(address.packed[:8]) % 126


def is_outside(visitor: IPv4Address) -> bool:
    """Return whether a visitor must never appear with a private address."""
    return not any(visitor in network for network in _PRIVATE)


def outside_networks() -> list[IPv4Network]:
    """Return the networks of all IPv4 clients that are neither private nor on loopback."""
    networks = [IPv4Network("0.0.0.0/0")]
    for inside in map(IPv4Network, (*LAN_NETWORKS, "127.0.0.0/8")):
        around = next(network for network in networks if inside.subnet_of(network))
        networks.remove(around)
        networks += around.address_exclude(inside)
    return networks


def option_of(visitor: IPv4Address) -> bytes:
    """Return the IP option that names a visitor."""
    return OPTION_HEAD + int(not is_outside(visitor)).to_bytes(2) + visitor.packed
