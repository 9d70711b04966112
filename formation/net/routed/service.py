"""Makes the ports of an app answer on all of its owner's nodes.

A node that runs the VM serves the port as any published port. Each other node listens on it, and relays to the guest: over the
mesh if the guest's node belongs to the same owner, and otherwise on a stream to that node. A port that is bound to an address,
or is part of a large range, is relayed by the VM's own node too, whose kernel serves it while the process is down.
"""

from __future__ import annotations

import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address
from typing import Protocol

import trio

from formation.core.crypto.ownership import Ownership
from formation.core.errors import HostError
from formation.core.ids import NodeId
from formation.core.linux.host_addresses import has_address, host_addresses
from formation.core.model.workload.host.relayed_ports import IN_USE, NOT_ROUTING, OF_INGRESS, OF_MESH, ONLY_FOR_ROOT
from formation.core.spec import PortMap
from formation.net.config.firewall import Grant
from formation.net.config.home_ports import HomePort
from formation.net.config.port_rules import StandbyPort
from formation.net.config.ports import routed_conflict
from formation.net.config.visitor_rules import Visits
from formation.net.config.visitors import UNKNOWN_VISITOR, is_outside, visitor_of
from formation.net.dns.index import Names
from formation.net.host.public_address import ANY_IPV4, ANY_IPV6, bound_ports, is_port_free
from formation.net.ingress.balancer import Balancer, raise_file_limit, usable
from formation.net.ingress.control import Backend, Place
from formation.net.ingress.open_ports import private_grants
from formation.net.ingress.routing_table import BACKEND_COUNT_MAX, is_published
from formation.net.ingress.target import GuestAddress
from formation.net.ingress.tunnel import IngressStreams, RoutedPort, Visit
from formation.net.mesh import MeshService
from formation.net.routed.flows import serve_flows
from formation.net.routed.last_hop import LastHop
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
# A guest that has just woken may still be reading its memory from a slow disk.
HELD_TIMEOUT_S = 30.0
# These problems of a port end by themselves.
NODE_STARTING, OPENING = "the node is starting", "it is opening"


class Owners(Protocol):
    """The accounts that own this node."""

    def accounts(self) -> list[str]:
        """Return their ids."""

    def nodes(self, account: str) -> list[NodeId]:
        """Return this node and the other members that one of them is known to own."""

    def home_address(self, account: str) -> str:
        """Return the home address of one of them; empty if it has none."""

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
    suffix: str
    """The cluster's DNS suffix."""
    streams: IngressStreams
    is_of_ingress: Callable[[int], bool]
    """Returns whether this node's ingress uses a TCP port."""
    ports_of_hostnames: Callable[[], Collection[int]]
    """Returns the ports on which this node's ingress serves hostnames."""

    def __post_init__(self) -> None:
        self._neighbours = Neighbours(self.net.listening.ipv4)
        self._has_neighbour = False
        self._has_public_address = False
        self._new_listeners: Callable[[str], Listeners] | None = None
        self._listeners: dict[str, Listeners] = {}
        """By `AppPort.address`, like `_routed`."""
        self._inputs: object = None
        self._ports: list[AppPort] = []
        self._routed: dict[str, dict[PortKey, AppPort]] = {}
        self._grants: frozenset[Grant] = frozenset()
        self._mesh_peers: frozenset[str] = frozenset()
        self._visits = Visits()
        self.home_ports: Mapping[str, frozenset[HomePort]] = {}
        """The TCP ports on which this node answers for each of its owners, with those of its ingress."""
        self.home_ports_changed = trio.Event()
        """Set, and replaced, at each change."""
        self._last_hop = LastHop(state=self.state, net=self.net, mesh=self.mesh)
        self.paths = GuestPaths(
            node_id=self.node_id,
            state=self.state,
            mesh=self.mesh,
            streams=self.streams,
            last_hop=self._last_hop,
            ownership=lambda account: self.owners.ownership(account) if account in self.owners.accounts() else None,
        )
        self.streams.serve(RoutedPort, self._target_without_visitor)
        self.streams.serve(Visit, self._target_for_visit)

    def visits(self) -> Visits:
        """Return how the mesh firewall shows visitors to this node's guests."""
        self._update_table()
        return self._visits

    def grants(self) -> frozenset[Grant]:
        """Return what the mesh firewall must open."""
        self._update_table()
        return self._grants

    def ports(self) -> list[AppPort]:
        """Return the fixed ports of the owners' running apps, on whichever machine they listen."""
        self._update_table()
        return self._ports

    def statuses(self) -> list[PortStatus]:
        """Return the status of each fixed port of the owners' running apps, except those of other machines' addresses."""
        self._update_table()
        reserved = self.net.reserved_ports()
        return [self._status(port, reserved) for port in self._ports if not port.address or has_address(port.address)]

    def foreign_ports(self) -> list[PortKey]:
        """Return the ports on which a program of the host listens that is neither a VM of this node nor its forwarder."""
        bound = bound_ports() - self.net.reserved_ports()
        return sorted(key for key in bound if self._is_foreign(key, self.net.listening.bound))

    def why_not_open(self, key: PortKey, address: str, reserved: Collection[PortKey]) -> str:
        """See `PortForwarder`."""
        if why := self._why_kept(key) or self._why_not_on(address):
            return why
        host = address or self.net.listening.bound
        try:
            is_port_free(host, *key)
        except HostError:
            return ONLY_FOR_ROOT
        return IN_USE if key not in reserved and self._is_foreign(key, host) else ""

    def _why_kept(self, key: PortKey) -> str:
        """Return what the node itself needs a port for, or ""."""
        if key[0] == "tcp":
            return OF_INGRESS if self.is_of_ingress(key[1]) else ""
        return OF_MESH if key[1] == self.net.mesh_port else ""

    def _is_foreign(self, key: PortKey, host: str) -> bool:
        return not any(key in each for each in self._listeners.values()) and not is_free(host, key)

    def backends(self, key: PortKey, bound_address: str = "") -> list[Backend]:
        """Return the guests to which a port leads from this node."""
        if (port := self._routed.get(bound_address, {}).get(key)) is None:
            return []
        guest_port, found = port.port.guest_port, []
        for machine in port.machines(self.names):
            leased = [(each.guest_port, each.transport) for each in machine.reach.ports]
            if (guest_port, key[0]) in leased if port.is_leased else machine.node_id:
                vm_id, is_near = machine.identity, machine.node_id in self._mesh_peers
                is_own = machine.node_id in self.owners.nodes(port.owner)
                address = self.state.view.guest_ipv4_address(vm_id) if is_near and is_own else None
                direct = None if address is None else (str(address), guest_port)
                is_well = self.names.is_live(machine)
                found.append(Backend(vm_id, guest_port, machine.node_id, None, is_well, direct, is_gated=machine.is_gated))
        return sorted(found, key=lambda backend: not backend.is_well)[:BACKEND_COUNT_MAX]

    def holds(self, key: PortKey) -> bool:
        """See `PortForwarder`."""
        return key in self._listeners.get("", ())

    def port_owners(self) -> dict[str, str]:
        """See `PortForwarder`."""
        return {f"{key[1]}/{key[0]}": port.owner for key, port in self._routed.get("", {}).items() if self.holds(key)}

    def check_may_take(self, vm_id: str, ports: Collection[PortMap]) -> None:
        """See `PortForwarder`."""
        if (vm := self.state.view.vm(vm_id)) and (why := routed_conflict(self.port_owners(), vm.owner, ports)):
            raise HostError(why, hint=f"publish another port, or move the VM: formation vm migrate {vm.spec.name}")

    def standby_ports(self) -> Mapping[str, tuple[StandbyPort, ...]]:
        """See `PortForwarder`. They do not depend on the listeners, so the kernel has them before and after those."""
        self._update_table()
        found: dict[str, list[StandbyPort]] = defaultdict(list)
        relayed = [port for ports in self._routed.values() for port in ports.values() if not port.is_leased]
        reserved = self.net.reserved_ports() if relayed else ()
        unanswered = {each[:3] for each in self._visits.masked if not each.shows_private}
        for port in relayed:
            if port.is_detected or ":" in port.address or self._why_not_wanted(port, reserved):
                continue
            here = (each.identity for each in port.machines(self.names) if each.node_id == self.node_id)
            if (vm_id := min(here, default="")) and (vm_id, port.key[0], port.port.guest_port) not in unanswered:
                found[vm_id].append(StandbyPort(IPv4Address(port.address or self.net.listening.bound), port.port))
        return {vm_id: tuple(ports) for vm_id, ports in found.items()}

    def adjust(self) -> None:
        """See `PortForwarder`."""
        if self._new_listeners is None:
            return
        for address in self._listeners.keys() - self._routed.keys():
            self._listeners.pop(address).apply((), ())
        reserved = self.net.reserved_ports() if self._routed else ()
        for address, ports in self._routed.items():
            if address not in self._listeners:
                self._listeners[address] = self._new_listeners(address)
            is_here = not address or has_address(address)
            wanted = {key for key, port in ports.items() if is_here and not self._why_not_wanted(port, reserved)}
            hosts = (address,) if address else (self.net.listening.bound, self.net.listening.ipv6)
            self._listeners[address].apply(wanted, tuple(filter(None, hosts)))

    async def connect_held(self, listener: Place, client_host: str) -> trio.SocketStream:
        """See `PortForwarder`."""
        return await self._last_hop.target_of_held(listener, client_host).connect(timeout_s=HELD_TIMEOUT_S)

    async def meet_neighbours(self, *, task_status: TaskStatus[None]) -> None:
        """Keep the nodes on this machine from forwarding each other's ports, until cancelled. Start it before any VM."""
        await self._neighbours.run(self._note_neighbour, task_status=task_status)

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            if self.is_on:
                raise_file_limit()
                balancer = Balancer(nursery)
                self._new_listeners = lambda address: Listeners(partial(self._serve, balancer, address), nursery)
            try:
                while True:
                    await self._refresh()
                    seen = self._inputs
                    with trio.move_on_after(REFRESH_S):
                        while self._current_inputs() == seen:
                            await trio.sleep(LOOK_S)
                            self.adjust()
            finally:
                for listeners in self._listeners.values():
                    listeners.apply((), ())
                self._listeners, self._new_listeners = {}, None

    async def _refresh(self) -> None:
        self._inputs = None
        self._update_table()
        if self._routed:
            is_on_mesh = self.mesh.namespace is not None and self.mesh.ipv4_address(self.node_id) is not None
            self._mesh_peers = await self.mesh.ingress_peers() if is_on_mesh else frozenset()
            self._has_neighbour = bool(self._neighbours.find())
        self.adjust()
        self._update_home_ports()

    def _update_home_ports(self) -> None:
        found = {account: set(map(HomePort, self.ports_of_hostnames())) for account in self.owners.accounts()}
        for port in (each.port for each in self.statuses() if not each.problem and each.port.port.transport == "tcp"):
            found[port.owner].add(HomePort(port.port.host_port, port.address))
        home_ports = {account: frozenset(ports) for account, ports in found.items() if ports}
        if home_ports != self.home_ports:
            self.home_ports = home_ports
            self.home_ports_changed.set()
            self.home_ports_changed = trio.Event()

    def _note_neighbour(self) -> None:
        self._has_neighbour = bool(self._routed and self._neighbours.find())
        self.adjust()

    def _current_inputs(self) -> tuple[object, dict[str, list[NodeId]]]:
        nodes_of = {account: self.owners.nodes(account) for account in self.owners.accounts()}
        return (self.names.serial, self.net.leases(), self.net.access.changed, self.state.view.ipv4_range()), nodes_of

    def _update_table(self) -> None:
        if self._inputs == (inputs := self._current_inputs()):
            return
        _, nodes_of = inputs
        self._inputs, self._ports = inputs, [port for account in nodes_of for port in self._ports_of(account)]
        grants = grants_of(self._ports, self.names, own_id=self.node_id, nodes_of=nodes_of, is_routing=self.is_on)
        grants |= private_grants(self.names, suffix=self.suffix, own_id=self.node_id, nodes_of=nodes_of)
        trusted = frozenset({self.node_id}).union(*nodes_of.values())
        visits = Visits(mesh_range=self.state.view.ipv4_range(), trusted_node_ids=trusted, masked=self._last_hop.masked())
        if (grants, visits) != (self._grants, self._visits):
            self._grants, self._visits = grants, visits
            self.mesh.reconcile_nowait()
        if self.is_on and not self._routed and self._ports:
            self._has_neighbour = bool(self._neighbours.find())
        if any(port.is_detected for port in self._ports):
            versions = (4, 6) if self.net.listening.ipv6 else (4,)
            own = (each.interface.ip for each in host_addresses())
            self._has_public_address = any(each.is_global and each.version in versions for each in own)
        addresses = sorted({port.address for port in self._ports if self.is_on})
        self._routed = {address: ports for address in addresses if (ports := routed_ports(self._ports, address))}

    def _ports_of(self, account: str) -> list[AppPort]:
        view = self.state.view
        machines = [each for each in map(self.names.machine, self.names.vm_ids_of(account)) if each and each.app]
        vms = filter(None, (view.vm(each.identity) for each in machines))
        return app_ports(vms, view.app, self.net.access, gated_ids={each.identity for each in machines if each.is_gated})

    def _why_not_wanted(self, port: AppPort, reserved: Collection[PortKey]) -> str:
        if port.stays_on_node:
            return "it is published only on its service's node"
        if not self.is_on:
            return NOT_ROUTING
        if self._routed.get(port.address, {}).get(port.key) != port:
            return "another service has the same port"
        if port.key in reserved and (not port.address or self._is_leased_on(port.address, port.key)):
            return "another VM on this node has it"
        if why := self._why_kept(port.key):
            return why
        if port.is_detected and self._has_public_address:
            return "no file publishes it, and this node has a public address"
        if port.address:
            return self._why_not_on(port.address)
        return "another node runs on this machine" if self._has_neighbour else ""

    def _is_leased_on(self, address: str, key: PortKey) -> bool:
        forwards = (each for lease in self.net.leases() for each in lease.forwards)
        return any(on in (address, ANY_IPV4) and (port.transport, port.host_port) == key for on, port in forwards)

    def _why_not_on(self, address: str) -> str:
        """A Compose file alone opens no port to the internet."""
        if not address or not is_outside(visitor_of(address, None)):
            return ""
        allowed = self.net.listening.ipv6 if ":" in address else self.net.listening.ipv4
        return "" if allowed in (address, ANY_IPV4, ANY_IPV6) else "node.public_address does not open that public address"

    def _status(self, port: AppPort, reserved: Collection[PortKey]) -> PortStatus:
        machines, listeners = port.machines(self.names), self._listeners.get(port.address)
        leases = [self.net.lease(machine.identity) for machine in machines if machine.node_id == self.node_id]
        is_here = any(lease is not None and (port.port in lease.ports or not port.is_leased) for lease in leases)
        is_forwarded = port.key in (listeners or ()) and self._routed.get(port.address, {}).get(port.key) == port
        is_open = (is_here and port.is_leased) or is_forwarded
        failed = NODE_STARTING if listeners is None else listeners.problems.get(port.key, OPENING)
        problem = "" if is_open else self._why_not_wanted(port, reserved) or failed
        return PortStatus(
            port=port,
            is_here=is_here,
            is_live=any(map(self.names.is_live, machines)),
            problem=problem,
            needs_process=is_forwarded and not self._has_standby(port),
        )

    def _has_standby(self, port: AppPort) -> bool:
        """The kernel serves UDP only to private addresses, which are unlikely to be the clients of a public one."""
        address = port.address or self.net.listening.bound
        found = (each for each in self.net.standby if (str(each.address), each.port) == (address, port.port))
        return any(port.key[0] == "tcp" or not each.address.is_global for each in found)

    def _target_without_visitor(self, caller: NodeId, wanted: RoutedPort) -> GuestAddress | None:
        is_allowed = self._is_owners(caller, wanted) and self._is_routed(wanted)
        place = self.net.published_address(wanted.vm_id, wanted.port, wanted.transport) if is_allowed else None
        return None if place is None else GuestAddress(place)

    def _target_for_visit(self, caller: NodeId, wanted: Visit) -> GuestAddress | None:
        is_owners = self._is_owners(caller, wanted)
        is_public = wanted.transport == "tcp" and self.streams.is_published(wanted.vm_id, wanted.port)
        if not (is_public or (is_owners and self._is_routed(wanted))):
            return None
        named = visitor_of(str(IPv4Address(wanted.visitor)), self.state.view.ipv4_range())
        visitor = named if is_owners or caller in self.visits().trusted_node_ids else UNKNOWN_VISITOR
        return self._last_hop.target(wanted.vm_id, wanted.transport, wanted.port, visitor)

    def _is_owners(self, caller: NodeId, wanted: RoutedPort | Visit) -> bool:
        machine, proof = self.names.machine(wanted.vm_id), wanted.ownership
        if machine is None or proof is None or machine.owner != proof.account or not self.state.view.may_write(caller):
            return False
        # A proof from before a rotation of the account's key no longer verifies.
        is_known = machine.owner in self.owners.accounts() and caller in self.owners.nodes(machine.owner)
        return is_known or self.owners.is_valid(proof, caller)

    def _is_routed(self, wanted: RoutedPort | Visit) -> bool:
        if (machine := self.names.machine(wanted.vm_id)) is None:
            return False
        if wanted.transport == "tcp" and is_published(
            self.names, wanted.vm_id, wanted.port, suffix=self.suffix, with_private=True
        ):
            return True
        self._update_table()
        return any(
            machine in port.machines(self.names, with_idle_stand_ins=True)
            for port in (self._ports if machine.owner in self.owners.accounts() else self._ports_of(machine.owner))
            if (port.port.guest_port, port.port.transport) == (wanted.port, wanted.transport) and not port.stays_on_node
        )

    async def _serve(self, balancer: Balancer, address: str, key: PortKey, listener: socket.socket) -> None:
        backends = partial(self.backends, key, address)

        async def relay(connection: trio.SocketStream) -> None:
            try:
                client_host = connection.socket.getpeername()[0]
            except OSError:
                # The client has already reset the connection.
                return
            await balancer.relay(connection, backends, self.paths.connect_for(client_host, is_routed=True))

        if key[0] == "udp":
            await serve_flows(listener, lambda: usable(backends()), self.paths.open_flow)
        else:
            await balancer.accept(trio.socket.from_stdlib_socket(listener), relay)
