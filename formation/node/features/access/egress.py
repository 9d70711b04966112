"""Turns the apps' permissions and their owners' ports into the egress rules of their VMs, and follows the host's addresses."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

import structlog
import trio

from formation.api.apps import BlockedConnection
from formation.core.errors import HostError
from formation.core.linux.private_ranges import own_addresses
from formation.core.model.workload.host.access import HOST, HOST_GATEWAY, Destination, is_on_lan
from formation.core.spec import VmRecord
from formation.core.spec.sealing import is_offline
from formation.net.config.egress import HostNetwork, Rule, permitted_rules
from formation.net.config.home_ports import home_rules
from formation.net.host.public_address import ANY_IPV4, source_address
from formation.net.routed.service import RoutedPorts
from formation.net.service import NetService
from formation.node.queries.local import LocalNode
from formation.vmm.hypervisor.interface import Hypervisor

log = structlog.get_logger(__name__)

# How soon a new address of the host, or a VM's new owner, is noticed. A node on which no app has a permission does not poll.
POLL_S = 3.0
# The same for a node that only has published ports, as nearly all do.
HOME_POLL_S = 30.0
# A daily job's attempt is still shown on the next day.
BLOCKED_AGE_S_MAX = 2 * 24 * 3600
# An app that scans the LAN has hundreds.
SHOWN_COUNT_MAX = 16


class EgressKeeper:
    """Keeps the rules of the running VMs current. A new process gets its rules from `rules_of`."""

    def __init__(self, local: LocalNode, net: NetService, routed: RoutedPorts, hypervisor: Hypervisor) -> None:
        self._local, self._net, self._routed, self._hypervisor = local, net, routed, hypervisor
        self._lock = trio.Lock()
        self._host: HostNetwork | None = None
        self._applied: dict[str, tuple[Rule, ...]] = {}
        hypervisor.follow_rules(self.rules_of)
        # The kernel path carries only the datagrams of published ports.
        net.rules_of = self._permitted_rules

    def rules_of(self, vm_id: str) -> tuple[Rule, ...]:
        """Return the rules that a VM or container has as a part of its app."""
        return *self._home_rules(vm_id), *self._permitted_rules(vm_id)

    def _permitted_rules(self, vm_id: str) -> tuple[Rule, ...]:
        record = self._local.state.view.vm(vm_id)
        if record is None or is_offline(record.spec) or not (permissions := self._net.access.of(record)):
            return ()
        return permitted_rules(permissions, self._current_host())

    def _home_rules(self, vm_id: str) -> tuple[Rule, ...]:
        record, access = self._local.state.view.vm(vm_id), self._net.access
        if record is None or record.spec.app is None or record.spec.is_sealed or is_offline(record.spec):
            return ()
        if not (ports := self._routed.home_ports.get(record.owner)):
            return ()
        return home_rules(
            ports,
            self._current_host(),
            others=list(self._other_addresses(record.owner)),
            allowed=access.of(record),
            denied=access.denied.get((record.owner, record.spec.app.app), ()),
            reach=self._local.settings.vm_reach,
        )

    def _other_addresses(self, owner: str) -> Iterator[IPv4Address]:
        owners = self._routed.owners
        if home := owners.home_address(owner):
            yield IPv4Address(home)
        for node in map(self._local.state.view.node, owners.nodes(owner) if owner in owners.accounts() else ()):
            # It may be a hostname, or an IPv6 address.
            with suppress(ValueError):
                if node is not None and node.node_id != self._local.node_id:
                    yield IPv4Address(node.public_address)

    def _current_host(self) -> HostNetwork:
        self._host = self._host or self._read_host()
        return self._host

    async def run(self) -> None:
        """Follow the permissions and the ports until cancelled."""
        error = ""
        while True:
            changes = self._net.access.changed, self._routed.home_ports_changed
            try:
                await self.apply()
                error = ""
            except HostError as exc:
                if exc.message != error:
                    log.warning("app.access_not_applied", error=exc.message, hint=exc.hint)
                error = exc.message
            idle_s = HOME_POLL_S if self._routed.home_ports else math.inf
            with trio.move_on_after(POLL_S if error or self._net.access.by_app else idle_s):
                await _first_of(changes)

    async def apply(self) -> None:
        """Return when the present permissions are in force. Raises `HostError` after applying all that it can."""
        async with self._lock:
            self._host, before, self._applied, failures = None, self._applied, {}, []
            # A deleted VM keeps its rules while it shuts down.
            for vm_id in filter(self._local.state.view.vm, self._hypervisor.inventory()):
                try:
                    if (rules := self.rules_of(vm_id)) != before.get(vm_id):
                        await self._hypervisor.apply_rules(vm_id)
                    # The hypervisor has read the rules later than this loop.
                    if rules == self.rules_of(vm_id):
                        self._applied[vm_id] = rules
                except HostError as exc:
                    failures.append(exc)
            if failures:
                raise failures[0]

    async def blocked(self, vms: list[VmRecord]) -> list[BlockedConnection]:
        """Return the newest of these VMs' denied connections that a permission would allow."""
        entries = []
        for vm in (each for each in vms if not (each.spec.runs_in or is_offline(each.spec))):
            with suppress(HostError):
                entries += await self._hypervisor.blocked(vm.vm_id)
        if not entries:
            return []
        host, found = self._read_host(), dict[str, BlockedConnection]()
        for each in sorted(entries, key=lambda each: each.age_s):
            network, is_host = IPv4Network(each.address), each.address in (HOST_GATEWAY, *host.own)
            is_lan = is_on_lan(network) and not (host.mesh and each.address in host.mesh)
            if (is_host or is_lan) and each.age_s < BLOCKED_AGE_S_MAX:
                permission = str(Destination(HOST if is_host else network, each.port))
                at_ms = self._local.now_ms() - round(each.age_s * 1000)
                found.setdefault(permission, BlockedConnection(permission=permission, at_ms=at_ms))
        return list(found.values())[:SHOWN_COUNT_MAX]

    def _read_host(self) -> HostNetwork:
        """The first address is one on which published ports listen. Docker's own gateway is best, if this host has it."""
        own, bound = own_addresses(), self._net.listening.bound
        preferred = (bound, str(HOST_GATEWAY), source_address(ANY_IPV4))
        ordered = dict.fromkeys((*(each for each in preferred if each in own), *own))
        routed_first = dict.fromkeys((source_address(ANY_IPV4), *own))
        listening = [each for each in routed_first if each in own and bound in (each, ANY_IPV4)]
        return HostNetwork(
            own=tuple(map(IPv4Address, ordered)),
            published=tuple(map(IPv4Address, listening)),
            mesh=self._local.state.view.ipv4_range(),
        )


async def _first_of(events: Iterable[trio.Event]) -> None:
    async def wait(event: trio.Event) -> None:
        await event.wait()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for event in events:
            nursery.start_soon(wait, event)
