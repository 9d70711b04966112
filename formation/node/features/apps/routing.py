"""Finds out whether all members send traffic to a VM, so that a deployment may take the VM's predecessor away.

A node uses a VM once it has both the VM's replicated status and the announcement of the VM's node, and an ingress node only
once it has also configured HAProxy. No other node can see that, so each is asked. Anyone may ask, because the response tells no
more than a DNS query. A member that lies or stays silent can only delay a deployment until the client's timeout.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
import trio

from formation.api.apps import GET_ROUTING, Routing
from formation.core.codec import decode, encode
from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.net.dns.zone import Zone
from formation.net.ingress.service import IngressService
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode

PROTOCOL = "/formation/routing/1"
MESSAGE_SIZE_MAX_BYTES = 256
# An ingress node applies its routes twice per second, and less often under load.
APPLY_TIMEOUT_S = 4.0
REQUEST_TIMEOUT_S = APPLY_TIMEOUT_S + 2.0


class RoutingRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The request; array of one."""

    vm_id: Annotated[str, msgspec.Meta(max_length=32)]


class RoutingResponse(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The response; array of one."""

    is_routed: bool


class RoutingApi:
    """The API route, and the protocol behind it."""

    def __init__(self, local: LocalNode, zone: Zone, ingress: IngressService) -> None:
        self._local = local
        self._zone = zone
        self._ingress = ingress

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_ROUTING, self.get_routing),)

    def serve(self) -> None:
        """Register the protocol handler."""
        self._local.p2p.serve_requests(PROTOCOL, self._respond, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)

    async def get_routing(self, request: RouteRequest) -> Routing:
        """Ask every member whether its DNS answers and its ingress use a VM.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        local = self._local
        vm_id = local.find_vm(request.path["ref"]).vm_id
        routed, pending, unreachable = list[str](), list[str](), list[str]()

        async def ask(node_id: NodeId) -> None:
            if not local.liveness.is_live(node_id):
                unreachable.append(local.node_name(node_id))
            else:
                (routed if await self._ask(node_id, vm_id) else pending).append(local.node_name(node_id))

        async with trio.open_nursery() as nursery:
            for node in local.state.view.nodes():
                if local.state.view.may_write(node.node_id):
                    nursery.start_soon(ask, NodeId(node.node_id))
        return {"routed": sorted(routed), "pending": sorted(pending), "unreachable": sorted(unreachable)}

    async def _ask(self, node_id: NodeId, vm_id: str) -> bool:
        if node_id == self._local.node_id:
            return await self._is_routed(vm_id)
        try:
            with trio.fail_after(REQUEST_TIMEOUT_S):
                payload = encode(RoutingRequest(vm_id))
                raw = await self._local.p2p.request(node_id, PROTOCOL, payload, response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
            return decode(raw, RoutingResponse).is_routed
        except (FormationError, trio.TooSlowError):
            return False

    async def _respond(self, _caller: NodeId, payload: bytes) -> bytes:
        return encode(RoutingResponse(await self._is_routed(decode(payload, RoutingRequest).vm_id)))

    async def _is_routed(self, vm_id: str) -> bool:
        if not self._is_wanted(vm_id):
            return False
        with trio.move_on_after(APPLY_TIMEOUT_S) as waiting:
            await self._ingress.wait_applied()
        return not waiting.cancelled_caught and self._is_wanted(vm_id)

    def _is_wanted(self, vm_id: str) -> bool:
        names = self._zone.names
        machine = names.machine(vm_id)
        return machine is not None and names.is_live(machine) and not self._ingress.is_drained(vm_id)
