"""The ports of a container on which its owner's nodes listen in place of its hypervisor."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Annotated, Literal

import msgspec

# Each port costs every node of the owner a socket and an element of its firewall.
RELAYED_COUNT_MAX = 1024
RANGE_COUNT_MAX = 64
# The ranges and single ports of one plan that nodes check.
CHECKED_COUNT_MAX = 512
# Why a node does not answer on a port. Clients know a fix for each.
IN_USE = "another process uses it"
ONLY_FOR_ROOT = "only root may listen on it"
OF_INGRESS = "the ingress uses it"
OF_MESH = "the mesh uses it"
NO_ADDRESS = "it does not have the address"
NOT_ROUTING = 'node.route_ports is not "on"'
PORT_FIXES = {
    IN_USE: "stop that process, such as a Docker container, or publish another port",
    ONLY_FOR_ROOT: "publish a port from 1024 up, or run that node as root",
    OF_INGRESS: "publish another port, use x-formation.hostname, or remove that node's ingress role",
    OF_MESH: "set node.mesh_port there to another UDP port, such as 4700, allow it in firewalls, and restart that node",
}

_PORT_MAX = 65_535
_Port = Annotated[int, msgspec.Meta(ge=1, le=_PORT_MAX)]


class RelayedPorts(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Consecutive ports that are bound to one address, or that are too many for a hypervisor."""

    transport: Literal["tcp", "udp"]
    host_port: _Port
    guest_port: _Port
    count: Annotated[int, msgspec.Meta(ge=1, le=RELAYED_COUNT_MAX)] = 1
    address: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f.:]{0,45}\Z")] = ""
    """Only the node with this address listens; empty: each does, as for other published ports."""

    def __post_init__(self) -> None:
        if max(self.host_port, self.guest_port) + self.count - 1 > _PORT_MAX:
            raise ValueError(f"a range of ports ends above {_PORT_MAX}")
        if self.address and ip_address(self.address).is_unspecified:
            raise ValueError("the address of a port is a wildcard")

    def pairs(self) -> Iterator[tuple[int, int]]:
        """Yield each host port with its guest port."""
        return ((self.host_port + offset, self.guest_port + offset) for offset in range(self.count))

    def overlaps(self, other: RelayedPorts) -> bool:
        """Whether one machine could not listen on both."""
        is_same_address = self.address == other.address or not (self.address and other.address)
        return (
            is_same_address
            and self.transport == other.transport
            and -self.count < self.host_port - other.host_port < other.count
        )

    @property
    def host_text(self) -> str:
        """The host's side, such as `192.168.1.10:53/udp`."""
        return f"{self._listener}/{self.transport}"

    def __str__(self) -> str:
        """Return the short syntax of Compose."""
        return f"{self._listener}:{self._numbers(self.guest_port)}/{self.transport}"

    @property
    def _listener(self) -> str:
        address = f"[{self.address}]" if ":" in self.address else self.address
        return f"{address}:{self._numbers(self.host_port)}".removeprefix(":")

    def _numbers(self, first: int) -> str:
        return f"{first}-{first + self.count - 1}" if self.count > 1 else str(first)
