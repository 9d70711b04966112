"""Decides which of this node's VMs get traffic, and drains a VM before it is signalled or paused.

A VM serves while its guest is ready, not paused, and healthy. Without a health check, healthy means that the service listens
and is not in a crash loop. The `Announcer` tells the other nodes.

A drain lasts until it is released, or the process exits. A paused guest stays drained until it resumes.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import structlog
import trio

from formation.core.model.ingress import publication_in
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.spec import Desired, VmRecord
from formation.core.spec.layout import options_of
from formation.net.dns.index import Machine, Names, Presence, targets_of
from formation.net.dns.zone import TTL_MESH_S
from formation.net.rotation.announcer import Announcer
from formation.releases import Capability
from formation.vmm.containers.handle import Container, is_dormant
from formation.vmm.dependencies import State
from formation.vmm.eviction import shall_run
from formation.vmm.guest.health import Health
from formation.vmm.hypervisor.interface import BootedVm, lacks_service
from formation.vmm.hypervisor.sleeping import SleepingVm
from formation.vmm.lifecycle.port_check import accepts_connections
from formation.vmm.machine.states import Failing, Present
from formation.vmm.machine.steps import Trait
from formation.vmm.runtime_state import RuntimeState

log = structlog.get_logger(__name__)

# The wait for requests in flight, which a WebSocket or a download would otherwise extend for ever. Kubernetes' default
# grace period.
DRAIN_S_MAX = 30.0
# The wait if no other replica serves, because new requests fail meanwhile, or if the guest is unhealthy.
SHORT_DRAIN_S_MAX = 10.0
# Name servers do not acknowledge a drain. This is for its announcement to reach this node's own, and those of other nodes.
OWN_ANNOUNCEMENT_S = 0.1
ANNOUNCEMENT_S = 0.5
# The TTL of mesh addresses before version 0.5.0.
FORMER_TTL_MESH_S = 5
# A proxy that reads the Docker API acknowledges no drain. Traefik inspects every container again, and then waits up to 2 s.
PROXY_RELOAD_S = 15.0
# How long a replica on a draining node waits for the previous one to serve again: a boot, or a typical migration.
TURN_WAIT_S_MAX = 300.0
TURN_POLL_S = 0.5
# 0.25, 0.5, … 4 s between port checks. Each costs an emulated guest tens of milliseconds.
PORT_CHECK_PAUSE_S_MIN = 0.25
PORT_CHECK_PAUSE_S_MAX = 4.0


@dataclass(slots=True)
class _Guest:
    """What is known about one VM process."""

    vm: BootedVm
    record: VmRecord
    """The last record seen, because a deleted VM has none."""
    drained_until_s: float = -math.inf
    keeps_running: bool = False
    """Whether the drain is for a migration or a snapshot, during which the guest can still serve."""
    published_ports: set[int] = field(default_factory=set)
    names_serial: int = -1
    """The serial of the name index for which `published_ports` was computed."""
    open_ports: set[int] = field(default_factory=set)
    checked_ports: set[int] = field(default_factory=set)
    """The ports whose check has been started."""

    def is_same_boot(self, vm: BootedVm) -> bool:
        """Whether another process or a saved guest continues this one."""
        return self.vm.started_ms == vm.started_ms


@dataclass(eq=False, repr=False, kw_only=True)
class TrafficGate:
    """Keeps the announced state of this node's VMs current."""

    state: State
    names: Names
    announcer: Announcer
    runtimes: Mapping[str, RuntimeState]
    """The in-memory state by VM id."""
    spawn_supervised: Callable[..., Any]
    """Starts a background task."""
    refresh_names: Callable[[BootedVm], Awaitable[None]]
    """Brings the name server in an app VM up to date."""

    def __post_init__(self) -> None:
        self._guests: dict[str, _Guest] = {}
        self._last_to_leave: dict[tuple[str, str], str] = {}
        """(owner, service) -> the replica that a node drain has moved last."""

    def update(self, vm_id: str) -> None:
        """Announce a VM's current state. Call it whenever that may have changed."""
        guest = self._guest(vm_id)
        # As in Compose, a service that keeps ending or has not opened its port has started all the same.
        has_started = guest is not None and (guest.vm.boot_ms is not None or bool(guest.vm.agent.problem))
        may_serve = guest is not None and not (guest.vm.is_paused or lacks_service(guest.vm))
        self.announcer.set_started(vm_id, has_started and may_serve)
        self.announcer.set_serving(vm_id, guest is not None and may_serve and self._is_serving(guest, self.runtimes[vm_id]))
        if guest is not None and guest.vm.is_paused:
            if guest.record.spec.desired is Desired.PAUSED:
                self.announcer.begin_drain(vm_id, has_successor=False)
        elif (
            guest is None
            or trio.current_time() >= guest.drained_until_s
            or (guest.keeps_running and self.announcer.is_draining(vm_id) and not self._successors(guest))
        ):
            self.announcer.end_drain(vm_id)

    def presence(self, record: VmRecord) -> Presence | None:
        """Return a placed VM's current state, wherever it is; None if its node is unreachable."""
        assert record.placement is not None
        if self._guest(record.vm_id) is not None:
            return self.announcer.presence(record.vm_id)
        return self.names.presence(record.placement.node_id, record.vm_id)

    async def drain(self, vm_id: str, *, limit_s: float = DRAIN_S_MAX, keeps_running: bool = False) -> None:
        """Take a VM out of rotation until `release`, and wait for the requests in flight if it is published.

        In a swap with a stand-in, also wait until the DNS answers with its address have expired.

        Args:
          keeps_running: the guest will only pause briefly. It is then drained only for as long as another replica serves,
            because delaying requests is better than rejecting them.
        """
        guest, machine = self._guest(vm_id), self.names.machine(vm_id)
        # A gate has ended the requests, and holds the new ones, which the ingress would reject for a drained VM.
        if guest is None or (machine is not None and machine.is_gated):
            return
        if containers := self._containers(guest):
            async with trio.open_nursery() as nursery:
                for each in containers:
                    nursery.start_soon(partial(self.drain, each, limit_s=limit_s, keeps_running=keeps_running))
        successors = self._successors(guest)
        has_successor = bool(successors)
        if keeps_running and not has_successor:
            return
        guest.drained_until_s, guest.keeps_running = math.inf, keeps_running
        self.announcer.begin_drain(vm_id, has_successor=has_successor)
        if guest.vm.is_paused:
            return
        began_s = trio.current_time()
        if not keeps_running and has_successor and self._may_have_proxy(guest.record):
            await trio.sleep(min(limit_s, PROXY_RELOAD_S))
        elif not keeps_running and any(guest.record.spec.stands_in_for or each.stands_in_for for each in successors):
            with trio.move_on_after(limit_s):
                await self._outlive_answers(guest.vm)
        if not self._published_ports(guest):
            return
        late = await self.announcer.wait_drained(vm_id, limit_s=limit_s if has_successor else min(limit_s, SHORT_DRAIN_S_MAX))
        log.info("vm.drained", vm_id=vm_id, took_ms=round((trio.current_time() - began_s) * 1000), unacknowledged=late)

    async def _outlive_answers(self, vm: BootedVm) -> None:
        """Wait until no name server gives a drained guest's address, and the last answer with it has expired."""
        view = self.state.view
        await trio.sleep(ANNOUNCEMENT_S if len(view.nodes()) > 1 else OWN_ANNOUNCEMENT_S)
        if isinstance(vm, Container):
            await self.refresh_names(vm.app.process)
        await trio.sleep(TTL_MESH_S if view.has_level(Capability.SHORT_MESH_TTL.since) else FORMER_TTL_MESH_S)

    def release(self, vm_id: str, *, after_s: float = 0.0) -> None:
        """End a drain, unless the guest is paused."""
        if (guest := self._guests.get(vm_id)) is not None:
            guest.drained_until_s = trio.current_time() + after_s
            for each in self._containers(guest):
                if not self.runtimes[each].is_doing(Trait.DRAINS):
                    self.release(each, after_s=after_s)
        self.update(vm_id)

    def _containers(self, guest: _Guest) -> list[str]:
        running = (runtime.live_vm for runtime in self.runtimes.values()) if guest.record.spec.is_app_vm else ()
        return [vm.vm_id for vm in running if isinstance(vm, Container) and vm.app.vm_id == guest.vm.vm_id]

    async def wait_turn(self, vm_id: str) -> None:
        """Wait until the previous replica that left this draining node serves again. Call `drain` right afterwards."""
        guest = self._guest(vm_id)
        if guest is None or guest.record.spec.scaling is None or not self._is_serving(guest, self.runtimes[vm_id]):
            return
        service = (guest.record.owner, guest.record.spec.scaling.service)
        previous, deadline_s = "", math.inf
        while (last := self._last_to_leave.get(service, vm_id)) != vm_id and self._is_under_way(last):
            if last != previous:
                previous, deadline_s = last, trio.current_time() + TURN_WAIT_S_MAX
            if trio.current_time() >= deadline_s:
                break
            await trio.sleep(TURN_POLL_S)
        self._last_to_leave = {key: each for key, each in self._last_to_leave.items() if self._is_under_way(each)}
        self._last_to_leave[service] = vm_id

    def _successors(self, guest: _Guest) -> list[Machine]:
        record = guest.record
        return self.names.live_siblings(record.owner, targets_of(record.spec), record.vm_id)

    def _may_have_proxy(self, record: VmRecord) -> bool:
        """The socket may be in any of the owner's networks, because a socket proxy can pass it on."""
        own = (each.spec for each in self.state.view.vms() if each.owner == record.owner and each.spec.runs_in)
        return record.spec.app is not None and any(options_of(spec).docker_sockets for spec in own)

    def _is_under_way(self, vm_id: str) -> bool:
        record, machine = self.state.view.vm(vm_id), self.names.machine(vm_id)
        if record is None or machine is None or record.placement is None or not shall_run(record):
            return False
        return self.announcer.is_draining(vm_id) or not self.names.is_live(machine)

    def _guest(self, vm_id: str) -> _Guest | None:
        runtime, guest = self.runtimes.get(vm_id), self._guests.get(vm_id)
        record = self.state.view.vm(vm_id) or (guest.record if guest is not None else None)
        if runtime is None or runtime.vm is None or runtime.vm.has_ended or record is None:
            self._guests.pop(vm_id, None)
            return None
        if guest is not None and (runtime.is_asleep or isinstance(guest.vm, SleepingVm)) and guest.is_same_boot(runtime.vm):
            guest.vm = runtime.vm
        if guest is None or guest.vm is not runtime.vm:
            guest = self._guests[vm_id] = _Guest(runtime.vm, record)
        guest.record = record
        return guest

    def _is_serving(self, guest: _Guest, runtime: RuntimeState) -> bool:
        vm, state = guest.vm, runtime.guest
        if not isinstance(state, Present) or isinstance(state, Failing) or vm.boot_ms is None or vm.stall_reason:
            return False
        if guest.record.spec.health is not None:
            return state.service.health is Health.HEALTHY and guest.record.spec.job is None
        ports, problem = self._published_ports(guest), parse_reason(vm.agent.problem)
        if runtime.is_asleep or is_dormant(vm):
            # It cannot be checked, and must get the request that wakes it.
            guest.open_ports |= ports
            guest.checked_ports |= ports
        for port in ports - guest.checked_ports:
            guest.checked_ports.add(port)
            self.spawn_supervised("port check", self._check_port, guest, port)
        if problem is Reason.CRASH_LOOP:
            return False
        # The guest reports only on the exposed ports, and the published ones may be others.
        # One open port is enough, or publishing an unused one would take all replicas out at once.
        return bool(ports & guest.open_ports) if ports else problem is not Reason.NOT_LISTENING

    def _published_ports(self, guest: _Guest) -> set[int]:
        """Return the guest ports to which ingress nodes send requests, or did until just now."""
        names, record, spec = self.names, guest.record, guest.record.spec
        if guest.names_serial == names.serial:
            return guest.published_ports
        # The index has dropped a deleted VM, but not its owner's claims.
        keys = names.published_for(record.vm_id) if names.machine(record.vm_id) else names.published
        targets = targets_of(spec)
        claims = (*(names.published[key] for key in keys), *(claim for _, claim in names.replaced_claims()))
        found = (publication_in(claim.note) for claim in claims if claim.owner == record.owner)
        ports = {port for to in found if to is not None and to.target in targets for port in (to.port, to.tls_port)}
        ports &= {port.guest_port for port in (*spec.publish, *record.status.ports) if port.transport == "tcp"}
        guest.published_ports, guest.names_serial = ports, names.serial
        return ports

    async def _check_port(self, guest: _Guest, port: int) -> None:
        """Wait until a port accepts connections."""
        pause_s = PORT_CHECK_PAUSE_S_MIN
        while not guest.vm.has_ended and port not in guest.open_ports:
            if not guest.vm.is_paused and await accepts_connections(guest.vm, port):
                guest.open_ports.add(port)
                self.update(guest.vm.vm_id)
                return
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, PORT_CHECK_PAUSE_S_MAX)
