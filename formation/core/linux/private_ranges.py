"""Private and host-local addresses, which guests and build steps cannot reach by default."""

from __future__ import annotations

import itertools
import socket
from pathlib import Path

LAN_NETWORKS = ("10.0.0.0/8", "100.64.0.0/10", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16")
"""The ranges of LANs and VPNs."""
# Private and special-purpose ranges (RFC 6890). Services on these networks often trust callers by source address.
PRIVATE_NETWORKS = (*LAN_NETWORKS, "198.18.0.0/15", "224.0.0.0/4", "240.0.0.0/4")
DEFAULT_MESH_RANGE = "10.213.0.0/16"
"""The mesh's IPv4 range. It avoids the defaults of Docker, Podman, Kubernetes, home routers and the large clouds."""


def own_addresses() -> tuple[str, ...]:
    """Return this host's IPv4 addresses except loopback. In fib_trie, each is on the line before `host LOCAL`."""
    lines = Path("/proc/thread-self/net/fib_trie").read_text().splitlines()
    local = (before.split()[-1] for before, line in itertools.pairwise(lines) if line.endswith("host LOCAL"))
    return tuple(dict.fromkeys(address for address in local if not address.startswith("127.")))


def is_private(address: str) -> bool:
    """Return whether an IPv4 address is in one of `PRIVATE_NETWORKS`."""
    number = int.from_bytes(socket.inet_aton(address))
    networks = (network.split("/") for network in PRIVATE_NETWORKS)
    return any((number ^ int.from_bytes(socket.inet_aton(first))) >> (32 - int(length)) == 0 for first, length in networks)


def has_public_address() -> bool:
    """Return whether the internet can probably reach this host over IPv4 without a forwarded port."""
    return not all(map(is_private, own_addresses()))
