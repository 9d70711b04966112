"""Decides what the VMs that are placed on this node may use, whatever other nodes have checked or been told.

A new placement is checked by `Placer`. Every other way to use more is checked here: a start, a larger size, a snapshot, and a
change of owner. Each check reserves what it grants before it awaits anything.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from formation.core.errors import ConflictError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.sharing import GROWTH_REJECTED
from formation.core.model.workload.reasons import NO_ROOM_FOR_OWNER
from formation.core.spec import ROOT_DISK, Resources, VmPhase, VmRecord, VmSpec
from formation.core.units import MIB
from formation.vmm.allocator.limits import NO_USAGE, Usage, eviction_reason, usage_of
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.allocator.scoring import NOTHING, disk_only, larger
from formation.vmm.devices.ceiling import ceiling_of
from formation.vmm.disks.catalog import DiskCatalog
from formation.vmm.disks.growth import charged_gib, load_bytes
from formation.vmm.disks.retained import disk_sizes_gib
from formation.vmm.hypervisor.hardware import DiskSpace, Size
from formation.vmm.hypervisor.process.disk_meter import measure_disks
from formation.vmm.ledger import Ledger
from formation.vmm.runtime_state import RuntimeState

BAR_LIFTED = "its node lets it run again: formation vm start {name}"
# In these phases the node has not reported anything under the VM's current placement.
_UNCONFIRMED_PHASES = (VmPhase.PENDING, VmPhase.PLACING, VmPhase.STANDBY)


class LowMemoryError(UnavailableError):
    """A boot waits for the host's memory, for as long as that takes."""


@dataclass(eq=False, repr=False, kw_only=True)
class Admission:
    """Grants resources to this node's VMs."""

    node_id: NodeId
    reservations: Reservations
    ledger: Ledger
    runtimes: dict[str, RuntimeState]
    catalog: DiskCatalog
    measure: Callable[[str], Awaitable[int]]
    """Returns the bytes that a VM's disks take, without its snapshots."""
    measure_disks: Callable[[str], Mapping[str, DiskSpace]] = lambda _: {}

    def granted(self, record: VmRecord) -> Resources:
        """Return what a VM may use without another check. This survives a reboot of the host, because the status does."""
        runtime = self._runtime(record)
        if runtime.granted is not None and runtime.granted.vcpus:
            # Until the boot, the status may show a size that was set while the VM was stopped, and never checked.
            return runtime.granted
        is_confirmed = record.status.has is not None and record.status.phase not in _UNCONFIRMED_PHASES
        if runtime.vm is not None or runtime.granted is not None or (is_confirmed and record.vm_id in self.ledger):
            return self.reservations.held(record)
        return NOTHING

    def grant(self, record: VmRecord, needs: Resources) -> str:
        """Reserve `needs` for a VM. Returns why that is not possible; empty if it is reserved."""
        # Files that are already here need no permission.
        sizes = {} if self.catalog.get(record.vm_id).has_overrun else disk_sizes_gib(self.ledger.folder / record.vm_id)
        on_disk_gib = charged_gib(record.spec, sizes, self._loads(record))
        had = larger(self.granted(record), msgspec.structs.replace(NOTHING, disk_gib=on_disk_gib))
        shortfall = self.reservations.shortfall(record, had=had, needs=needs)
        if not shortfall:
            self._runtime(record).granted = larger(had, needs)
        return shortfall

    def grant_start(self, record: VmRecord) -> str:
        """Like `grant`, for a VM that holds no vCPUs and memory. The growth of existing disks is left to `grant_boot`."""
        needs, had_gib = record.spec.resources, self.granted(record).disk_gib
        return self.grant(record, msgspec.structs.replace(needs, disk_gib=had_gib or needs.disk_gib))

    def grant_boot(self, record: VmRecord, *, incoming: Path | None) -> tuple[VmRecord, str]:
        """Reserve the size for a boot. Returns the record to boot, and why it is smaller than requested.

        The API may have accepted a resize that this node rejects. That must not keep the VM down, all the more as the owner
        cannot take back the growth of a disk.

        Raises:
          ConflictError: the VM does not fit at its previous size either.
          LowMemoryError: the host has no memory for it at present.
        """
        if self.reservations.must_wait_for_memory(record):
            raise LowMemoryError("its node is low on memory", hint="stop other VMs or programs there, or add a node")
        spec, had, replace = record.spec, self.granted(record), msgspec.structs.replace
        shortfall = self.grant(record, self.size_of(record, incoming=incoming))
        if not shortfall:
            return record, ""
        smaller = replace(spec, vcpus=min(spec.vcpus, had.vcpus), memory_mib=min(spec.memory_mib, had.memory_mib))
        sizes = disk_sizes_gib(self.ledger.folder / record.vm_id)
        for candidate in (smaller, _with_disks(spec, sizes), _with_disks(smaller, sizes)) if had.vcpus else ():
            previous = replace(record, spec=candidate)
            if not self.grant(record, self.size_of(previous, incoming=incoming)):
                return previous, GROWTH_REJECTED + shortfall
        raise ConflictError(f"the node lacks capacity for the VM's requested size: {shortfall}", hint="formation vm resize")

    def size_of(
        self, record: VmRecord, *, incoming: Path | None = None, more_bytes: Mapping[str, int] | None = None
    ) -> Resources:
        """Return the resources in a VM's spec, with the real size of disks that are larger or that the spec lacks.

        Growing disks count by their data.

        Args:
          incoming: a snapshot or a retained set whose disks the VM is about to get. They may be of a larger VM.
          more_bytes: the data on growing disks that are about to be restored, by name.
        """
        spec, removed = record.spec, self.catalog.get(record.vm_id).volumes.removed
        sizes = Counter(spec.disk_sizes_gib)
        own = disk_sizes_gib(self.ledger.folder / record.vm_id)
        sizes |= Counter({name: size_gib for name, size_gib in own.items() if name not in removed})
        if incoming is not None:
            sizes |= Counter(disk_sizes_gib(incoming))
        loads = {**self._loads(record, incoming), **(more_bytes or {})}
        return msgspec.structs.replace(spec.resources, disk_gib=charged_gib(spec, sizes, loads))

    def grant_data(self, record: VmRecord, loads_bytes: Mapping[str, int]) -> None:
        """Reserve the space for growing volumes that are about to be restored. Raises `ConflictError` if they do not fit."""
        if loads_bytes and (shortfall := self.grant(record, disk_only(self.size_of(record, more_bytes=loads_bytes)))):
            names = ", ".join(loads_bytes)
            raise ConflictError(f"volume {names} does not fit on the node: {shortfall}", hint="formation account usage")

    def size_to_keep(self, record: VmRecord) -> Resources:
        """Like `size_of`, but growing disks keep their margin. Only `hold_disk` lowers what they hold."""
        held = disk_only(self.reservations.held(record)) if record.spec.growing_disks else NOTHING
        return larger(self.size_of(record), held)

    def _loads(self, record: VmRecord, incoming: Path | None = None) -> dict[str, int]:
        if not record.spec.growing_disks:
            return {}
        disks = {**self.measure_disks(record.vm_id), **({} if incoming is None else measure_disks(incoming))}
        return {name: load_bytes(disk) for name, disk in disks.items()}

    def held_disk_gib(self, record: VmRecord) -> int:
        """Return the disk space that a VM holds."""
        return self.reservations.held(record).disk_gib

    def hold_disk(self, record: VmRecord, disk_gib: int) -> None:
        """Change the disk space that a VM with growing disks holds, within its budget. Less applies once it is reported."""
        runtime = self._runtime(record)
        if runtime.granted is not None or disk_gib > self.held_disk_gib(record):
            runtime.granted = msgspec.structs.replace(runtime.granted or self.granted(record), disk_gib=disk_gib)

    def ceiling(self, record: VmRecord) -> Size:
        """Return the vCPUs and memory that a VM's guest sees on this node."""
        node, policy = self.reservations.node(self.node_id), self.reservations.sharing(self.node_id).policy
        offer, peak_mib = NOTHING if node is None else node.capacity, self._runtime(record).provisions.peak_memory_mib
        return ceiling_of(record.spec, record.owner, policy, offer=offer, peak_mib=peak_mib)

    def release_surplus(self, record: VmRecord, has: Resources) -> None:
        """Release what a VM has neither now nor in its spec, after it has shrunk or stopped."""
        runtime = self._runtime(record)
        if runtime.granted is not None and runtime.vm is None:
            # The grant may include memory, if the certified status did not show the stop yet.
            runtime.granted = msgspec.structs.replace(NOTHING, disk_gib=min(runtime.granted.disk_gib, has.disk_gib))
        elif runtime.granted is not None:
            kept = larger(has, record.spec.resources)
            runtime.granted = msgspec.structs.replace(
                runtime.granted,
                vcpus=min(runtime.granted.vcpus, kept.vcpus),
                memory_mib=min(runtime.granted.memory_mib, kept.memory_mib),
                disk_gib=min(runtime.granted.disk_gib, kept.disk_gib),
                pinned_cpus=min(runtime.granted.pinned_cpus, kept.pinned_cpus),
            )

    async def grant_snapshot(self, record: VmRecord, memory_mib: int) -> None:
        """Reserve the most space that a new snapshot can take. Raises `ConflictError` if the owner's limit forbids it."""
        size_mib = max(1, -(-await self.measure(record.vm_id) // MIB) + memory_mib)
        snapshot_mib = self.reservations.snapshot_mib(record)
        had = usage_of(self.reservations.held(record), snapshot_mib=snapshot_mib)
        if violation := self._violation(record, had=had, needs=had + Usage(disk_mib=size_mib)):
            raise ConflictError(violation, hint="formation account usage")
        self._runtime(record).snapshot_mib = snapshot_mib + size_mib

    async def check_owner(self, record: VmRecord) -> None:
        """Check a transferred VM against the limits of its new owner. Raises `HostError` if the catalog cannot be written.

        Until the VM fits, it may not run, and its disks also count against the previous owner. Otherwise an account could
        exceed its limit by giving VMs away to accounts that it has created.
        """
        runtime, entry = self._runtime(record), self.catalog.get(record.vm_id)
        runtime.owner_violation = ""
        if not entry.charged_to or record.placement is None or record.placement.node_id != self.node_id:
            return
        needs = usage_of(self.reservations.held(record), snapshot_mib=self.reservations.snapshot_mib(record))
        if not self.is_evicted(record.vm_id):
            runtime.owner_violation = self._violation(record, had=NO_USAGE, needs=needs)
            if not runtime.owner_violation:
                await self.catalog.put(record.vm_id, msgspec.structs.replace(entry, charged_to=""))

    def is_evicted(self, vm_id: str) -> bool:
        """Whether this node's operator has evicted a VM."""
        return vm_id in self.reservations.sharing(self.node_id).policy.evicted

    def bar_reason(self, record: VmRecord) -> str:
        """Return why a VM that is placed here may not run at all, for its owner; empty if it may."""
        if self.is_evicted(record.vm_id):
            node = self.reservations.node(self.node_id)
            return eviction_reason(record.vm_id, self.node_id if node is None else node.name, vm_name=record.spec.name)
        violation = self._runtime(record).owner_violation
        return violation and NO_ROOM_FOR_OWNER + violation

    def _violation(self, record: VmRecord, *, had: Usage, needs: Usage) -> str:
        node = self.reservations.node(self.node_id)
        return "" if node is None else self.reservations.violation(node, record.vm_id, record.owner, had=had, needs=needs)

    def _runtime(self, record: VmRecord) -> RuntimeState:
        return self.runtimes.get(record.vm_id) or self.runtimes.setdefault(record.vm_id, RuntimeState())


def _with_disks(spec: VmSpec, sizes_gib: dict[str, int]) -> VmSpec:
    """Return a spec with only the existing disks, at their current size; unchanged if there is no root disk yet."""
    if not sizes_gib.get(ROOT_DISK):
        return spec
    replace = msgspec.structs.replace
    volumes = (replace(one, size_gib=max(1, sizes_gib[one.name])) for one in spec.volumes if one.name in sizes_gib)
    return replace(spec, disk_gib=sizes_gib[ROOT_DISK], volumes=tuple(volumes))
