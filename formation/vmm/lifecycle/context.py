"""What the steps and watchers of one node share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from formation.core.clock import Clock
from formation.core.ids import NodeId
from formation.net.service import NetService
from formation.vmm.allocator.placement import Placer
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.containers.app_vms import AppVms
from formation.vmm.dependencies import State
from formation.vmm.devices.kernels import GuestKernels
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.disks.mirrors.service import Mirrors
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.leases import Leases
from formation.vmm.ledger import Ledger
from formation.vmm.lifecycle.admission import Admission
from formation.vmm.lifecycle.observer import VmObserver
from formation.vmm.lifecycle.reporter import StatusReporter
from formation.vmm.lifecycle.traffic import TrafficGate
from formation.vmm.lifecycle.workers import Workers
from formation.vmm.machine.transition import GuestEvent
from formation.vmm.migration.source import Migration
from formation.vmm.migration.target import MigrationTarget
from formation.vmm.plan import Goal
from formation.vmm.secrets import SecretStore

if TYPE_CHECKING:
    from formation.vmm.containers.attached.service import Attachments


@dataclass(frozen=True, slots=True, kw_only=True)
class LifecycleContext:
    """The node's services."""

    node_id: NodeId
    state: State
    net: NetService
    hypervisor: Hypervisor
    ledger: Ledger
    leases: Leases
    clock: Clock
    workers: Workers
    admission: Admission
    apps: AppVms
    attachments: Callable[[], Attachments]
    """Loads that service at its first use."""
    observer: VmObserver
    reporter: StatusReporter
    traffic: TrafficGate
    kernels: GuestKernels
    placer: Placer
    reservations: Reservations
    migration: Migration
    arrivals: MigrationTarget
    mirrors: Mirrors
    secrets: SecretStore
    host_devices: HostDevices | None
    """None on a node without GPUs, dedicated CPUs and host folders."""

    def post(self, vm: BootedVm, event: GuestEvent) -> None:
        """Post what a watcher has seen, and call the worker. It is dropped if the VM has another guest by now."""
        runtime = self.observer.runtimes.get(vm.vm_id)
        if runtime is not None and runtime.vm is vm and runtime.post(event):
            self.workers.schedule(vm.vm_id)

    def back_off(self, vm_id: str, goal: Goal, pause_s: float) -> None:
        """Delay the steps towards a goal, and call the worker afterwards."""
        backoff = self.observer.runtime(vm_id).backoff
        backoff.goal, backoff.until_s = goal, trio.current_time() + pause_s
        self.workers.schedule_at(vm_id, backoff.until_s)
