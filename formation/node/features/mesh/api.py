"""API routes for the mesh: tunnels and their paths. Findings have the same form as the doctor's."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator

import msgspec
import trio

from formation.api.host import ShownFinding
from formation.api.mesh import GET_MESH, PING_TUNNEL, PROBE_TUNNEL, ROTATE_MESH_KEY, MeshKey, MeshPing, MeshStatus, MeshTunnel
from formation.core.errors import ConflictError, QuorumError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.core.spec import NodeRecord
from formation.core.units import format_duration
from formation.net.config.plan import MTU, SILENT_MS
from formation.net.mesh import MeshService
from formation.net.nat.peer import PathReport
from formation.net.wireguard.device import Peer
from formation.node.advertise import Advertiser
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route, parse_body
from formation.node.observability.doctor import Finding, Mark, finding_json, ok
from formation.node.observability.network.tunnels import mesh_finding, probe_tunnel
from formation.node.queries.local import LocalNode

# Allows for WireGuard's handshake retry after 5 s.
PING_TIMEOUT_S = 8.0
_MS_PER_S = 1000
NAT_TEXTS = {
    "none": "no NAT",
    "endpoint-independent": "endpoint-independent NAT (same external port for all peers)",
    "address-dependent": "address-dependent NAT (a different external port for each peer)",
    "no-answer": "no peer responds over UDP; a firewall may be blocking it",
    "unknown": "unknown NAT type: detection needs two reachable nodes",
    "": "unknown NAT type",
}
PORT_FIX = "for a direct path, open UDP port {port} in the firewall of {name} or forward it in the router"


class KeyWish(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to rotate the node's WireGuard key."""

    force: bool = False
    """Rotate even if joined devices use the current key."""


class MeshApi:
    """Handlers for the mesh routes."""

    def __init__(self, local: LocalNode, mesh: MeshService, advertiser: Advertiser) -> None:
        self._local = local
        self._mesh = mesh
        self._advertiser = advertiser

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(GET_MESH, self.get_mesh),
            json_route(PING_TUNNEL, self.post_ping),
            json_route(PROBE_TUNNEL, self.post_probe),
            json_route(ROTATE_MESH_KEY, self.post_key, body=KeyWish),
        )

    async def get_mesh(self, _: RouteRequest) -> MeshStatus:
        """Get this node's mesh status and its tunnel to each other node."""
        mesh, paths = self._mesh, self._mesh.paths
        lack = mesh.lack or (paths.lack if paths is not None else None)
        peers = await mesh.peers() if mesh.end is not None else []
        is_joined = mesh.end is not None
        endpoints = paths.candidate_endpoints() if paths is not None and is_joined else ()
        pairs = paths.relay.pairs if paths else ()
        relayed_pairs = [sorted(map(self._local.node_name, pair.nodes)) for pair in pairs if pair.sources]
        return {
            "node_id": self._local.node_id,
            "name": self._local.settings.name,
            "is_joined": is_joined,
            "address": mesh.node_address(self._local.node_id) if is_joined else "",
            "port": mesh.end.port if mesh.end is not None else 0,
            "nat": self._nat(),
            "places": [str(endpoint) for endpoint in endpoints],
            "is_relay": paths is not None and paths.relay.is_serving,
            "relayed_pairs": relayed_pairs,
            "lack": lack.message if lack is not None else "",
            "hint": lack.hint if lack is not None else "",
            "peers": [self._peer(node, peer) for node, peer in peers],
        }

    async def post_ping(self, request: RouteRequest) -> MeshPing:
        """Ping another node through its tunnel.

        Raises:
          NotFoundError, ConflictError: no node matches, or several do.
          UnavailableError: the node does not respond.
        """
        node_id = self._local.find_node(request.path["ref"])
        if node_id == self._local.node_id:
            raise UsageError("the target must be another node, not this one", hint="formation net mesh lists the other nodes")
        name, latency_s = self._local.node_name(node_id), None
        with trio.move_on_after(PING_TIMEOUT_S):
            latency_s = await self._mesh.ping(node_id)
        if latency_s is None:
            raise UnavailableError(
                f"{name} did not respond through the tunnel within {PING_TIMEOUT_S:.0f} s", hint=f"formation net path {name}"
            )
        way, relay = self._path(self._report(node_id))
        return {"node_id": node_id, "name": name, "latency_ms": round(latency_s * _MS_PER_S, 2), "way": way, "relay": relay}

    async def post_probe(self, request: RouteRequest) -> ShownFinding:
        """Send small and full-size packets through the tunnel to another node, and return the result as a finding.

        Raises:
          NotFoundError, ConflictError: no node matches, several do, or there is no tunnel to it.
        """
        node, end = self._local.state.view.node(self._local.find_node(request.path["ref"])), self._mesh.end
        if end is None or node is None or node.mesh is None or node.node_id == self._local.node_id:
            raise ConflictError("this node has no tunnel to that node", hint="formation net mesh lists the tunnels")
        return finding_json(
            "packets", mesh_finding([await probe_tunnel(self._local, self._mesh, node)], untested=(), port=end.port)
        )

    async def post_key(self, request: RouteRequest) -> MeshKey:
        """Rotate this node's WireGuard key while its tunnels stay up.

        Raises:
          DeniedError: the caller is not an admin.
          ConflictError: the node is not on the mesh, or devices would lose their tunnels.
          QuorumError: the new key cannot be published.
        """
        check_admin(request, "rotate the WireGuard key")
        body = parse_body(request.body, KeyWish, what="key rotation request", hint='{"force": false}')
        if self._mesh.end is None:
            raise ConflictError("this node is not on the mesh", hint="formation net status shows the cause")
        if (count := self._mesh.device_count) and not body.force:
            raise ConflictError(
                f"cannot rotate the key: joined devices ({count}) use the current one",
                hint="use --force, then invite the devices again",
            )
        if not self._local.state.status().has_quorum:
            raise QuorumError(
                "cannot rotate the key without a quorum: other nodes would not learn the new key", hint="formation status"
            )
        await self._mesh.rotate_key(lambda end: self._advertiser.publish_change(what="this node's key was rotated", mesh=end))
        return {"key": b64encode(self._mesh.tunnel_key).decode()}

    def _nat(self) -> str:
        return self._mesh.paths.nat().value if self._mesh.paths is not None else "unknown"

    def _report(self, node_id: str) -> PathReport | None:
        return self._mesh.paths.report(NodeId(node_id)) if self._mesh.paths is not None else None

    def _path(self, report: PathReport | None) -> tuple[str, str]:
        """Return the `way` and the `relay` of a `MeshPath`."""
        if report is None or report.way is None:
            return "", ""
        if report.way.meeting is None:
            return "direct", ""
        return "streamed" if report.way.is_streamed else "relayed", self._local.node_name(report.way.meeting.relay)

    def _peer(self, node: NodeRecord, peer: Peer | None) -> MeshTunnel:
        now_ms, report = self._local.now_ms(), self._report(node.node_id)
        heard_ms = peer.heard_ms if peer is not None else 0
        rtt_s = report.rtt_s if report is not None else None
        way, relay = self._path(report)
        row: MeshTunnel = {
            "node_id": node.node_id,
            "name": node.name,
            "address": self._mesh.node_address(node.node_id),
            "port": node.mesh.port if node.mesh is not None else 0,
            "endpoint": str(peer.endpoint) if peer is not None and peer.endpoint is not None else "",
            "way": way,
            "relay": relay,
            "rtt_ms": None if rtt_s is None else round(rtt_s * _MS_PER_S, 1),
            "nat": report.peer_nat if report is not None else "",
            "is_up": now_ms - heard_ms < SILENT_MS,
            "heard_ago_s": round((now_ms - heard_ms) / _MS_PER_S, 1) if heard_ms else None,
            "received_bytes": peer.received_bytes if peer is not None else 0,
            "sent_bytes": peer.sent_bytes if peer is not None else 0,
            "mtu": MTU,
            "faults": self._faults(report),
            "findings": [],
        }
        return {**row, "findings": [finding_json(name, finding) for name, finding in self._findings(row)]}

    def _faults(self, report: PathReport | None) -> dict[str, str]:
        """Return why each kind of path failed, with node ids replaced by names."""
        if report is None:
            return {}
        known = {node.node_id: node.name for node in self._local.state.view.nodes()}
        faults = {}
        for kind, why in report.faults.items():
            head, colon, rest = why.partition(":")
            faults[kind] = f"{known.get(head, head)}{colon}{rest}"
        return faults

    def _findings(self, row: MeshTunnel) -> Iterator[tuple[str, Finding]]:
        """Yield the findings for one tunnel."""
        own, name = self._local.settings.name, row["name"]
        heard = "never" if row["heard_ago_s"] is None else f"{format_duration(row['heard_ago_s'])} ago"
        own_port = self._mesh.end.port if self._mesh.end is not None else 0
        ports = f"{PORT_FIX.format(port=own_port, name=own)}; or the same for {name}, port {row['port']}"
        if row["is_up"]:
            yield "tunnel", ok(f"{own} last heard from {name}: {heard}")
        else:
            fix = f"check that {name} is running: formation peer ping {name}"
            yield "tunnel", Finding(Mark.FAIL, f"{own} last heard from {name}: {heard}", fix=fix)
        took = f", {row['rtt_ms']} ms" if row["rtt_ms"] is not None else ""
        match row["way"]:
            case "direct":
                yield "way", ok(f"direct to {row['endpoint']}{took}")
            case "relayed":
                yield "way", Finding(Mark.OK, f"relayed through {row['relay']} (encrypted{took} to the relay)")
            case "streamed":
                through = "" if row["relay"] == name else f"through {row['relay']} "
                text = f"{through}over TCP, which is slower, because UDP is blocked or loses full-size packets"
                yield "way", Finding(Mark.WARN, text, fix="allow UDP and its fragments, also at the relay")
            case _ if row["is_up"]:
                text = (
                    f"{row['endpoint']}, but {name} no longer responds to probes; the node may have stopped while "
                    "its VMs keep running"
                )
                yield "way", Finding(Mark.WARN, text, fix=f"test the tunnel: formation net ping {name}")
            case _:
                yield "way", Finding(Mark.FAIL, "no path found", fix=ports)
        if row["way"] != "direct":
            for kind, why in row["faults"].items():
                yield _FAULT_NAMES[kind], Finding(Mark.WARN, why, fix=_FAULT_FIXES.get(kind, ports))
            here, there = (NAT_TEXTS.get(nat, nat) for nat in (self._nat(), row["nat"]))
            yield "NAT", ok(f"{own}: {here}; {name}: {there}")
        yield "packets", Finding(Mark.SKIP, f"not tested: whether packets of {row['mtu']} bytes pass")


_FAULT_NAMES = {"direct": "direct way", "call": "call", "relay": "relay"}
_FAULT_FIXES = {
    "call": "nodes negotiate the path over libp2p: run formation net check on both",
    "relay": "enable node.mesh_relay on a reachable node, and open its UDP ports 52000 to 52255",
}
