"""Apps, and the ports and names by which visitors reach them through any of the owner's nodes."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from formation.net.dns.zone import Zone
from formation.net.ingress.service import IngressService
from formation.net.routed.service import RoutedPorts
from formation.node.apps.ports import PortsApi
from formation.node.apps.records import AppRecords
from formation.node.apps.routing import RoutingApi
from formation.node.feature import Feature, Findings
from formation.node.observability.network.checks import network_checks
from formation.node.observability.network.evidence import PortTests
from formation.node.observability.network.risks import visitors_finding
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.survey import Survey
from formation.supervision import Task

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
) -> Feature:
    """Declare the feature."""
    routing = RoutingApi(local, zone, ingress)
    routing.serve()
    port_tasks = [Task("port routing", routed.run)]
    if local_names is not None:
        port_tasks.append(Task("names on the LAN", local_names.run))
    return Feature(
        name="apps",
        port_tasks=port_tasks,
        routes=[*AppRecords(local).routes(), *routing.routes(), *ports.routes()],
        probes=[partial(network_checks, local, ingress, tests)],
        checks=[partial(_visitors, local, zone, survey)],
    )


def _visitors(local: LocalNode, zone: Zone, survey: Survey) -> Findings:
    finding = visitors_finding(
        survey.topology(),
        has_ports=any(vm.spec.publish for vm in local.household_vms()),
        has_hostnames=bool(zone.names.published),
        name_of=local.node_name,
    )
    return {} if finding is None else {"visitors": finding}
