"""Asks the nodes of this node's owners whether they could open the ports of a planned app."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Annotated

import msgspec
import trio

from formation.api.apps import CHECK_PORTS, CheckedNode
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError
from formation.core.ids import NodeId
from formation.core.linux.host_addresses import has_address
from formation.core.model.workload.host.relayed_ports import CHECKED_COUNT_MAX, NO_ADDRESS, RELAYED_COUNT_MAX, RelayedPorts
from formation.net.routed.service import RoutedPorts
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route, parse_body
from formation.node.queries.local import LocalNode
from formation.releases import Capability

PROTOCOL = "/formation/port-check/1"
MESSAGE_SIZE_MAX_BYTES = 128 * CHECKED_COUNT_MAX
# A plan waits for it.
TIMEOUT_S = 3.0
# Each binds a socket.
PROBE_COUNT_MAX = 4 * RELAYED_COUNT_MAX

_Problem = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,100}\Z")]


class PortCheck(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The ports to check."""

    ports: Annotated[tuple[RelayedPorts, ...], msgspec.Meta(max_length=CHECKED_COUNT_MAX)]


class PortVerdicts(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One node's response, with the fields of `CheckedNode`."""

    problems: Annotated[tuple[_Problem, ...], msgspec.Meta(max_length=CHECKED_COUNT_MAX)]
    is_routing: bool
    has_kernel_path: bool
    has_ipv6: bool


class PortChecks:
    """The API route, and the protocol behind it."""

    def __init__(self, local: LocalNode, routed: RoutedPorts) -> None:
        self._local, self._routed = local, routed

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(CHECK_PORTS, self.check_ports, body=PortCheck),)

    def serve(self) -> None:
        """Register the protocol handler."""
        self._local.p2p.serve_requests(PROTOCOL, self._respond, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)

    async def check_ports(self, request: RouteRequest) -> list[CheckedNode]:
        """Check whether this node and its owners' other nodes could open ports. This node is first; silent ones are missing.

        Raises:
          DeniedError: the caller is neither an owner nor an admin of this node.
        """
        if request.account_id not in self._routed.owners.accounts():
            check_admin(request, "check its ports")
        own, *others = (await self.ask_all(parse_body(request.body, PortCheck))).values()
        return [own, *sorted(others, key=lambda each: each["name"])]

    async def ask_all(self, check: PortCheck) -> dict[str, CheckedNode]:
        """Return the verdicts by node id, with this node's first."""
        local, others = self._local, dict[str, CheckedNode]()

        async def ask(node_id: NodeId) -> None:
            with trio.move_on_after(TIMEOUT_S), suppress(FormationError):
                raw = await local.p2p.request(node_id, PROTOCOL, encode(check), response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
                if len((verdicts := decode(raw, PortVerdicts)).problems) == len(check.ports):
                    others[node_id] = self._shown(node_id, verdicts)

        async with trio.open_nursery() as nursery:
            for node_id in map(NodeId, sorted(self._routed.visits().trusted_node_ids - {local.node_id})):
                node = local.state.view.node(node_id)
                if node is not None and Capability.VISITORS.is_in(node.version) and local.liveness.is_live(node_id):
                    nursery.start_soon(ask, node_id)
        return {local.node_id: self._shown(local.node_id, self._judge(check)), **others}

    async def _respond(self, caller: NodeId, payload: bytes) -> bytes:
        if caller not in self._routed.visits().trusted_node_ids:
            raise DeniedError("only a node with the same owner may check this node's ports", hint="formation notify list")
        return encode(self._judge(decode(payload, PortCheck)))

    def _judge(self, check: PortCheck) -> PortVerdicts:
        routed, net = self._routed, self._routed.net
        reserved, left_count, problems = net.reserved_ports(), PROBE_COUNT_MAX, []
        for ports in check.ports:
            keys = [(ports.transport, host_port) for host_port, _ in islice(ports.pairs(), left_count)]
            left_count -= len(keys)
            found = filter(None, (routed.why_not_open(key, ports.address, reserved) for key in keys))
            problems.append(NO_ADDRESS if ports.address and not has_address(ports.address) else next(found, ""))
        has_kernel_path = net.has_kernel_path and net.kernel_error is None
        return PortVerdicts(tuple(problems), routed.is_on, has_kernel_path, has_ipv6=bool(net.listening.ipv6))

    def _shown(self, node_id: NodeId, verdicts: PortVerdicts) -> CheckedNode:
        return CheckedNode(
            name=self._local.node_name(node_id),
            problems=list(verdicts.problems),
            is_routing=verdicts.is_routing,
            has_kernel_path=verdicts.has_kernel_path,
            has_ipv6=verdicts.has_ipv6,
        )
