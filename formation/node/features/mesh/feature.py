"""The private network of VMs and devices, with its access rules."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from formation.api.node import Trouble
from formation.net.config.acl_feed import NetworksFeed
from formation.net.config.external_peers import Devices
from formation.net.dns.zone import Zone
from formation.net.held_connections import HeldConnections
from formation.net.mesh import MeshService
from formation.net.service import NetService
from formation.node.advertise import Advertiser, propose_ipv4_range
from formation.node.feature import Feature
from formation.node.features.mesh.api import NAT_TEXTS, PORT_FIX, MeshApi
from formation.node.features.mesh.connectivity import ConnectivityApi
from formation.node.features.mesh.devices import DeviceApi
from formation.node.features.mesh.networks import NetworksApi
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.network.checks import NO_MESH_TEXT
from formation.node.queries.ipv4 import hidden_networks, ipv4_problems
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.survey import Survey
from formation.node.queries.vms import VmViews
from formation.supervision import Service, Task
from formation.vmm.service.gate import GateKeeper


def mesh_feature(
    local: LocalNode,
    mesh: MeshService,
    net: NetService,
    devices: Devices,
    zone: Zone,
    vm_views: VmViews,
    survey: Survey,
    advertiser: Advertiser,
    keeper: GateKeeper,
) -> Feature:
    """Declare the feature."""
    rules = NetworksFeed(mesh.networks, local.state, on_change=mesh.reconcile_nowait)
    held = HeldConnections()
    mesh.gates, mesh.on_held = keeper.wanted_gates, held.follow
    return Feature(
        name="mesh",
        tasks=[
            # Without the rules and the names, the mesh would briefly allow what they deny, and cut off the ingress.
            Service("network rules", rules.run),
            Service("mesh", mesh.run),
            Service("published ports", net.run),
            Task("held connections", partial(held.run, lambda: mesh.namespace)),
            Task("IPv4 range", partial(propose_ipv4_range, local)),
        ],
        routes=[
            *MeshApi(local, mesh, advertiser).routes(),
            *NetworksApi(local, vm_views, mesh, devices).routes(),
            *ConnectivityApi(local, zone, mesh).routes(),
            *DeviceApi(local, net, mesh, devices).routes(),
        ],
        advice=[partial(_advice, local, mesh)],
        checks=[lambda: {"mesh IPv4": _ipv4(local), "udp": _udp(local, mesh, survey)}],
    )


def _advice(local: LocalNode, mesh: MeshService) -> Iterator[Trouble]:
    if (lack := mesh.lack) is not None:
        yield Trouble(text=f"{NO_MESH_TEXT}: {lack.message}", hint=lack.hint)
    if hidden := hidden_networks(local.state.view, local.settings):
        yield Trouble(text=hidden.text, hint=hidden.hint)


def _ipv4(local: LocalNode) -> Finding:
    view = local.state.view
    if problems := list(ipv4_problems(view, local.settings, name_of=local.node_name)):
        texts, hints = zip(*problems, strict=True)
        return Finding(Mark.WARN, "; ".join(texts), fix="; ".join(hints))
    network = view.ipv4_range()
    return ok(f"VMs get addresses from {network}" if network else "the voters have not voted for the range yet")


def _udp(local: LocalNode, mesh: MeshService, survey: Survey) -> Finding:
    paths, end = mesh.paths, mesh.end
    if paths is None or end is None:
        return ok("not needed without the mesh")
    if not any(
        node.mesh and node.node_id != local.node_id for node in map(local.state.view.node, survey.topology().nodes) if node
    ):
        return Finding(Mark.SKIP, f"not tested: port {end.port} needs another node that is online and on the mesh")
    return udp_finding(paths.nat().value, port=end.port, name=local.settings.name)


def udp_finding(nat: str, *, port: int, name: str) -> Finding:
    """Assess the WireGuard port from the result of NAT detection. `nat` is a key of `NAT_TEXTS`."""
    text = f"port {port}: {NAT_TEXTS[nat]}"
    if nat in ("no-answer", "address-dependent"):
        return Finding(Mark.WARN, text, fix=PORT_FIX.format(port=port, name=name))
    return ok(text)
