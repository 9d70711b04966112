"""The VM manager service: one worker per VM, triggered by events and by a periodic sweep.

Every node computes where an unplaced VM belongs, and the chosen node claims it. The final claim is a lease. The `Reconciler`
then fetches the image, reserves ports, creates disks and starts the process, and reports `VmReady` when the guest is ready.
`Leases` renews the lease, or the VM is stopped. At start, the node first adopts the processes that are still running.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from formation.core.clock import Clock
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError
from formation.core.event import VmFitted
from formation.core.ids import NodeId
from formation.core.model.copies import is_automatic
from formation.core.model.sharing import GROWTH_REJECTED, OPEN_POLICY, Sharing, SharingPolicy
from formation.core.spec import Cordon, Desired, Resources, VmRecord
from formation.core.units import GIB
from formation.net.dns.index import Names
from formation.net.rotation.announcer import Announcer
from formation.net.service import NetService
from formation.p2p.transport import TaskStatus
from formation.pack.kernel.store import KernelStore
from formation.supervision import supervise
from formation.vmm.allocator.autoscaler import Scaler
from formation.vmm.allocator.limits import NO_USAGE, Usage, free_disk_mib, policy_violation
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.allocator.placement import OTHER_HYPERVISOR_LABEL, Placer
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.allocator.scoring import NOTHING, free_of
from formation.vmm.copies.context import COPIES_FOLDER, CopyContext
from formation.vmm.copies.service import Copies
from formation.vmm.dependencies import Pack, State, Streams, node_name
from formation.vmm.devices.kernels import GuestKernels
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.devices.shares import labels_of_shares
from formation.vmm.disks.catalog import disks_of
from formation.vmm.disks.integrity import DiskIntegrity
from formation.vmm.disks.sets import DiskSets
from formation.vmm.disks.volumes import NamedVolumes
from formation.vmm.eviction import migration_blocker
from formation.vmm.host.memory import HostMemory
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import Capabilities, Hypervisor, need_feature
from formation.vmm.leases import Leases
from formation.vmm.ledger import Ledger
from formation.vmm.lifecycle.admission import Admission
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.image_prefetch import prefetch_images
from formation.vmm.lifecycle.observer import VmObserver
from formation.vmm.lifecycle.reconciler import Reconciler
from formation.vmm.lifecycle.reporter import StatusReporter, status_fields
from formation.vmm.lifecycle.steps.runner import StepRunner
from formation.vmm.lifecycle.traffic import TrafficGate
from formation.vmm.lifecycle.trials import Trials
from formation.vmm.lifecycle.workers import Workers
from formation.vmm.machine.steps import Trait
from formation.vmm.migration.originals import MovedOriginals
from formation.vmm.migration.source import Migration
from formation.vmm.migration.stopped import stopped_move_blocker
from formation.vmm.migration.target import MigrationTarget
from formation.vmm.plan import Goal
from formation.vmm.runtime_state import RuntimeState
from formation.vmm.secrets import SECRETS_FOLDER, SecretStore
from formation.vmm.service.conditions import Conditions
from formation.vmm.service.disk_grower import DiskGrower
from formation.vmm.service.explanations import Explanations
from formation.vmm.service.guard_deadlines import GuardDeadlines
from formation.vmm.service.guest_access import GuestAccess
from formation.vmm.service.pins import Pins
from formation.vmm.service.pressure import PressureMonitor
from formation.vmm.service.use import Uses

log = structlog.get_logger(__name__)

# A chosen node that dies before its claim is replaced within one liveness timeout and one sweep.
SWEEP_S_MIN = 2.0
SWEEP_S_MAX = 4.0
# Unplaced VMs per sweep; each costs a pass over all nodes. Half are the oldest, and the rest take turns, because some accounts
# have hundreds of VMs that fit nowhere.
SWEEP_UNPLACED_COUNT_MAX = 256
# Each change of the capacity is published, so ordinary changes of the free space do not count.
CAPACITY_STEP_FACTOR = 1.25


class VmmService:
    """Runs the VMs that the cluster places on this node.

    Args:
      data_dir: the directory of the ledger and the VMs.
      capacity: the resources that this node offers to VMs.
      host_devices: assigns GPUs and dedicated CPUs; None if there are none.
      is_live: whether another node is reachable from this one.
      rng: for the jitter of sweeps.
      names, announcer: tell which VMs are published, and announce which may get traffic. None: no VM is published.
      key: the node's key. Without it, other nodes reject this node's receipts for copies.
      copy_rate_bytes_per_s: the bandwidth limit of background copies in each direction; 0: unlimited.
      sleep_reserved_percent: the share of a sleeping VM's memory and vCPUs that stays reserved.
      read_host_memory: measures the host; None if that is not possible.

    Raises:
      UnreadableFileError: a node-wide file in `data_dir` cannot be read.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        state: State,
        pack: Pack,
        net: NetService,
        streams: Streams,
        hypervisor: Hypervisor,
        data_dir: Path,
        capacity: Resources,
        is_live: Callable[[NodeId], bool],
        clock: Clock,
        rng: random.Random,
        host_devices: HostDevices | None = None,
        names: Names | None = None,
        announcer: Announcer | None = None,
        key: KeyPair | None = None,
        kernels: KernelStore | None = None,
        copy_rate_bytes_per_s: int = 0,
        sleep_reserved_percent: int = 100,
        read_host_memory: Callable[[], HostMemory | None] = lambda: None,
    ) -> None:
        self.secrets = SecretStore(folder=data_dir / SECRETS_FOLDER, node_id=node_id, view=lambda: state.view, peers=streams)
        """The secrets that owners uploaded for their VMs."""
        self.secrets.serve()
        self._node_id = node_id
        self._state = state
        self._pack = pack
        self._net = net
        self._hypervisor = hypervisor
        self._capacity = capacity
        self._retained_gib = 0
        self._rng = rng
        self._ledger = Ledger(data_dir)
        self._runtimes: dict[str, RuntimeState] = {}
        self._workers = Workers(
            reconcile=lambda vm_id: self._reconciler.reconcile(vm_id),
            interrupt=lambda vm_id: self._reconciler.interrupt(vm_id),
            rest=lambda vm_id: self._reconciler.rest(vm_id),
        )
        self._host_devices = host_devices
        self.folders = host_devices.folders if host_devices else None
        """The host folders that this node offers; the caller publishes changes."""
        self._turn = 0
        """The position among the unplaced VMs at which the next sweep continues."""
        self.scaler = Scaler(is_lost=self._may_move, state=state, clock=clock, runtimes=self._runtimes)
        self._is_in_the_way = False
        self._charged_vms: tuple[VmRecord, ...] | None = None
        """The records for which the unused disks were last counted."""
        self.sharing = LocalSharing(node_id=node_id, state=state, data_dir=data_dir)
        """This node's sharing policy. Change it with `update_policy`."""
        self.reservations = Reservations(
            node_id=node_id,
            state=state,
            runtimes=self._runtimes,
            incoming=lambda: self._arrivals.promised(),
            own_sharing=self._current_sharing,
            is_exhausted=lambda: self._pressure.is_exhausted,
        )
        """What VMs hold, by node and by account."""
        self.copies = Copies(
            CopyContext(
                node_id=node_id,
                key=key or KeyPair.generate(),
                folder=data_dir / COPIES_FOLDER,
                state=state,
                streams=streams,
                hypervisor=hypervisor,
                ledger=self._ledger,
                secrets=self.secrets,
                runtimes=self._runtimes,
                clock=clock,
                rng=rng,
                is_live=is_live,
                sharing=self._current_sharing,
                free=self._free,
                cordon=lambda: self.cordon,
                disk_violation=self._disk_violation,
                check_disks=lambda record: self._integrity.check(record, disks_of(record.spec)),
                rate_bytes_per_s=copy_rate_bytes_per_s,
            )
        )
        """The copies and backups of disks."""
        self.conditions = Conditions(
            node_id=node_id,
            state=state,
            streams=streams,
            data_dir=data_dir,
            is_live=is_live,
            copied=self.copies.copier.copied,
            memory=lambda: (self._pressure.is_low, self._pressure.borrowed_mib),
            routed_ports=lambda: net.forwarder.port_owners() if net.forwarder else {},
        )
        self._admission = Admission(
            node_id=node_id,
            reservations=self.reservations,
            ledger=self._ledger,
            runtimes=self._runtimes,
            catalog=lambda: self._observer.retention.catalog,
            measure=lambda vm_id: self.disks.used_bytes(vm_id),
            measure_disks=hypervisor.measure_disks,
        )
        self._places = Placer(
            node_id=node_id,
            state=state,
            data_dir=data_dir,
            hypervisor=hypervisor,
            runtimes=self._runtimes,
            reservations=self.reservations,
            arrivals=lambda: self._arrivals,
            is_live=is_live,
            is_full=self.conditions.is_full,
            why_closed=self.conditions.why_closed,
            borrowed_mib=lambda node_id: self.conditions.of(node_id).borrowed_mib,
            routed_ports=lambda node_id: self.conditions.of(node_id).routed_ports,
            is_needed=self.scaler.is_needed,
            clock=clock,
        )
        self._leases = Leases(
            node_id=node_id,
            state=state,
            clock=clock,
            schedule=self._workers.schedule,
            extend=lambda vm_id, until_s: self.deadlines.extend(vm_id, until_s),
            is_released=lambda vm_id: self._observer.goal(vm_id) is Goal.LEFT,
        )
        self._pins = Pins(
            node_id=node_id,
            state=state,
            leases=self._leases,
            has_other_host=self._places.has_other_host,
            update_guard=lambda vm_id: self.deadlines.enforce(vm_id),
        )
        self._migration = Migration(
            node_id=node_id,
            state=state,
            streams=streams,
            hypervisor=hypervisor,
            ledger=self._ledger,
            leases=self._leases,
            copies=self.copies,
            secrets=self.secrets,
            pick=self._places.pick,
        )
        self._arrivals = MigrationTarget(
            node_id=node_id,
            state=state,
            pack=pack,
            net=net,
            streams=streams,
            hypervisor=hypervisor,
            ledger=self._ledger,
            leases=self._leases,
            copies=self.copies,
            clock=clock,
            lack=self._places.rejection_reason,
            schedule=self._workers.schedule_in,
        )
        self._observer = VmObserver(
            node_id=node_id,
            state=state,
            net=net,
            hypervisor=hypervisor,
            ledger=self._ledger,
            leases=self._leases,
            migration=self._migration,
            arrivals=self._arrivals,
            runtimes=self._runtimes,
            placer=self._places,
            admission=self._admission,
            is_spare=self.scaler.is_surplus,
            clock=clock,
        )
        catalog = self._observer.retention.catalog
        self.kernels: GuestKernels = GuestKernels(kernels, hypervisor=hypervisor, catalog=catalog, runtimes=self._runtimes)
        self.uses = Uses(
            node_id=node_id,
            state=state,
            streams=streams,
            hypervisor=hypervisor,
            kernels=self.kernels,
            running=self._observer.running,
            room_of=lambda vm_id: self._grower.rooms.get(vm_id),
            is_live=is_live,
        )
        """What the cluster's VMs really use."""
        self._originals = MovedOriginals(
            state=state, streams=streams, retention=self._observer.retention, is_up=self._places.is_up
        )
        self.disks = DiskSets(
            state=state,
            hypervisor=hypervisor,
            retention=self._observer.retention,
            data_dir=data_dir,
            is_running=self.uses_disks,
            evicted=lambda: self.sharing.current.policy.evicted,
            on_discarded=self._report_discarded,
        )
        """The disks on this node that no VM uses."""
        self._integrity: DiskIntegrity = DiskIntegrity(
            node_id=node_id,
            state=state,
            hypervisor=hypervisor,
            retention=self._observer.retention,
            on_retained=self._count_unused_disks,
        )
        self._volumes = NamedVolumes(
            node_id=node_id,
            state=state,
            hypervisor=hypervisor,
            retention=self._observer.retention,
            data_dir=data_dir,
            clock=clock,
            uses_disks=self._may_have_guest,
            restore=lambda record, point, folder, name: self.copies.restorer.restore(
                record, point, folder, only=name, reserve=lambda _, loads: self._admission.grant_data(record, loads)
            ),
            copy_now=self._copy_last,
            on_changed=self._count_unused_disks,
        )
        context = LifecycleContext(
            node_id=node_id,
            state=state,
            net=net,
            hypervisor=hypervisor,
            ledger=self._ledger,
            leases=self._leases,
            clock=clock,
            workers=self._workers,
            admission=self._admission,
            observer=self._observer,
            reporter=StatusReporter(
                node_id=node_id, state=state, net=net, ledger=self._ledger, observer=self._observer, clock=clock
            ),
            kernels=self.kernels,
            placer=self._places,
            reservations=self.reservations,
            migration=self._migration,
            arrivals=self._arrivals,
            secrets=self.secrets,
            host_devices=host_devices,
            traffic=TrafficGate(
                state=state,
                names=names or Names(founders={}),
                announcer=announcer or Announcer(is_member=lambda _: False),
                runtimes=self._runtimes,
                spawn=self._workers.spawn,
            ),
        )
        self._grower: DiskGrower = DiskGrower(
            context,
            capacity=lambda: (self._free(node_id).disk_gib, self.capacity.disk_gib),
            account_free_mib=lambda owner: free_disk_mib(self.sharing.current.policy, owner, self.reservations.usage(node_id)),
        )
        self.deadlines: GuardDeadlines = GuardDeadlines(context)
        self._pressure: PressureMonitor = PressureMonitor(
            context, read_host=read_host_memory, offer_mib=capacity.memory_mib, policy=lambda: self.sharing.current.policy
        )
        self._steps = steps = StepRunner(
            context,
            pack=pack,
            volumes=self._volumes,
            integrity=self._integrity,
            restorer=self.copies.restorer,
            sleep_reserved_percent=sleep_reserved_percent,
            on_started=self.deadlines.update,
            on_retained=self._count_unused_disks,
        )
        self.jobs = steps.jobs
        """The runs of jobs, and their logs."""
        self.guests = GuestAccess(context, steps.sleeper)
        self.why = Explanations(context, self.scaler)
        self._reconciler: Reconciler = Reconciler(context, steps=steps, trials=Trials(context))

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Adopt the running VMs, then reconcile all VMs until cancelled. Guests keep running afterwards."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervise, "node conditions", self.conditions.run)
            await nursery.start(self._hypervisor.run)
            await self._count_unused_disks()
            with self._workers.open(nursery):
                self._leases.refresh()
                await self._steps.supervisor.adopt_all()
                if self._host_devices is not None:
                    await self._host_devices.spread(self._observer.running().values())
                nursery.start_soon(self._leases.run)
                nursery.start_soon(supervise, "pins", self._pins.run)
                nursery.start_soon(supervise, "memory pressure", self._pressure.run)
                nursery.start_soon(supervise, "failover", self._places.watch_holders, self._workers.schedule)
                nursery.start_soon(supervise, "originals of moved disks", self._originals.run)
                nursery.start_soon(supervise, "volumes", self._volumes.run)
                nursery.start_soon(
                    supervise, "image prefetch", prefetch_images, self._node_id, self._state, self._pack, self._places
                )
                nursery.start_soon(supervise, "usage measurement", self.uses.run)
                nursery.start_soon(supervise, "disk growth", self._grower.run)
                nursery.start_soon(supervise, "secrets", self._spread_new_secrets)
                task_status.started(None)
                await supervise("VM sweep", self._keep_sweeping)

    async def _keep_sweeping(self) -> None:
        while True:
            await self._sweep()
            await trio.sleep(self._rng.uniform(SWEEP_S_MIN, SWEEP_S_MAX))

    async def reconcile_vm(self, vm_id: str) -> None:
        """Schedule a reconciliation of a VM without waiting for it, and cancel a step that is no longer wanted."""
        self.scaler.invalidate()
        if (vm := self.guests.find(vm_id)) is not None:
            self.deadlines.update(vm)
        self._workers.schedule(vm_id)
        await trio.lowlevel.checkpoint()

    @property
    def capabilities(self) -> Capabilities:
        """What this node's hypervisor supports."""
        return self._hypervisor.capabilities

    @property
    def hypervisor_name(self) -> str:
        """For example `qemu/kvm` or `qemu/tcg`; empty if this node cannot run VMs."""
        return self._hypervisor.capabilities.name

    @property
    def capacity(self) -> Resources:
        """What this node offers to VMs, less the space that retained disks and stored copies take."""
        used_gib = self._retained_gib + self.copies.stores.charged_bytes // GIB
        return msgspec.structs.replace(self._capacity, disk_gib=max(0, self._capacity.disk_gib - used_gib))

    async def stored_bytes(self) -> int:
        """Return the space that VMs, retained disks and copies take, all of which counts against the capacity."""

        def measure() -> int:
            vms = map(self._hypervisor.measure_disks, self._hypervisor.inventory())
            return sum(disk.stored_bytes for disks in vms for disk in disks.values())

        return await trio.to_thread.run_sync(measure) + await self.disks.retained_bytes() + self.copies.stores.charged_bytes

    def raise_disk_capacity(self, disk_gib: int, *, is_first: bool = False) -> None:
        """Offer this much disk space, if it is clearly more than before."""
        if disk_gib > self._capacity.disk_gib * (1 if is_first else CAPACITY_STEP_FACTOR):
            self._capacity = msgspec.structs.replace(self._capacity, disk_gib=disk_gib)

    @property
    def labels(self) -> dict[str, str]:
        """The node labels that advertise its shared directories and its second hypervisor."""
        labels = labels_of_shares(self._host_devices.shares.values()) if self._host_devices is not None else {}
        labels |= self.folders.labels if self.folders else {}
        other = self._hypervisor.capabilities.other
        return labels | {OTHER_HYPERVISOR_LABEL: other} if other else labels

    @property
    def cordon(self) -> Cordon:
        """Whether this node accepts new VMs."""
        return self._places.cordon

    async def set_cordon(self, cordon: Cordon) -> None:
        """Set the cordon state durably; the caller publishes it to the cluster. On `HostError` nothing has changed."""
        await self._places.set_cordon(cordon)
        self._migration.reset_failures()
        log.info("node.cordon", cordon=cordon)
        await self._sweep()

    @property
    def advertised_cordon(self) -> Cordon:
        """The cordon state to publish.

        Nodes that do not know this node's policy would wait forever for it to claim a VM that it rejects. While such a VM
        waits, this node appears cordoned, which every version understands.
        """
        return Cordon.CORDONED if self._is_in_the_way and self.cordon is Cordon.OPEN else self.cordon

    async def update_policy(self, change: Callable[[SharingPolicy], SharingPolicy]) -> None:
        """Change the sharing policy durably, apply it, and publish it if possible. On `HostError` nothing has changed."""
        await self.sharing.update(change)
        log.info("node.sharing_changed")
        await self._sweep()

    async def move_vm(self, vm_id: str, to: str = "") -> NodeId:
        """Migrate a running or stopped local VM, and return its new node. Cancelling the wait does not stop the migration.

        Args:
          to: the target's NodeId; if empty, the allocator chooses.

        Raises:
          ConflictError: the VM is not here, cannot migrate, or fits on no other node.
          FormationError: the migration failed, and the VM stays here.
        """
        record = self._state.view.vm(vm_id)
        if (
            record is not None
            and self._observer.goal(vm_id) in (Goal.STOPPED, Goal.MOVING, Goal.BARRED)
            and self._observer.is_at_rest(record)
        ):
            why_not, hint = stopped_move_blocker(record, self._state.view)
        else:
            vm = self.guests.require(vm_id)
            if record is None or record.spec.desired is not Desired.RUNNING or vm.boot_ms is None:
                raise ConflictError(
                    "only a running VM or a stopped one can be migrated", hint="formation vm wait, or formation vm stop"
                )
            need_feature(self._hypervisor.capabilities, Feature.MIGRATE)
            why_not, hint = migration_blocker(record.spec)
        if why_not:
            raise ConflictError(f"cannot migrate {record.spec.name}: {why_not}", hint=hint)
        self._places.pick(record, to)
        await self._steps.sleeper.request_wake(record)
        self._migration.reset_failures()
        return await self._migration.request(vm_id, to, schedule=self._workers.schedule)

    def host_report(self) -> dict[str, Any]:
        """Describe this host's hypervisor, accelerator, capacity and GPUs."""
        can = self._hypervisor.capabilities
        return {
            "hypervisor": can.name,
            "version": can.version,
            "accelerator": can.accelerator,
            "why": can.why,
            "hint": can.hint,
            "cordon": self._places.cordon,
            "capacity": msgspec.to_builtins(self.capacity),
            "free": msgspec.to_builtins(self._free(self._node_id)),
            "gpus": self._host_devices.report() if self._host_devices is not None else [],
        }

    def statistics(self) -> dict[str, int]:
        """Return counters for telemetry."""
        return {
            "held": len(self._ledger.vm_ids()),
            "running": sum(not self._runtimes[vm_id].is_asleep for vm_id in self._observer.running()),
            "working": self._workers.working_count,
            "faults": self._workers.fault_count,
        }

    def _disk_violation(self, account: str, growth_mib: int) -> str:
        if (policy := self.sharing.current.policy) == OPEN_POLICY:
            return ""
        self._charged_vms = None
        name, used = node_name(self._state.view, self._node_id), self.reservations.usage(self._node_id)
        return policy_violation(policy, account, node_name=name, used=used, had=NO_USAGE, needs=Usage(disk_mib=growth_mib))

    def _free(self, node_id: NodeId) -> Resources:
        node = self._state.view.node(node_id)
        capacity = self.capacity if node_id == self._node_id else NOTHING if node is None else node.capacity
        return free_of(capacity, self.reservations.promises().get(node_id, NOTHING))

    def uses_disks(self, vm_id: str) -> bool:
        """Whether a VM has, or is about to get, a process on this node."""
        runtime = self._runtimes.get(vm_id)
        is_changing = runtime is not None and runtime.is_doing(Trait.OPENS_DISKS)
        return is_changing or self.guests.find(vm_id) is not None or self._arrivals.is_receiving(vm_id)

    def _may_have_guest(self, vm_id: str) -> bool:
        """Like `uses_disks`, but including a process that is not adopted yet, or has just migrated here."""
        runtime = self._runtimes.get(vm_id)
        is_busy = runtime is not None and (runtime.must_adopt or runtime.doing is not None)
        return is_busy or self.uses_disks(vm_id) or self._arrivals.has_come(vm_id)

    async def _copy_last(self, vm_id: str) -> None:
        """Take a point of a VM that has copies, before one of its volumes leaves it."""
        record = self._state.view.vm(vm_id)
        if record is not None and is_automatic(record.spec.copies):
            await self.copies.copier.copy_now(vm_id)

    async def _sweep(self) -> None:
        """Reconcile every VM that this node holds or might claim, to recover from lost events and dead nodes."""
        self.scaler.invalidate()
        self._observer.refresh()
        self.deadlines.refresh()
        self._pins.refresh()
        vms = self._state.view.vms()
        # Skip standby replicas, so that they do not delay the other VMs.
        unplaced = [vm for vm in vms if (vm.placement is None or self._may_move(vm)) and self.scaler.is_needed(vm)]
        unplaced.sort(key=lambda vm: (vm.created_ms, vm.vm_id))
        ours = {vm.vm_id for vm in vms if vm.placement is not None and vm.placement.node_id == self._node_id}
        held = {*self._ledger.vm_ids(), *self._hypervisor.inventory(), *(lease.vm_id for lease in self._net.leases())}
        if self._host_devices is not None:
            held.update(self._host_devices.vm_ids())
        ours.update(self._state.view.deleted_at(self._node_id))
        for vm_id in sorted(ours | held) + [vm.vm_id for vm in self._whose_turn(unplaced)]:
            self._workers.schedule(vm_id)
        await self.jobs.sweep(vms, period_s=SWEEP_S_MAX)
        await self._count_unused_disks()
        self.sharing.publish()
        waiting = () if self.sharing.is_published else unplaced[:SWEEP_UNPLACED_COUNT_MAX]
        self._is_in_the_way = any(map(self._places.is_in_the_way, waiting))
        await self._spread_secrets()

    async def _spread_new_secrets(self) -> None:
        while True:
            await self.secrets.wait_for_new_use()
            await self._spread_secrets()

    async def _spread_secrets(self) -> None:
        for digest, node_id in await self.secrets.sweep(self._places.is_up):
            self._workers.spawn(self.secrets.copy, digest, node_id)

    async def _count_unused_disks(self) -> None:
        self._retained_gib = -(-await self.disks.retained_bytes() // GIB)
        self._charged_vms = None
        self._current_sharing()

    def _current_sharing(self) -> Sharing:
        """Return the policy and the unused disks. A transfer counts as soon as the state shows it."""
        if (vms := self._state.view.vms()) is not self._charged_vms:
            self._charged_vms = vms
            records = filter(None, map(self._state.view.vm, self._ledger.vm_ids()))
            transferred = {vm.vm_id: charge for vm in records if (charge := self._admission.transfer_charge(vm))}
            self.sharing.set_unused_disks(self.copies.stores.charges() | self.disks.charges() | transferred)
        return self.sharing.current

    async def _report_discarded(self, vm_id: str) -> None:
        """Release the disk space of an evicted VM whose disks were deleted."""
        record, runtime = self._state.view.vm(vm_id), self._observer.runtime(vm_id)
        runtime.granted, runtime.snapshot_mib = None, 0
        if record is not None and record.placement is not None and record.placement.node_id == self._node_id:
            rest = f"{GROWTH_REJECTED}its disks were removed after its eviction"
            event = VmFitted(**status_fields(record), revision=record.spec.revision, has=NOTHING, rest=rest)
            await self._state.append_event(event, vm_id)

    def _whose_turn(self, waiting: Sequence[VmRecord]) -> Sequence[VmRecord]:
        half = SWEEP_UNPLACED_COUNT_MAX // 2
        begin = max(half, self._turn) if self._turn < len(waiting) else half
        self._turn = begin + half
        return (*waiting[:half], *waiting[begin : self._turn])

    def _may_move(self, vm: VmRecord) -> bool:
        return vm.placement is not None and vm.placement.node_id != self._node_id and self._places.is_lost(vm)
