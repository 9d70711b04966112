"""Mesh nodes without replicated state, each in its own namespace on one bridge, and the program that they run."""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from ipaddress import ip_address
from pathlib import Path
from string import ascii_lowercase
from typing import Any

import trio

from bench.macro.namespaces import Way, require_namespaces
from formation.net.config.ipam import GATEWAY_IPV6
from formation.net.config.plan import MTU, Change, SetPeers, SetPolicy
from formation.net.host.cleanup import interface_of
from formation.net.host.fabric import HostFabric
from formation.net.host.kernel_relay import KernelRelay
from formation.net.linux.namespace import remove_namespace, within
from formation.net.nat.udp import OwnPort
from formation.net.wireguard.device import Endpoint, PeerChange
from formation.node.observability.logs import set_up_logs
from tests.e2e import lab_node, mesh_node
from tests.e2e.lab_program import Program
from tests.e2e.nat_lab import MESH_PORT, PORT, NatLab, public_ip, sh
from tests.unit.net.mesh_values import ANN, member, vm

DIRECT, KERNEL, PROCESS = "direct", "ours, kernel relay", "ours, userspace relay"
# Interface names derive from keys, so these seeds must differ from those of all tests.
ONE, OTHER, RELAY = 141, 142, 143
RELAY_PORT = 52_000


class MeshLab:
    """Hosts and nodes that are removed when the exit stack closes."""

    def __init__(self, stack: ExitStack) -> None:
        require_namespaces()
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="formation-bench-")))
        self.hosts = stack.enter_context(NatLab())
        self._program = stack.enter_context(Program(__name__))

    def start(self, seeds: Sequence[int], *, has_rules: bool) -> list[lab_node.Node]:
        """Start a fully connected mesh of these nodes."""
        members, nodes = {seed: public_ip(seed) for seed in seeds}, []
        for seed in seeds:
            known = {member(each).node_id: [f"/ip4/{ip}/tcp/{PORT}"] for each, ip in members.items() if each != seed}
            config = {"members": members, "known": known, "is_relay": False, "data_dir": str(self._folder / f"mesh{seed}")}
            nodes.append(
                lab_node.Node(self._program, self.hosts.public(seed), seed, self._folder, has_rules=has_rules, **config)
            )
            # A node's namespace and its wireguard-go outlive the node by design.
            self._stack.callback(remove_namespace, interface_of(member(seed).node_id))
            self._stack.callback(nodes[-1].kill)
        lab_node.wait_for(lambda: all(None not in node("ping").values() for node in nodes), "tunnels")
        return nodes


def node_to_node(pair: Sequence[lab_node.Node]) -> Way:
    """Return the path through the tunnel between two nodes without firewall rules."""
    (source, _), (target, address) = (node("place") for node in pair)
    return Way(source=Path(source), target=Path(target), address=address)


class _OpenFabric(HostFabric):
    """A fabric without the mesh's firewall rules, which block TCP to nodes."""

    async def apply(self, changes: Iterable[Change]) -> None:
        """Apply all changes except the policy."""
        await super().apply(change for change in changes if not isinstance(change, SetPolicy))


class Node(mesh_node.Node):
    """The tests' mesh node, extended to host a VM and to relay on command."""

    _process: trio.CancelScope | None = None

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(config)
        self.fabric_type = HostFabric if config["has_rules"] else _OpenFabric

    async def do_lead(self, seed: int, ip: str, port: int) -> None:
        """Redirect a peer's packets to another endpoint."""
        change = PeerChange(key=member(seed).peer_key, endpoint=Endpoint(ip_address(ip), port))
        await self.fabric.apply((SetPeers((change,)),))

    async def do_pass_on(self, kind: str) -> None:
        """Relay between the other two nodes in the kernel or in userspace, or stop relaying."""
        one, other = (Endpoint(ip_address(public_ip(seed)), MESH_PORT) for seed in (ONE, OTHER))
        flows = {(RELAY_PORT, one, other), (RELAY_PORT, other, one)} if kind == KERNEL else set()
        await KernelRelay("bench", rate_mbit=0).set_flows(flows)
        if kind == PROCESS and self._process is None:
            self._process = trio.CancelScope()
            self.nursery.start_soon(self._pass_on, self._process, one, other)
        elif kind != PROCESS and self._process is not None:
            self._process.cancel()
            self._process = None

    async def _pass_on(self, scope: trio.CancelScope, one: Endpoint, other: Endpoint) -> None:
        port = OwnPort(RELAY_PORT)
        try:
            with scope:
                await port.run(lambda source, data: port.send_nowait(other if source == one else one, data))
        finally:
            port.close()

    async def do_place(self) -> tuple[str, str]:
        """Return this node's namespace path, valid from other mount namespaces, and its mesh address."""
        return f"/proc/{os.getpid()}/root{self.fabric.namespace}", self.mesh.node_address(self.who.node_id)

    async def do_hold_vm(self, guest: str) -> str:
        """Give every member a VM of the same owner, and return the local VM's address.

        The local VM is the namespace `guest`, attached by a veth in place of the tap device.
        """
        held = {each.node_id: vm(ascii_lowercase[at], ANN, each.node_id) for at, each in enumerate(self.members.values())}
        self.vms = list(held.values())
        nic = await self.mesh.attach(held[self.who.node_id].vm_id)
        assert nic is not None
        with within(self.fabric.namespace):
            sh(
                f"ip link del {nic.tap}",
                f"ip link add {nic.tap} mtu {MTU} up type veth peer name eth1 netns {guest}",
                f"ip addr add {GATEWAY_IPV6} dev {nic.tap} nodad",
                f"ip -n {guest} link set eth1 mtu {MTU} up",
                f"ip -n {guest} addr add {nic.address}/128 dev eth1 nodad",
                f"ip -n {guest} route add {nic.prefix} via {GATEWAY_IPV6.ip} dev eth1",
            )
        # Deleting the tap device removed its route.
        self.mesh.reconcile_nowait()
        return nic.address


def main(config: dict[str, Any]) -> None:
    """Run until stdin is closed."""
    set_up_logs(level="warning", form="json")
    logging.getLogger("libp2p").setLevel(logging.CRITICAL)
    trio.run(Node(config).run)
