"""The rules of disks without a stated size. Pure.

Polling cannot keep ahead of a fast writer or of `fallocate`, and a file system that is large enough for anything is slow to
check, and can never be taken back. So the size of a growing disk and the right to fill it are separate:

1. The device and its file system are sparse, and are enlarged so that tens of GiB and millions of inodes are always free.
2. A VM's growing disks count by their data. The VM *holds* that and a margin, in whole GiB, like a stated size.
3. It may also fill the space that nobody holds. That sum is its *budget*, which the guest's kernel enforces with ENOSPC. A
   runaway writer thus ends at the node's reserve or its owner's limit, and every other VM keeps its margin.
4. A guest that keeps writing beyond its budget is stopped.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from formation.core.files.space import FULL_BYTES, FULL_END_FACTOR
from formation.core.model.workload.use import DiskLimit
from formation.core.spec import DISK_GIB_MAX, GROWING_DISK_GIB, ROOT_DISK, Resources, VmRecord, VmSpec
from formation.core.units import GIB, MIB
from formation.vmm.hypervisor.hardware import DiskSpace

# A fast disk takes a quarter of a minute to fill this. It is also the largest `fallocate` that always succeeds.
FREE_BYTES_MIN = 32 * GIB
# Growth lifts a cap until the next one arrives, and a fast disk takes half of this meanwhile.
GROWTH_ROOM_BYTES_MIN = 8 * GIB
# The ratio of mke2fs, which a file system keeps as it grows.
BYTES_PER_INODE = 16 * 1024
MARGIN_BYTES = GIB // 2
# Growth leaves this share of the space that it can use. The minimum is well above where the node counts as full.
RESERVE_SHARE, RESERVE_BYTES_MIN, RESERVE_BYTES_MAX = 0.1, 2 * FULL_END_FACTOR * FULL_BYTES, 10 * GIB
# It leaves this much of the node's capacity, for copies and new VMs.
UNHELD_SHARE, UNHELD_GIB_MAX = 0.05, 4
# A stopped clone keeps its disks, so clones leave this much of a node's disk capacity for the other VMs to grow into.
SPARE_DISK_SHARE, SPARE_DISK_GIB_MAX = 0.1, 20
# A device grows by at least half, and a file system's own tables take a few percent.
FILE_SYSTEM_SHARE_MIN = 0.8
# Each new cap costs a process in the guest, so it must change the free space by this share, and by this much.
CAP_STEP_SHARE, CAP_STEP_BYTES = 0.25, 16 * MIB


class Budget(NamedTuple):
    """How much a VM's growing disks may have together."""

    size_gib: int
    limit: DiskLimit


def load_bytes(disk: DiskSpace) -> int:
    """Return what a growing disk counts for. Its file shows a write first, and only its file system shows `fallocate`."""
    return max(disk.stored_bytes, disk.inside.used_bytes)


def is_charged_by_use(spec: VmSpec, name: str) -> bool:
    """Whether a disk file counts by its data. One that the spec lacks, as in a snapshot, may have been a growing one."""
    return name in spec.growing_disks or (bool(spec.growing_disks) and name not in spec.disk_sizes_gib)


def charged_gib(spec: VmSpec, sizes_gib: Mapping[str, int], loads_bytes: Mapping[str, int]) -> int:
    """Return the least that a VM with these disks must hold."""
    fixed_gib = sum(size_gib for name, size_gib in sizes_gib.items() if not is_charged_by_use(spec, name))
    loads = [loads_bytes.get(name, 0) for name in sizes_gib if is_charged_by_use(spec, name)]
    # To the nearest GiB, because a full VM is a little over its budget, and must not gain another GiB by a restart.
    return fixed_gib + (max(1, round(sum(loads) / GIB)) if loads else 0)


def grown_size(record: VmRecord) -> Resources:
    """Return what a VM needs in order to boot on another node, which includes the data on its growing disks."""
    size, has = record.spec.resources, record.status.has if record.spec.growing_disks else None
    return size if has is None else replace(size, disk_gib=max(size.disk_gib, has.disk_gib))


def usable_bytes(*, free_bytes: int, total_bytes: int, grown_bytes: int) -> int:
    """Return the free space of the node's file system less its reserve, which may be negative.

    Args:
      grown_bytes: what all growing disks take there. With it, the reserve does not shrink as they fill.
    """
    reserve_bytes = max(RESERVE_BYTES_MIN, (free_bytes + grown_bytes) * RESERVE_SHARE)
    return int(free_bytes - min(reserve_bytes, total_bytes * RESERVE_SHARE, RESERVE_BYTES_MAX))


def spare_disk_gib(capacity_gib: int) -> int:
    """Return the part of a node's disk capacity that no clone gets."""
    return min(int(capacity_gib * SPARE_DISK_SHARE), SPARE_DISK_GIB_MAX)


def budget_of(
    *, held_gib: int, stored_bytes: int, host_bytes: int, capacity: tuple[int, int], account_free_mib: int | None
) -> Budget:
    """Return a VM's budget, which is never less than it holds.

    Args:
      held_gib, stored_bytes: of the VM's growing disks.
      host_bytes: from `usable_bytes`.
      capacity: the GiB of the node's capacity that nobody holds, and all of it.
      account_free_mib: what its owner's limit has left; None if there is none.
    """
    on_host_gib = (stored_bytes + host_bytes) // GIB
    node_gib = min(on_host_gib, held_gib + capacity[0] - min(int(capacity[1] * UNHELD_SHARE), UNHELD_GIB_MAX))
    if account_free_mib is not None and (account_gib := held_gib + account_free_mib * MIB // GIB) <= node_gib:
        return Budget(max(held_gib, account_gib), DiskLimit.ACCOUNT)
    return Budget(max(held_gib, node_gib), DiskLimit.NODE)


def wanted_gib(disks: Iterable[DiskSpace], *, held_gib: int, budget: Budget) -> int:
    """Return what a VM's growing disks should hold next. They keep one spare GiB, so that the amount does not flap."""
    needed_gib = -(-(sum(map(load_bytes, disks)) + MARGIN_BYTES) // GIB)
    return held_gib if held_gib == needed_gib + 1 else min(needed_gib, budget.size_gib)


def device_gib(spec: VmSpec, name: str, disk: DiskSpace, *, room_bytes: float = math.inf) -> int:
    """Return the size that a growing disk's device should have.

    Args:
      room_bytes: what the VM's budget has left.
    """
    size_gib = max(disk.size_bytes // GIB, spec.disk_sizes_gib[name], GROWING_DISK_GIB)
    is_nearly_full = room_bytes < min(GROWTH_ROOM_BYTES_MIN, disk.inside.free_bytes)
    needed_bytes = max(0 if is_nearly_full else load_bytes(disk), disk.inside.used_inode_count * BYTES_PER_INODE)
    if size_gib * GIB - needed_bytes < max(FREE_BYTES_MIN, size_gib * GIB // 8):
        # A guest can claim to have used anything, so the step does not depend on that.
        size_gib += max(GROWING_DISK_GIB, size_gib // 2)
    return min(size_gib, DISK_GIB_MAX)


def has_small_file_system(disk: DiskSpace) -> bool:
    """Whether a device has grown without its file system."""
    return disk.inside.used_bytes + disk.inside.free_bytes < disk.size_bytes * FILE_SYSTEM_SHARE_MIN


def reserved_bytes(disk: DiskSpace, *, room_bytes: int) -> int:
    """Return how much of a file system its guest must leave empty, if the VM's budget has this much left."""
    return max(0, disk.inside.used_bytes + disk.inside.free_bytes - max(0, load_bytes(disk) + room_bytes))


def is_cap_outdated(disk: DiskSpace, *, applied: tuple[int, int], wanted_bytes: int) -> bool:
    """Whether a guest must be given `wanted_bytes` from `reserved_bytes`. An idle one keeps a cap that is too generous.

    Args:
      applied: the last such amount, and the disk's `load_bytes` at that time.
    """
    free_bytes = disk.inside.used_bytes + disk.inside.free_bytes - load_bytes(disk)
    step_bytes = max(CAP_STEP_BYTES, CAP_STEP_SHARE * (free_bytes - max(applied[0], wanted_bytes)))
    is_active = abs(load_bytes(disk) - applied[1]) >= CAP_STEP_BYTES
    return abs(wanted_bytes - applied[0]) > step_bytes and (is_active or wanted_bytes < applied[0])


def writable_growing_disks(spec: VmSpec) -> list[str]:
    """Return the names of the growing disks that the guest can fill."""
    writable = (ROOT_DISK, *(volume.name for volume in spec.volumes if not volume.is_read_only))
    return [name for name in writable if name in spec.growing_disks]
