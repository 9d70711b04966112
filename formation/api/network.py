"""An account's VM networks, and the devices that join them."""

from typing import NotRequired, TypedDict

from formation.api import Operation


class NetworkMember(TypedDict):
    """A VM or a device, with its addresses on the mesh."""

    name: str
    mesh_address: str
    mesh_ipv4: NotRequired[str]


class NetworkVm(NetworkMember):
    """A VM in a network."""

    vm_id: str


class NetworkDevice(NetworkMember):
    """A laptop or phone. Only its gateway knows its `state`: `invited`, `expired`, `joined` or `left`."""

    gateway_id: str
    gateway: str
    state: str
    expires_s: int
    heard_ago_s: float | None


class NetworkRef(TypedDict):
    """A network of any account."""

    account: str
    handle: str
    is_own: bool
    name: str
    docker_name: NotRequired[str]
    """What Compose files call it."""


class NetworkAssociation(NetworkRef):
    """Another network. It is joined once this side wants the association and the other side has asked for it."""

    is_joined: bool
    is_wanted: bool
    is_asked: bool


class NetworkAliases(TypedDict):
    """Further names of a VM or a service."""

    target: str
    target_name: str
    names: list[str]


class NetworkRule(TypedDict):
    """A firewall rule, and the key of the value that stores it."""

    target: str
    port: str
    source: NetworkRef | None
    is_allowed: bool
    key: str


class ShownNetwork(TypedDict):
    """A VM network."""

    name: str
    docker_names: NotRequired[list[str]]
    """What Compose files call it, if that is known."""
    vms: list[NetworkVm]
    associations: list[NetworkAssociation]
    aliases: NotRequired[list[NetworkAliases]]
    rules: list[NetworkRule]
    devices: list[NetworkDevice]


class DeviceGateway(TypedDict):
    """The node and the address at which devices join."""

    node_id: str
    address: str


class DeviceMembership(TypedDict):
    """The names of a device, its network and its gateway."""

    name: str
    network: str
    gateway: str


class DeviceTunnel(DeviceMembership):
    """A device's WireGuard configuration; `key` and `port` are the gateway's."""

    address: str
    ipv4: NotRequired[str]
    ipv4_range: NotRequired[str]
    reaches: list[str]
    dns: str
    suffix: str
    mtu: int
    key: str
    port: int


LIST_NETWORKS = Operation("GET", "/v1/networks", list[ShownNetwork])
GET_GATEWAY = Operation("GET", "/v1/net/gateway", DeviceGateway)
JOIN_DEVICE = Operation("POST", "/v1/net/devices", DeviceTunnel)
LEAVE_DEVICE = Operation("POST", "/v1/net/devices/leave", DeviceMembership)
