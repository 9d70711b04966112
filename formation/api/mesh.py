"""Whether peers can connect to a node, its mesh tunnels, and whether two VMs or nodes reach each other."""

from typing import NotRequired, TypedDict

from formation.api import Operation
from formation.api.host import ShownFinding
from formation.api.records import PortMappingJson


class DialledAddress(TypedDict):
    """An address at which peers have tried to dial the node back."""

    address: str
    is_reachable: bool
    ok_count: int
    failed_count: int
    why: str


class FamilyReachability(TypedDict):
    """A node's reachability over IPv4 or IPv6."""

    family: str
    verdict: str
    nat: str
    is_punchable: bool
    asked_count: int
    seen_as: list[str]
    addresses: list[DialledAddress]


class RelayReservation(TypedDict):
    """A relay through which peers reach the node."""

    node_id: str
    name: str
    addresses: list[str]
    expires_in_s: int


class PeerReason(TypedDict):
    """A peer, and why it is listed."""

    node_id: str
    name: str
    why: str


class NodeReachability(TypedDict):
    """Whether peers can connect to a node. The `verdict` is `public`, `private` or `unknown`."""

    verdict: str
    is_reached: bool
    listen: list[str]
    port_mapping: NotRequired[PortMappingJson | None]
    families: list[FamilyReachability]
    relays: list[RelayReservation]
    relay_refusals: list[PeerReason]
    relayed_peers: list[PeerReason]
    silent_peers: list[PeerReason]
    serves_as_relay: bool
    answers_in_kademlia: bool
    checked_ago_s: float | None
    advice: str


class MeshPath(TypedDict):
    """The path to another node. Its `way` is `direct`, `relayed`, `streamed` (relayed over TCP), or empty."""

    node_id: str
    name: str
    way: str
    relay: str


class MeshPing(MeshPath):
    """One round trip through a tunnel."""

    latency_ms: float


class MeshTunnel(MeshPath):
    """The tunnel to another node; `faults` says why each kind of path failed."""

    address: str
    port: int
    endpoint: str
    rtt_ms: float | None
    nat: str
    is_up: bool
    heard_ago_s: float | None
    received_bytes: int
    sent_bytes: int
    mtu: int
    faults: dict[str, str]
    findings: list[ShownFinding]


class MeshStatus(TypedDict):
    """A node on the mesh, with its candidate endpoints (`places`) and its problem (`lack`), if it has one."""

    node_id: str
    name: str
    is_joined: bool
    address: str
    port: int
    nat: str
    places: list[str]
    is_relay: bool
    relayed_pairs: list[list[str]]
    lack: str
    hint: str
    peers: list[MeshTunnel]


class MeshKey(TypedDict):
    """A node's WireGuard public key."""

    key: str


class TrafficEnd(TypedDict):
    """A VM or a node. `node_id` and `node` are empty for a VM that is not placed."""

    kind: str
    name: str
    id: str
    node_id: str
    node: str
    addresses: NotRequired[list[str]]


_Source = TypedDict("_Source", {"from": TrafficEnd})


class Connectivity(_Source):
    """Whether one VM or node can reach another."""

    to: TrafficEnd
    asked_node_id: str
    address: NotRequired[str]
    ports: NotRequired[list[str]]
    findings: list[ShownFinding]


GET_REACHABILITY = Operation("GET", "/v1/net", NodeReachability)
CHECK_REACHABILITY = Operation("POST", "/v1/net/check", NodeReachability)
GET_MESH = Operation("GET", "/v1/net/mesh", MeshStatus)
PING_TUNNEL = Operation("POST", "/v1/net/mesh/{ref}/ping", MeshPing)
PROBE_TUNNEL = Operation("POST", "/v1/net/mesh/{ref}/probe", ShownFinding)
ROTATE_MESH_KEY = Operation("POST", "/v1/net/mesh/key", MeshKey)
EXPLAIN_CONNECTIVITY = Operation("GET", "/v1/net/why", Connectivity)
