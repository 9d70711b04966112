"""Notes the ports of a plan that a node cannot open. None is an error: it may be freed in time, or another node may do."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain

import msgspec

from formation.api.apps import CHECK_PORTS, CheckedNode
from formation.apps.deploy.network.visitors import visitor_notes
from formation.apps.engine.session import AppSession
from formation.apps.engine.urls import node_ports
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.client.node import Client
from formation.core.app import ServiceRelease
from formation.core.errors import DeniedError, NotFoundError
from formation.core.model.workload.host.relayed_ports import (
    CHECKED_COUNT_MAX,
    IN_USE,
    NO_ADDRESS,
    NOT_ROUTING,
    PORT_FIXES,
    RelayedPorts,
)
from formation.core.spec import VmSpec
from formation.core.spec.visitors import relayed_ranges

_LOOPBACK = "127.0.0.1"
_DNS_PORT = 53
_DNS_FIX = "if that is systemd-resolved, bind the port to the machine's LAN address, as in 192.168.1.10:53:53"


def port_notes(
    session: AppSession, target: Target, observed: Observed, placement: Mapping[str, Sequence[str]], freed: Collection[str] = ()
) -> list[str]:
    """Return the notes about ports and their visitors.

    Args:
      placement: the names of the nodes that may run each VM.
      freed: the ports, such as `80/tcp`, that a process on the connected node's machine will have given up.
    """
    all_ports = chain.from_iterable(_ports_of(service.spec) for service in target.services)
    wanted = list(dict.fromkeys(all_ports))[:CHECKED_COUNT_MAX]
    if not wanted and not any(service.routes for service in target.services):
        return []
    nodes = _check(session.api, wanted)
    rows = session.nodes()
    notes: list[str] = []
    for index, ports in enumerate(wanted):
        if nodes and nodes[0]["problems"][index] == IN_USE and f"{ports.host_port}/{ports.transport}" in freed:
            nodes[0]["problems"][index] = ""
    for service in target.services:
        hosts = placement.get(service.spec.runs_in or service.spec.name) or [row["name"] for row in rows]
        found = [*_unopened(service, wanted, nodes, hosts), *_shared(service, target, observed)]
        found += visitor_notes(service, observed, nodes, rows, hosts)
        notes += (f"{service.name}: {note}" for note in found)
    return list(dict.fromkeys(notes))


def _ports_of(spec: VmSpec) -> Iterator[RelayedPorts]:
    for address, ports in (("", spec.publish), (_LOOPBACK, spec.local_ports)):
        for port in ports:
            if not port.host_port:
                continue
            yield RelayedPorts(address=address, transport=port.transport, host_port=port.host_port, guest_port=port.guest_port)
    yield from relayed_ranges(spec)


def _check(api: Client, wanted: Sequence[RelayedPorts]) -> list[CheckedNode]:
    try:
        return api.post(CHECK_PORTS, body={"ports": msgspec.to_builtins(wanted)})
    except DeniedError:
        return []
    except NotFoundError:
        # The node is older than version 0.4.0.
        node = node_ports(api)
    problems = [IN_USE if f"{each.host_port}/{each.transport}" in node["foreign_ports"] else "" for each in wanted]
    return [
        CheckedNode(name=node["name"], problems=problems, is_routing=node["is_routing"], has_kernel_path=True, has_ipv6=False)
    ]


def _unopened(
    service: ServiceRelease, wanted: Sequence[RelayedPorts], nodes: Sequence[CheckedNode], hosts: Collection[str]
) -> Iterator[str]:
    kept = {(port.transport, port.host_port) for port in service.node_ports or ()}
    for ports in _ports_of(service.spec):
        if ports not in wanted:
            continue
        is_relayed = ports in relayed_ranges(service.spec)
        is_routed = ports.address != _LOOPBACK and (ports.transport, ports.host_port) not in kept
        index = wanted.index(ports)
        verdicts = [(node, node["problems"][index]) for node in nodes if node["problems"][index] != NO_ADDRESS]
        if is_relayed and not nodes:
            yield f"port {ports.host_text} opens only on nodes of your own, and the connected node is not one"
        elif nodes and not verdicts:
            yield f"none of your running nodes has the address {ports.address}, so its ports stay closed until one does"
        for node, problem in verdicts:
            why = NOT_ROUTING if is_relayed and not node["is_routing"] else problem
            must_bind = node["name"] in hosts and not is_relayed
            if why and (must_bind or is_relayed or (is_routed and node["is_routing"])):
                effect = ", so the service cannot start there" if must_bind else ""
                is_dns = (why, ports.host_port, ports.address) == (IN_USE, _DNS_PORT, "")
                fix = _DNS_FIX if is_dns else PORT_FIXES.get(why, "change that setting, and restart the node")
                yield f"{node['name']} cannot open port {ports.host_text}, because {why}{effect}; {fix}"


def _shared(service: ServiceRelease, target: Target, observed: Observed) -> Iterator[str]:
    """Yield a note for each relayed port that another service has too. `conflicts` rejects a port of two hypervisors."""
    others = [each.spec for each in target.services if each.name != service.name]
    others += [vm.spec for vm in observed.non_members()]
    for other in others:
        relayed = {*relayed_ranges(service.spec), *relayed_ranges(other)}
        if not relayed:
            continue
        for ports in _ports_of(service.spec):
            if any(ports.overlaps(each) and {ports, each} & relayed for each in _ports_of(other)):
                yield f"{other.name} also has port {ports.host_text}, so at most one of them gets it; choose another port"
