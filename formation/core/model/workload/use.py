"""What a VM really uses, as its node has measured it. This is not part of the replicated state."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import msgspec

from formation.core.model.images.kernel import KernelBuild

Amount = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
Percent = Annotated[int, msgspec.Meta(ge=0, le=100)]

DISK_COUNT_MAX = 32
NEARLY_FULL_PERCENT = 90


class DiskLimit(StrEnum):
    """What ends a disk's free space."""

    SIZE = "size"
    """The disk does not grow."""
    NODE = "node"
    ACCOUNT = "account"
    """The owner's limit on the node."""


class DiskFill(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How full a root disk or a volume is."""

    name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9][a-z0-9-]{0,62}\Z")]
    used_bytes: Amount
    """The used space as `df` shows it in the guest, up to 35 s late."""
    free_bytes: Amount
    """What can still be written, including what the disk can grow by."""
    stored_bytes: Amount
    """The space that its file takes on the node."""
    inode_percent: Percent = 0
    limit: DiskLimit = DiskLimit.SIZE

    @property
    def percent(self) -> int:
        """The share of its space that is in use."""
        return 100 * self.used_bytes // (self.used_bytes + self.free_bytes) if self.free_bytes else 100

    @property
    def is_nearly_full(self) -> bool:
        """Whether its owner must act."""
        return max(self.percent, self.inode_percent) >= NEARLY_FULL_PERCENT


class VmUse(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One measurement of a VM. One that is stopped or sleeping uses only disks."""

    cpu_percent: Amount = 0
    """The percentage of one host CPU used since the previous measurement, including the hypervisor's own work."""
    memory_bytes: Amount = 0
    """The host memory of its hypervisor. Pages that processes share are divided among them (PSS)."""
    disks: Annotated[tuple[DiskFill, ...], msgspec.Meta(max_length=DISK_COUNT_MAX)] = ()
    kernel: KernelBuild | msgspec.UnsetType = msgspec.UNSET
    """What its guest runs, if that is known."""
    next_kernel: KernelBuild | msgspec.UnsetType = msgspec.UNSET
    """The newer one that it gets at its next start."""

    def disk(self, name: str) -> DiskFill | None:
        """Return a disk by name; None if it has no file yet."""
        return next((disk for disk in self.disks if disk.name == name), None)
