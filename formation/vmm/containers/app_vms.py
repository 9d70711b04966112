"""The app VMs that have a guest on this node."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from formation.core.clock import Clock
from formation.core.errors import FormationError
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.core.spec.containers import containers_of
from formation.vmm.containers.app_guest import AppGuest
from formation.vmm.containers.handle import Container
from formation.vmm.containers.logs import ContainerLogs
from formation.vmm.containers.network import ContainerNetworks
from formation.vmm.containers.upkeep import Upkeep
from formation.vmm.dependencies import Pack, State
from formation.vmm.guest.containers import GuestContainers
from formation.vmm.guest.health import Health
from formation.vmm.hypervisor.hardware import HostUsage
from formation.vmm.hypervisor.interface import BootedVm, lacks_service
from formation.vmm.machine.states import Absent, Paused, Running
from formation.vmm.machine.steps import Trait
from formation.vmm.runtime_state import RuntimeState

# Half of the interval between two measurements.
MEASURE_TIMEOUT_S = 5.0


@dataclass(eq=False, repr=False, kw_only=True)
class AppVms:
    """Finds an app VM's guest, and a record's container in it."""

    state: State
    pack: Pack
    clock: Clock
    logs: ContainerLogs
    networks: ContainerNetworks
    runtimes: Mapping[str, RuntimeState]
    schedule: Callable[[str], None]
    """Requests a reconciliation."""

    def __post_init__(self) -> None:
        self.guests: dict[str, AppGuest] = {}
        """By the app VM's id. One in maintenance has no entry."""
        self.upkeeps: dict[str, Upkeep] = {}

    def follow(self, vm_id: str) -> None:
        """Note the start, the sleep or the end of an app VM's guest. Call it after any change of any VM."""
        runtime, guest, record = self.runtimes.get(vm_id), self.guests.get(vm_id), self.state.view.vm(vm_id)
        if record is not None and (upkeep := self.upkeeps.get(record.spec.runs_in_id or vm_id)) is not None:
            upkeep.request()
        if runtime is None or (process := runtime.vm) is None:
            if guest is not None:
                del self.guests[vm_id], self.upkeeps[vm_id]
                guest.end()
        elif guest is not None:
            guest.process = process
            for container in guest.containers.values():
                container.is_dormant |= runtime.is_asleep
        elif record is not None and record.spec.is_app_vm and not lacks_service(process):
            self._add(process, runtime)

    def _add(self, process: BootedVm, runtime: RuntimeState) -> None:
        vm_id = process.vm_id
        guest = self.guests[vm_id] = AppGuest(
            vm_id=vm_id,
            process=process,
            runtime=runtime,
            logs=self.logs,
            clock=self.clock,
            is_member=lambda each: (record := self.state.view.vm(each)) is not None and record.spec.runs_in_id == vm_id,
            on_change=partial(self.schedule_containers, vm_id),
        )
        self.upkeeps[vm_id] = Upkeep(guest=guest, pack=self.pack, records=partial(self.records, vm_id))

    def records(self, vm_id: str) -> Sequence[VmRecord]:
        """Return the containers of a VM; none unless it is an app VM."""
        record = self.state.view.vm(vm_id)
        return containers_of(vm_id, self.state.view.vms()) if record is not None and record.spec.is_app_vm else ()

    def schedule_containers(self, vm_id: str) -> None:
        """Reconcile the containers of a VM, including deleted ones that still run."""
        running = self.guests[vm_id].containers.keys() & self.runtimes.keys() if vm_id in self.guests else ()
        for each in sorted({*running, *(record.vm_id for record in self.records(vm_id))}):
            self.schedule(each)

    def guest_of(self, record: VmRecord) -> AppGuest | None:
        """Return the guest of a container's app VM."""
        return self.guests.get(record.spec.runs_in_id or "")

    def find(self, record: VmRecord) -> Container | None:
        """Return a record's running container, which its worker may not have adopted yet."""
        return None if (guest := self.guest_of(record)) is None else guest.containers.get(record.vm_id)

    def note_deleted(self, vm_id: str) -> None:
        """Have a deleted container's files removed from its guest."""
        for upkeep in self.upkeeps.values():
            if vm_id in upkeep.guest.stored:
                upkeep.deleted.add(vm_id)
                upkeep.request()

    def why_busy(self, vm_id: str) -> str:
        """Return which of a VM's containers keeps it from sleeping; empty if none does."""
        if (guest := self.guests.get(vm_id)) is not None and not guest.is_listed:
            return "its containers are not known yet"
        for record in self.records(vm_id):
            if (runtime := self.runtimes.get(record.vm_id)) is not None and (activity := _activity(record, runtime)):
                return f"{own_name(record.spec.name)} {activity}"
        return ""

    async def measure(self) -> dict[str, tuple[BootedVm, HostUsage]]:
        """Return the running containers and their use by id, as their guests report it. No app VM is woken."""
        found: dict[str, tuple[BootedVm, HostUsage]] = {}

        async def read(guest: AppGuest) -> None:
            with suppress(FormationError, trio.TooSlowError), trio.move_on_after(MEASURE_TIMEOUT_S):
                for vm_id, (cpu_s, memory_bytes) in (await GuestContainers(guest.process.agent).use()).items():
                    if vm_id in guest.containers and guest.is_member(vm_id):
                        found[vm_id] = guest.containers[vm_id], HostUsage(cpu_s=cpu_s, memory_bytes=memory_bytes)

        if guests := [guest for guest in self.guests.values() if guest.containers and not guest.is_suspended]:
            async with trio.open_nursery() as nursery:
                for guest in guests:
                    nursery.start_soon(read, guest)
        return found


def _activity(record: VmRecord, runtime: RuntimeState) -> str:
    guest, spec = runtime.guest, record.spec
    if runtime.doing is not None and not runtime.is_doing(Trait.ASLEEP):
        return "is starting or stopping"
    if isinstance(guest, Absent | Paused):
        return ""
    if spec.has_attachments:
        return "uses a NAS or a serial device"
    if record.status.lan and (record.status.lan.addresses or record.status.lan.ports):
        return "is on the LAN, whose traffic would not wake it"
    if spec.job is not None:
        return "is running its job"
    if spec.trial is not None or spec.is_in_maintenance:
        return "is being changed"
    is_healthy = isinstance(guest, Running) and guest.service.health is Health.HEALTHY and not guest.service.is_suspect
    return "" if is_healthy else "is not ready and healthy"
