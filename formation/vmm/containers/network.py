"""Keeps the network inside each running app VM, and its hypervisor's port forwards, in line with its containers.

The guest records which namespace each container has, and is asked once per hypervisor process. A port is forwarded only after
that, so it never leads to another container of a migrated or restored guest.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError, FormationError, HostError, UnavailableError
from formation.core.model.guest_exec import Frame, Kind, Program
from formation.core.own_names import own_name
from formation.core.spec import PortMap, VmPhase, VmRecord
from formation.core.spec.containers import containers_of
from formation.core.spec.sealing import is_offline
from formation.core.units import MIB
from formation.net.containers.namespaces import Membership, assign_namespaces, network_of, private_address
from formation.net.containers.router_plan import Container, MeshRoutes, parse_listing, write_plan
from formation.net.lan.service import LanService
from formation.net.lease import TapAnswer, TapOffer
from formation.net.service import NetService
from formation.pack.guest import AGENT_PROGRAM
from formation.state.change_feed import Level
from formation.vmm.containers.lan import GuestLan
from formation.vmm.dependencies import State
from formation.vmm.devices.published_ports import GuestPorts
from formation.vmm.guest.agent import KEPT_OUTPUT_SIZE_MAX_BYTES
from formation.vmm.guest.exit_reason import printable
from formation.vmm.hypervisor.interface import BootedVm

log = structlog.get_logger(__name__)

# A check compares a few numbers in the node's memory.
POLL_S = 0.5
RETRY_S_MAX = 30.0
# Creating the namespaces of the largest app, in an emulated guest on a busy host.
GUEST_TIMEOUT_S = 120.0
# The report of a migration waits this long for the ports.
RECEIVE_TIMEOUT_S = 15.0
# FILE_SIZE_MAX in pack/guest/home.c. Eighty services with a few aliases take a tenth of it.
PLAN_SIZE_MAX_BYTES = 2 * MIB

_ROUTER = (AGENT_PROGRAM, "router")
_STARTED = (VmPhase.BOOTING, VmPhase.RUNNING, VmPhase.PAUSED)
_ENDED = (VmPhase.STOPPED, VmPhase.FAILED)
_RESTART_HINT = "if this lasts, restart the app's VM with: formation vm restart"


@dataclass(slots=True)
class _Router:
    """What is known about the guest of one hypervisor process."""

    vm: BootedVm
    lan: GuestLan
    lock: trio.Lock = field(default_factory=trio.Lock)
    is_read: bool = False
    has_mesh: bool = False
    memberships: dict[str, Membership] = field(default_factory=dict)
    containers: dict[str, Container] = field(default_factory=dict)
    used_numbers: set[int] = field(default_factory=set)
    """The namespaces in which a container may have run."""
    plan: bytes = b""
    """Empty unless the guest is known to have it."""


class ContainerNetworks:
    """Connects the containers of this node's app VMs."""

    def __init__(self, *, state: State, net: NetService, lan: LanService | None) -> None:
        self._state, self._net, self._lan = state, net, lan
        self._routers: dict[str, _Router] = {}
        self.is_cut_off: Callable[[str], bool] = lambda _app_vm_id: False
        """Whether an app VM must itself refuse its containers' outbound connections."""

    async def prepare(self, app_vm: BootedVm, container_id: str) -> None:
        """Give a container its namespace and the ports of its lease, before it starts. Raises `FormationError`."""
        router = self._router(app_vm)
        async with router.lock:
            await self._update_guest(router)
            # A namespace without its owner would lead a VPN's client straight to the internet.
            own = router.memberships.get(container_id)
            if own is None or Membership(own.number, is_owner=True) not in router.memberships.values():
                raise _no_namespace_error(self._state.view.vm(container_id))
            await _renew(router, own.number)
            await self._forward(router, container_id)
        await router.lan.wait_for_addresses(router.containers[container_id])

    async def configure_ports(self, app_vm: BootedVm, container_id: str) -> str:
        """`NetService.configure_ports` for a ready container. Raises `FormationError`."""
        router = self._router(app_vm)
        async with router.lock:
            await _read(router)
            if (membership := router.memberships.get(container_id)) is None:
                raise _no_namespace_error(self._state.view.vm(container_id))
            await self._attach_migrated(container_id)
            await self._forward(router, container_id)
            return await self._net.configure_ports(container_id, _ContainerPorts(app_vm, self._net, container_id, membership))

    async def receive(self, app_vm: BootedVm) -> list[str]:
        """Open the ports of a guest that has just migrated here, and return the ids of the containers that have them.

        The others get theirs, or an error, from `configure_ports`.
        """
        router, opened = self._router(app_vm), []
        with trio.move_on_after(RECEIVE_TIMEOUT_S), suppress(FormationError):
            async with router.lock:
                await _read(router)
                records = containers_of(app_vm.vm_id, self._state.view.vms())
                for record in sorted(records, key=lambda each: not each.spec.host_ports):
                    if record.vm_id in router.memberships and record.status.phase in _STARTED:
                        await self._attach_migrated(record.vm_id)
                        await self._forward(router, record.vm_id)
                        opened.append(record.vm_id)
        return opened

    async def follow(self, app_vm: BootedVm) -> None:
        """Keep a ready app VM's names, routes and port forwards current, until its process ends."""
        router, pause_s = self._router(app_vm), POLL_S
        followed: object = None
        while not app_vm.has_ended:
            if not app_vm.is_paused and (inputs := self._inputs(router)) != followed:
                try:
                    await self._update(router)
                    followed, pause_s = inputs, POLL_S
                except FormationError as exc:
                    # A guest that shuts down or falls asleep interrupts one attempt.
                    if pause_s > POLL_S:
                        log.warning("vm.containers_not_connected", vm_id=app_vm.vm_id, error=exc.message)
                    pause_s = min(2 * pause_s, RETRY_S_MAX)
            if not app_vm.is_paused:
                with suppress(FormationError):
                    await router.lan.report_if_due(router.containers)
            await trio.sleep(pause_s)

    async def refresh(self, app_vm: BootedVm) -> None:
        """Do now what `follow` would do next. That also retries and reports a failure."""
        with suppress(FormationError):
            await self.update(app_vm)

    async def update(self, app_vm: BootedVm) -> None:
        """Return once the guest has the present plan. Raises `FormationError`."""
        await self._update(self._router(app_vm))

    def private_addresses(self, app_vm_id: str) -> dict[str, str]:
        """Return the addresses at which an app VM's containers reach each other without the mesh, by id."""
        memberships = self._routers[app_vm_id].memberships if app_vm_id in self._routers else {}
        return {vm_id: private_address(each.number) for vm_id, each in memberships.items()}

    def _router(self, vm: BootedVm) -> _Router:
        self._routers = {vm_id: each for vm_id, each in self._routers.items() if not each.vm.has_ended}
        new = _Router(
            vm, GuestLan(state=self._state, access=self._net.access, lan=self._lan, run_router=partial(_run_router, vm))
        )
        if vm.has_ended:
            return new
        if vm.vm_id not in self._routers or self._routers[vm.vm_id].vm is not vm:
            self._routers[vm.vm_id] = new
        return self._routers[vm.vm_id]

    def _inputs(self, router: _Router) -> object:
        """Return a value that changes whenever `_update` may have work."""
        view, scopes = self._state.view, self._net.scopes
        own = [(view.ipv4_address(vm_id), self._phase(vm_id), self._net.lease(vm_id)) for vm_id in router.containers]
        return (
            scopes.names.serial,
            scopes.networks.serial,
            view.ipv4_range(),
            bool(router.plan),
            self.is_cut_off(router.vm.vm_id),
            own,
            router.lan.inputs(router.containers),
        )

    def _phase(self, vm_id: str) -> VmPhase | None:
        shown = self._state.view.vm(vm_id, Level.OBSERVED)
        return None if shown is None else shown.status.phase

    async def _update(self, router: _Router) -> None:
        async with router.lock:
            await self._close_unused_ports(router)
            await self._update_guest(router)
            for vm_id in (each for each in router.memberships if self._phase(each) in _STARTED):
                # The container's own step meets the same error, and reports it.
                with suppress(FormationError):
                    await self._forward(router, vm_id)

    async def _attach_migrated(self, vm_id: str) -> None:
        if self._net.lease(vm_id) is None and (record := self._state.view.vm(vm_id)) is not None:
            await self._net.attach_nic(
                vm_id, record.spec.publish, record.spec.local_ports, may_bind_later=True, is_offline=is_offline(record.spec)
            )

    async def _forward(self, router: _Router, vm_id: str) -> None:
        if (lease := self._net.lease(vm_id)) is not None:
            await self._net.forward_ports(
                router.vm, vm_id, lease.forwards_to(private_address(router.memberships[vm_id].number))
            )

    async def _close_unused_ports(self, router: _Router) -> None:
        lease = self._net.lease(router.vm.vm_id)
        for vm_id in lease.container_forwards if lease is not None else ():
            if self._net.lease(vm_id) is None or (self._phase(vm_id) in _ENDED and not self._net.is_gated(vm_id)):
                await self._net.forward_ports(router.vm, vm_id, ())

    async def _update_guest(self, router: _Router) -> None:
        await _read(router)
        # The containers of a deleted app VM need their network until they have stopped.
        if (record := self._state.view.vm(router.vm.vm_id)) is None:
            return
        mesh = self._mesh_routes(router)
        router.containers = self._find_containers(router, record.owner, is_on_mesh=mesh is not None)
        lan_lines = await router.lan.plan_lines(router.containers)
        plan = write_plan(
            list(router.containers.values()),
            networks=self._net.scopes.networks,
            mesh=mesh,
            lan_lines=lan_lines,
            is_cut_off=self.is_cut_off(record.vm_id),
        )
        if len(plan) > PLAN_SIZE_MAX_BYTES:
            raise ConflictError("the app's services have too many names", hint="remove some of their network aliases")
        if plan != router.plan:
            router.plan, router.memberships = b"", {vm_id: each.membership for vm_id, each in router.containers.items()}
            await _run_router(router.vm, "apply", plan=plan)
            router.plan = plan

    def _mesh_routes(self, router: _Router) -> MeshRoutes | None:
        lease = self._net.lease(router.vm.vm_id)
        if not router.has_mesh or lease is None or lease.mesh is None:
            return None
        ipv4_prefix = str(self._state.view.ipv4_range() or "")
        return MeshRoutes(name_server=lease.mesh.name_server, ipv6_prefix=lease.mesh.prefix, ipv4_prefix=ipv4_prefix)

    def _find_containers(self, router: _Router, owner: str, *, is_on_mesh: bool) -> dict[str, Container]:
        view = self._state.view
        # Until it is final, a record can name any VM.
        own = (each for each in containers_of(router.vm.vm_id, view.vms()) if each.owner == owner)
        records = sorted(own, key=lambda each: (each.created_ms, each.vm_id))
        deleted = [vm_id for vm_id in router.containers if view.vm(vm_id) is None and self._net.lease(vm_id) is not None]
        memberships = assign_namespaces(records, router.memberships, deleted=deleted)
        describe = partial(self._describe, is_on_mesh=is_on_mesh)
        found = {each.vm_id: describe(each, memberships[each.vm_id]) for each in records if each.vm_id in memberships}
        # A nearly full range reuses an address at once.
        taken = {each.ipv4 for each in found.values() if each.ipv4}
        for vm_id in deleted:
            if vm_id in memberships and router.containers[vm_id].ipv4 not in taken:
                found[vm_id] = replace(router.containers[vm_id], membership=memberships[vm_id], is_deleted=True)
        return found

    def _describe(self, record: VmRecord, membership: Membership, *, is_on_mesh: bool) -> Container:
        names = self._net.scopes.names
        machine = names.machine(record.vm_id)
        return Container(
            record=record,
            membership=membership,
            ipv4=str(self._state.view.ipv4_address(record.vm_id) or "") if is_on_mesh else "",
            ipv6=str(names.mesh_address(record.vm_id)) if is_on_mesh and names.mesh_address else "",
            is_live=machine is not None and names.is_live(machine),
        )


@dataclass(frozen=True, slots=True)
class _ContainerPorts:
    """Implements `RunningGuest`."""

    vm: BootedVm
    net: NetService
    container_id: str
    membership: Membership

    async def offer_tap(self, offer: TapOffer, ports: tuple[PortMap, ...], *, is_repeated: bool) -> TapAnswer:
        if not self.membership.is_owner:
            # Its UDP replies would have the owner's address, and a namespace has only one set of rules for them.
            return TapAnswer(is_accepted=False)
        guest = GuestPorts(self.vm, command=(*_ROUTER, "ports", str(self.membership.number)))
        return await guest.offer_tap(offer, ports, is_repeated=is_repeated)

    async def move_ports(self, ports: tuple[PortMap, ...], *, old: str, new: str) -> None:
        if (lease := self.net.lease(self.container_id)) is None:
            return
        address, moved = private_address(self.membership.number), msgspec.structs.replace(lease, bind_address=new)
        try:
            await self.net.forward_ports(self.vm, self.container_id, moved.forwards_to(address))
        except FormationError:
            await self.net.forward_ports(self.vm, self.container_id, lease.forwards_to(address))
            raise


async def _read(router: _Router) -> None:
    if not router.is_read:
        router.has_mesh, router.memberships = parse_listing(await _run_router(router.vm, "list"))
        router.used_numbers = {each.number for each in router.memberships.values()}
        router.is_read = True


async def _renew(router: _Router, number: int) -> None:
    """Start from a new namespace, as Docker does, without the interfaces and settings that the last run has left."""
    if number in router.used_numbers:
        plan, router.plan = router.plan, b""
        await _run_router(router.vm, "renew", str(number))
        router.plan = plan
    router.used_numbers.add(number)


async def _run_router(vm: BootedVm, *arguments: str, plan: bytes = b"") -> bytes:
    """Run `agent router`, and return its output. Raises `FormationError`."""
    output = b""
    with trio.move_on_after(GUEST_TIMEOUT_S):
        async with vm.agent.start(Program(arguments=(*_ROUTER, *arguments)), is_for_containers=True) as program:
            await program.send(Frame(Kind.DATA, plan))
            await program.send(Frame(Kind.END))
            while (frame := await program.receive()).kind is not Kind.EXIT:
                output = (output + frame.data)[:KEPT_OUTPUT_SIZE_MAX_BYTES]
        if status := frame.data[0]:
            cause = printable(output) or f"the guest's agent exited with status {status}"
            raise HostError(f"cannot set up the network of the app's services: {cause}", hint=_RESTART_HINT)
        return output
    raise UnavailableError(f"the app's VM did not set up its network within {GUEST_TIMEOUT_S:.0f} s", hint=_RESTART_HINT)


def _no_namespace_error(record: VmRecord | None) -> FormationError:
    if record is not None and (name := network_of(record)):
        return UnavailableError(f"it uses the network of {own_name(name)}, which is not in its app's VM", hint="formation up")
    return UnavailableError("its app's VM has no address for it", hint="wait until the app's deleted services have stopped")
