"""Notes the paths on which a service does not see its visitors' addresses; see docs/reference/ports.md. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from formation.api.apps import CheckedNode
from formation.api.node import ShownNode
from formation.apps.planning.observed import Observed
from formation.compose.definition import AppDefinition
from formation.core.app import Route, ServiceRelease
from formation.core.model.trial_period import advertised_by
from formation.core.spec import LOCAL_MESH_LABELS, VmSpec
from formation.core.spec.lan import lan_options
from formation.core.spec.layout import options_of
from formation.core.spec.visitors import is_reverse_proxy, relayed_ranges
from formation.releases import Capability

_PLACEHOLDER = "a public placeholder address"
_PRIVATE = "has a private address, even from the internet"


def visitor_notes(
    service: ServiceRelease, observed: Observed, own: Sequence[CheckedNode], nodes: Sequence[ShownNode], hosts: Collection[str]
) -> Iterator[str]:
    """Yield the notes for one service.

    Args:
      own: the owner's nodes.
      hosts: the names of the nodes that may run it.
    """
    spec, relayed = service.spec, relayed_ranges(service.spec)
    routes = [route for route in service.routes if not route.has_proxy_protocol]
    is_at_risk = is_reverse_proxy(spec) and not spec.runs_in
    yield from _ingress_notes(spec, [route for route in routes if is_at_risk or route.key not in observed.routes])
    forwarders = [node for node in own if node["is_routing"] and set(hosts) != {node["name"]}]
    routed = [port for port in spec.publish if forwarders and port.host_port and port not in (service.node_ports or ())]
    is_relayed = bool(routed or relayed or (routes and _gets_addresses(spec)) or any(map(_is_tcp, routes)))
    is_relayed |= bool(spec.sleep_after_s and spec.publish)
    for node in nodes:
        has_mesh = node.get("mesh") is not None or LOCAL_MESH_LABELS.items() <= node["labels"].items()
        if Capability.VISITORS.is_absent_from(advertised_by(node)):
            if is_relayed or (len(nodes) > 1 and any(port.host_port for port in spec.publish)):
                yield f"until {node['name']} is upgraded, a visitor who is forwarded by it or to it {_PRIVATE}"
        elif is_relayed and node["name"] in hosts and not has_mesh:
            effect = "from the internet is refused" if spec.runs_in else _PRIVATE
            if any(each.count > 1 for each in relayed):
                effect += ", and its port ranges do not answer"
            yield f"{node['name']} is not on the mesh, so a forwarded visitor {effect}; run formation doctor there"
    if any(":" in each.address for each in relayed) or (routed and any(node["has_ipv6"] for node in forwarders)):
        yield f"a forwarded IPv6 visitor has {_PLACEHOLDER}"
    if any(each.transport == "udp" and not each.address for each in relayed):
        yield f"on its range of UDP ports, a visitor from the internet has {_PLACEHOLDER}"
    masked = "has a node's address, or a placeholder if it comes from the internet" if spec.runs_in else _PRIVATE
    has_routed_udp = any(port.transport == "udp" for port in routed)
    if has_routed_udp and lan_options(spec).links:
        yield f"a UDP visitor who is forwarded by another node {masked}; point clients at its address on the LAN"
    for checked in own:
        if has_routed_udp and checked["name"] in hosts and not checked["has_kernel_path"]:
            yield f"{checked['name']} serves ports in user mode, so a UDP visitor who is forwarded to it {masked}"
    if is_relayed and spec.publish and options_of(spec).needs_modules:
        yield f"if it runs a VPN or containers, a forwarded visitor {masked}"


def forwarding_vm_notes(app: AppDefinition) -> Iterator[str]:
    """Yield a note for each VM of its own that may forward packets. Only the files tell that, and not its spec."""
    for each in app.services:
        if each.needs_modules and not each.grouping.is_container and (each.fields.get("publish") or each.routes):
            yield f"{each.name}: if it runs a VPN or containers, a forwarded visitor {_PRIVATE}; run it in the app VM"


def _gets_addresses(spec: VmSpec) -> bool:
    return bool(spec.runs_in) and is_reverse_proxy(spec)


def _is_tcp(route: Route) -> bool:
    return bool(route.key.isdigit() or route.tls_port)


def _ingress_notes(spec: VmSpec, routes: Sequence[Route]) -> Iterator[str]:
    if routes and _gets_addresses(spec):
        yield f"a visitor who reaches the ingress over IPv6, or on a node that is not yours, has {_PLACEHOLDER}"
        return
    if masked := [route.key for route in routes if _is_tcp(route)]:
        yield f"on the route {masked[0]}, a visitor has the ingress's address, or {_PLACEHOLDER} if it comes from the internet"
    if hidden := [route.key for route in routes if not _is_tcp(route)]:
        text = f"requests for {hidden[0]} come from the ingress's private address, and name the visitor in X-Forwarded-For"
        fix = "; run it in the app VM, or set x-formation.tls to passthrough" if is_reverse_proxy(spec) else ""
        yield f"{text}, so rules for private addresses admit everyone unless they read that header{fix}"
