"""The VM manager service: one worker per VM, triggered by events and by a periodic sweep.

Every node computes where an unplaced VM belongs, and the chosen node claims it. The final claim is a lease. The `Reconciler`
then fetches the image, reserves ports, creates disks and starts the process, and reports `VmReady` when the guest is ready.
`Leases` renews the lease, or the VM is stopped. At start, the node first adopts the processes that are still running.

`formation.vmm.service.assembly` constructs the service.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError
from formation.core.ids import NodeId
from formation.core.model.sharing import SharingPolicy
from formation.core.own_names import own_name
from formation.core.spec import Cordon, Desired, VmRecord
from formation.supervision import Task, TaskStatus, start_tasks, supervise
from formation.vmm.allocator.autoscaler import Scaler
from formation.vmm.allocator.cordon import LocalCordon
from formation.vmm.allocator.local_sharing import LocalSharing
from formation.vmm.allocator.placement import OTHER_HYPERVISOR_LABEL
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.containers.handle import Container
from formation.vmm.copies.service import Copies
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.devices.kernels import GuestKernels
from formation.vmm.devices.shares import labels_of_shares
from formation.vmm.disks.sets import DiskSets
from formation.vmm.eviction import migration_blocker
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import Capabilities, need_feature
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.reconciler import Reconciler
from formation.vmm.lifecycle.steps.runner import StepRunner
from formation.vmm.lifecycle.trials import Trials
from formation.vmm.migration.stopped import stopped_move_blocker
from formation.vmm.plan import Goal
from formation.vmm.secrets import SecretStore
from formation.vmm.service.capacity import Capacity
from formation.vmm.service.conditions import Conditions
from formation.vmm.service.disk_users import DiskUsers
from formation.vmm.service.explanations import Explanations
from formation.vmm.service.gate import GateKeeper
from formation.vmm.service.guard_deadlines import GuardDeadlines
from formation.vmm.service.guest_access import GuestAccess
from formation.vmm.service.obstacles import Obstacles
from formation.vmm.service.sweeper import Sweeper
from formation.vmm.service.use import Uses

log = structlog.get_logger(__name__)


@dataclass(eq=False, repr=False, kw_only=True)
class VmmService:
    """Runs the VMs that the cluster places on this node, and carries out the operator's commands."""

    context: LifecycleContext
    steps: StepRunner
    sweeper: Sweeper
    deadlines: GuardDeadlines
    local_cordon: LocalCordon
    early_tasks: Sequence[Task]
    """These also run while the guests are being adopted."""
    tasks: Sequence[Task]

    # The node's features use these parts directly.
    capacity: Capacity
    conditions: Conditions
    copies: Copies
    disks: DiskSets
    disk_users: DiskUsers
    folders: FolderOffers | None
    gate: GateKeeper
    guests: GuestAccess
    jobs: JobRunner
    kernels: GuestKernels
    obstacles: Obstacles
    reservations: Reservations
    scaler: Scaler
    secrets: SecretStore
    sharing: LocalSharing
    uses: Uses
    why: Explanations

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Adopt the running VMs, then reconcile all VMs until cancelled. Guests keep running afterwards."""
        context = self.context
        async with trio.open_nursery() as nursery:
            await start_tasks(nursery, self.early_tasks)
            await nursery.start(context.hypervisor.run)
            await self.capacity.count_unused_disks()
            trials = Trials(context, load_of=self.uses.load_of)
            with context.workers.open(nursery, Reconciler(context, steps=self.steps, trials=trials)):
                context.leases.refresh()
                await self.steps.supervisor.adopt_all()
                if context.host_devices is not None:
                    await context.host_devices.spread(context.observer.running().values())
                await start_tasks(nursery, self.tasks)
                task_status.started(None)
                await supervise("VM sweep", self.sweeper.run)

    async def reconcile_vm(self, vm_id: str) -> None:
        """Schedule a reconciliation of a VM without waiting for it, and cancel a step that is no longer wanted."""
        self.scaler.invalidate()
        # A request that names a container may have changed its app VM.
        for each in dict.fromkeys((self.guests.enclosing_id(vm_id), vm_id)):
            if (vm := self.guests.find(each)) is not None and not isinstance(vm, Container):
                self.deadlines.update(vm)
            self.context.workers.schedule(each)
        self.context.apps.schedule_containers(vm_id)
        await trio.lowlevel.checkpoint()

    @property
    def capabilities(self) -> Capabilities:
        """What this node's hypervisor supports."""
        return self.context.hypervisor.capabilities

    @property
    def hypervisor_name(self) -> str:
        """The hypervisor's name, for example `qemu/kvm` or `qemu/tcg`; empty if this node cannot run VMs."""
        return self.context.hypervisor.capabilities.name

    @property
    def labels(self) -> dict[str, str]:
        """The node labels that advertise its shared directories, the apps' permissions and its second hypervisor."""
        labels = labels_of_shares(self.context.host_devices.shares.values()) if self.context.host_devices is not None else {}
        labels |= self.folders.labels if self.folders else {}
        labels |= self.context.net.access.labels
        other = self.context.hypervisor.capabilities.other
        return labels | {OTHER_HYPERVISOR_LABEL: other} if other else labels

    @property
    def cordon(self) -> Cordon:
        """Whether this node accepts new VMs."""
        return self.local_cordon.current()

    async def set_cordon(self, cordon: Cordon) -> None:
        """Set the cordon state durably; the caller publishes it to the cluster. On `HostError` nothing has changed."""
        await self.local_cordon.set(cordon)
        self.context.migration.reset_failures()
        log.info("node.cordon", cordon=cordon)
        await self.sweeper.sweep()

    @property
    def advertised_cordon(self) -> Cordon:
        """The cordon state to publish.

        Nodes that do not know this node's policy would wait forever for it to claim a VM that it rejects. While such a VM
        waits, this node appears cordoned, which every version understands.
        """
        return Cordon.CORDONED if self.sweeper.is_in_the_way and self.cordon is Cordon.OPEN else self.cordon

    async def update_policy(self, change: Callable[[SharingPolicy], SharingPolicy]) -> None:
        """Change the sharing policy durably, apply it, and publish it if possible. On `HostError` nothing has changed."""
        await self.sharing.update(change)
        log.info("node.sharing_changed")
        await self.sweeper.sweep()

    async def move_vm(self, vm_id: str, to: str = "") -> NodeId:
        """Migrate a running or stopped local VM, and return its new node. Cancelling the wait does not stop the migration.

        Args:
          to: the target's NodeId; if empty, the allocator chooses.

        Raises:
          ConflictError: the VM is not here, cannot migrate, or fits on no other node.
          FormationError: the migration failed, and the VM stays here.
        """
        vm_id = self.guests.enclosing_id(vm_id)
        self._movable_record(vm_id)
        await self.context.placer.await_targets(to)
        # The VM may have changed meanwhile.
        record = self._movable_record(vm_id)
        self.context.placer.pick(record, to)
        await self.steps.sleeper.request_wake(record)
        self.context.migration.reset_failures()
        return await self.context.migration.request(vm_id, to, schedule=self.context.workers.schedule)

    def _movable_record(self, vm_id: str) -> VmRecord:
        """Return the record of a VM that can leave this node, or raise `FormationError`."""
        record = self.context.state.view.vm(vm_id)
        if (
            record is not None
            and self.context.observer.goal(vm_id) in (Goal.STOPPED, Goal.MOVING, Goal.BARRED)
            and self.context.observer.is_at_rest(record)
        ):
            why_not, hint = stopped_move_blocker(record, self.context.state.view)
        else:
            vm = self.guests.require(vm_id)
            if record is None or record.spec.desired is not Desired.RUNNING or vm.boot_ms is None:
                raise ConflictError(
                    "only a running VM or a stopped one can be migrated", hint="formation vm wait, or formation vm stop"
                )
            need_feature(self.context.hypervisor.capabilities, Feature.MIGRATE)
            why_not, hint = migration_blocker(record.spec)
        if why_not:
            raise ConflictError(f"cannot migrate {own_name(record.spec.name)}: {why_not}", hint=hint)
        return record

    def host_report(self) -> dict[str, Any]:
        """Describe this host's hypervisor, accelerator, capacity and GPUs."""
        can = self.context.hypervisor.capabilities
        return {
            "hypervisor": can.name,
            "version": can.version,
            "accelerator": can.accelerator,
            "why": can.why,
            "hint": can.hint,
            "cordon": self.cordon,
            "capacity": msgspec.to_builtins(self.capacity.current),
            "free": msgspec.to_builtins(self.capacity.free(self.context.node_id)),
            "gpus": self.context.host_devices.report() if self.context.host_devices is not None else [],
        }

    def statistics(self) -> dict[str, int]:
        """Return counters for telemetry."""
        return {
            "held": len(set(self.context.ledger.vm_ids()) - self.context.apps.logs.vm_ids),
            "running": sum(not self.context.observer.runtimes[vm_id].is_asleep for vm_id in self.context.observer.running()),
            "working": self.context.workers.working_count,
            "faults": self.context.workers.fault_count,
        }
