"""Decides how a node passes a relayed visitor to one of its own guests.

Through the mesh's namespace, the guest sees the visitor. At the hypervisor's listener, it sees a private address. So a visitor
from outside is sent there only if the guest is a plain VM, whose ports have worked that way in earlier releases.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address

from formation.core.errors import UnavailableError
from formation.core.spec import VmSpec
from formation.core.spec.lan import lan_options
from formation.core.spec.layout import options_of
from formation.core.spec.visitors import relayed_ports, replying_ranges
from formation.net.config.visitor_rules import MaskedPort
from formation.net.config.visitors import is_outside, visitor_of
from formation.net.host.public_address import LOOPBACK
from formation.net.ingress.control import Place
from formation.net.ingress.target import GuestAddress
from formation.net.lease import NicLease
from formation.net.mesh import MeshService
from formation.net.service import NetService
from formation.state.service import StateService


def masked_ports(lease: NicLease, spec: VmSpec, *, has_kernel_path: bool) -> Iterator[MaskedPort]:
    """Yield the ports of a guest that cannot answer every address on its mesh interface."""
    options, is_container = options_of(spec), bool(spec.runs_in)
    if lease.answer is None:
        # Only a node with the kernel path asks every guest.
        may_forward = not has_kernel_path and (spec.app is None or options.is_privileged)
    else:
        may_forward = not lease.answer.is_accepted and not (options.network_of or lan_options(spec).is_host_network)
    routes_udp = bool(lease.offer and lease.offer.routes_udp and lease.answer and lease.answer.is_accepted)
    routes_udp &= not lan_options(spec).links
    replying = replying_ranges(spec)
    published = {(port.transport, port.guest_port) for port in spec.publish}
    for transport, port in published | {(port.transport, port.guest_port) for _, port in relayed_ports(spec)}:
        is_published = (transport, port) in published
        if may_forward or (transport == "udp" and not (is_published and routes_udp)):
            shows_private = not may_forward and any(port in each for each in replying)
            yield MaskedPort(lease.vm_id, transport, port, shows_private, routes_placeholders=is_container)


@dataclass(eq=False, repr=False, kw_only=True)
class LastHop:
    """The guests of one node."""

    state: StateService
    net: NetService
    mesh: MeshService

    def masked(self) -> frozenset[MaskedPort]:
        """Return `masked_ports` for all of them."""
        return frozenset(port for lease in self.net.leases() if lease.mesh for port in self._masked_of(lease))

    def target(self, vm_id: str, transport: str, port: int, visitor: IPv4Address) -> GuestAddress:
        """Return where to connect for a visitor. Raises `UnavailableError`."""
        lease, address = self.net.lease(vm_id), self.state.view.guest_ipv4_address(vm_id)
        if lease is None:
            raise UnavailableError("the guest does not accept connections yet", hint="formation ps")
        listener, is_private = self._listener(lease, transport, port), not is_outside(visitor)
        if lease.mesh and address and self.mesh.namespace and self.mesh.ipv4_address(self.mesh.node_id):
            hidden = ((each.transport, each.port) for each in self._masked_of(lease) if not each.shows_private)
            # The service may listen only on the user-mode network.
            if listener and is_private and (transport, port) in hidden:
                return GuestAddress(listener)
            return GuestAddress((str(address), port), self.mesh.namespace, visitor)
        if listener is None:
            raise UnavailableError("the guest's node neither listens on the port nor has the mesh", hint="formation doctor")
        if lease.app_vm_id and not is_private:
            message = "the guest's node has no mesh, so a visitor from outside would appear with a private address"
            raise UnavailableError(message, hint="run formation doctor on that node")
        return GuestAddress(listener)

    def target_of_held(self, listener: Place, client_host: str) -> GuestAddress:
        """Return where to pass a connection that a sleeping guest's listener has accepted. Raises `UnavailableError`."""
        visitor = visitor_of(client_host, self.state.view.ipv4_range())
        for lease in () if IPv4Address(client_host).is_loopback else self.net.leases():
            for port in (each for each in lease.ports if (each.transport, each.host_port) == ("tcp", listener[1])):
                if (target := self.target(lease.vm_id, "tcp", port.guest_port, visitor)).visitor:
                    return target
        # The same address, so that a remote client does not appear to come from the host's loopback.
        return GuestAddress(listener)

    def _masked_of(self, lease: NicLease) -> Iterator[MaskedPort]:
        if (vm := self.state.view.vm(lease.vm_id)) is not None:
            yield from masked_ports(lease, vm.spec, has_kernel_path=self.net.has_kernel_path)

    def _listener(self, lease: NicLease, transport: str, port: int) -> Place | None:
        local = (each for each in lease.local_ports if (each.transport, each.guest_port) == (transport, port))
        places = ((LOOPBACK, each.host_port) for each in local)
        return self.net.published_address(lease.vm_id, port, transport) or next(places, None)
