"""Makes the ports of an app answer on all of its owner's nodes.

A node that runs the VM serves the port as any published port. Each other node listens on it, and relays to the guest: over the
mesh if the guest's node belongs to the same owner, and otherwise on a stream to that node.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection
from dataclasses import InitVar, dataclass
from functools import partial
from typing import Protocol

import trio

from formation.core.crypto.ownership import Ownership
from formation.core.errors import HostError
from formation.core.ids import NodeId
from formation.core.spec import PortMap
from formation.net.config.firewall import Grant
from formation.net.config.ports import routed_conflict
from formation.net.dns.index import Names
from formation.net.host.public_address import bound_ports
from formation.net.ingress.balancer import Balancer, raise_file_limit, usable
from formation.net.ingress.control import Backend, Place
from formation.net.ingress.routing_table import BACKEND_COUNT_MAX
from formation.net.ingress.tunnel import IngressStreams, RoutedPort
from formation.net.mesh import MeshService
from formation.net.routed.flows import serve_flows
from formation.net.routed.listeners import Listeners, is_free
from formation.net.routed.neighbours import Neighbours
from formation.net.routed.paths import GuestPaths
from formation.net.routed.table import AppPort, PortKey, PortStatus, app_ports, grants_of, routed_ports
from formation.net.service import NetService
from formation.state.service import StateService
from formation.supervision import TaskStatus

# An idle look costs only a few comparisons.
LOOK_S = 0.5
# How soon a change is noticed that the name index does not show: a new release, a neighbour's exit, or a tunnel's state.
REFRESH_S = 10.0


class Owners(Protocol):
    """The accounts that own this node."""

    def accounts(self) -> list[str]:
        """Return their ids."""

    def nodes(self, account: str) -> list[NodeId]:
        """Return this node and the other members that one of them is known to own."""

    def ownership(self, account: str) -> Ownership:
        """Return the proof that one of them owns this node."""

    def is_valid(self, ownership: Ownership, node_id: str) -> bool:
        """Return whether any account's proof for any node is valid."""


@dataclass(eq=False, repr=False, kw_only=True)
class RoutedPorts:
    """The routed ports of one node."""

    is_on: bool
    """Whether this node forwards ports. Either way, it lets its owners' other nodes reach its guests."""
    node_id: str
    state: StateService
    names: Names
    owners: Owners
    net: NetService
    mesh: MeshService
    streams: InitVar[IngressStreams]
    is_of_ingress: Callable[[int], bool]
    """Returns whether this node's ingress uses a TCP port."""

    def __post_init__(self, streams: IngressStreams) -> None:
        self._neighbours = Neighbours(self.net.listening.ipv4)
        self._has_neighbour = False
        self._listeners: Listeners | None = None
        self._inputs: object = None
        self._ports: list[AppPort] = []
        self._routed: dict[PortKey, AppPort] = {}
        self._grants: frozenset[Grant] = frozenset()
        self._mesh_peers: frozenset[str] = frozenset()
        self._paths = GuestPaths(
            node_id=self.node_id, names=self.names, mesh=self.mesh, streams=streams, ownership=self.owners.ownership
        )
        streams.serve_routed(self._place_for)

    def grants(self) -> frozenset[Grant]:
        """Return what the mesh firewall must open."""
        self._update_table()
        return self._grants

    def statuses(self) -> list[PortStatus]:
        """Return the status of each fixed port of the owners' running apps."""
        self._update_table()
        return [self._status(port) for port in self._ports]

    def foreign_ports(self) -> list[PortKey]:
        """Return the ports on which a program of the host listens that is neither a VM of this node nor its forwarder."""
        bound = bound_ports() - self.net.reserved_ports()
        return sorted(key for key in bound if not self.holds(key) and not is_free(self.net.listening.bound, key))

    def backends(self, key: PortKey) -> list[Backend]:
        """Return the guests to which a port leads from this node."""
        if (port := self._routed.get(key)) is None:
            return []
        guest_port, found = port.port.guest_port, []
        for machine in port.machines(self.names):
            if any((each.guest_port, each.transport) == (guest_port, key[0]) for each in machine.reach.ports):
                vm_id, is_near = machine.identity, machine.node_id in self._mesh_peers
                is_own = machine.node_id in self.owners.nodes(port.owner)
                address = self.state.view.guest_ipv4_address(vm_id) if is_near and is_own else None
                place = self.net.published_address(vm_id, guest_port, key[0]) if machine.node_id == self.node_id else None
                direct = None if address is None else (str(address), guest_port)
                found.append(Backend(vm_id, guest_port, machine.node_id, place, self.names.is_live(machine), direct))
        return sorted(found, key=lambda backend: not backend.is_well)[:BACKEND_COUNT_MAX]

    def holds(self, key: PortKey) -> bool:
        """See `PortForwarder`."""
        return self._listeners is not None and key in self._listeners

    def port_owners(self) -> dict[str, str]:
        """See `PortForwarder`."""
        return {f"{key[1]}/{key[0]}": port.owner for key, port in self._routed.items() if self.holds(key)}

    def check_may_take(self, vm_id: str, ports: Collection[PortMap]) -> None:
        """See `PortForwarder`."""
        if (vm := self.state.view.vm(vm_id)) and (why := routed_conflict(self.port_owners(), vm.owner, ports)):
            raise HostError(why, hint=f"publish another port, or move the VM: formation vm migrate {vm.spec.name}")

    def adjust(self) -> None:
        """See `PortForwarder`."""
        if self._listeners is not None:
            wanted = [key for key, port in self._routed.items() if not self._why_not_wanted(port)]
            hosts = (self.net.listening.bound, self.net.listening.ipv6) if wanted else ()
            self._listeners.apply(wanted, tuple(filter(None, hosts)))

    async def meet_neighbours(self, *, task_status: TaskStatus[None]) -> None:
        """Keep the nodes on this machine from forwarding each other's ports, until cancelled. Start it before any VM."""
        await self._neighbours.run(self._note_neighbour, task_status=task_status)

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            if self.is_on:
                raise_file_limit()
                self._listeners = Listeners(partial(self._serve, Balancer(self._paths.connect, nursery)), nursery)
            try:
                while True:
                    await self._refresh()
                    seen = self._inputs
                    with trio.move_on_after(REFRESH_S):
                        while self._current_inputs() == seen:
                            await trio.sleep(LOOK_S)
                            self.adjust()
            finally:
                if self._listeners is not None:
                    self._listeners.apply((), ())
                self._listeners = None

    async def _refresh(self) -> None:
        self._inputs = None
        self._update_table()
        if self._routed:
            has_address = self.mesh.namespace is not None and self.mesh.ipv4_address(self.node_id) is not None
            self._mesh_peers = await self.mesh.ingress_peers() if has_address else frozenset()
            self._has_neighbour = bool(self._neighbours.find())
        self.adjust()

    def _note_neighbour(self) -> None:
        self._has_neighbour = bool(self._routed and self._neighbours.find())
        self.adjust()

    def _current_inputs(self) -> tuple[int, dict[str, list[NodeId]]]:
        return self.names.serial, {account: self.owners.nodes(account) for account in self.owners.accounts()}

    def _update_table(self) -> None:
        if self._inputs == (inputs := self._current_inputs()):
            return
        _, nodes_of = inputs
        self._inputs, self._ports = inputs, [port for account in nodes_of for port in self._ports_of(account)]
        grants = grants_of(self._ports, self.names, own_id=self.node_id, nodes_of=nodes_of, is_routing=self.is_on)
        if grants != self._grants:
            self._grants = grants
            self.mesh.reconcile_nowait()
        if self.is_on and not self._routed and self._ports:
            self._has_neighbour = bool(self._neighbours.find())
        self._routed = routed_ports(self._ports) if self.is_on else {}

    def _ports_of(self, account: str) -> list[AppPort]:
        view, machines = self.state.view, map(self.names.machine, self.names.vm_ids_of(account))
        return app_ports(filter(None, (view.vm(each.identity) for each in machines if each and each.app)), view.app)

    def _why_not_wanted(self, port: AppPort) -> str:
        if port.stays_on_node:
            return "it is published only on its service's node"
        if not self.is_on:
            return 'node.route_ports is not "on"'
        if port.key not in self._routed:
            return "another service has the same port"
        if port.key in self.net.reserved_ports():
            return "another VM on this node has it"
        if port.key[0] == "tcp" and self.is_of_ingress(port.key[1]):
            return "the ingress uses it"
        return "another node runs on this machine" if self._has_neighbour else ""

    def _status(self, port: AppPort) -> PortStatus:
        machines = port.machines(self.names)
        leases = (self.net.lease(machine.identity) for machine in machines if machine.node_id == self.node_id)
        is_here = any(lease is not None and port.port in lease.ports for lease in leases)
        failed = "the node is starting" if self._listeners is None else self._listeners.problems.get(port.key, "it is opening")
        problem = "" if is_here or self.holds(port.key) else self._why_not_wanted(port) or failed
        return PortStatus(port=port, is_here=is_here, is_live=any(map(self.names.is_live, machines)), problem=problem)

    def _place_for(self, caller: NodeId, wanted: RoutedPort) -> Place | None:
        machine = self.names.machine(wanted.vm_id)
        if machine is None or machine.owner != wanted.ownership.account or not self.state.view.may_write(caller):
            return None
        # A proof from before a rotation of the account's key no longer verifies.
        is_known = machine.owner in self.owners.accounts() and caller in self.owners.nodes(machine.owner)
        if not is_known and not self.owners.is_valid(wanted.ownership, caller):
            return None
        self._update_table()
        for port in self._ports if is_known else self._ports_of(machine.owner):
            is_wanted = (port.port.guest_port, port.port.transport) == (wanted.port, wanted.transport)
            if is_wanted and not port.stays_on_node and machine in port.machines(self.names, with_idle_stand_ins=True):
                return self.net.published_address(wanted.vm_id, wanted.port, wanted.transport)
        return None

    async def _serve(self, balancer: Balancer, key: PortKey, listener: socket.socket) -> None:
        backends = partial(self.backends, key)
        if key[0] == "udp":
            await serve_flows(listener, lambda: usable(backends()), self._paths.open_flow)
        else:
            await balancer.accept(trio.socket.from_stdlib_socket(listener), partial(balancer.relay, backends=backends))
