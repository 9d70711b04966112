"""One owner's home address, as this node sees it."""

from __future__ import annotations

import os
from dataclasses import dataclass
from ipaddress import IPv4Address

import trio

from formation.api.home_address import ShownHomeAddress
from formation.core.errors import HostError
from formation.core.model.workload.host.relayed_ports import PORT_FIXES
from formation.core.spec import Cordon
from formation.core.units import format_names
from formation.net.home_address.candidate import Candidate
from formation.net.home_address.election import REPORT_AGE_S_MAX, Rank, Report
from formation.net.home_address.kernel import KernelAddresses
from formation.net.host.public_address import ANY_IPV4
from formation.net.routed.service import RoutedPorts
from formation.net.routed.table import AppPort, PortStatus
from formation.node.owner.effects import Consequence, Effect
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode

# A takeover needs less than half of it.
PROBLEM_DELAY_S = 20.0
NAMED_COUNT_MAX = 4
_NO_PART = Report(obstacle="its node may be older than 0.5.0")


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """What the owner's nodes share."""

    address: str
    router_mac: str
    """The router behind which it was set; empty if none has answered."""


def check_able(local: LocalNode, routed: RoutedPorts) -> None:
    """Raise `HostError` if this node can hold no home address."""
    own_cluster = local.manifest.network_id
    if os.geteuid() != 0:
        raise HostError("its node does not run as root", hint="use a machine whose node does")
    if routed.net.listening.bound != ANY_IPV4 or not routed.is_on:
        hint = 'set node.public_address = "lan" and node.route_ports = "on", and restart the node'
        raise HostError("it does not open your apps' ports on all of its addresses", hint=hint)
    is_replaced = any(own_cluster in other.ancestors for other in local.state.lineage.foreign.values())
    if is_replaced or local.has_departed(local.node_id):
        raise HostError("the cluster has continued without it", hint="formation status")


class OwnedHome:
    """Implements `Home`, and describes the result."""

    def __init__(self, account: str, setting: Setting, local: LocalNode, routed: RoutedPorts, kernel: KernelAddresses) -> None:
        self.account, self.setting, self._local, self._routed = account, setting, local, routed
        self.candidate = Candidate(IPv4Address(setting.address), self, kernel)
        self._received: dict[str, tuple[float, Report]] = {}

    def other_nodes(self) -> list[str]:
        """Return the ids of the owner's other nodes."""
        return [each for each in self._routed.owners.nodes(self.account) if each != self._local.node_id]

    def receive(self, node_id: str, report: Report) -> None:
        """Note the report of one of `other_nodes`."""
        self._received[node_id] = (trio.current_time(), report)

    def note_reachable(self, node_id: str) -> None:
        """Note that one of `other_nodes` responds, although it accepts no reports. One of its own counts more."""
        if self._recent().get(node_id, _NO_PART) is _NO_PART:
            self.receive(node_id, _NO_PART)

    def check_able(self) -> None:
        """See `Home`."""
        check_able(self._local, self._routed)

    def rank(self, *, router_mac: str, is_wired: bool) -> Rank:
        """See `Home`. A port that is bound to the address can open only on the holder, so it never counts as open."""
        routed, node_id = self._routed, self._local.node_id
        record = self._local.state.view.node(node_id)
        ports = (each for each in routed.ports() if each.owner == self.account and each.address in ("", self.setting.address))
        return Rank(
            is_at_home=not router_mac or self.setting.router_mac in ("", router_mac),
            is_staying=record is None or record.cordon is not Cordon.DRAINING,
            open_port_count=len(routed.ports_of_hostnames()) + sum(not each.port.address for each in self._open_ports()),
            is_wired=is_wired,
            local_port_count=sum(any(each.node_id == node_id for each in port.machines(routed.names)) for port in ports),
        )

    def reports(self) -> list[Report]:
        """See `Home`."""
        return list(self._recent().values())

    def hears_all_nodes(self) -> bool:
        """See `Home`."""
        return len(self._recent()) == len(self.other_nodes())

    def needs_process(self) -> bool:
        """See `Home`. The kernel, the hypervisors and HAProxy serve without it."""
        served = [each for each in self._open_ports() if each.port.address in ("", self.setting.address)]
        has_nothing = not served and not self._routed.ports_of_hostnames()
        return has_nothing or not all(each.is_here and each.port.is_leased for each in served)

    def on_held(self) -> None:
        """See `Home`."""
        self._routed.adjust()

    def shown(self) -> ShownHomeAddress:
        """Return who holds the address, or why nobody does."""
        holder, problem = self.holder(), self.problem()
        return ShownHomeAddress(
            address=self.setting.address,
            holder=self._local.node_name(holder) if holder else "",
            standbys=sorted(self._local.node_name(each) for each, one in self._all().items() if one.rank and each != holder),
            problem=problem.text if problem else "",
            hint=problem.hint if problem else "",
            bound_elsewhere=sorted({_named(port) for port in self._routed.ports() if self._is_bound_elsewhere(port)}),
        )

    def problem(self) -> Problem | None:
        """Return why the address does not lead to the owner's apps, if it does not."""
        if self.holder():
            return None
        address, user, reports = self.setting.address, self.candidate.user, self._all()
        absent: frozenset[str] = frozenset()
        if user:
            text = f"another device ({user}) uses your home address {address}, so your apps do not answer there"
            hint = "switch that device off or give it another address, and keep your router's DHCP from leasing this one"
        elif any(each.rank for each in reports.values()):
            text, hint = f"no machine has taken your home address {address} yet", "formation net address"
        else:
            causes = sorted(f"{self._local.node_name(node_id)}: {each.obstacle}" for node_id, each in reports.items())
            text = f"no machine can hold your home address {address} ({'; '.join(causes[:NAMED_COUNT_MAX])})"
            hint = "connect one to that LAN, or choose another address: formation net address auto"
            absent = frozenset(self.other_nodes()) - reports.keys()
        return Problem(
            kind="home_address",
            subject=self.account,
            text=text,
            hint=hint,
            account=self.account,
            delay_s=PROBLEM_DELAY_S,
            is_shared=True,
            is_expected=True,
            consequence=Consequence(cause_ids=absent, effect=Effect.NO_ADDRESS, name=address),
        )

    def closed_port_problem(self) -> Problem | None:
        """Return why this node, as the holder, does not forward a port. `closed_ports` checks bound ports and ranges."""
        statuses = self._routed.statuses() if self.candidate.report.is_holding else ()
        wanted = (each for each in statuses if each.port.owner == self.account and each.port.is_leased)
        closed = [each for each in wanted if each.problem in PORT_FIXES and not each.port.stays_on_node]
        if not closed:
            return None
        cause, name = closed[0].problem, self._local.settings.name
        ports = format_names((_named(each.port) for each in closed if each.problem == cause), count_max=NAMED_COUNT_MAX)
        return Problem(
            kind="home_address",
            subject=f"{self.account}/ports",
            text=f"your home address {self.setting.address} does not lead to {ports}: on {name}, {cause}",
            hint=PORT_FIXES[cause],
            account=self.account,
            delay_s=PROBLEM_DELAY_S,
            is_expected=True,
        )

    def holder(self) -> str:
        """Return the id of the node that holds the address, if any. The LAN also shows one whose process is restarting.

        A report counts first, because a repeater, a bond or a second interface answers with another MAC address. If that is
        really another device, the holder gives the address up.
        """
        user, others = self.candidate.user, self.other_nodes()
        reporting = (node_id for node_id, report in self._all().items() if report.is_holding)
        heard = (each for each, (_, report) in self._received.items() if user and report.mac == user and each in others)
        return next(reporting, "") or next(heard, "")

    def _is_bound_elsewhere(self, port: AppPort) -> bool:
        is_other = port.owner == self.account and port.address not in ("", self.setting.address)
        return is_other and ":" not in port.address and IPv4Address(port.address).is_private

    def _open_ports(self) -> list[PortStatus]:
        return [each for each in self._routed.statuses() if each.port.owner == self.account and not each.problem]

    def _recent(self) -> dict[str, Report]:
        since_s, others = trio.current_time() - REPORT_AGE_S_MAX, self.other_nodes()
        return {each: report for each, (at_s, report) in self._received.items() if at_s > since_s and each in others}

    def _all(self) -> dict[str, Report]:
        return {self._local.node_id: self.candidate.report, **self._recent()}


def _named(port: AppPort) -> str:
    return f"{port.app} ({f'{port.address}:' if port.address else ''}{port.port.host_port}/{port.port.transport})"
