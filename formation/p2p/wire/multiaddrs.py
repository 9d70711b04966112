"""Multiaddr classification, and binary encoding through the `multiaddr` package. No I/O.

Two forms are supported: `/ip4|ip6|dns…/HOST/tcp/PORT`, and the relay circuit `/…/tcp/PORT/p2p/RELAY/p2p-circuit`. Other forms
yield None instead of an error, because other libp2p implementations announce many of them.
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass
from functools import lru_cache

from multiaddr import Multiaddr  # type: ignore[import-untyped]

from formation.core.ids import NodeId, is_node_id, public_key_of_node
from formation.core.model.ip_address import unmapped

CIRCUIT = "/p2p-circuit"
# A circuit through a relay with the longest DNS name has 345 bytes. The library has no limit of its own.
MULTIADDR_SIZE_MAX_BYTES = 512
# The library needs tens of microseconds per address, and peers repeat the same addresses.
_CACHED_COUNT = 8192
# The supported sequences of protocols. Others are rejected before their values are decoded, which is the expensive part.
_FORMS = frozenset(
    (host, "tcp", "p2p", "p2p-circuit", "p2p")[:length]
    for host in ("ip4", "ip6", "dns", "dns4", "dns6")
    for length in range(1, 6)
)
_HOST_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")
_PEER_ID = re.compile(r"/p2p/[^/]+\Z")
# Carrier-grade NAT addresses (RFC 6598), which `ipaddress` does not treat as private.
_SHARED = ipaddress.ip_network("100.64.0.0/10")
_NOT_PUBLIC = tuple(
    ipaddress.ip_network(text)
    for text in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16", "fc00::/7", "fe80::/10")
)


@dataclass(frozen=True, slots=True)
class Circuit:
    """The address of a peer behind a relay."""

    relay_id: NodeId
    relay_address: str
    """The relay's own dialable address."""

    def __str__(self) -> str:
        return f"{self.relay_address}/p2p/{self.relay_id}{CIRCUIT}"


def is_circuit(address: str) -> bool:
    """Return whether an address goes through a relay."""
    return CIRCUIT in address


def parse_circuit(address: str) -> Circuit | None:
    """Parse `/…/tcp/PORT/p2p/RELAY/p2p-circuit`, or return None for any other form."""
    if not address.endswith(CIRCUIT):
        return None
    relay_address, _, relay_id = address.removesuffix(CIRCUIT).rpartition("/p2p/")
    return Circuit(NodeId(relay_id), relay_address) if is_node_id(relay_id) and is_direct(relay_address) else None


def without_peer_id(address: str) -> str:
    """Remove the trailing `/p2p/ID` that other implementations append to their addresses."""
    return _PEER_ID.sub("", address)


def is_direct(address: str) -> bool:
    """Return whether an address is exactly `/ip4|ip6|dns…/HOST/tcp/PORT` with a dialable host and port."""
    parts = address.split("/")
    if len(parts) != 5 or parts[0] or parts[3] != "tcp":
        return False
    kind, host, port = parts[1], parts[2], parts[4]
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536):
        return False
    if kind in ("ip4", "ip6"):
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return False
        # A zone (`%eth0`) is meaningful only on its own machine.
        return ip.version == int(kind[2]) and "%" not in host and not (ip.is_unspecified or ip.is_multicast)
    return kind in ("dns", "dns4", "dns6") and _HOST_NAME.fullmatch(host) is not None and _is_encodable(address)


@lru_cache(maxsize=_CACHED_COUNT)
def _is_encodable(address: str) -> bool:
    """Return whether the library accepts an address. It applies the IDNA rules, and cannot dial names that break them."""
    try:
        encode_multiaddr(address)
    except ValueError:
        return False
    return True


def address_of(host: str, port: int) -> str:
    """Build the multiaddr of an IP address and a TCP port."""
    ip = ip_of(host)
    return f"/ip{ip.version}/{ip}/tcp/{port}"


def endpoint_of(address: str) -> tuple[str, int] | None:
    """Return the (IP address, port) of a direct multiaddr, or None for a DNS name or any other form."""
    if not is_direct(address):
        return None
    _, kind, host, _, port = address.split("/")
    return (str(ip_of(host)), int(port)) if kind in ("ip4", "ip6") else None


def family_of(address: str) -> int:
    """Return a multiaddr's IP version (4 or 6), or 0 if it does not start with an IP address."""
    kind = address.split("/")[1:2]
    return {"ip4": 4, "ip6": 6}.get(kind[0], 0) if kind else 0


class Scope:
    """How widely an IP address is reachable; larger values are wider."""

    HOST, SITE, WORLD = 0, 1, 2


def scope_of(host: str) -> int:
    """Classify an IP address as loopback (HOST), private, link-local or carrier-grade NAT (SITE), or public (WORLD)."""
    ip = ip_of(host)
    if ip.is_loopback:
        return Scope.HOST
    is_site = any(ip in network for network in (*_NOT_PUBLIC, _SHARED) if network.version == ip.version)
    return Scope.SITE if is_site else Scope.WORLD


def same_ip(one: str, other: str) -> bool:
    """Return whether two strings are the same IP address. IPv4-mapped addresses count as IPv4."""
    try:
        return ip_of(one) == ip_of(other)
    except ValueError:
        return False


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address, dropping its zone and unwrapping an IPv4-mapped address.

    Raises:
      ValueError: the text is not an IP address.
    """
    return unmapped(ipaddress.ip_address(host.partition("%")[0]))


def encode_multiaddr(address: str) -> bytes:
    """Encode a direct or circuit address, which may end with `/p2p/ID`.

    Raises:
      ValueError: the text is not a multiaddr.
    """
    return bytes(Multiaddr(address).to_bytes())


def decode_multiaddr(data: bytes) -> str | None:
    """Decode an untrusted multiaddr. Return None if it is malformed or has an unsupported form or key type."""
    return _decode(data) if 0 < len(data) <= MULTIADDR_SIZE_MAX_BYTES else None


@lru_cache(maxsize=_CACHED_COUNT)
def _decode(data: bytes) -> str | None:
    text = ""
    try:
        address = Multiaddr(data)
        if tuple(protocol.name for protocol in address.protocols()) not in _FORMS:
            return None
        for protocol, value in address.items():
            if protocol.name == "p2p":
                public_key_of_node(value)
            # The library's IPv6 notation differs from that of `address_of` for embedded IPv4 addresses.
            canonical = ipaddress.ip_address(value) if protocol.name == "ip6" else value
            text += f"/{protocol.name}" if value is None else f"/{protocol.name}/{canonical}"
        # The library accepts truncated values. Encoding the result again detects them.
        return text if text.isascii() and encode_multiaddr(text) == data else None
    except Exception:  # noqa: BLE001 - on bad input the library raises its own errors, EOFError, TypeError and others
        return None


def scope_of_address(address: str) -> int:
    """Classify a multiaddr by its IP address. A DNS name or any other form counts as HOST."""
    end = endpoint_of(address)
    return Scope.HOST if end is None else scope_of(end[0])
