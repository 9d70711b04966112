"""Maps published ports and ingress routes. A port is never reachable from more places than the file asks for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import Any

from msgspec import UNSET

from formation.compose.load.model import InvalidValueError, Node
from formation.compose.load.values import parse_ports
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.known_images import DATABASE_PORTS
from formation.compose.mapping.network.lans import declared_lans, uses_host_network
from formation.compose.mapping.network.networks import is_internal
from formation.compose.mapping.network.port_ranges import LOOPBACK, Entry, split_relayed
from formation.core.app import Route
from formation.core.model.workload.host.relayed_ports import RANGE_COUNT_MAX, RELAYED_COUNT_MAX, RelayedPorts
from formation.core.spec import PUBLISH_COUNT_MAX, PortMap

# In the order of preference.
_HTTP_PORTS = (80, 8080, 8000, 3000)
_TLS_PORTS = (443, 8443)


def map_ports(draft: Draft) -> None:
    """Set `publish`, `local_ports`, the relayed ports, those that stay on the node, and the routes."""
    nodes = draft.at("ports").elements
    if nodes and is_internal(draft):
        draft.warn(
            draft.at("ports"), "its ports are not published, as in Docker, because it has no network with outside access"
        )
        nodes = []
    if nodes and (lans := declared_lans(draft)) and len(lans) == len(draft.at("networks").entries):
        draft.warn(draft.at("ports"), "its ports are not published, as in Docker, because it answers at its own address")
        nodes = []
    if draft.host.shares_network:
        if nodes:
            draft.findings.no_effect("ports", draft.at("ports").location)
        nodes = []
    elif uses_host_network(draft):
        nodes = [*nodes, *_exposed_ports(draft, nodes)]
    if (entries := _read_entries(draft, nodes)) is None:
        return
    ports: dict[PortMap, bool] = {}
    for address, port, node in sorted(entries, key=lambda entry: bool(entry.address)):
        is_public = not address
        if address not in ("", LOOPBACK):
            _warn_of_address(draft, node, address, port)
        if port not in ports and _is_free(draft, node, port, ports):
            ports[port] = is_public
            if is_public and port.host_port and node.value_at("mode") == "host":
                draft.node_ports.append(port)
            if is_public and port.transport == "tcp" and port.guest_port in DATABASE_PORTS:
                message = f"port {port.guest_port} ({DATABASE_PORTS[port.guest_port]}) is open to everyone who reaches a node"
                draft.warn(node, message, "other services do not need that; remove it, or bind it to 127.0.0.1")
    _map_routes(draft)
    for number in dict.fromkeys(route.port or route.tls_port for route in draft.routes):
        scopes = {is_public for port, is_public in ports.items() if (port.guest_port, port.transport) == (number, "tcp")}
        if scopes == {False}:
            draft.warn(draft.at("ports"), f"the ingress needs port {number} published, so it also gets a free public port")
        if True not in scopes:
            ports[PortMap(number, "tcp", 0)] = True
    draft.fields["publish"] = tuple(port for port, is_public in ports.items() if is_public)
    draft.fields["local_ports"] = tuple(port for port, is_public in ports.items() if not is_public)


def _exposed_ports(draft: Draft, published: Sequence[Node]) -> Iterator[Node]:
    """Yield an item of `ports` for each port in `expose` that has none, with the same number on the host."""
    taken = {(node.value_at("target"), node.value_at("protocol")) for node in published}
    for node in draft.at("expose").elements:
        try:
            ports = parse_ports(node.value)
        except InvalidValueError as exc:
            draft.error(node, f"an item of expose {exc.message}", "write PORT or PORT/udp")
            continue
        for port in ports:
            if (port["target"], port["protocol"]) not in taken:
                yield draft.findings.spend_on(node.derive(port | {"published": str(port["target"])}))
        draft.findings.spend(node.location, count=len(ports))


def _read_entries(draft: Draft, nodes: Sequence[Node]) -> list[Entry] | None:
    """Set the relayed ports, and return the others; None if there are too many."""
    entries, relayed = [entry for node in nodes for entry in _read_port(draft, node)], list[RelayedPorts]()
    count = len({entry.port for entry in entries})
    if draft.grouping.is_container and len(entries) <= RELAYED_COUNT_MAX:
        entries, relayed = split_relayed(entries)
    if len({entry.port for entry in entries}) > PUBLISH_COUNT_MAX or len(relayed) > RANGE_COUNT_MAX:
        limits = f"a service can publish {PUBLISH_COUNT_MAX}, or {RELAYED_COUNT_MAX} with ranges as a container"
        hint = "narrow the ranges, for example with `ports: !override` in compose.override.yaml"
        draft.error(draft.at("ports"), f"it publishes {count} ports, and {limits}", hint)
        return None
    draft.relayed_ports = relayed
    return entries


def _warn_of_address(draft: Draft, node: Node, address: str, port: PortMap) -> None:
    if port.host_port:
        needs, hint = "the app VM", f"move the service there with `{EXTENSION}: {{vm: shared}}`, or remove the address"
    else:
        needs, hint = "a fixed host port", "add one, or remove the address"
    message = f"port {port.guest_port} is bound to {address}, which needs {needs}, so it is published only on 127.0.0.1"
    draft.warn(node, message, hint)


def _is_free(draft: Draft, node: Node, port: PortMap, taken: Iterable[PortMap]) -> bool:
    for other in (other for other in taken if other.transport == port.transport):
        if port.host_port and other.host_port == port.host_port:
            draft.error(node, f"host port {port.host_port} leads to two guest ports", "publish each host port once")
            return False
        if port.transport == "udp" and other.guest_port == port.guest_port:
            draft.warn(node, f"port {port.host_port}/udp is not published, because a guest's UDP port can be published once")
            return False
    return True


def _read_port(draft: Draft, node: Node) -> list[Entry]:
    """Return the entry, or nothing if it is invalid."""
    transport, target = node.value_at("protocol", default="tcp").lower(), node.value_at("target", default=0)
    if transport not in ("tcp", "udp") or not target:
        draft.error(node, f"port {target}/{transport} cannot be published", "use a TCP or UDP port from 1 to 65535")
        return []
    first, _, last = str(node.value_at("published") or "0").partition("-")
    if last and last != first:
        draft.warn(node, f"guest port {target} is published on {first}, the first port of its range")
    host = node.value_at("host_ip") or "::"
    try:
        address = ip_address("::1" if host == "localhost" else host.strip("[]"))
    except ValueError:
        draft.error(node, f"the address of port {target} is not an IP address", "write 127.0.0.1, or no address")
        return []
    address = getattr(address, "ipv4_mapped", None) or ip_address(address.packed)
    text = "" if address.is_unspecified else LOOPBACK if address.is_loopback else str(address)
    return [Entry(text, PortMap(target, transport, int(first)), node)]


def _map_routes(draft: Draft) -> None:
    common = {"has_proxy_protocol": draft.setting("proxy_protocol", False), "is_private": draft.setting("private", UNSET)}
    for port, guest_port in draft.setting("tcp", ()):
        draft.routes.append(Route(key=str(port), port=guest_port, **common))
    if not draft.setting("hostname"):
        for name in ("port", "tls", "https_redirect", *(() if draft.routes else ("proxy_protocol", "private"))):
            if name in draft.settings and not draft.node.get(EXTENSION, "hostname"):
                draft.error(draft.settings[name].node, f"{EXTENSION}.{name} needs a hostname", "add hostname, or remove it")
        return
    is_passed = draft.setting("tls") == "passthrough"
    if is_passed and draft.setting("https_redirect") is False:
        message = "with tls: passthrough, HTTP is always redirected"
        draft.warn(draft.settings["https_redirect"].node, message, "remove https_redirect")
    if port := draft.setting("port") or _guest_port(draft, _TLS_PORTS if is_passed else _HTTP_PORTS):
        redirects = draft.setting("https_redirect", UNSET)
        ports: dict[str, Any] = {"tls_port": port} if is_passed else {"port": port, "redirects": redirects}
        draft.routes += [Route(key=name, **common, **ports) for name in draft.setting("hostname")]


def _guest_port(draft: Draft, usual: Sequence[int]) -> int:
    """Choose the port that a hostname leads to, or report that the file must."""
    ports = {
        node.value_at("target") for node in draft.at("ports").elements if node.value_at("protocol", default="tcp") == "tcp"
    }
    exposed = (str(node.value).removesuffix("/tcp") for node in draft.at("expose").elements)
    ports |= {int(text) for text in exposed if text.isdecimal() and len(text) <= 5}
    at = draft.settings["hostname"].node
    if not ports:
        draft.warn(at, f"it lists no port, so its hostname leads to port {usual[0]}", f"set port in {EXTENSION}")
        return usual[0]
    if len(ports) == 1:
        return int(ports.pop())
    if usual[0] in ports or len(ports.intersection(usual)) == 1:
        return next(port for port in usual if port in ports)
    draft.error(at, "it has several ports that its hostname could lead to", f"set port in {EXTENSION}")
    return 0


def check_ports_of_app(drafts: Sequence[Draft]) -> None:
    """Report the routes and host ports that two services claim."""
    routes: dict[str, Draft] = {}
    ports: dict[tuple[int, str], Draft] = {}
    for draft in drafts:
        for route in draft.routes:
            if route.key in routes:
                at = draft.settings["tcp" if route.key.isdigit() else "hostname"].node
                draft.error(at, f"{route.key} already leads to {routes[route.key].name}", "give each route to one service")
            routes[route.key] = draft
        for port in (*draft.fields.get("publish", ()), *draft.fields.get("local_ports", ())):
            other = ports.setdefault((port.host_port, port.transport), draft)
            if port.host_port and other is not draft:
                draft.warn(
                    draft.at("ports"), f"{other.name} also publishes port {port.host_port}, so they need different nodes"
                )
