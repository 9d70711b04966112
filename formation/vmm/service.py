"""The VM manager service: one worker per VM, triggered by events and by a periodic sweep.

Every node computes where an unplaced VM belongs, and the chosen node claims it. The final claim is a lease. The `Reconciler`
then fetches the image, reserves ports, creates disks and starts the process, and reports `VmReady` when the guest is ready.
`Leases` renews the lease, or the VM is stopped. At start, the node first adopts the processes that are still running.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from formation.core.clock import Clock
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, HostError
from formation.core.event import VmFitted
from formation.core.ids import NodeId
from formation.core.model.copies import is_automatic
from formation.core.model.sharing import GROWTH_REJECTED, OPEN_POLICY, Sharing, SharingPolicy
from formation.core.model.workload.reasons import LAPSED_REASON, SPARE_REASON
from formation.core.spec import Cordon, Desired, Resources, VmRecord, VmSpec
from formation.core.units import GIB, format_duration
from formation.net.dns.index import Names
from formation.net.rotation.announcer import Announcer
from formation.net.service import NetService
from formation.p2p.transport import TaskStatus
from formation.state.change_feed import Level
from formation.vmm.allocator.autoscaler import Scaler
from formation.vmm.allocator.limits import NO_USAGE, Usage, policy_violation
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.allocator.placement import OTHER_HYPERVISOR_LABEL, Placer
from formation.vmm.allocator.replicas import ScalingDecision
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.allocator.scoring import NOTHING, Decision, Verdict, describe_shortfall, disk_only, fits, free_of, larger
from formation.vmm.copies.context import COPIES_FOLDER, CopyContext
from formation.vmm.copies.service import Copies
from formation.vmm.dependencies import Pack, State, Streams
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.devices.shares import labels_of_shares
from formation.vmm.disks.sets import DiskSets
from formation.vmm.disks.volumes import NamedVolumes
from formation.vmm.eviction import is_idle, may_begin_elsewhere, migration_blocker, shall_run
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.console import ConsoleStream
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import BootedVm, Capabilities, Hypervisor, need_feature
from formation.vmm.leases import Leases, shutdown_grace_s
from formation.vmm.ledger import Ledger
from formation.vmm.lifecycle.admission import Admission
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.dependency_gate import DependencyGate
from formation.vmm.lifecycle.disk_restore import DiskRestore
from formation.vmm.lifecycle.image_prefetch import ImagePrefetcher
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.observer import VmObserver
from formation.vmm.lifecycle.provisioner import Provisioner
from formation.vmm.lifecycle.reconciler import Reconciler
from formation.vmm.lifecycle.reporter import StatusReporter, status_fields
from formation.vmm.lifecycle.sleeper import Sleeper
from formation.vmm.lifecycle.steps.handover import Handover
from formation.vmm.lifecycle.steps.restarts import Restarts
from formation.vmm.lifecycle.steps.runner import StepRunner
from formation.vmm.lifecycle.steps.stopping import Stopper
from formation.vmm.lifecycle.supervisor import ProcessSupervisor
from formation.vmm.lifecycle.traffic import TrafficGate
from formation.vmm.lifecycle.trials import Trials
from formation.vmm.lifecycle.workers import Workers
from formation.vmm.machine.status import is_retrying
from formation.vmm.machine.steps import Trait
from formation.vmm.migration.originals import MovedOriginals
from formation.vmm.migration.source import Migration
from formation.vmm.migration.stopped import stopped_move_blocker
from formation.vmm.migration.target import MigrationTarget
from formation.vmm.plan import Goal, ReportedStatus
from formation.vmm.runtime_state import RuntimeState
from formation.vmm.secrets import SECRETS_FOLDER, SecretStore

log = structlog.get_logger(__name__)

# A chosen node that dies before its claim is replaced within one liveness timeout and one sweep.
SWEEP_S_MIN = 2.0
SWEEP_S_MAX = 4.0
# Unplaced VMs per sweep; each costs a pass over all nodes. Half are the oldest, and the rest take turns, because some accounts
# have hundreds of VMs that fit nowhere.
SWEEP_UNPLACED_COUNT_MAX = 256
# A guard asks its guest to shut down this much later than a running node would.
GUARD_DELAY_S = 0.5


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
        copy_rate_bytes_per_s: int = 0,
        sleep_reserved_percent: int = 100,
    ) -> None:
        self.secrets = SecretStore(folder=data_dir / SECRETS_FOLDER, node_id=node_id, view=lambda: state.view, peers=streams)
        """The secrets that owners uploaded for their VMs."""
        self.secrets.serve()
        self._node_id = node_id
        self._state = state
        self._net = net
        self._hypervisor = hypervisor
        self._capacity = capacity
        self._retained_gib = 0
        self._clock = clock
        self._rng = rng
        self._ledger = Ledger(data_dir)
        self._runtimes: dict[str, RuntimeState] = {}
        self._workers = Workers(
            reconcile=lambda vm_id: self._reconciler.reconcile(vm_id),
            interrupt=lambda vm_id: self._reconciler.interrupt(vm_id),
            rest=lambda vm_id: self._reconciler.rest(vm_id),
        )
        self._host_devices = host_devices
        self._turn = 0
        """The position among the unplaced VMs at which the next sweep continues."""
        self._scaler = Scaler(is_lost=self._may_move, state=state, clock=clock, runtimes=self._runtimes)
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
        )
        """What VMs hold, by node and by account."""
        self.copies = Copies(
            CopyContext(
                node_id=node_id,
                key=key or KeyPair.generate(),
                folder=data_dir / COPIES_FOLDER,
                state=state,
                streams=streams,
                pack=pack,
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
                rate_bytes_per_s=copy_rate_bytes_per_s,
            )
        )
        """The copies and backups of disks."""
        self._admission = Admission(
            node_id=node_id,
            reservations=self.reservations,
            ledger=self._ledger,
            runtimes=self._runtimes,
            catalog=lambda: self._observer.retention.catalog,
            measure=lambda vm_id: self.disks.used_bytes(vm_id),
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
            is_needed=self._scaler.is_needed,
            clock=clock,
        )
        self._spares = ImagePrefetcher(node_id=node_id, state=state, pack=pack, placer=self._places, spawn=self._workers.spawn)
        self._leases = Leases(
            node_id=node_id,
            state=state,
            clock=clock,
            schedule=self._workers.schedule,
            extend=self._extend_lease,
            is_released=lambda vm_id: self._observer.goal(vm_id) is Goal.LEFT,
        )
        self._guarded: dict[str, tuple[BootedVm, float, float]] = {}
        """VM id -> (process, deadline, shutdown grace) as last written for its guard."""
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
            is_spare=self._scaler.is_surplus,
            clock=clock,
        )
        self._originals = MovedOriginals(state=state, streams=streams, retention=self._observer.retention)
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
        self._volumes = NamedVolumes(
            node_id=node_id,
            state=state,
            hypervisor=hypervisor,
            retention=self._observer.retention,
            data_dir=data_dir,
            clock=clock,
            uses_disks=self._may_have_guest,
            restore=lambda record, point, folder, name: self.copies.restorer.restore(record, point, folder, only=name),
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
            traffic=TrafficGate(
                state=state,
                names=names or Names(founders={}),
                announcer=announcer or Announcer(is_member=lambda _: False),
                runtimes=self._runtimes,
                spawn=self._workers.spawn,
            ),
        )
        self.jobs = JobRunner(context)
        """The runs of jobs, and their logs."""
        self._processes = ProcessSupervisor(
            context, jobs=self.jobs, find_secrets=self.secrets.find, on_started=self._update_guard
        )
        provisioner = Provisioner(
            context,
            pack=pack,
            host_devices=host_devices,
            volumes=self._volumes,
            find_secrets=self.secrets.find,
            supervisor=self._processes,
        )
        self._sleeper = Sleeper(
            context,
            reservations=self.reservations,
            resolve_image=provisioner.resolve_image,
            supervisor=self._processes,
            reserved_percent=sleep_reserved_percent,
        )
        steps = StepRunner(
            context=context,
            supervisor=self._processes,
            provisioner=provisioner,
            disk_restore=DiskRestore(context, self.copies.restorer),
            dependencies=DependencyGate(context),
            stopper=Stopper(context, migration=self._migration, jobs=self.jobs),
            restarts=Restarts(context, self.jobs),
            handover=Handover(
                context,
                placer=self._places,
                migration=self._migration,
                arrivals=self._arrivals,
                host_devices=host_devices,
                supervisor=self._processes,
            ),
            jobs=self.jobs,
            sleeper=self._sleeper,
            volumes=self._volumes,
            arrivals=self._arrivals,
            on_retained=self._count_unused_disks,
        )
        self._reconciler: Reconciler = Reconciler(context, steps=steps, migration=self._migration, trials=Trials(context))

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Adopt the running VMs, then reconcile all VMs until cancelled. Guests keep running afterwards."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._run_hypervisor)
            await self._count_unused_disks()
            with self._workers.open(nursery):
                self._leases.refresh()
                await self._processes.adopt_all()
                if self._host_devices is not None:
                    await self._host_devices.spread(self._observer.running().values())
                nursery.start_soon(self._leases.run)
                nursery.start_soon(self._scaler.run)
                nursery.start_soon(self._places.watch_holders)
                nursery.start_soon(self._originals.run)
                nursery.start_soon(self._volumes.run)
                nursery.start_soon(self.copies.run)
                task_status.started(None)
                while True:
                    await self._sweep()
                    await trio.sleep(self._rng.uniform(SWEEP_S_MIN, SWEEP_S_MAX))

    async def reconcile_vm(self, vm_id: str) -> None:
        """Schedule a reconciliation of a VM without waiting for it, and cancel a step that is no longer wanted."""
        self._scaler.invalidate()
        if (vm := self._running_vm(vm_id)) is not None:
            self._update_guard(vm)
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

    @property
    def labels(self) -> dict[str, str]:
        """The node labels that advertise its shared directories and its second hypervisor."""
        labels = labels_of_shares(self._host_devices.shares.values()) if self._host_devices is not None else {}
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
            vm = self._need_running_vm(vm_id)
            if record is None or record.spec.desired is not Desired.RUNNING or vm.boot_ms is None:
                raise ConflictError(
                    "only a running VM or a stopped one can be migrated", hint="formation vm wait, or formation vm stop"
                )
            need_feature(self._hypervisor.capabilities, Feature.MIGRATE)
            why_not, hint = migration_blocker(record.spec)
        if why_not:
            raise ConflictError(f"cannot migrate {record.spec.name}: {why_not}", hint=hint)
        self._places.pick(record, to)
        await self._sleeper.request_wake(record)
        self._migration.reset_failures()
        return await self._migration.request(vm_id, to, schedule=self._workers.schedule)

    def is_asleep(self, vm_id: str) -> bool:
        """Whether a local VM sleeps, or is being saved or resumed."""
        return self._sleeper.is_asleep(vm_id)

    def keep_awake(self, vm_id: str) -> AbstractContextManager[None]:
        """Keep a local VM from falling asleep during a block."""
        return self._sleeper.keep_awake(vm_id)

    async def sleep_vm(self, vm_id: str) -> None:
        """Put a local VM to sleep until its next traffic. Idempotent. Raises `FormationError`."""
        await self._sleeper.request_sleep(self._need_running_record(vm_id))

    async def wake_vm(self, vm_id: str) -> None:
        """Wake a local VM, and wait until it is ready. Idempotent. Raises `FormationError`."""
        await self._sleeper.request_wake(self._need_running_record(vm_id))

    def _need_running_record(self, vm_id: str) -> VmRecord:
        if (record := self._state.view.vm(vm_id)) is None or self._running_vm(vm_id) is None:
            raise ConflictError(f"{vm_id} is not running on this node", hint="start it with: formation vm start")
        return record

    def dependency_wait(self, vm_id: str) -> str:
        """Return what a local VM's boot is waiting for; empty if it is not waiting."""
        runtime = self._runtimes.get(vm_id)
        return "" if runtime is None else runtime.dependency_wait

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

    def pending_reason(self, vm_id: str) -> str:
        """Explain why a VM is not placed yet; empty if it is placed or unknown."""
        record = self._state.view.vm(vm_id)
        if record is None:
            return "" if self._state.view.vm(vm_id, Level.OBSERVED) is None else "waiting for a quorum to certify the request"
        if record.placement is not None and not self._places.is_lost(record):
            return ""
        if record.spec.desired is not Desired.RUNNING:
            return "the VM's desired state is not running"
        if not self._scaler.is_needed(record):
            return SPARE_REASON
        runtime = self._runtimes.get(vm_id)
        if runtime is not None and runtime.claim_needs is not None:
            return "claimed by this node; waiting for a quorum to finalize the claim"
        decision = self._places.decide(record)
        if decision.node_id is None:
            return decision.why
        chosen = self._state.view.node(decision.node_id)
        return f"waiting for {chosen.name if chosen is not None else decision.node_id} to claim it"

    def explain(self, vm_id: str, owner: str, spec: VmSpec) -> tuple[Decision, tuple[Verdict, ...]]:
        """Return where a VM would be placed now, and the verdict on each live node. The VM need not exist."""
        return self._places.explain(vm_id, owner, spec)

    def capacity_shortfall(self, record: VmRecord, spec: VmSpec) -> str:
        """Return why a placed VM's node would not let it grow to `spec`; empty if it would, or the VM does not grow."""
        held = self.reservations.held(record)
        # Growth that was requested earlier must not block other changes.
        if record.placement is None or fits(spec.resources, larger(held, record.spec.resources)):
            return ""
        if held.vcpus:
            return self.reservations.shortfall(record, had=held, needs=spec.resources)
        # A stopped VM gets its vCPUs and memory when it starts, which is possible only if the node has that many at all.
        node = self._state.view.node(record.placement.node_id)
        too_large = "" if node is None else describe_shortfall(spec.resources, larger(node.capacity, record.spec.resources))
        return self.reservations.shortfall(record, had=held, needs=disk_only(spec.resources)) or too_large

    def start_shortfall(self, record: VmRecord) -> str:
        """Return why a stopped VM's node would not start it now; empty if it would, or if another node may."""
        held = self.reservations.held(record)
        if record.placement is None or held.vcpus or not self._places.is_up(record.placement.node_id):
            return ""
        # A VM whose disks cannot grow starts with those that it has.
        needs = msgspec.structs.replace(record.spec.resources, disk_gib=held.disk_gib)
        return self.reservations.shortfall(record, had=held, needs=needs)

    def scaling(self, vm_id: str) -> ScalingDecision | None:
        """Return the scaling decision for a VM's service; None if the VM is unknown or not a replica."""
        record = self._state.view.vm(vm_id)
        return None if record is None else self._scaler.count(record)

    def failover_reason(self, vm_id: str) -> str:
        """Explain what happens to a VM whose node is unreachable; empty if it is unplaced or should not run."""
        record = self._state.view.vm(vm_id)
        if record is None or record.placement is None or record.spec.desired is not Desired.RUNNING:
            return ""
        if not self._places.may_fail_over(record):
            if why := self._places.restriction_blocker(record):
                return f"waiting for that node to return; {why}"
            return f"waiting for that node to return, or for: formation vm recover {record.spec.name}"
        if not self._state.status().has_quorum:
            return "failover needs a quorum"
        if (left_s := self._places.failover_in_s(record)) > 0:
            return f"fails over in {format_duration(left_s)} if its node stays unreachable"
        return self.pending_reason(vm_id)

    def expiry_reason(self, vm_id: str) -> str:
        """Return `LAPSED_REASON` if a local VM is down because its lease expired; otherwise empty."""
        record = self._state.view.vm(vm_id)
        if record is None or self._observer.goal(vm_id) is not Goal.LAPSED:
            return ""
        is_down = self._observer.reported(vm_id, record.spec.generation) in (
            ReportedStatus.UNDER_WAY,
            ReportedStatus.READY,
            ReportedStatus.PAUSED,
        )
        return LAPSED_REASON if is_down else ""

    async def read_log(self, vm_id: str, tail_lines: int, *, is_timed: bool = False) -> bytes:
        """Return the last lines of a VM's console, optionally with timestamps. Raises `NotFoundError`."""
        return await self._hypervisor.read_log(vm_id, tail_lines=tail_lines, is_timed=is_timed)

    async def follow_log(self, vm_id: str, *, before_start: Callable[[], Awaitable[None]]) -> ConsoleStream | None:
        """Open a stream of live console output, as `Console.follow` does. None, and no call, if the VM is stopped."""
        vm = self._running_vm(vm_id)
        return (
            None
            if vm is None or self._runtimes[vm_id].is_asleep
            else await vm.console.follow(tail_lines=0, before_start=before_start)
        )

    async def open_console(self, vm_id: str, *, tail_lines: int = 20) -> ConsoleStream:
        """Attach to a VM's console, starting with its last lines. Raises `ConflictError` if it is not running."""
        return await self._need_running_vm(vm_id).console.follow(tail_lines=tail_lines, is_terminal=True)

    async def write_console(self, vm_id: str, data: bytes) -> None:
        """Send input to a VM's console. Raises `ConflictError` if it is not running."""
        await self._need_running_vm(vm_id).console.type(data)

    def guest_agent(self, vm_id: str) -> GuestAgent:
        """Return a VM's guest agent. Raises `ConflictError` if the VM is not running, or is paused."""
        vm = self._need_running_vm(vm_id)
        if vm.is_paused:
            raise ConflictError(f"cannot run commands in {vm_id}: it is paused", hint="resume it with: formation vm resume")
        if self.is_asleep(vm_id):
            raise ConflictError(f"cannot run commands in {vm_id}: it is sleeping", hint="wake it with: formation vm wake")
        return vm.agent

    def _disk_violation(self, account: str, growth_mib: int) -> str:
        if (policy := self.sharing.current.policy) == OPEN_POLICY:
            return ""
        self._charged_vms = None
        node, used = self._state.view.node(self._node_id), self.reservations.usage(self._node_id)
        name = self._node_id if node is None else node.name
        return policy_violation(policy, account, node_name=name, used=used, had=NO_USAGE, needs=Usage(disk_mib=growth_mib))

    def _free(self, node_id: NodeId) -> Resources:
        node = self._state.view.node(node_id)
        capacity = self.capacity if node_id == self._node_id else NOTHING if node is None else node.capacity
        return free_of(capacity, self.reservations.promises().get(node_id, NOTHING))

    def _running_vm(self, vm_id: str) -> BootedVm | None:
        runtime = self._runtimes.get(vm_id)
        return None if runtime is None else runtime.live_vm

    def _need_running_vm(self, vm_id: str) -> BootedVm:
        vm = self._running_vm(vm_id)
        if vm is None:
            raise ConflictError(f"{vm_id} is not running on this node", hint="see its last output with: formation vm logs")
        return vm

    async def _run_hypervisor(self, *, task_status: TaskStatus[None]) -> None:
        await self._hypervisor.run(task_status=task_status)

    def stay_reason(self, vm_id: str) -> str:
        """Explain why a VM stays on this draining node; empty if it can leave or is not here."""
        record = self._state.view.vm(vm_id)
        if self._places.cordon is not Cordon.DRAINING or record is None:
            return ""
        if record.placement is None:
            return (
                "it is a standby replica with volumes on this node" if self._places.parked_at(record) == self._node_id else ""
            )
        if record.placement.node_id != self._node_id:
            return ""
        is_stuck = is_retrying(record.status) and self._observer.goal(vm_id) is Goal.RUNNING and not may_begin_elsewhere(record)
        if is_stuck or not (shall_run(record) or is_idle(record)):
            return f"it is not running; to move it, first: formation vm stop {record.spec.name}"
        if why := self._places.restriction_blocker(record):
            return why
        if is_idle(record):
            return self._stopped_stay_reason(record)
        if may_begin_elsewhere(record) and not record.spec.snapshots:
            return ""
        return migration_blocker(record.spec)[0] or self._migration.why_not(vm_id)

    def _stopped_stay_reason(self, record: VmRecord) -> str:
        if record.spec.shares:
            return "it uses a shared directory of its node"
        if self._observer.retention.head_to_restore(record) is not None:
            return "its disks have not been restored on this node yet"
        if self._migration.is_requested(record.vm_id):
            return ""
        decision = self._places.decide(record)
        return self._migration.why_not_stopped(record) or ("" if decision.node_id else f"it is stopped, and {decision.why}")

    def uses_disks(self, vm_id: str) -> bool:
        """Whether a VM has, or is about to get, a process on this node."""
        runtime = self._runtimes.get(vm_id)
        is_changing = runtime is not None and runtime.is_doing(Trait.OPENS_DISKS)
        return is_changing or self._running_vm(vm_id) is not None or self._arrivals.is_receiving(vm_id)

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

    def _extend_lease(self, vm_id: str, until_s: float) -> bool:
        self._guarded.pop(vm_id, None)
        try:
            self._hypervisor.extend_lease(vm_id, until_s)
        except HostError as exc:
            # The guard kills the VM at the previous deadline, and this node then boots it again.
            log.error("vm.lease_not_written", vm_id=vm_id, error=exc.message)
            return False
        return True

    def refresh_deadlines(self) -> None:
        """Update the guards of all running VMs. A committee change can give deadlines to VMs that had none."""
        self._leases.refresh()
        running = self._observer.running()
        self._guarded = {vm_id: known for vm_id, known in self._guarded.items() if vm_id in running}
        for process in running.values():
            self._update_guard(process)

    def _update_guard(self, vm: BootedVm) -> None:
        """Give a guard its deadline and grace period if they changed without a renewal: by a policy, or by an upgrade."""
        vm_id = vm.vm_id
        record, until_s = self._state.view.vm(vm_id), self._leases.guard_deadline_s(vm_id)
        if record is None or until_s is None:
            return
        # If the node is running, it requests the shutdown before the guard does.
        grace_s = max(0.0, shutdown_grace_s(record.spec) - GUARD_DELAY_S)
        if self._guarded.get(vm_id) == (vm, until_s, grace_s) or not self._extend_lease(vm_id, until_s):
            return
        try:
            self._hypervisor.set_shutdown_grace(vm_id, grace_s)
        except HostError as exc:
            log.error("vm.lease_not_written", vm_id=vm_id, error=exc.message)
        else:
            self._guarded[vm_id] = (vm, until_s, grace_s)

    async def _sweep(self) -> None:
        """Reconcile every VM that this node holds or might claim, to recover from lost events and dead nodes."""
        self._scaler.invalidate()
        self._observer.refresh()
        self.refresh_deadlines()
        vms = self._state.view.vms()
        # Skip standby replicas, so that they do not delay the other VMs.
        unplaced = [vm for vm in vms if (vm.placement is None or self._may_move(vm)) and self._scaler.is_needed(vm)]
        unplaced.sort(key=lambda vm: (vm.created_ms, vm.vm_id))
        ours = {vm.vm_id for vm in vms if vm.placement is not None and vm.placement.node_id == self._node_id}
        held = {*self._ledger.vm_ids(), *self._hypervisor.inventory(), *(lease.vm_id for lease in self._net.leases())}
        if self._host_devices is not None:
            held.update(self._host_devices.vm_ids())
        ours.update(self._state.view.deleted_at(self._node_id))
        for vm_id in sorted(ours | held) + [vm.vm_id for vm in self._whose_turn(unplaced)]:
            self._workers.schedule(vm_id)
        if self._workers.is_open and self.hypervisor_name:
            self._spares.prefetch(vms)
        await self.jobs.sweep(vms, period_s=SWEEP_S_MAX)
        await self._count_unused_disks()
        self.sharing.publish()
        waiting = () if self.sharing.is_published else unplaced[:SWEEP_UNPLACED_COUNT_MAX]
        self._is_in_the_way = any(map(self._places.is_in_the_way, waiting))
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
