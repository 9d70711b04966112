"""Real mesh endpoints on this machine."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path
from types import MappingProxyType

from formation.core.spec import VmRecord
from formation.net.config.acl import Networks
from formation.net.config.firewall import held_addresses, tap_of
from formation.net.config.ipam import node_address, vm_address
from formation.net.config.plan import derive, holder_of, plan
from formation.net.config.visitor_rules import NO_VISITS
from formation.net.held_connections import HeldConnections
from formation.net.host.fabric import HostFabric
from formation.net.host.rootless import HELPER_SOCKET_FILE, RootlessFabric
from tests.unit.net.guests import guest
from tests.unit.net.mesh_values import IPV4_RANGE, NETWORK, Member, ipv4_of, member, vm_id
from tests.unit.net.wireguard.contract import free_port

NO_DEVICES: Mapping[str, bytes] = MappingProxyType({})


class End:
    """One node's mesh endpoint."""

    def __init__(self, who: Member, networks: Networks, *, vm_mbit: int = 0) -> None:
        self.who = who
        name = "fm" + secrets.token_hex(6)
        self.fabric = HostFabric(
            name, network_id=NETWORK, node_id=who.node_id, secret=who.secret, port=who.port, vm_mbit=vm_mbit
        )
        self.networks = networks
        self.published: Mapping[str, frozenset[int]] = {}
        """The ports that this node opens to the ingress, by VM id."""
        self.grants = ()
        self.visits = NO_VISITS
        self.gates = {}
        self.held = HeldConnections()

    async def follow(self, members: list[Member], vms: list[VmRecord], *, devices: Mapping[str, bytes] = NO_DEVICES) -> int:
        """Reconcile as a node does after a state change, and return the number of changes.

        Args:
          devices: tunnel keys of the entries in `vms` that are external devices joined at this node.
        """
        await self.fabric.start()
        own = self.who.node_id
        attached = [each.vm_id for each in vms if holder_of(each) == own and each.vm_id not in devices]
        nodes = [each.record() for each in members if self.fabric.tunnel_error is None]
        wanted = derive(
            own_id=own,
            network_id=NETWORK,
            nodes=nodes,
            vms=vms,
            attached=attached,
            networks=self.networks,
            devices=devices,
            ipv4_of=ipv4_of,
            ipv4_range=IPV4_RANGE if self.fabric.tunnel_error is None else None,
            published=self.published,
            grants=self.grants,
            visits=self.visits,
            gates=self.gates,
        )
        changes = plan(wanted, await self.fabric.observe(), now_ms=0)
        await self.fabric.apply(changes)
        self.held.follow(held_addresses(wanted.policy))
        return len(changes)


@asynccontextmanager
async def two_ends(*, rootless_dir: Path | None = None) -> AsyncIterator[tuple[End, End]]:
    """Create two nodes on this machine that share one view of the VM networks.

    Args:
      rootless_dir: if given, the first node uses a namespace helper whose socket is in this directory.
    """
    async with AsyncExitStack() as stack:
        networks = Networks()
        ends = End(member(1, port=free_port()), networks), End(member(2, port=free_port()), networks)
        if rootless_dir is not None:
            who = ends[0].who
            control_socket = rootless_dir / HELPER_SOCKET_FILE
            ends[0].fabric = RootlessFabric(
                "kept", namespace=control_socket, network_id=NETWORK, node_id=who.node_id, secret=who.secret, port=who.port
            )
        for end in ends:
            stack.push_async_callback(end.fabric.remove)
        yield ends


def address(letter: str, version: int = 6) -> str:
    """Return a VM's mesh address."""
    return str(vm_address(NETWORK, vm_id(letter)) if version == 6 else ipv4_of(vm_id(letter)))


def own_address(end: End, version: int = 6) -> str:
    """Return a node's mesh address."""
    return str(node_address(NETWORK, end.who.node_id) if version == 6 else ipv4_of(end.who.node_id))


def boot(letter: str, end: End) -> AbstractContextManager[Path]:
    """Connect a guest with both of its addresses, which sends everything to its tap."""
    name, tap = f"fmg{letter}{secrets.token_hex(3)}", tap_of(vm_id(letter))
    return guest(name, tap=tap, namespace=end.fabric.namespace, address=address(letter), prefix="::/0", ipv4=address(letter, 4))
