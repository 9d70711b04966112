"""A VM's network lease, and what `NetService` needs from the guest and from the forwarder to serve its ports."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

import msgspec

from formation.core.spec import PortMap
from formation.net.host.public_address import LOOPBACK
from formation.net.mesh import MeshNic

GUEST_ADDRESS = "10.0.2.15"
"""The address that libslirp's DHCP assigns to the guest, and the target of forwarded ports."""


class TapOffer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a guest is asked to do about its published ports."""

    address: str
    """Serve them on this IPv4 mesh address."""
    routes_udp: bool
    """Send IPv4 datagrams from the published UDP ports through the tap."""


class TapAnswer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A guest's answer to a `TapOffer`."""

    is_accepted: bool
    has_ipv6: bool = False
    """No published port listens on IPv4 alone."""


class RunningGuest(Protocol):
    """The operations on a running VM that its published ports need."""

    async def offer_tap(self, offer: TapOffer, ports: tuple[PortMap, ...], *, is_repeated: bool) -> TapAnswer:
        """Ask the guest's agent; a repeated offer keeps its rules. Raises `FormationError` if it does not respond."""

    async def move_ports(self, ports: tuple[PortMap, ...], *, old: str, new: str) -> None:
        """Make the hypervisor listen on another IPv4 address. Raises `FormationError` if it cannot."""


class PortForwarder(Protocol):
    """Listens on ports for VMs on other nodes, but never on `NetService.reserved_ports`."""

    def holds(self, key: tuple[str, int]) -> bool:
        """Return whether it listens on a (transport, port)."""

    def port_owners(self) -> dict[str, str]:
        """Return each port on which it listens, such as `8080/tcp`, with the account whose app that leads to."""

    def check_may_take(self, vm_id: str, ports: Collection[PortMap]) -> None:
        """Raise `HostError` if one of a VM's ports leads to another account's app."""

    def adjust(self) -> None:
        """Close and open listeners at once, after a change of the reserved ports."""


class NicLease(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A VM's network interface on this node, stored as one JSON object in the lease file."""

    vm_id: str
    address: str
    """The hostname or IP address at which users reach the published ports."""
    bind_address: str
    """The IPv4 address that the hypervisor binds: `address` if it is local, otherwise 0.0.0.0.

    It is empty while the VM migrates here, if the node meanwhile forwards its ports to the source.
    """
    ports: tuple[PortMap, ...]
    local_ports: tuple[PortMap, ...] = ()
    """Only the hypervisor serves these, on the loopback address."""
    mac: str
    """A locally administered MAC address that is stable across restarts."""
    tap: str = ""
    """The host tap behind the interface; empty for user-mode networking."""
    queue_count: int = 1
    """Queue pairs. More than one requires a multi-queue tap."""
    mesh: MeshNic | None = None
    """The VM's mesh interface; None if the node is not on the mesh."""
    offer: TapOffer | None = None
    """The last offer that the running guest answered."""
    answer: TapAnswer | None = None

    @property
    def forwards(self) -> tuple[tuple[str, PortMap], ...]:
        """Each port on which the hypervisor listens, with its address."""
        public = self.ports if self.bind_address else ()
        return (*((self.bind_address, port) for port in public), *((LOOPBACK, port) for port in self.local_ports))

    @property
    def netdev(self) -> str:
        """QEMU's `-netdev` argument for the device `nic0`."""
        if self.tap:
            queues = f",queues={self.queue_count}" if self.queue_count > 1 else ""
            return f"tap,id=nic0,ifname={self.tap},script=no,downscript=no{queues}"
        forwards = (f"hostfwd={p.transport}:{on}:{p.host_port}-{GUEST_ADDRESS}:{p.guest_port}" for on, p in self.forwards)
        return ",".join(("user,id=nic0,ipv6=off,net=10.0.2.0/24", *forwards))
