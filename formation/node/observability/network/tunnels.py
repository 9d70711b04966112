"""Tests this node's tunnels with small and full-size packets, on the path that VM traffic takes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from ipaddress import IPv6Address

import trio

from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.core.spec import NodeRecord
from formation.core.units import format_names
from formation.net.config.firewall import TCP_PACKET_SIZE_MAX_BYTES
from formation.net.config.plan import MTU
from formation.net.linux.icmp import ping_through
from formation.net.mesh import MeshService
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.queries.local import LocalNode

# A tunnel that is idle needs a handshake first. Ten requests of each size make a false alarm unlikely even at 20 % loss.
FIRST_TIMEOUT_S, LATER_TIMEOUT_S, AGAIN_S = 3.0, 2.0, 0.2
TUNNEL_COUNT_MAX = 32
# WireGuard, UDP and IPv4 headers.
_OVERHEAD_BYTES = 60
_NAMED_COUNT_MAX = 6


class Passage(Enum):
    """What a tunnel carries."""

    ALL = auto()
    ONLY_TCP_SIZE = auto()
    """The mesh keeps TCP's packets below its MTU, so only large datagrams are lost."""
    ONLY_SMALL = auto()
    NOTHING = auto()


# A packet size, and what its echo proves.
_STEPS = ((0, Passage.ONLY_SMALL), (TCP_PACKET_SIZE_MAX_BYTES, Passage.ONLY_TCP_SIZE), (MTU, Passage.ALL))


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelResult:
    """The result for one node."""

    name: str
    passage: Passage
    relay: str = ""
    """The name of the node that relays the tunnel, if any."""
    is_used: bool = False
    """Whether both nodes have VMs."""


async def probe_tunnel(local: LocalNode, mesh: MeshService, node: NodeRecord) -> TunnelResult:
    """Test one tunnel. This node must be on the mesh. Raises `HostError` if it cannot send."""
    passage = Passage.NOTHING
    assert mesh.namespace is not None
    address = IPv6Address(mesh.node_address(node.node_id))
    with trio.move_on_after(FIRST_TIMEOUT_S) as scope:
        for size_bytes, proven in _STEPS:
            await ping_through(mesh.namespace, address, size_bytes=size_bytes, again_s=AGAIN_S)
            passage, scope.deadline = proven, trio.current_time() + LATER_TIMEOUT_S
    report = mesh.paths.report(NodeId(node.node_id)) if mesh.paths is not None else None
    relay = local.node_name(report.way.meeting.relay) if report and report.way and report.way.meeting else ""
    hosts = {vm.placement.node_id for vm in local.state.view.vms() if vm.placement is not None}
    return TunnelResult(name=node.name, passage=passage, relay=relay, is_used={local.node_id, node.node_id} <= hosts)


async def probe_mesh(local: LocalNode, mesh: MeshService) -> Finding:
    """Test the tunnels, those to connected nodes first. This node must be on the mesh."""
    assert mesh.end is not None
    view, results, errors = local.state.view, list[TunnelResult](), list[FormationError]()
    others = [node for node in view.nodes() if node.mesh and node.node_id != local.node_id and view.may_write(node.node_id)]
    connected = {node.node_id for node in others if local.liveness.is_live(NodeId(node.node_id))}
    tested = sorted(others, key=lambda node: node.node_id not in connected)[:TUNNEL_COUNT_MAX]

    async def probe(node: NodeRecord) -> None:
        try:
            result = await probe_tunnel(local, mesh, node)
        except FormationError as exc:
            errors.append(exc)
            return
        # Two followers have a tunnel even without a connection. Silence on both says only that the node may be off.
        if result.passage is not Passage.NOTHING or node.node_id in connected:
            results.append(result)

    async with trio.open_nursery() as nursery:
        for node in tested:
            nursery.start_soon(probe, node)
    if errors and not results:
        return Finding(Mark.SKIP, f"not tested: {errors[0].message}", fix=errors[0].hint)
    untested = {node.name for node in others} - {result.name for result in results}
    return mesh_finding(results, untested=sorted(untested), port=mesh.end.port)


def mesh_finding(results: Sequence[TunnelResult], *, untested: Sequence[str], port: int) -> Finding:
    """Assess the tunnels. A fault is a failure only between nodes that both have VMs."""
    dead, narrow = ([one for one in results if one.passage is kind] for kind in (Passage.NOTHING, Passage.ONLY_SMALL))
    problems: list[tuple[str, str]] = []
    if dead:
        fix = (
            f"open or forward UDP port {port} on one side, or add a node that both can reach as a relay; "
            f"formation net path {min(one.name for one in dead)} shows what was tried"
        )
        problems.append((f"no packets pass the tunnel to {_names(dead)}, so VMs cannot reach VMs there", fix))
    if lossy := narrow or [one for one in results if one.passage is Passage.ONLY_TCP_SIZE]:
        effect = "large transfers hang" if narrow else "TCP works, but large UDP datagrams do not"
        text = f"MTU fault: small packets reach {_names(lossy)}, but full-size ones ({MTU} bytes) are lost, so {effect}"
        fix = f"let the path carry UDP packets of {MTU + _OVERHEAD_BYTES} bytes, or their fragments: check routers and VPNs"
        problems.append((text, fix))
    if problems:
        mark = Mark.FAIL if any(one.is_used for one in (*dead, *narrow)) else Mark.WARN
        return Finding(mark, "; ".join(text for text, _ in problems), fix="; ".join(fix for _, fix in problems))
    rest = format_names(untested, count_max=_NAMED_COUNT_MAX)
    if not results:
        return Finding(Mark.SKIP, f"not tested: {f'cannot reach {rest}' if rest else 'no other node is on the mesh'}")
    text = f"small and full-size packets ({MTU} bytes) reach {_names(results)}"
    return Finding(Mark.SKIP, f"not tested: {rest}; {text}") if rest else ok(text)


def _names(results: Sequence[TunnelResult]) -> str:
    names = (one.name + (f" (through {one.relay})" if one.relay not in ("", one.name) else "") for one in results)
    return format_names(names, count_max=_NAMED_COUNT_MAX)
