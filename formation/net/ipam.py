"""Addresses on the mesh: IPv6, computed from names, so that nobody hands them out and nobody can get one twice.

| whose | /48 | the other 80 bits |
|---|---|---|
| a VM's | `fd` + 40 bits of a hash of the network's id | its VM id: no two share one, and an address names its VM |
| a node's | the same of another hash | of a hash of its key: aiming at another's costs 2^80 keys |

Pure. A VM's address is not its node's: it goes with the VM when that moves while it runs, or starts elsewhere. That an address
has a form proves nothing; who may use it follows from the replicated state (`mesh`).
Source: RFC 4193 for `fd00::/8`.
"""

from __future__ import annotations

import base64
from functools import cache, lru_cache
from hashlib import blake2b
from ipaddress import IPv6Address, IPv6Network

from formation.core.ids import NetworkId, VmId, is_vm_id, public_key_of_node

_PREFIX_LENGTH = 48
_HOST_SIZE_BYTES = 10
_VM_ID_KIND = "vm-"
# All VMs of a large cell: each change of the mesh asks for those of its owners again.
_CACHE_COUNT_MAX = 16_384


def vm_prefix(network_id: NetworkId) -> IPv6Network:
    """Where all VMs of a network have their addresses, a /48."""
    return _prefix(network_id, b"formation-vm")


def node_prefix(network_id: NetworkId) -> IPv6Network:
    """Where all nodes of a network have their addresses, a /48."""
    return _prefix(network_id, b"formation-node")


@lru_cache(maxsize=_CACHE_COUNT_MAX)
def vm_address(network_id: NetworkId, vm_id: str) -> IPv6Address:
    """A VM's address, for as long as it exists."""
    assert is_vm_id(vm_id)
    host = base64.b32decode(vm_id.removeprefix(_VM_ID_KIND).upper())
    return vm_prefix(network_id)[int.from_bytes(host)]


@lru_cache(maxsize=_CACHE_COUNT_MAX)
def vm_address_text(network_id: NetworkId, vm_id: str) -> str:
    """The same, as people and nft(8) write it."""
    return str(vm_address(network_id, vm_id))


def name_server_address(network_id: NetworkId) -> IPv6Address:
    """Where a VM asks its node for names: the same on all nodes, for a guest that moves does not know."""
    return vm_prefix(network_id)[0x53]


def vm_at(network_id: NetworkId, address: IPv6Address) -> VmId | None:
    """The VM that has an address, if there is one of that id; None: it is no VM's."""
    if address not in vm_prefix(network_id):
        return None
    return VmId(_VM_ID_KIND + base64.b32encode(address.packed[-_HOST_SIZE_BYTES:]).decode().lower())


@lru_cache(maxsize=_CACHE_COUNT_MAX)
def node_address(network_id: NetworkId, node_id: str) -> IPv6Address:
    """A node's address; its keys for the tunnels may change, this does not.

    Raises:
      UsageError: not a node's id.
    """
    host = blake2b(public_key_of_node(node_id), digest_size=_HOST_SIZE_BYTES, person=b"formation-node").digest()
    return node_prefix(network_id)[int.from_bytes(host)]


@cache
def _prefix(network_id: NetworkId, kind: bytes) -> IPv6Network:
    site = blake2b(network_id, digest_size=5, person=kind).digest()
    return IPv6Network((b"\xfd" + site + bytes(_HOST_SIZE_BYTES), _PREFIX_LENGTH))
