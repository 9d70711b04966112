"""Mesh IPv6 addresses, derived from ids, so that they need no allocation and cannot collide. No I/O.

| owner | /48 prefix (RFC 4193) | remaining 80 bits |
|---|---|---|
| VM | `fd` + 40 bits of a hash of the cluster id | the VM id |
| node | the same with a different hash | a hash of its key; matching another node's takes 2^80 keys |

A VM's address is independent of its node, so it survives migration and restarts elsewhere. An address proves nothing by itself:
the replicated state determines which node may use it.

IPv4 addresses are too short to derive, so the replicated state assigns them (`formation.state.machine.addresses`).
"""

from __future__ import annotations

import base64
from functools import cache, lru_cache
from hashlib import blake2b
from ipaddress import IPv4Address, IPv6Address, IPv6Interface, IPv6Network

from formation.core.ids import NetworkId, is_vm_id, public_key_of_node

GATEWAY_IPV4 = IPv4Address("169.254.1.1")
"""The guests' next hop on every tap. It is the same on every node, so that it survives migration."""
GATEWAY_IPV6 = IPv6Interface("fe80::1/64")
GATEWAY_MAC = bytes.fromhex("020000000001")
NAME_SERVER_IPV4 = IPv4Address("169.254.1.53")
"""The DNS server for VMs, on every node."""
LOCAL_CLIENT_IPV4 = IPv4Address("169.254.1.2")
"""The address that a guest sees for a client on the host's loopback, or in a range that the guest routes elsewhere."""
LINK_NETWORK = "169.254.1.0/24"
"""Every guest routes these addresses to its tap."""
USER_MODE_NETWORK = "10.0.2.0/24"

_PREFIX_LENGTH = 48
_HOST_SIZE_BYTES = 10
_VM_ID_KIND = "vm-"
# Covers all VMs of a large cell, because each mesh reconciliation needs their addresses.
_CACHE_COUNT_MAX = 16_384


def vm_prefix(network_id: NetworkId) -> IPv6Network:
    """Return the /48 that holds a cluster's VM addresses."""
    return _prefix(network_id, b"formation-vm")


def node_prefix(network_id: NetworkId) -> IPv6Network:
    """Return the /48 that holds a cluster's node addresses."""
    return _prefix(network_id, b"formation-node")


@lru_cache(maxsize=_CACHE_COUNT_MAX)
def vm_address(network_id: NetworkId, vm_id: str) -> IPv6Address:
    """Return a VM's permanent mesh address."""
    assert is_vm_id(vm_id)
    host = base64.b32decode(vm_id.removeprefix(_VM_ID_KIND).upper())
    return vm_prefix(network_id)[int.from_bytes(host)]


@lru_cache(maxsize=_CACHE_COUNT_MAX)
def vm_address_text(network_id: NetworkId, vm_id: str) -> str:
    """Return a VM's mesh address as a string."""
    return str(vm_address(network_id, vm_id))


def name_server_address(network_id: NetworkId) -> IPv6Address:
    """Return the DNS server address for VMs. It is the same on every node, so that it survives migration."""
    return vm_prefix(network_id)[0x53]


@lru_cache(maxsize=_CACHE_COUNT_MAX)
def node_address(network_id: NetworkId, node_id: str) -> IPv6Address:
    """Return a node's mesh address, which does not change when its tunnel key does.

    Raises:
      UsageError: the node id is invalid.
    """
    host = blake2b(public_key_of_node(node_id), digest_size=_HOST_SIZE_BYTES, person=b"formation-node").digest()
    return node_prefix(network_id)[int.from_bytes(host)]


@cache
def _prefix(network_id: NetworkId, kind: bytes) -> IPv6Network:
    site = blake2b(network_id, digest_size=5, person=kind).digest()
    return IPv6Network((b"\xfd" + site + bytes(_HOST_SIZE_BYTES), _PREFIX_LENGTH))
