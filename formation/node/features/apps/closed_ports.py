"""Finds the published ports on which none of the owner's machines listens.

A port that a hypervisor binds needs no check, because its service cannot start without it. The nodes themselves listen on all
others, and the service runs whether or not they can.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import trio

from formation.api.apps import CheckedNode
from formation.core.model.workload.host.relayed_ports import (
    CHECKED_COUNT_MAX,
    NO_ADDRESS,
    NOT_ROUTING,
    PORT_FIXES,
    RelayedPorts,
)
from formation.core.units import format_names
from formation.net.routed.service import NODE_STARTING, OPENING, RoutedPorts
from formation.net.routed.table import AppPort, routed_ports
from formation.node.features.apps.port_checks import PortCheck, PortChecks
from formation.node.owner.effects import Consequence, Effect
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode

# No event says that another machine has lost an address. Other nodes are asked only about ports that are closed here.
CHECK_S = 15.0
# A service may have a range of a thousand.
NAMED_COUNT_MAX = 4


@dataclass(frozen=True, slots=True)
class Closure:
    """Why a port listens nowhere, and the fix."""

    cause: str
    hint: str
    may_be_absence: bool = False
    """A machine that is away may be the one that would listen."""


SHARED = Closure("another service has the same port", "publish another port in the Compose file, and run formation up")


def closure_of(port: AppPort, verdicts: Sequence[tuple[CheckedNode, str]]) -> Closure | None:
    """Return why a port is closed, given each node with its problem; None if one of them can listen."""
    able = [(node, problem if node["is_routing"] else NOT_ROUTING) for node, problem in verdicts if problem != NO_ADDRESS]
    if not able:
        hint = "give one of them that address, or change it under ports in the Compose file and run formation up"
        return Closure(f"none of your machines has the address {port.address}", hint, may_be_absence=True)
    if not all(problem for _, problem in able):
        return None
    node, problem = able[0]
    hint = "change that setting, and restart the node" if problem == NOT_ROUTING else PORT_FIXES.get(problem, SHARED.hint)
    return Closure(f"on {node['name']}, {problem}", hint, may_be_absence=not port.address)


class ClosedPorts:
    """Checks the ports of this node's owners."""

    def __init__(self, local: LocalNode, routed: RoutedPorts, checks: PortChecks) -> None:
        self._local, self._routed, self._checks = local, routed, checks
        self._closed: dict[AppPort, Closure] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(CHECK_S)
            self._closed = await self._find()

    def problems(self) -> Iterator[Problem]:
        """Yield one problem for each service that has such ports."""
        owners = self._routed.owners
        by_service: dict[tuple[str, str, str], list[AppPort]] = {}
        for port in filter(self._closed.__contains__, self._routed.ports() if self._closed else ()):
            # A home address that no machine holds is a problem of its own.
            if not (self._closed[port].may_be_absence and port.address and port.address == owners.home_address(port.owner)):
                by_service.setdefault((port.owner, port.app, port.service), []).append(port)
        for (owner, app, service), ports in by_service.items():
            closure = self._closed[ports[0]]
            alike = (_as_relayed(port).host_text for port in ports if self._closed[port] == closure)
            listed = format_names(alike, count_max=NAMED_COUNT_MAX)
            departed = (node.node_id for node in self._local.state.view.nodes() if not self._local.is_member(node.node_id))
            node_ids = frozenset((*self._nodes_of(owner), *departed) if closure.may_be_absence else ())
            yield Problem(
                kind="port",
                subject=f"{owner}/{app}/{service}",
                text=f"{service} of {app} cannot be reached at {listed}: {closure.cause}",
                hint=closure.hint,
                account=owner,
                app=app,
                is_shared=True,
                consequence=Consequence(cause_ids=node_ids, effect=Effect.CLOSED_PORT, name=app),
            )

    async def _find(self) -> dict[AppPort, Closure]:
        ports = self._routed.ports()
        if not (relayed := [port for port in ports if not (port.is_leased or port.is_detected)]):
            return {}
        here = {each.port: "" if each.problem in (NODE_STARTING, OPENING) else each.problem for each in self._routed.statuses()}
        routed = {address: routed_ports(ports, address) for address in {port.address for port in relayed}}
        closed = {port: SHARED for port in relayed if routed[port.address].get(port.key) != port}
        if doubtful := [port for port in relayed if here.get(port, NO_ADDRESS) and port not in closed][:CHECKED_COUNT_MAX]:
            closed |= await self._ask(doubtful, here)
        return closed

    async def _ask(self, ports: Sequence[AppPort], here: Mapping[AppPort, str]) -> dict[AppPort, Closure]:
        """Others tell whether they could listen. `here` has the reasons why this node does not."""
        nodes = await self._checks.ask_all(PortCheck(ports=tuple(map(_as_relayed, ports))))
        nodes[self._local.node_id]["problems"] = [here.get(port, NO_ADDRESS) for port in ports]
        closed = {}
        for index, port in enumerate(ports):
            node_ids = set(filter(self._local.is_reachable_member, self._nodes_of(port.owner)))
            verdicts = [(node, node["problems"][index]) for node_id, node in nodes.items() if node_id in node_ids]
            closure = closure_of(port, verdicts)
            if closure is not None and not node_ids <= nodes.keys():
                # A node that has not responded, or is too old to, may be the one that listens.
                closure = self._closed.get(port)
            if closure is not None:
                closed[port] = closure
        return closed

    def _nodes_of(self, owner: str) -> Collection[str]:
        owners = self._routed.owners
        return owners.nodes(owner) if owner in owners.accounts() else ()


def _as_relayed(port: AppPort) -> RelayedPorts:
    number = port.port.host_port
    return RelayedPorts(address=port.address, transport=port.port.transport, host_port=number, guest_port=number)
