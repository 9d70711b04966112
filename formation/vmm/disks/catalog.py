"""What this node knows about each VM's disks independently of the replicated state (`disks.json`).

The state can go back in time, by `state import`, so "the spec lacks this volume" does not prove that its owner removed it.
The catalog remembers the last spec that this node saw. A volume or snapshot counts as removed only if a revision that is
higher than all before drops it. Without a record nothing counts as removed, so a lost catalog deletes no data.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec
import trio

from formation.core.files.formats import encode_file, read_file
from formation.core.model.copies import PointRef
from formation.core.model.images.kernel import KernelBuild
from formation.core.spec import ROOT_DISK, Desired, VmRecord, VmSpec
from formation.core.spec.kept_data import is_disposable
from formation.vmm.hypervisor.process.vm_directory import write_durably

_FILE_NAME = "disks.json"
_FIX = "remove the file: the node rebuilds it and deletes no disks"


def disks_of(spec: VmSpec) -> set[str]:
    """Return the names of a VM's root disk and volumes."""
    return {ROOT_DISK, *(volume.name for volume in spec.volumes)}


class Names(msgspec.Struct, frozen=True, kw_only=True):
    """The names of one VM's volumes or snapshots."""

    wanted: frozenset[str] = frozenset()
    """The names in the last spec."""
    removed: frozenset[str] = frozenset()
    """The names that the owner removed, whose files may still exist."""

    def updated(self, wanted: frozenset[str], *, is_later: bool) -> Names:
        """Return the names after seeing another spec."""
        return Names(wanted=wanted, removed=(self.removed | self.wanted if is_later else self.removed) - wanted)

    def outside_spec(self, present: Iterable[str]) -> set[str]:
        """Return the names in `present` that the spec lacks although nobody removed them."""
        return set(present) - self.wanted - self.removed


class DiskReceipt(msgspec.Struct, frozen=True, kw_only=True):
    """Records that a VM's disks have arrived on this node and are synced. It is also a message; see `MovedOriginals`."""

    fence: tuple[int, int]
    """The fence of the placement under which they arrived."""
    point: PointRef | None
    """The point from which they were restored; None if a live migration brought them."""
    disks: tuple[str, ...]
    """The names of those that have not been lost or replaced since."""


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """The catalog entry of one VM."""

    name: str = ""
    owner: str = ""
    only_on: tuple[str, ...] = ()
    charged_to: str = ""
    """The previous owner, against whose limits the disks count until the new owner has room for the VM; empty: none."""
    is_disposable: bool = False
    revision: int = 0
    """The highest spec revision seen. A state that is catching up replays older removals."""
    volumes: Names = Names()
    snapshots: Names = Names()
    snapshot_sizes: dict[str, tuple[int, int]] = {}
    """Snapshot with memory -> the (vCPUs, MiB of memory) that the guest has again when it is restored."""
    detached: frozenset[str] = frozenset()
    """Volumes outside the spec that the VM's current process was started without."""
    created: dict[str, str] = {}
    """The disks in the spec that have existed here, each with the id of its named volume, if any. None is created again."""
    began_at_revision: int = 0
    """The revision at which these disks replaced others. Snapshots requested until then were of the other disks."""
    notice: str = ""
    """Why the VM started with empty disks, or from which point. It is shown until the owner starts or stops the VM."""
    notice_generation: int = 0
    is_restored: bool = False
    """Whether the disks were rebuilt from a point."""
    receipt: DiskReceipt | None = None
    passed_boot_ms: int = 0
    """The start time of the last guest that has passed its health check."""
    resumed: tuple[int, int] = (0, 0)
    """The start time of a container that a snapshot has brought back, and the generation at that restore."""
    kernel: KernelBuild | None = None
    """That of the last guest that was ready. A sleeping one cannot be asked."""
    stopped_generation: int | None = None
    """The generation in which the owner last stopped the VM, until its next boot."""
    was_listening: bool | None = None
    """Whether the last confirmed definition opened its ports; None: this node has not seen it run."""
    has_overrun: bool = False
    """Its guest has written beyond its budget, so its disks need the node's permission before the next boot."""
    service: str = ""
    depends_on: tuple[str, ...] = ()
    """The VM's dependencies. They order the shutdown of guests after the node has stopped, when the state is not loaded."""

    def updated(self, record: VmRecord) -> Entry:
        """Return the entry after seeing the record."""
        spec, is_later = record.spec, record.spec.revision > self.revision
        volumes = self.volumes.updated(frozenset(volume.name for volume in spec.volumes), is_later=is_later)
        charged_to = self.charged_to or self.owner
        return msgspec.structs.replace(
            self,
            name=spec.name,
            owner=record.owner,
            charged_to="" if charged_to == record.owner else charged_to,
            only_on=spec.only_on,
            service="" if spec.scaling is None else spec.scaling.service,
            depends_on=tuple(dependency.name for dependency in spec.depends_on),
            is_disposable=is_disposable(spec),
            revision=max(self.revision, spec.revision),
            stopped_generation=spec.generation if spec.desired is Desired.STOPPED else self.stopped_generation,
            volumes=volumes,
            snapshots=self.snapshots.updated(frozenset(snapshot.name for snapshot in spec.snapshots), is_later=is_later),
            detached=self.detached - volumes.wanted,
            began_at_revision=min(self.began_at_revision, spec.revision),
        )


class _File(msgspec.Struct, frozen=True):
    vms: dict[str, Entry]


class DiskCatalog:
    """The catalog file, cached in memory. Raises `UnreadableFileError` if it exists but cannot be read."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / _FILE_NAME
        stored = read_file(self._path, _File, fix=_FIX)
        self._entries = {} if stored is None else stored.vms
        self._is_saved = True
        self._lock = trio.Lock()

    def get(self, vm_id: str) -> Entry:
        """The VM's entry; an empty one if there is none."""
        return self._entries.get(vm_id) or Entry()

    def kernel_of(self, vm_id: str) -> KernelBuild | None:
        """See `Entry.kernel`."""
        return self.get(vm_id).kernel

    async def note_kernel(self, vm_id: str, kernel: KernelBuild | None) -> None:
        """Record a ready guest's kernel. Raises `HostError`."""
        if self.kernel_of(vm_id) != kernel:
            await self.put(vm_id, msgspec.structs.replace(self.get(vm_id), kernel=kernel))

    def dependents(self) -> dict[str, set[str]]:
        """Return, for each VM's id, the ids of the VMs that depend on it."""
        waiting = {vm_id: entry for vm_id, entry in self._entries.items() if entry.depends_on}
        return {
            vm_id: {
                other_id
                for other_id, other in waiting.items()
                if other_id != vm_id and other.owner == entry.owner and {entry.name, entry.service} & set(other.depends_on)
            }
            for vm_id, entry in self._entries.items()
        }

    async def put(self, vm_id: str, entry: Entry | None) -> None:
        """Replace or, with None, remove an entry.

        Raises:
          HostError: the file cannot be written. This process uses the new entry, and the next call writes it.
        """
        if self._entries.get(vm_id) == entry and self._is_saved:
            return
        self._is_saved = False
        if entry is None:
            self._entries.pop(vm_id, None)
        else:
            self._entries[vm_id] = entry
        with trio.CancelScope(shield=True):
            async with self._lock:
                entries = dict(self._entries)
                data = encode_file(_File(entries))
                await trio.to_thread.run_sync(write_durably, self._path, data)
                # Another call may have changed an entry during the write.
                self._is_saved = entries == self._entries
