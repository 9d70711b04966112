"""Lists the ports that this node announces, and has its firewall and its peers test them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import zip_longest

import trio

from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.core.linux.host_addresses import has_address
from formation.core.linux.resolver import is_ip_address, resolve
from formation.core.model.vm_networks import Port
from formation.core.spec import VmPhase
from formation.net.dns.zone import Zone
from formation.net.host.firewall_commands import find_firewall
from formation.net.host.firewall_probe import MDNS, dropped_ports
from formation.net.host.public_address import ANY_IPV4, LOOPBACK, source_address
from formation.net.mesh import MeshService
from formation.net.routed.service import RoutedPorts
from formation.net.service import NetService
from formation.node.observability.network.ports import Circumstances, Dial, PortResult
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.dial_back import (
    PEER_PORT_COUNT_MAX,
    PORT_COUNT_MAX,
    DialBackRequest,
    DialBackResponse,
    DialBacks,
    Outcome,
    direct_host,
)
from formation.node.queries.probes.survey import Survey
from formation.node.queries.vms import VmViews
from formation.p2p.wire.multiaddrs import Scope, endpoint_of, ip_of, scope_of
from formation.releases import Capability

# Two on the LAN and two outside, so that one peer's own firewall is not blamed on this node.
TESTER_COUNT_MAX = 4
RESOLVE_TIMEOUT_S = 1.5
# Each takes two sockets for a moment.
FIREWALL_PORT_COUNT_MAX = 256


class Purpose(StrEnum):
    """What a port is for."""

    PEERS = "peers"
    MESH = "mesh"
    MDNS = "mDNS"
    INGRESS = "ingress"
    DASHBOARD = "dashboard"
    PUBLISHED = "published"


@dataclass(frozen=True, slots=True, kw_only=True)
class Listener:
    """A port on which this node listens."""

    purpose: Purpose
    port: Port
    hosts: tuple[str, ...] = (ANY_IPV4,)
    """The port is bound to these addresses."""
    is_asleep: bool = False
    """Whether the port leads to a sleeping VM, which a connection or datagram would wake."""

    @property
    def is_loopback(self) -> bool:
        """Whether the port is bound only to loopback addresses, so that no other machine can reach it."""
        return all(scope_of(host) == Scope.HOST for host in self.hosts)


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """The results of testing this node's ports against its firewall and from its peers."""

    results: tuple[tuple[Purpose, PortResult], ...]
    known: Circumstances
    seen_at: frozenset[str]
    """The addresses at which peers outside the LAN see this node."""
    resolved: frozenset[str] | None
    """The addresses to which `node.public_address` resolves; None if the lookup timed out."""

    def of(self, purpose: Purpose) -> list[PortResult]:
        """Return the results for one kind of port."""
        return [result for each, result in self.results if each is purpose]


@dataclass(frozen=True, slots=True)
class PortTests:
    """Tests every port that this node opens, against its firewall and from other machines."""

    local: LocalNode
    vm_views: VmViews
    zone: Zone
    net: NetService
    mesh: MeshService
    routed: RoutedPorts
    survey: Survey
    dial_backs: DialBacks
    dashboard_ports: Callable[[], Iterable[int]]

    async def gather(self) -> Evidence:
        """Run the tests, which takes at most about five seconds."""
        listeners = list({(each.purpose, each.port): each for each in self._listeners()}.values())
        dialled = [each for each in listeners if each.port.transport == "tcp" and not (each.is_loopback or each.is_asleep)]
        own_ports = [each.port.number for each in dialled if each.purpose is Purpose.PEERS]
        announced = _announced_peer_addresses(self.local)
        # An announced port can only lead here if this node listens beyond loopback.
        peer_ports = tuple(dict.fromkeys((own_ports[0], *announced, *own_ports))) if own_ports else ()
        request = DialBackRequest(
            peer_ports=peer_ports[:PEER_PORT_COUNT_MAX],
            ports=tuple(each.port.number for each in dialled if each.purpose is not Purpose.PEERS)[:PORT_COUNT_MAX],
        )
        testers, why_no_dials = self._choose_testers()
        responses: dict[NodeId, DialBackResponse] = {}
        refusals: list[str] = []

        async def ask(peer: NodeId) -> None:
            try:
                responses[peer] = await self.dial_backs.request(peer, request)
            except FormationError as exc:
                refusals.append(f"{self.local.node_name(peer)} did not test it: {exc.message}")

        async with trio.open_nursery() as nursery:
            for peer in testers:
                nursery.start_soon(ask, peer)
            resolved = await _resolve(self.net.public_address)
            dropped, known = await _test_firewall(listeners)
        public = self.net.public_address if any(map(_is_of_router, resolved or ())) else ""
        # Peers also dial a public name.
        peers_public = next(iter(announced.values()), "" if is_ip_address(public) else public)
        sides = {peer: self._side(peer, response.host) for peer, response in sorted(responses.items())}

        def result_of(listener: Listener) -> PortResult:
            dials = (
                replace(side, outcome=outcome)
                for peer, side in sides.items()
                if side is not None and listener in dialled and _listens_at(listener, side)
                if (outcome := _outcome(listener, request, responses[peer], is_translated=side.is_translated)) is not None
            )
            return PortResult(
                port=listener.port,
                is_loopback=listener.is_loopback,
                announced=peers_public if listener.purpose is Purpose.PEERS else public,
                is_dropped=dropped.get(listener),
                is_asleep=listener.is_asleep,
                dials=tuple(dials),
            )

        return Evidence(
            results=tuple((listener.purpose, result_of(listener)) for listener in listeners),
            known=replace(known, why_no_dials=min(refusals, default=why_no_dials)),
            seen_at=frozenset(side.host for side in sides.values() if side is not None and not side.is_from_lan),
            resolved=resolved,
        )

    def _listeners(self) -> Iterator[Listener]:
        bound: dict[int, list[str]] = {}
        routes = self.dial_backs.routes
        for address in routes.listening() if routes else ():
            _, _, host, _, number, *_ = address.split("/")
            bound.setdefault(int(number), []).append(host)
        peers = [Listener(purpose=Purpose.PEERS, port=Port(port, "tcp"), hosts=tuple(hosts)) for port, hosts in bound.items()]
        yield from peers
        if not all(each.is_loopback for each in peers):
            if self.mesh.end is not None:
                yield Listener(purpose=Purpose.MESH, port=Port(self.mesh.end.port, "udp"))
            if self.local.settings.mdns:
                yield Listener(purpose=Purpose.MDNS, port=MDNS)
        ingress = self.local.settings.ingress
        claimed = [int(key) for key in self.zone.names.published if key.isdecimal()]
        for port in filter(self.net.is_of_ingress, filter(None, (ingress.http_port, ingress.https_port, *claimed))):
            yield Listener(purpose=Purpose.INGRESS, port=Port(port, "tcp"), hosts=self.net.listen_addresses)
        yield from (Listener(purpose=Purpose.DASHBOARD, port=Port(port, "tcp")) for port in self.dashboard_ports())
        yield from self._published()

    def _published(self) -> Iterator[Listener]:
        """List the ports that this node forwards to other nodes, and those of its own running VMs."""
        view, listening = self.local.state.view, self.net.listening
        for status in self.routed.statuses():
            # A range has too many ports to test, and the testers may not reach a port's own address.
            if status.port.is_leased and not (status.is_here or status.problem):
                vms = (view.vm(machine.identity) for machine in status.port.machines(self.zone.names))
                yield Listener(
                    purpose=Purpose.PUBLISHED,
                    port=Port(status.port.port.host_port, status.port.port.transport),
                    hosts=tuple(filter(None, (listening.bound, listening.ipv6))),
                    is_asleep=any(vm is not None and self.vm_views.is_asleep(vm, vm.status.phase) for vm in vms),
                )
        for lease in self.net.leases():
            vm = view.vm(lease.vm_id)
            # Dynamic ports and those of other accounts stay local on purpose.
            is_kept_local = lease.bind_address == LOOPBACK != listening.bound
            if vm is not None and vm.status.phase is VmPhase.RUNNING and lease.bind_address and not is_kept_local:
                for each in lease.ports:
                    yield Listener(
                        purpose=Purpose.PUBLISHED,
                        port=Port(each.host_port, each.transport),
                        hosts=(lease.bind_address,),
                        is_asleep=self.vm_views.is_asleep(vm, VmPhase.RUNNING),
                    )

    def _choose_testers(self) -> tuple[list[NodeId], str]:
        """Choose directly connected members on other machines to dial this node. If there are none, return the reason."""
        view = self.local.state.view
        members = [node for node in view.nodes() if node.node_id != self.local.node_id and view.may_write(node.node_id)]
        direct = [
            (node, host)
            for node in members
            if (host := direct_host(self.dial_backs.routes, NodeId(node.node_id))) and not has_address(host)
        ]
        able = [(NodeId(node.node_id), host) for node, host in direct if Capability.DIAL_BACK.is_in(node.version)]
        if not able:
            if direct:
                return [], f"the peers are older than {Capability.DIAL_BACK.since}"
            return [], "no other machine has a direct connection" if members else "the cluster has no other node"
        sides = ([peer for peer, host in able if (scope_of(host) == Scope.WORLD) is wanted] for wanted in (False, True))
        return [peer for pair in zip_longest(*sides) for peer in pair if peer][:TESTER_COUNT_MAX], ""

    def _side(self, peer: NodeId, host: str) -> Dial | None:
        """Describe whether a peer dialled from the LAN or from outside. Return None if a NAT within the LAN hides that."""
        is_own, is_public = has_address(host), scope_of(host) == Scope.WORLD
        if not is_own and not is_public:
            return None
        is_neighbour = not is_public or peer in self.survey.topology().homes.get(self.local.node_id, ())
        return Dial(
            peer=self.local.node_name(peer),
            host=host,
            outcome=Outcome.SILENT,
            is_from_lan=is_own and is_neighbour,
            is_translated=not is_own,
        )


def _announced_peer_addresses(local: LocalNode) -> dict[int, str]:
    """Return the routers' addresses at which other nodes are told to find this one, by port."""
    manifest, record = local.manifest, local.state.view.node(local.node_id)
    founding = (each for voter in manifest.voters if voter.node_id == local.node_id for each in manifest.addresses_of(voter))
    found = {}
    mapped = mapping.addresses if (mapping := local.p2p.reachability().mapping) is not None else ()
    for address in (*mapped, *founding, *(record.addresses if record else ()), *local.p2p.own_addresses()):
        if (end := endpoint_of(address)) is not None and _is_of_router(end[0]):
            found[end[1]] = end[0]
    return found


def _is_of_router(host: str) -> bool:
    """Whether an address is public but not this host's own, so that traffic arrives only if a router forwards it."""
    return scope_of(host) == Scope.WORLD and not has_address(host)


def _listens_at(listener: Listener, side: Dial) -> bool:
    """Whether a peer dialled an address at which the port is meant to answer."""
    dialled = ip_of(side.host)
    hosts = [host for host in map(ip_of, listener.hosts) if host.version == dialled.version]
    return any(host.is_unspecified or host == dialled or side.is_translated for host in hosts)


def _outcome(
    listener: Listener, request: DialBackRequest, response: DialBackResponse, *, is_translated: bool
) -> Outcome | None:
    split, number = len(request.peer_ports), listener.port.number
    if listener.purpose is not Purpose.PEERS:
        return dict(zip(request.ports, response.outcomes[split:], strict=True)).get(number)
    outcomes = dict(zip(request.peer_ports, response.outcomes[:split], strict=True))
    # A router may forward another port to this one.
    return Outcome.OPEN if is_translated and Outcome.OPEN in outcomes.values() else outcomes.get(number)


async def _test_firewall(listeners: list[Listener]) -> tuple[dict[Listener, bool], Circumstances]:
    """Return whether each port that could be tested is dropped, on its own address or else on that of the default route."""
    exposed = [each for each in listeners if not each.is_loopback and not (each.is_asleep and each.port.transport == "udp")]
    default = source_address(ANY_IPV4)
    if not exposed or scope_of(default) == Scope.HOST:
        return {}, Circumstances(why_no_firewall_test="this host has no IPv4 address")
    by_address: dict[str, list[Listener]] = {}
    for each in exposed[:FIREWALL_PORT_COUNT_MAX]:
        hosts = [default if host == ANY_IPV4 else host for host in each.hosts if "." in host and scope_of(host) != Scope.HOST]
        if hosts:
            by_address.setdefault(default if default in hosts else hosts[0], []).append(each)
    found: dict[Listener, bool] = {}
    why = "the test covers only IPv4"
    for address, group in by_address.items():
        try:
            dropped = await dropped_ports(address, {each.port for each in group})
        except FormationError as exc:
            why = exc.message
        else:
            found |= {each: each.port in dropped for each in group}
    firewall = await find_firewall(default) if any(found.values()) or not found else None
    if firewall is None and found and all(found.values()):
        found, why = {}, "no test packet arrived, although no firewall rule was found"
    return found, Circumstances(address=default, firewall=firewall, why_no_firewall_test=why)


async def _resolve(host: str) -> frozenset[str] | None:
    try:
        with trio.fail_after(RESOLVE_TIMEOUT_S):
            return frozenset(await resolve(host))
    except trio.TooSlowError:
        return None
    except OSError:
        return frozenset()
