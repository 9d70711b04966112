"""The findings about what this node announces: its peer port, the mesh, its published ports and its ingress."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import trio

from formation.core.linux.host_addresses import has_address
from formation.core.linux.packages import find_program, install_hint
from formation.net.ingress.service import IngressService
from formation.net.mesh import MeshService
from formation.net.routed.service import RoutedPorts
from formation.net.service import NetService
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.network.evidence import Evidence, PortTests, Purpose
from formation.node.observability.network.ports import LISTEN_FIX, firewall_finding, ports_finding
from formation.node.observability.network.tunnels import probe_mesh
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.dial_back import Outcome
from formation.p2p.service import Reach
from formation.p2p.wire.multiaddrs import Scope, ip_of, scope_of

NO_MESH_TEXT = "this node's VMs reach VMs on other nodes only through published ports"
# Different causes listed in one finding.
_CAUSE_COUNT_MAX = 5


async def network_checks(local: LocalNode, ingress: IngressService, tests: PortTests) -> dict[str, Finding]:
    """Run the tests concurrently, and return the findings by display name."""
    net, mesh, routed = tests.net, tests.mesh, tests.routed
    tunnels: list[Finding] = []

    async def check_mesh() -> None:
        tunnels.append(await _mesh(local, mesh))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(check_mesh)
        evidence = await tests.gather()
    return {
        "reach": _reach(local, evidence),
        "firewall": firewall_finding(evidence.results, evidence.known),
        "mesh": _blame_firewall(tunnels[0], evidence) if mesh.lack is None else tunnels[0],
        "published ports": _published_ports(net, routed, evidence),
        "ingress": _ingress(local, ingress, net, evidence),
    } | (_public_address(net.public_address, evidence) | _listen(local) | _port_mapping(local, evidence))


def _listen(local: LocalNode) -> dict[str, Finding]:
    if not (notices := local.p2p.listen_notices()):
        return {}
    fix = "remove node.listen, so that the node follows this machine's addresses, or correct it"
    return {"listen": Finding(Mark.WARN, "; ".join(notices), fix=fix)}


def _port_mapping(local: LocalNode, evidence: Evidence) -> dict[str, Finding]:
    if (mapping := local.p2p.reachability().mapping) is None:
        return {}
    if mapping.hint:
        found = Finding(Mark.WARN, mapping.text, fix=mapping.hint)
    elif _is_open_from_internet(evidence):
        found = ok(f"{mapping.text}; a peer has connected from the internet")
    else:
        found = Finding(Mark.SKIP, f"{mapping.text}; not confirmed by a peer on the internet")
    return {"port mapping": found}


def _is_open_from_internet(evidence: Evidence) -> bool:
    dials = (dial for result in evidence.of(Purpose.PEERS) for dial in result.dials)
    return any(not dial.is_from_lan and dial.outcome is Outcome.OPEN for dial in dials)


async def _mesh(local: LocalNode, mesh: MeshService) -> Finding:
    if (lack := mesh.lack) is not None:
        return Finding(Mark.WARN, f"{NO_MESH_TEXT}: {lack.message}", fix=lack.hint or "restart the node")
    if mesh.end is None:
        return ok("disabled: VMs reach VMs on other nodes only through published ports")
    return await probe_mesh(local, mesh)


def _blame_firewall(mesh: Finding, evidence: Evidence) -> Finding:
    closed = [result.port for result in evidence.of(Purpose.MESH) if result.is_firewalled]
    if not closed or mesh.mark not in (Mark.WARN, Mark.FAIL):
        return mesh
    text = f"{mesh.text}; this host's firewall drops {closed[0]}"
    return replace(mesh, text=text, fix=f"{mesh.fix}; first run: {evidence.known.open_command(closed)}")


def _reach(local: LocalNode, evidence: Evidence) -> Finding:
    results = [result for result in evidence.of(Purpose.PEERS) if not result.is_loopback]
    if not results:
        return Finding(Mark.SKIP, "not tested: this node listens only on loopback; node.listen changes that")
    found, earlier = ports_finding(results, evidence.known), local.p2p.reachability()
    if found.mark is Mark.WARN:
        return found
    if earlier.relays:
        relays = ", ".join(local.node_name(relay.node_id) for relay in earlier.relays)
        return ok(f"peers connect through relays ({relays}); {found.text}")
    if earlier.verdict is Reach.PRIVATE and not _is_open_from_internet(evidence):
        fix = (
            f'forward {results[0].port} to this machine in the router, set node.port_mapping = "on", '
            "or add a public server with formation cluster invite --dial SERVER"
        )
        return Finding(Mark.WARN, f"not every peer can connect, and this node found no relay; {found.text}", fix=fix)
    return found


def _published_ports(net: NetService, routed: RoutedPorts, evidence: Evidence) -> Finding:
    results = evidence.of(Purpose.PUBLISHED)
    found = ports_finding(results, evidence.known) if results else ok("this node opens none to other machines")
    forwarded = (each for each in routed.statuses() if routed.is_on and not each.port.stays_on_node)
    if unanswered := [
        f"{each.port.key[1]}/{each.port.key[0]} of {each.port.app}: {each.problem}" for each in forwarded if each.problem
    ]:
        text = f"this node does not answer on {'; '.join(unanswered[:_CAUSE_COUNT_MAX])}"
        if results:
            text += f"; {found.text}"
        fix = "; ".join(filter(None, ("free the port here, or publish another", found.fix)))
        found = Finding(Mark.WARN, text, fix=fix)
    if (error := net.kernel_error) is not None:
        text = f"{found.text}; they take the slower user-mode path, without IPv6: {error.message}"
        return Finding(Mark.WARN, text, fix="; ".join(filter(None, (error.hint or "see the node's log", found.fix))))
    if results and not net.has_kernel_path:
        return replace(found, text=f"{found.text}; they take the user-mode path, without IPv6")
    return found


def _ingress(local: LocalNode, ingress: IngressService, net: NetService, evidence: Evidence) -> Finding:
    results = evidence.of(Purpose.INGRESS)
    if not ingress.is_on:
        return ok("disabled: this node does not have the ingress role")
    problems = {
        what: why
        for what, why in ingress.problems().items()
        if not (account := ingress.account_of_problem(what)) or local.household.includes(account)
    }
    if problems:
        found = _unserved(problems)
        if all(ingress.domains.covering(what.rpartition(" of ")[2]) for what in problems):
            return replace(found, fix="correct that, and repeat formation net domain add to retry at once")
        if not ingress.settings.is_on:
            return found
        # A closed port is the usual reason for a missing certificate.
        if (ports := _ingress_ports(ingress, net, evidence)).mark is Mark.WARN:
            return replace(ports, text=f"{ports.text}; {found.text}", fix=f"{found.fix}; {ports.fix}")
        return found
    if not ingress.settings.is_on:
        return ok(f"serving {', '.join(domain.wildcard for domain in ingress.domains.all())}")
    return _ingress_ports(ingress, net, evidence) if results else ok("it has no port to listen on")


def _unserved(problems: Mapping[str, str]) -> Finding:
    lacks = [f"{what}: {why}" for what, why in sorted(problems.items())]
    fix = "stop the process that uses the port, or change node.ingress_http or node.ingress_https; ports below 1024 need root"
    if find_program("haproxy") is None:
        fix = install_hint("haproxy")
    elif "HAProxy" in problems:
        fix = "see the node's log; the ingress needs HAProxy 2.6 or later"
    elif all(what.startswith("certificate of ") for what in problems):
        fix = "check that the hostname's DNS record leads to an ingress node, and that the internet can reach its port 80"
    return Finding(Mark.WARN, f"some published hostnames or ports are not served: {'; '.join(lacks)}", fix=fix)


def _ingress_ports(ingress: IngressService, net: NetService, evidence: Evidence) -> Finding:
    results = evidence.of(Purpose.INGRESS)
    if ingress.is_loopback_only:
        text = f"no visitor can reach it: it listens only on loopback, because node.public_address is {net.public_address}"
        return Finding(Mark.WARN, text, fix=LISTEN_FIX)
    if ingress.settings.acme:
        # The authority must reach it, whatever the public address is.
        results = [replace(result, announced=result.announced or "its public hostnames") for result in results]
    return ports_finding(results, evidence.known)


def _public_address(announced: str, evidence: Evidence) -> dict[str, Finding]:
    """Report a `node.public_address` that does not lead to this machine. There is no finding otherwise."""
    resolved = evidence.resolved
    if resolved is None or any(map(has_address, resolved)):
        return {}
    versions = {ip_of(host).version for host in resolved}
    seen = sorted(host for host in evidence.seen_at if ip_of(host).version in versions)
    leads_to = "" if announced in resolved else f" ({', '.join(sorted(resolved))})"
    if not resolved:
        cause, fix = "does not resolve", "correct the name or its DNS record"
    elif all(scope_of(host) != Scope.WORLD for host in resolved):
        cause, fix = "is not an address of this machine", f"unless a router forwards from there, {LISTEN_FIX}"
    elif seen and resolved.isdisjoint(seen):
        cause = f"is not where peers on the internet see this node, which is {seen[0]}"
        fix = "update the DNS record" if leads_to else "set it to a dynamic DNS name, or to that address"
    else:
        return {}
    return {"public address": Finding(Mark.WARN, f"node.public_address {announced}{leads_to} {cause}", fix=fix)}
