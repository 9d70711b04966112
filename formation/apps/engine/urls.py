"""The addresses at which an app's services are reached."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from formation.api.apps import GET_NODE_PORTS, NodePort, NodePorts
from formation.api.cluster import LIST_PEERS
from formation.api.dns import GET_INGRESS, IngressStatus, ShownPublication
from formation.api.records import RelayedPortsJson
from formation.api.vms import ShownVm
from formation.client.vms.condition import app_of, label_of, service_name, service_of
from formation.core.errors import NotFoundError
from formation.core.units import format_endpoint

if TYPE_CHECKING:
    from formation.client.node import Client

# Guest ports that usually speak something other than HTTP.
_OTHER_PORTS = frozenset({21, 22, 25, 53, 143, 389, 465, 587, 993, 1433, 1883, 3306, 5432, 5672, 6379, 9092, 11211, 27017})
_TLS_PORTS = frozenset({443, 8443, 9443})


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address of a service."""

    service: str
    url: str
    """For a published port, the scheme is a guess from the guest's port number."""
    problem: str = ""
    """Why it does not work yet, or from where; empty if nothing is known against it."""
    local_name: str = ""
    """The app's mDNS name and the port, as in `shop.local:8080`, which lead to a living node on the LAN; empty: none."""

    @property
    def remark(self) -> str:
        """What to show beside the URL; empty: nothing."""
        remarks = [self.problem] if self.problem else []
        if self.local_name:
            remarks.append(f"on the LAN also {self.local_name}")
        return "; ".join(remarks)


def node_ports(api: Client) -> NodePorts:
    """Return where the connected node answers on the ports of apps."""
    try:
        return api.fetch(GET_NODE_PORTS)
    except NotFoundError:
        # The node has version 0.2.0.
        return NodePorts(
            node_id="", name="", address="", is_detected=False, is_hidden=False, is_routing=False, ports=[], foreign_ports=[]
        )


def app_urls(api: Client, owner: str, members: Sequence[ShownVm]) -> tuple[Endpoint, ...]:
    """Return an app's routes, and then its published ports. `members` is the result of `status.app_vms`."""
    ingress = api.fetch(GET_INGRESS)
    login = api.ssh.address.command if api.ssh else ""
    search = partial(api.fetch, LIST_PEERS, query={"role": "ingress"})
    return NodeUrls(ingress, node_ports(api), ingress_nodes=search, client_host=api.remote_host, login=login).of_app(
        owner, members
    )


class NodeUrls:
    """Finds the addresses of any number of apps in one node's responses. `_ports` describes `client_host` and `login`."""

    def __init__(
        self, ingress: IngressStatus, node: NodePorts, *, ingress_nodes: Callable[[], Sized], client_host: str, login: str = ""
    ) -> None:
        self._ingress, self._ingress_nodes = ingress, ingress_nodes
        self._ports_of = partial(_ports, node=node, client_host=client_host, login=login)
        self._routes: dict[tuple[str, str], list[ShownPublication]] = defaultdict(list)
        for route in ingress["published"]:
            self._routes[route["owner"], route["to"]].append(route)
        self._served: dict[tuple[str, str, str], list[NodePort]] = defaultdict(list)
        for port in node["ports"]:
            self._served[port["owner"], port["app"], port["service"]].append(port)

    def of_app(self, owner: str, members: Sequence[ShownVm]) -> tuple[Endpoint, ...]:
        """See `app_urls`."""
        vms = [vm for vm in members if not vm["spec"].get("stands_in_for")]
        services = {service_name(vm) or label_of(vm): service_of(vm) for vm in vms}
        routes: list[ShownPublication] = []
        for name in services:
            routes += self._routes[owner, name]
        routes.sort(key=lambda route: route["name"])
        missing = "" if not routes or self._ingress["is_ingress"] or self._ingress_nodes() else _NO_INGRESS
        found = []
        routed: set[tuple[str, int]] = set()
        for route in routes:
            service = services[route["to"]]
            problem = missing if missing and not route.get("domain") else route["lack"]
            found.append(Endpoint(service, _route_url(route, self._ingress), problem))
            routed |= {(service, route["port"]), (service, route["tls_port"])}
        ports: list[Endpoint] = []
        for vm in vms:
            ports += self._ports_of(vm, routed, self._served[vm["owner"], app_of(vm), service_of(vm)])
            ports += _lan_endpoints(vm)
        return (*found, *dict.fromkeys(ports))


_NO_INGRESS = "no known node has the ingress role; see docs/reference/ingress.md"
_HIDDEN = 'node.public_address = "auto" opens it to the internet'


def _route_url(route: Mapping[str, Any], ingress: Mapping[str, Any]) -> str:
    key = str(route["name"])
    if key.isdigit():
        return f"tcp://INGRESS:{key}"
    # Only an ingress node knows its ports and certificates.
    is_https = route["tls_port"] or route.get("domain") or key in str(ingress["certificates"])
    scheme, default = ("https", 443) if is_https else ("http", 80)
    port = ingress[f"{scheme}_port"] if ingress["is_ingress"] or route.get("domain") else default
    return f"{scheme}://{key}{'' if port in (0, default) else f':{port}'}/"


def _ports(
    vm: ShownVm, routed: set[tuple[str, int]], served: Sequence[NodePort], *, node: NodePorts, client_host: str, login: str = ""
) -> Iterator[Endpoint]:
    """Yield a VM's ports, at the connected node if that answers on them.

    For a remote client, `client_host` is that node's address, and `login` the ssh command that reaches it, if any.
    """
    spec, service = vm["spec"], service_of(vm)
    if vm["phase"] != "running":
        return
    is_on_node = vm["placement"] is not None and vm["placement"]["node_id"] == node["node_id"]
    home = node.get("home_addresses", {}).get(vm["owner"], "")
    known = {(each["transport"], each["port"]): each for each in served if not each.get("bound_address")}
    public = {(guest, transport): host for guest, transport, host in spec["publish"]}
    for guest, transport, host in vm["status"]["ports"]:
        # A free port that exists only for the ingress nodes is of no interest.
        if (guest, transport) not in public or not (public[guest, transport] or (service, guest) not in routed):
            continue
        port = known.get((transport, host))
        is_served = is_on_node or (port is not None and not port["problem"])
        address = vm["status"]["address"] if is_on_node or not is_served else node["address"]
        problems = []
        name = ""
        if _is_loopback(address) and (client_host or not is_served or node["is_hidden"]):
            problems.append(f"only on {node['name'] if is_served else vm['node']}")
            if is_served:
                problems += _tunnel(login, transport, host)
                if node["is_hidden"]:
                    problems.append(_HIDDEN)
        elif home and port is not None and not port["problem"] and client_host in ("", node["address"]):
            # A client that reaches the node in another way may not be on its LAN.
            address = home
        elif is_served and client_host and node["is_detected"] and not (login and _is_loopback(client_host)):
            address = client_host
        if port is not None and port["problem"]:
            problems.append(f"not on {node['name']}, because {port['problem']}")
        elif port is not None and port["is_local_name_taken"]:
            problems.append(f"{app_of(vm)}.local is another device")
        elif port is not None and port["local_name"]:
            name = f"{port['local_name']}:{host}"
        yield Endpoint(service, _port_url(address, guest, transport, host), "; ".join(problems), name)
    relayed = relayed_ports_of(vm)
    yield from (_relayed_endpoint(service, each, served, node, home) for each in relayed)
    assigned = {(guest, transport): host for guest, transport, host in vm["status"].get("local_ports") or ()}
    for guest, transport, host in spec.get("local_ports") or ():
        # A free port may exist only for the node's relay.
        is_internal = not host and any((each["guest_port"], each["transport"]) == (guest, transport) for each in relayed)
        number = assigned.get((guest, transport), host)
        if number and not is_internal:
            problems = [f"only on {vm['node']}"]
            if is_on_node:
                problems += _tunnel(login, transport, number)
            yield Endpoint(service, _port_url("127.0.0.1", guest, transport, number), "; ".join(problems))


def _lan_endpoints(vm: ShownVm) -> Iterator[Endpoint]:
    """Yield a container's own addresses, with the ports that it has opened so far."""
    status = vm["status"].get("lan") if vm["phase"] == "running" else None
    if not status:
        return
    service = service_of(vm)
    limit = f"its own address on the LAN, for every device except {vm['node']}"
    for address in status.get("addresses", ()):
        yield Endpoint(service, address, limit)
        yield from (Endpoint(service, _port_url(address, port, "tcp", port)) for port in status.get("ports", ()))
    if problem := status.get("problem"):
        yield Endpoint(service, "no address on the LAN", "".join(filter(str.isprintable, problem)))


def relayed_ports_of(vm: ShownVm) -> list[RelayedPortsJson]:
    """Return the ports of a container that are bound to an address, and its large ranges."""
    guest = vm["spec"].get("guest")
    options = guest.get("container") if guest and not vm["spec"].get("clone_of") else None
    return options.get("relayed_ports", []) if options else []


def _relayed_endpoint(
    service: str, ports: RelayedPortsJson, served: Sequence[NodePort], node: NodePorts, home: str
) -> Endpoint:
    address, transport, first = ports.get("address", ""), ports["transport"], ports["host_port"]
    numbers = range(first, first + ports.get("count", 1))
    alike = (each for each in served if (each.get("bound_address"), each["transport"]) == (address, transport))
    found = [each for each in alike if each["port"] in numbers]
    remarks = [f"up to port {numbers[-1]}"] if len(numbers) > 1 else []
    if failed := next((each for each in found if each["problem"]), None):
        remarks.append(f"port {failed['port']} is not open on {node['name']}, because {failed['problem']}")
    elif address not in ("", home) and not found:
        remarks.append(f"only on a node with that address, which {node['name']} lacks")
    return Endpoint(
        service, _port_url(address or home or node["address"], ports["guest_port"], transport, first), "; ".join(remarks)
    )


def _tunnel(login: str, transport: str, port: int) -> list[str]:
    return [f"from here: {login} -NL {port}:127.0.0.1:{port}"] if login and transport == "tcp" else []


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address in ("::1", "localhost")


def _port_url(address: str, guest: int, transport: str, host: int) -> str:
    endpoint = format_endpoint(address, host)
    if transport == "udp" or guest in _OTHER_PORTS:
        return f"{transport}://{endpoint}"
    return f"{'https' if guest in _TLS_PORTS else 'http'}://{endpoint}/"
