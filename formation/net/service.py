"""Leases host ports and a network interface to each VM, and keeps the published ports reachable.

The hypervisor always listens on a VM's ports, which reserves them and serves them through user-mode networking. On a root node
with the mesh, the kernel diverts their traffic to the VM's tap once the guest is ready and has agreed (`configure_ports`).

Rules: (1) a lease is on disk before it is used, and survives restarts of the VM and the node until `detach_nic`; (2)
`attach_nic` must be called while the hypervisor is not running, because it tests ports by binding them; (3) if another process
takes a port before the hypervisor does, the hypervisor fails and the caller attaches again; (4) a lease's address is one at
which its ports are served, or else empty.

A container has a lease of its own, and is attached while its app VM runs. That VM's hypervisor starts without ports, and gets
them from `forward_ports`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import random
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Set
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Network
from itertools import chain
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from formation.core.config import DETECTED_ADDRESSES
from formation.core.errors import FormationError, HostError
from formation.core.files.atomic_write import holds, replace_durably
from formation.core.files.formats import encode_file, read_list
from formation.core.linux.host_addresses import has_address, host_addresses
from formation.core.linux.private_ranges import own_addresses
from formation.core.spec import PortMap
from formation.net.access import AllowedAccess
from formation.net.config.acl import Networks
from formation.net.config.egress import EgressTarget, Rule
from formation.net.config.port_rules import Guest, Publication, StandbyPort
from formation.net.config.ports import DYNAMIC_PORT_COUNT, plan_ports
from formation.net.dns.index import Names
from formation.net.dns.scope import Scopes
from formation.net.host.kernel_ports import KernelPorts
from formation.net.host.public_address import (
    ANY_IPV4,
    ANY_IPV6,
    LOCAL_ONLY,
    LOOPBACK,
    Listening,
    is_port_free,
    listening_of,
    source_address,
)
from formation.net.lease import Forward, NicLease, PortForwarder, RunningAppVm, RunningGuest, TapOffer
from formation.net.linux.namespace import is_namespace
from formation.net.mesh import MeshService, mac_of
from formation.supervision import TaskStatus, supervise

log = structlog.get_logger(__name__)

# How soon the kernel path notices a guest's exit or a flushed rule set. A check takes about a millisecond.
SWEEP_S = 1.0
# The delay after the kernel or a guest failed. The ports are served by the hypervisor meanwhile.
RETRY_S = 30.0
# How often a guest on the kernel path is asked again, because it may have started to forward packets, as Docker does.
RECHECK_S = 30.0
# One process in an emulated guest on a busy host. The VM is reported as ready only afterwards.
GUEST_TIMEOUT_S = 15.0
# How soon a change of the machine's address is noticed.
DETECT_S = 2.0
NOTICE_START = "its published ports"
"""The first words of each notice in a VM's status."""

_STOP_TIMEOUT_S = 4.0
_FILE_NAME = "leases.json"
_REPAIR_HINT = "remove the file, then restart this node's VMs so that their ports are reserved again"
_RESTART = "restart the VM with: formation vm restart"


class NetService:
    """Manages the VMs' network leases.

    Args:
      data_dir: the service's directory, created if missing.
      public_address: the setting of that name.
      rng: picks the start of the dynamic port search, so that nodes on one machine rarely collide.
      reach: the operator's exceptions to the guests' egress policy.
      mesh_ipv6: the mesh's IPv6 prefixes.
      guest_ipv4: returns a VM's IPv4 mesh address if its guest has it.
      may_open: returns whether a VM's ports may leave the loopback address if the public address is detected; None: unknown.
      app_vm_of: returns the id of a container's app VM; empty for any other VM.
    """

    def __init__(
        self,
        *,
        data_dir: Path,
        public_address: str,
        rng: random.Random,
        reach: tuple[EgressTarget, ...] = (),
        mesh_ipv6: tuple[IPv6Network, ...] = (),
        guest_ipv4: Callable[[str], IPv4Address | None] = lambda _: None,
        may_open: Callable[[str], bool | None] = lambda _: True,
        app_vm_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._path = data_dir / _FILE_NAME
        self._setting = public_address
        self._detected, self._detected_s = listening_of(public_address), time.monotonic()
        self._may_open = may_open
        self._app_vm_of = app_vm_of
        self._reach = reach
        self._mesh_ipv6 = mesh_ipv6
        self._guest_ipv4 = guest_ipv4
        self._rng = rng
        self._lock = trio.Lock()
        data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._leases = {lease.vm_id: lease for lease in read_list(self._path, "leases", NicLease, fix=_REPAIR_HINT)}
        self.is_of_ingress: Callable[[int], bool] = lambda _: False
        """Whether this node's ingress uses a TCP port. The ingress sets it."""
        self._mesh: MeshService | None = None
        self.forwarder: PortForwarder | None = None
        self.scopes = Scopes(names=Names(founders={}), networks=Networks())
        """The names and networks by which containers are connected. The node sets it."""
        self.access = AllowedAccess()
        self.rules_of: Callable[[str], tuple[Rule, ...]] = lambda _: ()
        """Returns the egress rules of a VM's app. The node sets it."""
        self._reserving: list[Collection[PortMap]] = []
        self._kernel: KernelPorts | None = None
        self._kernel_retry_at = 0.0
        self.kernel_error: HostError | None = None
        """Why the kernel path failed on this node; None if it works, or the node does not have it."""
        self._on_tap: frozenset[str] = frozenset()
        """The VMs whose ports take the kernel path."""
        self.standby: frozenset[StandbyPort] = frozenset()
        """The forwarded ports that the kernel would serve if this process ended now."""
        self._guest_retry_at: dict[str, float] = {}
        self._recheck_at: dict[str, float] = {}
        self._unmoved: dict[str, str] = {}
        """Why a VM's hypervisor still listens on a previous address, by VM id."""

    @property
    def listening(self) -> Listening:
        """Where published ports listen now."""
        may_change = self._setting in DETECTED_ADDRESSES or self._detected.needs_ipv6
        if may_change and time.monotonic() - self._detected_s >= DETECT_S:
            found, self._detected_s = listening_of(self._setting), time.monotonic()
            # A machine that has lost its address usually gets the same one back.
            self._detected = self._detected if found.address == LOOPBACK else found
        return self._detected

    @property
    def public_address(self) -> str:
        """This node's hostname or current IP address."""
        return self.listening.address

    def _listening_for(self, vm_id: str) -> Listening:
        may_open = self._may_open(vm_id) if self._setting in DETECTED_ADDRESSES else True
        if may_open is None:
            may_open = (lease := self._leases.get(vm_id)) is not None and lease.bind_address != LOOPBACK
        return self.listening if may_open else LOCAL_ONLY

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain the kernel path until cancelled; it stays for the guests that keep running. Start the mesh first."""
        namespace = self._mesh.namespace if self._mesh is not None else None
        if namespace is None or not is_namespace(namespace):
            task_status.started(None)
            return
        self._kernel = KernelPorts(namespace)
        try:
            async with self._lock:
                await self._sync_kernel()
            task_status.started(None)
            await supervise("published ports", self._keep_kernel_path)
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + _STOP_TIMEOUT_S):
                await self._sync_kernel()

    async def _keep_kernel_path(self) -> None:
        while True:
            await trio.sleep(SWEEP_S)
            async with self._lock:
                await self._sync_kernel()

    def vms_on_mesh(self) -> tuple[str, ...]:
        """Return the ids of the VMs that have a mesh interface."""
        return tuple(lease.vm_id for lease in self._leases.values() if lease.mesh is not None and not lease.app_vm_id)

    @property
    def mesh_port(self) -> int:
        """The UDP port of this node's tunnels; 0 if it has none."""
        return self._mesh.end.port if self._mesh is not None and self._mesh.end is not None else 0

    def use_mesh(self, mesh: MeshService) -> None:
        """Give VMs a mesh interface from now on."""
        self._mesh = mesh

    async def apply_firewall(self) -> None:
        """Return once the mesh's firewall enforces the present state for every VM with an interface. Raises `HostError`."""
        if self._mesh is not None and self.vms_on_mesh():
            await self._mesh.reconcile()

    async def attach_nic(
        self,
        vm_id: str,
        publish: Collection[PortMap],
        local_ports: Collection[PortMap] = (),
        *,
        may_bind_later: bool = False,
        is_offline: bool = False,
    ) -> NicLease:
        """Give a VM a network interface and reserve its published and its local ports.

        Idempotent, except that dynamic ports that another process took meanwhile are replaced.

        Args:
          may_bind_later: the guest runs elsewhere for now, and its hypervisor can move ports.
          is_offline: see `NicLease`.

        Raises:
          HostError: a fixed port is in use, no port is free, an interface cannot be created, or the lease cannot be written.
        """
        async with self._lock:
            if self.forwarder is not None:
                self.forwarder.check_may_take(vm_id, (*publish, *local_ports))
            forwarded = {(port.transport, port.host_port) for port in publish if may_bind_later and self._is_forwarded(port)}
            with self._reserve(local_ports if forwarded else (*publish, *local_ports)):
                lease = replace(await self._new_lease(vm_id, publish, local_ports, forwarded=forwarded), is_offline=is_offline)
                if lease != self._leases.get(vm_id):
                    await self._write({**self._leases, vm_id: lease})
                    log.info("net.attached", vm_id=vm_id, ports=[p.host_port for p in lease.ports])
            await self._sync_kernel()
            return lease

    async def _new_lease(
        self, vm_id: str, publish: Collection[PortMap], local_ports: Collection[PortMap], *, forwarded: Set[tuple[str, int]]
    ) -> NicLease:
        before, listening = self._leases.get(vm_id), self._listening_for(vm_id)
        self._unmoved.pop(vm_id, None)
        others, app_vm_id = self._others_ports(vm_id), self._app_vm_of(vm_id)
        own = self._bound_by_app_vm(app_vm_id)
        ports = plan_ports(
            publish,
            previous=before.ports if before else (),
            taken=others | {(p.transport, p.host_port) for p in local_ports},
            is_free=lambda transport, port: (transport, port) in forwarded | own or self._is_free(listening, transport, port),
            start_index=self._rng.randrange(DYNAMIC_PORT_COUNT),
            is_of_ingress=self.is_of_ingress,
            mesh_port=self.mesh_port,
        )
        local = plan_ports(
            local_ports,
            previous=before.local_ports if before else (),
            taken=others | {(p.transport, p.host_port) for p in ports},
            is_free=lambda transport, port: (transport, port) in own or is_port_free(LOOPBACK, transport, port),
            start_index=self._rng.randrange(DYNAMIC_PORT_COUNT) if local_ports else 0,
            is_of_ingress=self.is_of_ingress,
            mesh_port=self.mesh_port,
        )
        return NicLease(
            vm_id=vm_id,
            address=listening.user_mode_address,
            bind_address="" if forwarded else listening.bound,
            ports=ports,
            local_ports=local,
            mac=mac_of(vm_id, device=0),
            mesh=await self._mesh.attach(vm_id, app_vm_id) if self._mesh is not None else None,
            app_vm_id=app_vm_id,
        )

    def _bound_by_app_vm(self, app_vm_id: str) -> set[tuple[str, int]]:
        lease = self._leases.get(app_vm_id)
        return set() if lease is None else {each.key for each in (*lease.added_forwards, *lease.uncertain_forwards)}

    async def forward_ports(self, app_vm: RunningAppVm, container_id: str, wanted: tuple[Forward, ...]) -> None:
        """Give a running hypervisor exactly these forwards for one container. Calls for one app VM must not overlap.

        Raises:
          FormationError: a port is taken, the hypervisor has exited, or the lease cannot be written.
        """
        if (lease := self._leases.get(app_vm.vm_id)) is None:
            return
        before, keys = lease.container_forwards.get(container_id, ()), {each.key for each in wanted}
        added = [each for each in wanted if each not in before]
        # A deleted container may still have one of the ports.
        removed = [each for each in lease.added_forwards if (each not in wanted if each in before else each.key in keys)]
        removed += lease.uncertain_forwards
        if not (added or removed):
            return
        kept = {vm_id: tuple(each for each in had if each not in removed) for vm_id, had in lease.container_forwards.items()}

        async def record(forwards: dict[str, tuple[Forward, ...]], uncertain: Iterable[Forward]) -> None:
            present = {vm_id: each for vm_id, each in forwards.items() if each}
            await self._update(app_vm.vm_id, container_forwards=present, uncertain_forwards=tuple(dict.fromkeys(uncertain)))

        await record(kept, (*removed, *added))
        for each in removed:
            await app_vm.remove_forward(each)
        for index, each in enumerate(added):
            try:
                await app_vm.add_forward(each)
            except HostError:
                # The next `attach_nic` must see that another process has this port.
                await app_vm.remove_forward(each)
                await record(kept, added[:index])
                raise
        await record(kept | {container_id: wanted}, ())
        self._adjust_forwarder()

    def is_gated(self, vm_id: str) -> bool:
        """Return whether a VM keeps its ports while it is down, so that clients wait for its app's gate."""
        machine = self.scopes.names.machine(vm_id)
        return machine is not None and machine.is_gated

    def _is_served(self, lease: NicLease) -> bool:
        """Return False for a container whose ports are closed. Its tap is up as long as its app VM is."""
        app_vm = self._leases.get(lease.app_vm_id)
        return not lease.app_vm_id or (app_vm is not None and lease.vm_id in app_vm.container_forwards)

    def check_fixed_ports(self, vm_id: str, publish: Collection[PortMap], local_ports: Collection[PortMap]) -> None:
        """Raise `HostError` if a VM that is about to move here could not have its ports. Nothing is reserved."""
        if self.forwarder is not None:
            self.forwarder.check_may_take(vm_id, (*publish, *local_ports))
        is_free_in_public = partial(self._is_free, self._listening_for(vm_id))
        for ports, is_free in ((publish, is_free_in_public), (local_ports, partial(is_port_free, LOOPBACK))):
            # The forwarder gives its ports up to the VM.
            fixed = [port for port in ports if port.host_port and not self._is_forwarded(port)]
            plan_ports(
                fixed,
                previous=(),
                taken=self._others_ports(vm_id),
                is_free=is_free,
                start_index=0,
                is_of_ingress=self.is_of_ingress,
                mesh_port=self.mesh_port,
            )

    def _is_forwarded(self, port: PortMap) -> bool:
        return self.forwarder is not None and self.forwarder.holds((port.transport, port.host_port))

    def _others_ports(self, vm_id: str) -> frozenset[tuple[str, int]]:
        others = (lease for lease in self._leases.values() if lease.vm_id != vm_id)
        return frozenset((port.transport, port.host_port) for lease in others for port in (*lease.ports, *lease.local_ports))

    def reserved_ports(self) -> set[tuple[str, int]]:
        """Return each (transport, port) that a hypervisor has bound, or may bind at any moment."""
        leased = (port for lease in self._leases.values() for _, port in lease.forwards)
        return {(port.transport, port.host_port) for port in chain(leased, *self._reserving)}

    @contextlib.contextmanager
    def _reserve(self, ports: Collection[PortMap]) -> Iterator[None]:
        """Keep the forwarder from these ports until the block has put them into a lease."""
        self._reserving.append(ports)
        try:
            self._adjust_forwarder()
            yield
        finally:
            self._reserving.remove(ports)

    def _adjust_forwarder(self) -> None:
        if self.forwarder is not None:
            self.forwarder.adjust()

    async def plug(self, vm_id: str, namespace: Path | None) -> None:
        """See `MeshService.plug`."""
        if self._mesh is not None:
            await self._mesh.plug(vm_id, namespace)

    async def detach_nic(self, vm_id: str) -> None:
        """Release a VM's ports and mesh interface. Idempotent.

        Raises:
          HostError: the lease file cannot be written; the call can be retried.
        """
        async with self._lock:
            if vm_id in self._leases:
                await self._write({other: lease for other, lease in self._leases.items() if other != vm_id})
                self._unmoved.pop(vm_id, None)
                self._guest_retry_at.pop(vm_id, None)
                self._recheck_at.pop(vm_id, None)
                await self._sync_kernel()
                self._adjust_forwarder()
                if self._mesh is not None:
                    self._mesh.detach_nowait(vm_id)
                log.info("net.detached", vm_id=vm_id)

    def has_stale_ports(self, vm_id: str) -> bool:
        """Return whether a running VM needs `configure_ports` again, as after a change of the public address."""
        lease = self._leases.get(vm_id)
        if lease is None:
            return False
        return self._must_move(lease) or self._next_offer(lease) is not None or lease.address != self._announcement(lease)[0]

    def must_move_ports(self, vm_id: str) -> bool:
        """Return whether a VM's ports or its containers' are still on a previous public address."""
        if (lease := self._leases.get(vm_id)) is None:
            return False
        return any(map(self._must_move, filter(None, (lease, *map(self._leases.get, lease.container_forwards)))))

    def postpone_recheck(self, vm_id: str) -> None:
        """Do not ask a guest again yet, because it has not run since it last answered."""
        self._recheck_at[vm_id] = trio.current_time() + RECHECK_S

    async def configure_ports(self, vm_id: str, guest: RunningGuest) -> str:
        """Serve a ready guest's ports on the current public address, on the kernel path if possible, and update its lease.

        Returns:
          A notice for the VM's status if its ports are not served as configured; otherwise an empty string.

        Raises:
          HostError: the lease cannot be written.
        """
        if (lease := self._leases.get(vm_id)) is None:
            return ""
        if self._must_move(lease):
            await self._move(lease, guest)
        # The second round withdraws the guest's UDP rules if the kernel rejected the path in the first.
        for _ in range(2):
            if (lease := self._leases.get(vm_id)) is not None and (offer := self._next_offer(lease)) is not None:
                await self._ask(lease, guest, offer)
        if (lease := self._leases.get(vm_id)) is None:
            return ""
        address, notice = self._announcement(lease)
        await self._update(vm_id, address=address)
        return notice

    def lease(self, vm_id: str) -> NicLease | None:
        """The VM's lease, if it has one."""
        return self._leases.get(vm_id)

    def published_address(self, vm_id: str, guest_port: int, transport: str = "tcp") -> tuple[str, int] | None:
        """Return the local address of a VM's published port, or None if it is not published on this node."""
        lease = self._leases.get(vm_id)
        if lease is None or not lease.bind_address:
            return None
        for port in lease.ports:
            if (port.guest_port, port.transport) == (guest_port, transport):
                address = self.listening.ipv4 if vm_id in self._on_tap else lease.bind_address
                return (LOOPBACK if address == ANY_IPV4 else address), port.host_port
        return None

    @property
    def has_kernel_path(self) -> bool:
        """Whether this node runs as root with the mesh, and so tries the kernel path."""
        return self._kernel is not None

    @property
    def listen_addresses(self) -> tuple[str, ...]:
        """The IPv4 and IPv6 addresses that the ingress listens on."""
        ipv4 = ANY_IPV4 if self._setting in DETECTED_ADDRESSES else self.listening.ipv4
        ipv6 = ANY_IPV6 if ipv4 == ANY_IPV4 and has_address(ANY_IPV6) else self.listening.ipv6
        return (ipv4, ipv6) if ipv6 else (ipv4,)

    def leases(self) -> tuple[NicLease, ...]:
        """All leases, by VM id."""
        return tuple(self._leases[vm_id] for vm_id in sorted(self._leases))

    def _is_free(self, listening: Listening, transport: str, port: int) -> bool:
        # The kernel path would take a port away from the process that has bound it.
        addresses = (listening.ipv4, listening.ipv6) if self._kernel is not None else (listening.bound,)
        return all(is_port_free(address, transport, port) for address in addresses if address)

    def _must_move(self, lease: NicLease) -> bool:
        return lease.bind_address != self._listening_for(lease.vm_id).bound and lease.vm_id not in self._unmoved

    async def _move(self, lease: NicLease, guest: RunningGuest) -> None:
        new = self._listening_for(lease.vm_id).bound
        with self._reserve(lease.ports):
            try:
                if lease.ports:
                    await guest.move_ports(lease.ports, old=lease.bind_address, new=new)
            except FormationError as exc:
                log.warning("net.ports_not_moved", vm_id=lease.vm_id, reason=exc.message)
                self._unmoved[lease.vm_id] = exc.message
            else:
                await self._update(lease.vm_id, bind_address=new)

    def _next_offer(self, lease: NicLease) -> TapOffer | None:
        """Return the offer that the guest has yet to answer, if any."""
        if lease.mesh is None or not lease.ports or (address := self._guest_ipv4(lease.vm_id)) is None:
            return None
        has_udp = any(port.transport == "udp" for port in lease.ports)
        # Without the kernel path, a migrated or restored guest may still have UDP rules to withdraw.
        if (self._kernel is None and not has_udp) or trio.current_time() < self._guest_retry_at.get(lease.vm_id, 0.0):
            return None
        is_possible = self._kernel is not None and not self.kernel_error and self._has_ports(lease)
        # Loopback clients have an address that the guest routes to its tap anyway, and its own datagrams need eth0.
        is_public = not IPv4Address(self.listening.ipv4).is_loopback
        offer = TapOffer(address=str(address), routes_udp=has_udp and is_possible and is_public)
        is_due = lease.vm_id in self._on_tap and trio.current_time() >= self._recheck_at.get(lease.vm_id, 0.0)
        return offer if offer != lease.offer or is_due else None

    async def _ask(self, lease: NicLease, guest: RunningGuest, offer: TapOffer) -> None:
        try:
            with trio.fail_after(GUEST_TIMEOUT_S):
                answer = await guest.offer_tap(offer, lease.ports, is_repeated=offer == lease.offer)
        except (FormationError, trio.TooSlowError) as exc:
            log.warning("net.guest_not_asked", vm_id=lease.vm_id, error=str(exc) or "timeout")
            self._guest_retry_at[lease.vm_id] = trio.current_time() + RETRY_S
        else:
            self._recheck_at[lease.vm_id] = trio.current_time() + RECHECK_S
            await self._update(lease.vm_id, offer=offer, answer=answer)

    def _has_ports(self, lease: NicLease) -> bool:
        """Return whether the VM's ports belong on the kernel path's address, and no other process has them there."""
        ipv4 = self.listening.ipv4
        if self._listening_for(lease.vm_id).ipv4 != ipv4 or not lease.bind_address:
            return False
        if lease.bind_address in (ipv4, ANY_IPV4):
            return True
        # The wildcard itself cannot be tested, because it overlaps with the hypervisor's listener.
        added = ({LOOPBACK, *own_addresses()} if ipv4 == ANY_IPV4 else {ipv4}) - {lease.bind_address}
        return all(is_port_free(address, port.transport, port.host_port) for address in added for port in lease.ports)

    def _announcement(self, lease: NicLease) -> tuple[str, str]:
        """Return the address at which a running VM's ports are served, and a notice if that is not as configured."""
        is_on_tap, old, wanted = lease.vm_id in self._on_tap, lease.bind_address, self._listening_for(lease.vm_id)
        address = wanted.address if wanted.needs_ipv6 else wanted.user_mode_address
        why = self._unmoved.get(lease.vm_id, "the public address has changed")
        if old not in (wanted.bound, ANY_IPV4) and not is_on_tap:
            return old if has_address(old) else "", f"{NOTICE_START} do not listen on {address}: {why}; {_RESTART}"
        if wanted.needs_ipv6 and lease.ports and (cause := self._why_not_ipv6(lease)):
            return wanted.bound, f"{NOTICE_START} do not listen on {address}: {cause}"
        if old not in (wanted.bound, wanted.ipv4) and has_address(old):
            return address, f"{NOTICE_START} also listen on {old}: {why}; {_RESTART}"
        return address, ""

    def _why_not_ipv6(self, lease: NicLease) -> str:
        if self._kernel is None or self.kernel_error or not self.listening.ipv6:
            cause = self.kernel_error.message if self.kernel_error else "IPv6 needs a node that runs as root, with the mesh"
            return f"{cause}; set node.public_address to an IPv4 address"
        if lease.vm_id not in self._on_tap or lease.answer is None:
            return f"the guest does not serve them on its mesh interface; {_RESTART}"
        return "" if lease.answer.has_ipv6 else "the service listens only on IPv4; make it listen on [::]"

    async def _update(self, vm_id: str, **changes: object) -> None:
        async with self._lock:
            if (lease := self._leases.get(vm_id)) is not None and (changed := replace(lease, **changes)) != lease:
                await self._write({**self._leases, vm_id: changed})
                await self._sync_kernel()

    async def _sync_kernel(self) -> None:
        """Make the kernel path match the leases of the running guests. A failure leaves the ports to the hypervisors."""
        if self._kernel is None or trio.current_time() < self._kernel_retry_at:
            return
        try:
            guests = self._tap_guests(self._kernel)
            if (wanted := self._publication(await self._with_standby(guests, self._kernel))) is None:
                self._on_tap, self.standby = frozenset(), frozenset()
                await self._kernel.remove()
            else:
                await self._kernel.apply(wanted)
                self._on_tap, self.kernel_error = frozenset(guests), None
                self.standby = frozenset(port for guest in wanted.guests for port in guest.standby)
        except (HostError, OSError) as exc:
            error = exc if isinstance(exc, HostError) else HostError(str(exc), hint="check that /proc/sys/net is writable")
            if self.kernel_error is None:
                log.warning("net.kernel_path_unavailable", reason=error.message, hint=error.hint)
            self._on_tap, self.standby, self.kernel_error = frozenset(), frozenset(), error
            self._kernel_retry_at = trio.current_time() + RETRY_S
            with contextlib.suppress(HostError, OSError):
                await self._kernel.remove()

    def _tap_guests(self, kernel: KernelPorts) -> dict[str, Guest]:
        guests = {
            lease.vm_id: Guest(
                tap=lease.mesh.tap,
                ipv4=IPv4Address(lease.offer.address),
                ipv6=IPv6Address(lease.mesh.address),
                ports=lease.ports,
                is_offline=lease.is_offline,
                rules=self.rules_of(lease.vm_id) if any(port.transport == "udp" for port in lease.ports) else (),
            )
            for lease in self.leases()
            if lease.mesh and lease.offer and lease.answer and lease.answer.is_accepted and self._has_ports(lease)
            if lease.offer.address == str(self._guest_ipv4(lease.vm_id)) and self._is_served(lease)
        }
        running = kernel.running_taps() if guests else frozenset()
        return {vm_id: guest for vm_id, guest in guests.items() if guest.tap in running}

    async def _with_standby(self, guests: dict[str, Guest], kernel: KernelPorts) -> list[Guest]:
        standby = self.forwarder.standby_ports() if self.forwarder is not None else {}
        found, running = dict(guests), kernel.running_taps() if standby and await kernel.can_stand_by() else frozenset()
        for vm_id, ports in standby.items():
            lease, ipv4 = self._leases.get(vm_id), self._guest_ipv4(vm_id)
            if lease and lease.mesh and ipv4 and lease.mesh.tap in running:
                guest = guests.get(vm_id) or Guest(
                    tap=lease.mesh.tap, ipv4=ipv4, ipv6=IPv6Address(lease.mesh.address), ports=()
                )
                found[vm_id] = dataclasses.replace(guest, standby=ports)
        return list(found.values())

    def _publication(self, guests: Collection[Guest]) -> Publication | None:
        if not guests or self._mesh is None or (mesh_ipv4 := self._mesh.ipv4_range()) is None:
            return None
        has_udp = any(port.transport == "udp" for guest in guests for port in guest.ports)
        source = IPv4Address(source_address(self.listening.ipv4)) if has_udp else None
        return Publication(
            guests=tuple(guests),
            ipv4=IPv4Address(self.listening.ipv4),
            ipv6=IPv6Address(self.listening.ipv6) if self.listening.ipv6 else None,
            mesh_ipv4=mesh_ipv4,
            mesh_ipv6=self._mesh_ipv6,
            source=source if source is not None and not source.is_loopback else None,
            own=tuple(map(IPv4Address, own_addresses())) if has_udp else (),
            lans=_lans() if has_udp else (),
            allowed=self._reach,
        )

    async def _write(self, leases: dict[str, NicLease]) -> None:
        data = encode_file({"leases": [leases[vm_id] for vm_id in sorted(leases)]})
        # This must not be cancelled between the rename and the assignment, or memory and file would disagree.
        try:
            await trio.to_thread.run_sync(lambda: replace_durably(self._path, data, kept_count=0))
        except OSError as exc:
            # The file may have been replaced despite the error, and would then be read after a restart.
            self._leases = leases if holds(self._path, data) else self._leases
            raise HostError(f"cannot write {self._path.name}: {exc.strerror}", hint="check that the disk is not full") from exc
        self._leases = leases


def _lans() -> tuple[IPv4Interface, ...]:
    shared = (each.interface for each in host_addresses() if each.has_multicast)
    return tuple(each for each in shared if isinstance(each, IPv4Interface))
