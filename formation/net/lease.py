"""A VM's network lease, and what `NetService` needs from the guest and from the forwarder to serve its ports."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

import msgspec
import trio

from formation.core.spec import PortMap
from formation.net.config.port_rules import StandbyPort
from formation.net.host.public_address import LOOPBACK
from formation.net.mesh import MeshNic

GUEST_ADDRESS = "10.0.2.15"
"""The address that libslirp's DHCP assigns to the guest, and the target of forwarded ports."""


class Forward(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A port on which a hypervisor listens, and where on the user-mode network it leads."""

    address: str
    port: PortMap
    guest_address: str = GUEST_ADDRESS

    @property
    def key(self) -> tuple[str, int]:
        """The transport and the host port."""
        return self.port.transport, self.port.host_port

    @property
    def listener(self) -> str:
        """The argument of QEMU's `hostfwd_remove`."""
        return f"{self.port.transport}:{self.address}:{self.port.host_port}"

    @property
    def rule(self) -> str:
        """The argument of QEMU's `hostfwd_add`."""
        return f"{self.listener}-{self.guest_address}:{self.port.guest_port}"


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


class RunningAppVm(Protocol):
    """The operations on a hypervisor that the ports of containers need. They are idempotent, and raise `FormationError`."""

    @property
    def vm_id(self) -> str:
        """The app VM's id."""

    async def add_forward(self, forward: Forward) -> None:
        """Listen on one more port."""

    async def remove_forward(self, forward: Forward) -> None:
        """Stop listening on a port."""


class PortForwarder(Protocol):
    """Listens on ports for VMs on other nodes, but never on `NetService.reserved_ports`."""

    def holds(self, key: tuple[str, int]) -> bool:
        """Return whether it listens on a (transport, port)."""

    def port_owners(self) -> dict[str, str]:
        """Return each port on which it listens, such as `8080/tcp`, with the account whose app that leads to."""

    def check_may_take(self, vm_id: str, ports: Collection[PortMap]) -> None:
        """Raise `HostError` if one of a VM's ports leads to another account's app."""

    def why_not_open(self, key: tuple[str, int], address: str, reserved: Collection[tuple[str, int]]) -> str:
        """Return why this node could not open a port for a new service; empty if it could, or if an app has the port."""

    def standby_ports(self) -> Mapping[str, tuple[StandbyPort, ...]]:
        """Return the ports that it forwards to this node's own guests, and that the kernel can serve in its place, by VM id."""

    def adjust(self) -> None:
        """Close and open listeners at once, after a change of the reserved ports."""

    async def connect_held(self, listener: tuple[str, int], client_host: str) -> trio.SocketStream:
        """Connect to a woken guest for a client that its listener has accepted. Raises `FormationError`."""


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
    is_offline: bool = False
    """Whether the guest may only answer on its ports, and connect over the mesh."""
    app_vm_id: str = ""
    """For a container, the VM whose hypervisor and tap serve it."""
    container_forwards: dict[str, tuple[Forward, ...]] = {}
    """For an app VM, what has been added to its hypervisor, by container id. A sleeping guest keeps them."""
    uncertain_forwards: tuple[Forward, ...] = ()
    """Those that were being added or removed when the node was interrupted. The next change removes them first."""

    @property
    def added_forwards(self) -> tuple[Forward, ...]:
        """Those of all containers."""
        return tuple(each for forwards in self.container_forwards.values() for each in forwards)

    @property
    def forwards(self) -> tuple[tuple[str, PortMap], ...]:
        """Each port on which the hypervisor listens, with its address."""
        return tuple((each.address, each.port) for each in (*self.forwards_to(GUEST_ADDRESS), *self.added_forwards))

    def forwards_to(self, guest_address: str) -> tuple[Forward, ...]:
        """Return the forwards for this lease's own ports."""
        bound = ((self.bind_address, self.ports), (LOOPBACK, self.local_ports))
        return tuple(Forward(address=on, port=port, guest_address=guest_address) for on, ports in bound if on for port in ports)

    def guest_address_of(self, port: PortMap) -> str:
        """Return the address to which one of `forwards` leads."""
        return next((each.guest_address for each in self.added_forwards if each.port == port), GUEST_ADDRESS)

    @property
    def netdev(self) -> str:
        """QEMU's `-netdev` argument for the device `nic0`."""
        if self.tap:
            queues = f",queues={self.queue_count}" if self.queue_count > 1 else ""
            return f"tap,id=nic0,ifname={self.tap},script=no,downscript=no{queues}"
        forwards = (f"hostfwd={each.rule}" for each in self.forwards_to(GUEST_ADDRESS))
        return ",".join(("user,id=nic0,ipv6=off,net=10.0.2.0/24", *forwards))
