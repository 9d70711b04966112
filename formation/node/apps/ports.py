"""The API route for the ports of apps that this node answers on."""

from __future__ import annotations

from formation.api.apps import GET_NODE_PORTS, NodePort, NodePorts
from formation.core.config import LAN_ADDRESS
from formation.net.host.public_address import LOOPBACK
from formation.net.routed.offers import local_name_of
from formation.net.routed.table import PortStatus
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.node import Handlers


class PortsApi(Handlers):
    """Handler for the route."""

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_NODE_PORTS, self.get_ports),)

    async def get_ports(self, request: RouteRequest) -> NodePorts:
        """List the ports of the owners' apps, and whether this node answers on each."""
        reads, listening = self._reads, self._reads.net.listening
        foreign = reads.routed.foreign_ports() if request.is_admin else ()
        return NodePorts(
            node_id=reads.node_id,
            name=reads.settings.name,
            address=listening.user_mode_address,
            is_detected=bool(reads.settings.address_detection),
            is_hidden=reads.settings.address_detection == LAN_ADDRESS and listening.bound == LOOPBACK,
            is_routing=reads.routed.is_on,
            ports=list(map(self._shown, reads.routed.statuses())),
            foreign_ports=[f"{number}/{transport}" for transport, number in foreign],
        )

    def _shown(self, status: PortStatus) -> NodePort:
        port, names = status.port, self._reads.local_names
        name = local_name_of(port.app)
        return NodePort(
            owner=port.owner,
            app=port.app,
            service=port.service,
            port=port.port.host_port,
            transport=port.port.transport,
            is_here=status.is_here,
            problem=status.problem,
            local_name=name if names is not None and names.is_offered(name) else "",
            is_local_name_taken=names is not None and names.is_taken(name),
        )
