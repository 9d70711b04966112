"""Measures what this node's VMs really use, and exchanges that with the other members.

A VM is measured on the host, so it costs a guest nothing, wakes none, and works for the guests of every release. A container's
use comes from its guest, and is a part of its app VM's. Reports stay outside the replicated state, and expire. A node is
believed only about the VMs that are placed on it.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

import msgspec
import trio

from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.core.model.images.kernel import KernelBuild
from formation.core.model.workload.use import DISK_COUNT_MAX, DiskFill, DiskLimit, VmUse
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id, mounted_volumes
from formation.core.spec.progress import Load
from formation.vmm.dependencies import State, Streams
from formation.vmm.devices.kernels import GuestKernels
from formation.vmm.disks.catalog import disks_of
from formation.vmm.disks.growth import has_small_file_system
from formation.vmm.hypervisor.hardware import DiskSpace, HostUsage
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.service.reports import Reports

PROTOCOL = "/formation/use/1"
ROUND_S = 10.0
# In a larger cluster the members take turns, so that a node's traffic does not grow with the cluster.
PEERS_PER_ROUND = 16
# Smaller changes wait for the next repetition.
CPU_STEP_PERCENT = 5
SIZE_STEP_SHARE = 0.02
# A larger figure from a guest would make the whole report invalid.
AMOUNT_MAX = 2**53
# More VMs than a node can run. One with two disks takes 500 bytes.
VM_COUNT_MAX = 1024
SIZE_MAX_BYTES = 1024 * VM_COUNT_MAX

Report = Annotated[dict[str, VmUse], msgspec.Meta(max_length=VM_COUNT_MAX)]


class UseReport(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A node's measurements, by VM id."""

    vms: Report


@dataclass(eq=False, repr=False, kw_only=True)
class Uses:
    """The latest measurement of each VM in the cluster."""

    node_id: NodeId
    state: State
    streams: Streams
    hypervisor: Hypervisor
    kernels: GuestKernels
    running: Callable[[], Mapping[str, BootedVm]]
    """Returns this node's VMs that have a process or are saved, by id."""
    measure_containers: Callable[[], Awaitable[Mapping[str, tuple[BootedVm, HostUsage]]]]
    room_of: Callable[[str], tuple[int, DiskLimit] | None]
    """Returns what a local VM's growing disks can still take, and what limits them."""
    is_live: Callable[[NodeId], bool]

    def __post_init__(self) -> None:
        self._own: dict[str, VmUse] = {}
        self._cpu: dict[BootedVm, tuple[float, float]] = {}
        """Process -> its CPU seconds, and when they were read."""
        self._reports = Reports(
            PROTOCOL,
            empty=UseReport({}),
            size_max_bytes=SIZE_MAX_BYTES,
            node_id=self.node_id,
            state=self.state,
            streams=self.streams,
            is_live=self.is_live,
            is_news=is_news,
        )

    def of(self, record: VmRecord) -> VmUse | None:
        """Return a VM's use; None if it is unplaced or new, or its node is unreachable or older than 0.3.0."""
        if record.placement is None:
            return None
        if record.placement.node_id == self.node_id:
            return self._own.get(record.vm_id)
        return self._reports.of(record.placement.node_id).vms.get(record.vm_id)

    def with_volumes(self, record: VmRecord) -> VmUse | None:
        """Like `of`, but a container's disks are the volumes that it mounts."""
        use, names = self.of(record), mounted_volumes(record.spec)
        enclosing = self.state.view.vm(enclosing_vm_id(record)) or record
        if not names or (whole := self.of(enclosing)) is None:
            return use
        return msgspec.structs.replace(use or VmUse(), disks=tuple(disk for disk in whole.disks if disk.name in names))

    def load_of(self, record: VmRecord) -> Load:
        """Return the evidence of a service's progress."""
        use = self.with_volumes(record) or VmUse()
        return Load(cpu_percent=use.cpu_percent, data_bytes=sum(disk.used_bytes for disk in use.disks))

    def kernels_of(self, record: VmRecord) -> tuple[KernelBuild | None, KernelBuild | None]:
        """Return a guest's kernel, and the newer one that a restart would bring. Those of a local guest are never late."""
        if record.placement is not None and record.placement.node_id == self.node_id:
            return self.kernels.running(record.vm_id), self.kernels.pending(record.vm_id)
        use = self.of(record) or VmUse()
        return use.kernel or None, use.next_kernel or None

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._measure()
                report = UseReport(dict(list(self._own.items())[:VM_COUNT_MAX]))
                self._reports.share(report, nursery, peer_count_max=PEERS_PER_ROUND)
                await trio.sleep(ROUND_S)

    async def _measure(self) -> None:
        records = [vm for vm in self.state.view.vms() if vm.placement is not None and vm.placement.node_id == self.node_id]
        containers, running = await self.measure_containers(), self.running()
        readings = await trio.to_thread.run_sync(self._read, [vm.vm_id for vm in records], running) if records else []
        now_s, before, self._cpu, self._own = trio.current_time(), self._cpu, {}, {}
        for record, (footprint, disks) in zip(records, readings, strict=True):
            vm, usage = containers.get(record.vm_id) or (running.get(record.vm_id), footprint)
            cpu_percent = 0
            if vm is not None and usage is not None:
                self._cpu[vm] = usage.cpu_s, now_s
                if vm in before and now_s > before[vm][1]:
                    cpu_percent = max(0, round(100 * (usage.cpu_s - before[vm][0]) / (now_s - before[vm][1])))
            rooms = dict.fromkeys(record.spec.growing_disks, self.room_of(record.vm_id) or (None, DiskLimit.NODE))
            fills = [_fill(name, space, *rooms.get(name, ())) for name, space in disks.items() if name in disks_of(record.spec)]
            memory_bytes = 0 if usage is None else usage.memory_bytes
            kernel, next_kernel = self.kernels_of(record)
            self._own[record.vm_id] = VmUse(
                cpu_percent=min(cpu_percent, AMOUNT_MAX),
                memory_bytes=min(memory_bytes, AMOUNT_MAX),
                disks=tuple(fills[:DISK_COUNT_MAX]),
                kernel=kernel or msgspec.UNSET,
                next_kernel=next_kernel or msgspec.UNSET,
            )

    def _read(
        self, vm_ids: list[str], running: Mapping[str, BootedVm]
    ) -> list[tuple[HostUsage | None, Mapping[str, DiskSpace]]]:
        return [(_footprint(running.get(vm_id)), self.hypervisor.measure_disks(vm_id)) for vm_id in vm_ids]


def is_news(old: UseReport, new: UseReport) -> bool:
    """Whether a reader would notice the difference. The figures of an idle VM waver a little."""
    return old.vms.keys() != new.vms.keys() or any(_has_use_changed(old.vms[vm_id], use) for vm_id, use in new.vms.items())


def _has_use_changed(old: VmUse, new: VmUse) -> bool:
    return (
        abs(old.cpu_percent - new.cpu_percent) >= CPU_STEP_PERCENT
        or _has_size_changed(old.memory_bytes, new.memory_bytes)
        or (len(old.disks), old.kernel, old.next_kernel) != (len(new.disks), new.kernel, new.next_kernel)
        or any(map(_has_fill_changed, old.disks, new.disks))
    )


def _has_fill_changed(old: DiskFill, new: DiskFill) -> bool:
    return (
        (old.name, old.limit, old.inode_percent, old.is_nearly_full)
        != (new.name, new.limit, new.inode_percent, new.is_nearly_full)
        or _has_size_changed(old.used_bytes, new.used_bytes)
        or _has_size_changed(old.free_bytes, new.free_bytes)
        or _has_size_changed(old.stored_bytes, new.stored_bytes)
    )


def _has_size_changed(old_bytes: int, new_bytes: int) -> bool:
    return not math.isclose(old_bytes, new_bytes, rel_tol=SIZE_STEP_SHARE)


def _footprint(vm: BootedVm | None) -> HostUsage | None:
    with suppress(FormationError):
        return None if vm is None else vm.footprint()
    return None


def _fill(name: str, space: DiskSpace, room_bytes: int | None = None, limit: DiskLimit = DiskLimit.SIZE) -> DiskFill:
    inside = space.inside
    if room_bytes is not None and room_bytes > inside.free_bytes and has_small_file_system(space):
        limit = DiskLimit.SIZE
    return DiskFill(
        name=name,
        used_bytes=inside.used_bytes,
        free_bytes=inside.free_bytes if room_bytes is None else min(room_bytes, inside.free_bytes),
        limit=limit,
        stored_bytes=space.stored_bytes,
        inode_percent=100 * inside.used_inode_count // max(1, inside.used_inode_count + inside.free_inode_count),
    )
