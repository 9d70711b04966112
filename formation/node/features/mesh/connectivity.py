"""The API route that explains whether one VM or node can reach another. Findings have the same form as the doctor's."""

from __future__ import annotations

from collections.abc import Iterator

from formation.api.mesh import EXPLAIN_CONNECTIVITY, Connectivity, TrafficEnd
from formation.core.errors import NotFoundError, UsageError
from formation.core.ids import NodeId
from formation.core.linux.packages import install_hint
from formation.core.model.vm_networks import Port, parse_port
from formation.core.own_names import own_name
from formation.core.spec import NodeRecord, VmPhase, VmRecord
from formation.core.spec.sealing import seal_of
from formation.net.config.acl import NOTHING, Access
from formation.net.config.acl_feed import read_networks
from formation.net.config.plan import holder_of
from formation.net.dns.zone import Zone
from formation.net.host.public_address import ANY_IPV4
from formation.net.mesh import MeshService
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.observability.doctor import Finding, Mark, finding_json, ok
from formation.node.queries.local import LocalNode

End = VmRecord | NodeRecord


class ConnectivityApi:
    """Handler for `formation net why`."""

    def __init__(self, local: LocalNode, zone: Zone, mesh: MeshService) -> None:
        self._local = local
        self._zone = zone
        self._mesh = mesh

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(EXPLAIN_CONNECTIVITY, self.get_why, query=("from", "to", "port")),)

    async def get_why(self, request: RouteRequest) -> Connectivity:
        """Explain whether one VM or node can reach another, according to the replicated state.

        Between VMs, `address` is where the traffic arrives. `ports` has `port`, or else the exposed ports, if the policy allows
        them. Only the guest knows whether something listens there.

        Raises:
          UsageError: `from` or `to` is missing, or `port` is invalid.
          NotFoundError, ConflictError: no VM or node matches, or several do.
        """
        port = parse_port(request.query.get("port", "all"))
        one = self._find(request.query.get("from", ""))
        other = self._find_target(request.query.get("to", ""), source=one)
        findings = [*self._on_mesh(one, peer=other), *self._on_mesh(other, peer=one)]
        address, open_ports = "", []
        if isinstance(one, VmRecord) and isinstance(other, VmRecord):
            networks, exposed = read_networks(self._local.state.view), frozenset(Port(*each) for each in other.spec.expose)
            access = networks.access(networks.group_of(one), networks.group_of(other, self._local.state.view.vms()), exposed)
            wanted = sorted(exposed) if port is None else [port]
            if seal_of(one) == seal_of(other):
                findings += _policy(
                    access, wanted, source=one.spec.name, target=other.spec.name, is_port_given=port is not None
                )
            else:
                text = f"{own_name((one if one.spec.is_sealed else other).spec.name)} is part of a sealed clone"
                findings.append(("policy", Finding(Mark.FAIL, text, fix="clone the app again with --unsealed")))
            address = (self._ipv4(one) and self._ipv4(other)) or self._mesh.vm_address(other.vm_id)
            if self._is_private_path(one, other):
                # Only the guest and its node know the container's private address.
                address = ANY_IPV4
            elif access != NOTHING and (name := self._name_for(other, source=one)):
                findings.append(("name", ok(f"{own_name(one.spec.name)} finds it as {name}, at {address}")))
            if other.status.phase is VmPhase.RUNNING:
                open_ports = [str(each) for each in wanted if access.allows(each)]
        elif isinstance(one, VmRecord) or isinstance(other, VmRecord):
            text = "the mesh does not carry traffic between nodes and VMs"
            findings.append(("policy", Finding(Mark.FAIL, text, fix="specify two VMs or two nodes")))
        elif port is not None:
            raise UsageError("port: a port can be checked only between VMs", hint="omit the port, or specify two VMs")
        return {
            "from": self._show(one),
            "to": self._show(other),
            "asked_node_id": self._local.node_id,
            "address": address,
            "ports": open_ports,
            "findings": [finding_json(name, finding) for name, finding in findings],
        }

    def _find(self, wanted: str) -> End:
        if not wanted:
            raise UsageError("the from and to parameters are required", hint="/v1/net/why?from=A&to=B")
        try:
            return self._local.find_vm(wanted)
        except NotFoundError as exc:
            try:
                record = self._local.state.view.node(self._local.find_node(wanted))
            except NotFoundError:
                raise exc from None
            if record is None:
                raise
            return record

    def _find_target(self, wanted: str, *, source: End) -> End:
        """Prefer what the name means in the source VM, which may be an alias or a service. A healthy replica comes first."""
        found = self._zone.scopes.of(source).look_up(wanted) if isinstance(source, VmRecord) else None
        if isinstance(found, tuple):
            best = max(found, key=lambda machine: (self._zone.names.is_live(machine), bool(machine.node_id)))
            wanted = best.identity
        return self._find(wanted)

    def _name_for(self, target: VmRecord, *, source: VmRecord) -> str:
        """Return the first of the target's names that leads the source to it."""
        scope, machine = self._zone.scopes.of(source), self._zone.names.machine(target.vm_id)
        names = self._zone.guest_names(target.vm_id)
        for name in names:
            found = scope.look_up(name)
            if isinstance(found, tuple) and machine in found:
                return name
        return names[-1] if names else ""

    def _on_mesh(self, end: End, *, peer: End) -> Iterator[tuple[str, Finding]]:
        if isinstance(end, NodeRecord):
            address = self._mesh.node_address(end.node_id)
            yield end.name, ok(f"on the mesh, address {address}") if end.mesh is not None else _no_tunnels(end)
            return
        name, node = end.spec.name, self._local.state.view.node(NodeId(holder_of(end)))
        if node is None:
            yield name, Finding(Mark.FAIL, "not placed on any node", fix=f"formation vm show {name} shows the cause")
            return
        if end.status.phase is not VmPhase.RUNNING:
            text = f"{end.status.phase.value} on {node.name}"
            yield name, Finding(Mark.FAIL, text, fix=f"formation vm start {name}")
        elif end.spec.runs_in and not node.has_vm_mesh:
            yield name, ok(f"running in {own_name(end.spec.runs_in)} on {node.name}")
        else:
            ipv4, ipv6 = self._ipv4(end), self._mesh.vm_address(end.vm_id)
            yield name, ok(f"running on {node.name}, " + (f"addresses {ipv4} and {ipv6}" if ipv4 else f"address {ipv6}"))
        is_local = isinstance(peer, VmRecord) and holder_of(peer) == node.node_id
        if node.mesh is None and not (is_local and node.has_vm_mesh) and not self._is_private_path(end, peer):
            yield node.name, _no_tunnels(node)

    def _is_private_path(self, one: VmRecord, other: End) -> bool:
        """Whether two containers have no mesh, but reach each other inside their app VM."""
        if not isinstance(other, VmRecord) or not one.spec.runs_in_id or one.spec.runs_in_id != other.spec.runs_in_id:
            return False
        view = self._local.state.view
        networks, node = read_networks(view), view.node(NodeId(holder_of(one)))
        is_open = networks.are_fully_open(networks.group_of(one, view.vms()), networks.group_of(other, view.vms()))
        return is_open and node is not None and not node.has_vm_mesh

    def _ipv4(self, vm: VmRecord) -> str:
        return str(self._local.state.view.guest_ipv4_address(vm.vm_id) or "")

    def _show(self, end: End) -> TrafficEnd:
        if isinstance(end, NodeRecord):
            return {"kind": "node", "name": end.name, "id": end.node_id, "node_id": end.node_id, "node": end.name}
        node_id = holder_of(end)
        node = self._local.node_name(node_id) if node_id else ""
        addresses = list(filter(None, (self._ipv4(end), self._mesh.vm_address(end.vm_id))))
        return {"kind": "vm", "name": end.spec.name, "id": end.vm_id, "node_id": node_id, "node": node, "addresses": addresses}


def _no_tunnels(node: NodeRecord) -> Finding:
    if node.has_vm_mesh:
        text = f"{node.name} has no WireGuard, so its VMs reach only each other"
        return Finding(Mark.FAIL, text, fix=f"on {node.name}: {install_hint('wireguard-go')}; then restart the node")
    return Finding(Mark.FAIL, f"{node.name} is not on the mesh", fix=f"run formation doctor on {node.name}")


def _policy(
    access: Access, wanted: list[Port], *, source: str, target: str, is_port_given: bool
) -> Iterator[tuple[str, Finding]]:
    if access == NOTHING:
        fix = (
            f"formation net list shows the VMs' networks; open ports of {target} with formation net attach, associate or allow"
        )
        yield "policy", Finding(Mark.FAIL, f"no port of {target} is open to {source}", fix=fix)
        return
    ports = ", ".join(map(str, sorted(access.ports)))
    which = f"ports {ports}" if not access.is_rest_open else f"all ports except {ports}" if ports else "all ports"
    yield "policy", ok(f"open to {source}: {which} of {target}")
    for port in wanted:
        if not access.allows(port):
            mark, text = Mark.FAIL if is_port_given else Mark.WARN, f"port {port} of {target} is closed to {source}"
            yield str(port), Finding(mark, text, fix=f"formation net allow {target} {port}")
