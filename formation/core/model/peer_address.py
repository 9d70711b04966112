"""Multiaddrs that end in a node's id, as in the setting `node.bootstrap`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence

from formation.core.errors import UsageError
from formation.core.ids import NodeId, public_key_of_node

DIALABLE_PATTERN = r"/(?:ip4|ip6|dns|dns4|dns6)/[A-Za-z0-9.:-]{1,253}/tcp/[0-9]{1,5}(?:/p2p/[A-Za-z0-9]{1,64}/p2p-circuit)?"
"""A TCP address, or a circuit through the relay at that address."""
# Each of these nodes is redialled for as long as it is unreachable.
PEER_COUNT_MAX = 64
_FORM = re.compile(rf"({DIALABLE_PATTERN})/p2p/([^/]+)")


def parse_peer_addresses(texts: Iterable[str], *, what: str) -> dict[NodeId, tuple[str, ...]]:
    """Group addresses by node, or raise UsageError."""
    hint = "write /ip4/192.0.2.1/tcp/4700/p2p/NODE_ID; formation cluster node-id prints the id on that machine"
    peers: dict[NodeId, tuple[str, ...]] = {}
    for text in texts:
        found = _FORM.fullmatch(text)
        try:
            public_key_of_node(found[2] if found else "")
        except UsageError as exc:
            raise UsageError(f"{what}: {text[:120]!r} is not an address with a node id", hint=hint) from exc
        assert found is not None
        peers[NodeId(found[2])] = (*peers.get(NodeId(found[2]), ()), found[1])
    if len(peers) > PEER_COUNT_MAX:
        raise UsageError(f"{what}: too many nodes ({len(peers)})", hint=f"list at most {PEER_COUNT_MAX}; a few are enough")
    return peers


def format_peer_addresses(peers: Mapping[NodeId, Sequence[str]]) -> list[str]:
    """Return the texts that `parse_peer_addresses` reads."""
    return [f"{address}/p2p/{node_id}" for node_id, addresses in peers.items() for address in addresses]


def host_multiaddr(host: str) -> str:
    """Return the first part of a multiaddr for an IP address or hostname, such as `/ip4/192.0.2.1`."""
    protocol = "ip6" if ":" in host else "ip4" if host.replace(".", "").isdecimal() else "dns4"
    return f"/{protocol}/{host}"
