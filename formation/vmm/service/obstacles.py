"""Tells placement which apps would not work on this host, because of a port or a fixed address on the LAN.

Only the host knows that, so it reports it to the other members. An older node would ignore the report, and wait for a claim
that never comes, so nothing is reported while a member is older. A cluster with one host has no choice, and checks nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Annotated

import msgspec
import trio

from formation.core.app import AppRecord
from formation.core.ids import NodeId
from formation.core.model.workload.host.access import LAN_ADDRESS
from formation.core.spec import VmSpec
from formation.core.spec.access import required_access
from formation.core.spec.lan import lan_options
from formation.net.host.public_address import LOOPBACK
from formation.net.lan.service import LanService
from formation.net.service import NetService
from formation.releases import Capability
from formation.vmm.allocator.apps import specs_in_use
from formation.vmm.dependencies import State, Streams
from formation.vmm.service.reports import Reports

PROTOCOL = "/formation/obstacles/1"
# A burst of changes causes one check. The other nodes learn this soon that this one declines a new app.
SETTLE_S = 0.5
# While nothing is reported, this covers a change without an event, such as an installed snapshot.
SWEEP_S = 300.0
# How soon a port that a program of the host has taken or freed is noticed. The kernel has no event for that.
CHECK_S = 10.0
# The services that a check covers, those of the node's owners first. Each of their ports binds a socket.
SERVICE_COUNT_MAX = 256
SIZE_MAX_BYTES = 256 * SERVICE_COUNT_MAX

_Reason = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,100}\Z")]


class ObstacleReport(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Why a VM would not work on the sender, by `OWNER/NAME`. Replicas have the name of their service."""

    reasons: Annotated[dict[str, _Reason], msgspec.Meta(max_length=SERVICE_COUNT_MAX)]


class Obstacles:
    """Finds this node's obstacles, and keeps those of the other members."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        state: State,
        streams: Streams,
        net: NetService,
        lan: LanService | None,
        is_live: Callable[[NodeId], bool],
    ) -> None:
        self._node_id, self._state, self._net, self._lan = node_id, state, net, lan
        self._own = ObstacleReport({})
        self._checked_apps: Collection[AppRecord] = ()
        self._checked_at_s = -math.inf
        self._changed = trio.Event()
        self._reports = Reports(
            PROTOCOL,
            empty=self._own,
            size_max_bytes=SIZE_MAX_BYTES,
            node_id=node_id,
            state=state,
            streams=streams,
            is_live=is_live,
            on_due=self.note_change,
        )

    def of(self, owner: str, spec: VmSpec) -> dict[str, str]:
        """Return why a VM would not work on a node, for each node that knows a reason."""
        if spec.app is None or not self._are_used():
            return {}
        reports = {node.node_id: self._reports.of(node.node_id) for node in self._state.view.nodes()}
        reports[self._node_id] = self._own_report()
        return {node_id: why for node_id, report in reports.items() if (why := report.reasons.get(_key(owner, spec)))}

    def note_change(self) -> None:
        """Note that an app, a node's record or a connection may have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Send this node's report until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._changed = trio.Event()
                if self._are_used():
                    self._reports.share(self._own_report(), nursery)
                    wake_at_s = min(self._checked_at_s + CHECK_S, self._reports.next_retry_s())
                else:
                    wake_at_s = trio.current_time() + SWEEP_S
                with trio.move_on_at(wake_at_s):
                    await self._changed.wait()
                    await trio.sleep(SETTLE_S)

    def _are_used(self) -> bool:
        view = self._state.view
        has_choice = bool(view.apps()) and sum(bool(node.hypervisor) for node in view.nodes()) > 1
        return has_choice and all(Capability.APP_ACCESS.is_in(node.version) for node in view.nodes())

    def _own_report(self) -> ObstacleReport:
        """A release is recorded just before its VMs are placed, so a new one is checked at once."""
        apps, now_s = self._state.view.apps(), trio.current_time()
        if apps != self._checked_apps or now_s >= self._checked_at_s + CHECK_S:
            self._checked_apps, self._checked_at_s = apps, now_s
            # A node that is out of file descriptors keeps its last report.
            with suppress(OSError):
                self._own = ObstacleReport(dict(self._check(apps)))
        return self._own

    def _check(self, apps: Collection[AppRecord]) -> Iterator[tuple[str, str]]:
        ordered = sorted(apps, key=lambda app: app.owner not in self._net.access.owners)
        services = [(app.owner, spec) for app in ordered for spec in specs_in_use(app)]
        reserved = self._net.reserved_ports()
        for owner, spec in services[:SERVICE_COUNT_MAX]:
            if why := next(self._reasons(spec, reserved), ""):
                yield _key(owner, spec), why

    def _reasons(self, spec: VmSpec, reserved: Collection[tuple[str, int]]) -> Iterator[str]:
        forwarder, lan = self._net.forwarder, self._lan
        for address, ports in (("", spec.publish), (LOOPBACK, spec.local_ports)):
            keys = ((port.transport, port.host_port) for port in ports if port.host_port)
            # A probe must not take a port that a hypervisor is about to bind.
            for transport, number in (key for key in keys if key not in reserved):
                if forwarder and (why := forwarder.why_not_open((transport, number), address, reserved)):
                    yield f"cannot open port {number}/{transport}, because {why}"
        for link in lan_options(spec).links if LAN_ADDRESS in required_access(spec) else ():
            if lan and lan.lacks_uplink(link):
                yield f"cannot give it {link.address or 'an address'} on the LAN"


def _key(owner: str, spec: VmSpec) -> str:
    return f"{owner}/{spec.runs_in or (spec.scaling.service if spec.scaling else spec.name)}"
