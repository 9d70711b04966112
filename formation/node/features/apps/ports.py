"""The API route for the ports of apps that this node answers on."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from formation.api.apps import GET_NODE_PORTS, NodePort, NodePorts
from formation.core.config import LAN_ADDRESS
from formation.net.host.public_address import LOOPBACK
from formation.net.routed.offers import local_name_of
from formation.net.routed.service import RoutedPorts
from formation.net.routed.table import PortStatus
from formation.net.service import NetService
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode

if TYPE_CHECKING:
    from formation.net.routed.local_names import LocalNames


class PortsApi:
    """Handler for the route."""

    def __init__(
        self,
        local: LocalNode,
        net: NetService,
        routed: RoutedPorts,
        local_names: LocalNames | None,
        home_addresses: Callable[[], dict[str, str]],
    ) -> None:
        self._local = local
        self._net = net
        self._routed = routed
        self._local_names = local_names
        self._home_addresses = home_addresses

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_NODE_PORTS, self.get_ports),)

    async def get_ports(self, request: RouteRequest) -> NodePorts:
        """List the ports of the owners' apps, and whether this node answers on each."""
        local, listening = self._local, self._net.listening
        foreign = self._routed.foreign_ports() if request.is_admin else ()
        return NodePorts(
            node_id=local.node_id,
            name=local.settings.name,
            address=listening.user_mode_address,
            is_detected=bool(local.settings.address_detection),
            is_hidden=local.settings.address_detection == LAN_ADDRESS and listening.bound == LOOPBACK,
            is_routing=self._routed.is_on,
            ports=list(map(self._shown, self._routed.statuses())),
            foreign_ports=[f"{number}/{transport}" for transport, number in foreign],
            home_addresses=self._home_addresses(),
        )

    def _shown(self, status: PortStatus) -> NodePort:
        port, names = status.port, self._local_names
        name = local_name_of(port.app)
        return NodePort(
            owner=port.owner,
            app=port.app,
            service=port.service,
            port=port.port.host_port,
            transport=port.port.transport,
            bound_address=port.address,
            is_here=status.is_here,
            problem=status.problem,
            needs_process=status.needs_process,
            local_name=name if names is not None and names.is_offered(name) else "",
            is_local_name_taken=names is not None and names.is_taken(name),
        )
