"""Node and VM records for mesh tests."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from zlib import crc32

from formation.core.crypto.keys import KeyPair
from formation.core.crypto.wireguard_key import prove_tunnel, public_of, tunnel_secret
from formation.core.ids import NetworkId, NodeId, is_vm_id
from formation.core.model.vm_networks import DEFAULT_NETWORK, Association, Device, Network, Rule, network_key
from formation.core.spec import (
    MeshEnd,
    NodeRecord,
    Placement,
    PortMap,
    Resources,
    Transport,
    VmPhase,
    VmRecord,
    VmSpec,
    VmStatus,
)
from formation.net.config.acl import Networks

NETWORK = NetworkId(bytes(32))
IPV4_RANGE = IPv4Network("10.213.0.0/16")
ANN, BOB = (KeyPair(letter * 32).account_id for letter in (b"a", b"b"))


@dataclass(frozen=True)
class Member:
    """A node with its private keys."""

    key: KeyPair
    tunnel: KeyPair
    port: int = 51820

    @property
    def node_id(self) -> NodeId:
        return self.key.node_id

    @property
    def secret(self) -> bytes:
        return tunnel_secret(self.tunnel)

    @property
    def peer_key(self) -> bytes:
        return public_of(self.secret)

    def record(self, *, public_address: str = "127.0.0.1", addresses: tuple[str, ...] = ()) -> NodeRecord:
        proof = prove_tunnel(self.tunnel, self.node_id)
        return NodeRecord(
            node_id=self.node_id,
            name="n" + self.node_id[-4:].lower(),
            addresses=addresses,
            public_address=public_address,
            capacity=Resources(vcpus=1, memory_mib=256, disk_gib=1),
            hypervisor="qemu/tcg",
            version="1",
            mesh=MeshEnd(key=self.tunnel.public_key, proof=proof, port=self.port),
        )


def member(number: int, *, port: int = 51820) -> Member:
    return Member(KeyPair(bytes([number]) * 32), KeyPair(bytes([number, 1]) * 16), port)


def vm_id(letter: str) -> str:
    return "vm-" + letter * 16


def ipv4_of(identity: str) -> IPv4Address:
    """Stand in for the allocation: a VM's address ends in its letter's code, and a node's in a hash."""
    return IPV4_RANGE[ord(identity[-1]) if is_vm_id(identity) else 256 + crc32(identity.encode()) % 60_000]


def vm(
    letter: str,
    owner: str,
    holder: str = "",
    *,
    networks: tuple[str, ...] = (DEFAULT_NETWORK,),
    expose: tuple[tuple[int, Transport], ...] = (),
) -> VmRecord:
    placement = Placement(node_id=holder, why="", hlc=0, fence=(1, 0), expires_ms=1) if holder else None
    return VmRecord(
        vm_id=vm_id(letter),
        owner=owner,
        trace_id="",
        created_ms=0,
        spec=VmSpec(
            name=letter,
            image="",
            image_name="",
            vcpus=1,
            memory_mib=256,
            disk_gib=1,
            networks=networks,
            expose=expose,
            publish=tuple(PortMap(port, transport, 0) for port, transport in expose),
        ),
        placement=placement,
        status=VmStatus(phase=VmPhase.RUNNING),
    )


def add_statements(networks: Networks, *statements: Network | Association | Rule | Device) -> None:
    """Add these networks, associations, rules or devices."""
    for each in statements:
        value_id, value = stored_value(each)
        networks.put(value_id, value)


def remove_statements(networks: Networks, *statements: Network | Association | Rule | Device) -> None:
    """Remove these networks, associations, rules or devices."""
    for each in statements:
        networks.put(stored_value(each)[0], None)


def stored_value(statement: Network | Association | Rule | Device) -> tuple[str, bytes]:
    """Return the id and content of the replicated value that stores `statement`."""
    match statement:
        case Network(account, name):
            return f"{account}/{network_key(name)}", b""
        case Association():
            return f"{statement.own.account}/{statement.key}", b""
        case Rule():
            return f"{statement.account}/{statement.key}", statement.value
        case Device():
            return f"{statement.network.account}/{statement.key}", statement.value


def joined(one: Network, other: Network) -> tuple[Association, Association]:
    """Return the associations of both sides."""
    return Association(one, other), Association(other, one)
