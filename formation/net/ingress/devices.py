"""Lets a laptop or phone on the mesh use its gateway's ingress, for hostnames whose DNS records lead into the gateway's LAN.

The ingress also listens at the node's mesh address, the mesh firewall admits the devices of the node's owners there, and the
node's DNS server gives them that address.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from formation.net.config.external_peers import device_id
from formation.net.config.firewall import Grant
from formation.net.mesh import MeshService


@dataclass(eq=False, repr=False, kw_only=True)
class DeviceAccess:
    """The access of one gateway's devices to its ingress."""

    node_id: str
    mesh: MeshService | None
    accounts: Callable[[], Collection[str]]
    """Returns the node's owners."""
    hostnames: Mapping[str, str] = field(default_factory=dict)
    """The account of each hostname that the ingress serves to devices."""

    def address(self) -> IPv4Address | None:
        """Return the node's mesh address, if a device of its owners can use it."""
        return self.mesh.ipv4_address(self.node_id) if self.mesh is not None and self._devices() else None

    def grants(self, ports: Collection[int]) -> frozenset[Grant]:
        """Return what the mesh firewall opens for these ports of the ingress."""
        return frozenset(Grant(device, self.node_id, "tcp", port) for device in self._devices() for port in ports if port)

    def resolve(self, client_id: str, hostname: str) -> IPv4Address | None:
        """Return the address of a hostname for a client on the mesh, or None if its usual records apply."""
        if hostname not in self.hostnames or self._devices().get(client_id) != self.hostnames[hostname]:
            return None
        return self.address()

    def _devices(self) -> dict[str, str]:
        """Return the account of each of the owners' devices that has joined here with an IPv4 address."""
        mesh = self.mesh
        if mesh is None or mesh.namespace is None or mesh.devices is None or not (joined := mesh.devices.tunnels()):
            return {}
        accounts = {device_id(device): device.network.account for device in mesh.networks.devices()}
        return {
            identity: account
            for identity, account in accounts.items()
            if identity in joined
            and account in self.accounts()
            and mesh.devices.configured_ipv4(identity, mesh.ipv4_address(identity)) is not None
        }
