"""Apps, and the ports and names by which visitors reach them through any of the owner's nodes."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from formation.core.own_names import own_name
from formation.core.spec.containers import why_needs_vm, without_containers
from formation.net.dns.zone import Zone
from formation.net.ingress.service import IngressService
from formation.net.routed.service import RoutedPorts
from formation.node.feature import Feature, Findings
from formation.node.features.apps.closed_ports import ClosedPorts
from formation.node.features.apps.gate import GateApi
from formation.node.features.apps.port_checks import PortChecks
from formation.node.features.apps.ports import PortsApi
from formation.node.features.apps.records import AppRecords
from formation.node.features.apps.routing import RoutingApi
from formation.node.observability.doctor import Finding, Mark
from formation.node.observability.findings import some_names
from formation.node.observability.network.checks import network_checks
from formation.node.observability.network.evidence import PortTests
from formation.node.observability.network.risks import visitors_finding
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.survey import Survey
from formation.releases import Capability
from formation.supervision import Task
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.service.gate import GateKeeper

if TYPE_CHECKING:
    from formation.net.routed.local_names import LocalNames


def apps_feature(
    local: LocalNode,
    routed: RoutedPorts,
    local_names: LocalNames | None,
    ports: PortsApi,
    ingress: IngressService,
    zone: Zone,
    survey: Survey,
    tests: PortTests,
    keeper: GateKeeper,
    host_folders: FolderOffers | None,
) -> Feature:
    """Declare the feature."""
    routing = RoutingApi(local, zone, ingress)
    routing.serve()
    gate = GateApi(local, keeper)
    gate.serve()
    port_checks = PortChecks(local, routed)
    port_checks.serve()
    closed_ports = ClosedPorts(local, routed, port_checks)
    port_tasks = [Task("port routing", routed.run), Task("closed ports", closed_ports.run)]
    if local_names is not None:
        port_tasks.append(Task("names on the LAN", local_names.run))
    return Feature(
        name="apps",
        port_tasks=port_tasks,
        routes=[
            *AppRecords(local, host_folders).routes(),
            *routing.routes(),
            *ports.routes(),
            *port_checks.routes(),
            *gate.routes(),
        ],
        problems=[closed_ports.problems],
        probes=[partial(network_checks, local, ingress, tests)],
        checks=[partial(_visitors, local, zone, survey), partial(_file_servers, local), partial(_restart, routed)],
    )


def _visitors(local: LocalNode, zone: Zone, survey: Survey) -> Findings:
    finding = visitors_finding(
        survey.topology(),
        has_ports=any(vm.spec.publish for vm in local.household_vms()),
        has_hostnames=bool(zone.names.published),
        name_of=local.node_name,
    )
    return {} if finding is None else {"visitors": finding}


def _restart(routed: RoutedPorts) -> Findings:
    """A port of another node's service stays open on that node, unless it has an address."""
    ports = (each.port for each in routed.statuses() if each.needs_process and (each.is_here or each.port.address))
    if not (names := sorted({f"{each.port.host_port}/{each.port.transport} of {own_name(each.app)}" for each in ports})):
        return {}
    text = f"these ports close while this node restarts, as for an upgrade: {some_names(names)}"
    return {"ports at a restart": Finding(Mark.NOTE, text, fix="restart the node when nobody needs them")}


def _file_servers(local: LocalNode) -> Findings:
    specs = (vm.spec for vm in without_containers(local.household_vms()))
    clients = [(spec.app.app, spec) for spec in specs if spec.app and spec.guest and spec.guest.shared]
    # Such a service cannot be a container, so its app would keep the file server.
    unable = {name for name, spec in clients if why_needs_vm(spec)}
    names = sorted({name for name, _ in clients} - unable)
    if not names:
        return {}
    text = (
        f"services share volumes through a file server, on which SQLite, locks and appends can lose data: {some_names(names)}"
    )
    fix = f"run them in one VM: formation app regroup {names[0]}"
    if not local.state.view.has_level(Capability.APP_VMS.since):
        fix = f"upgrade all nodes to version {Capability.APP_VMS.since}, then {fix}"
    return {"shared volumes": Finding(Mark.WARN, text, fix=fix)}
