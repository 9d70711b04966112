"""Hypervisor-independent types for a VM's devices, features and resource usage.

The disk named `root` is the one that every VM has; all others are volumes.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from pathlib import Path

from formation.backup.ext4.space import FileSystemSpace
from formation.core.spec import ROOT_DISK as ROOT_DISK
from formation.net.config.egress import EgressTarget

# 41 images that share none of their six layers. It fits one SCSI target, and eight PCI segments of Cloud Hypervisor.
PLUGGED_LAYER_COUNT_MAX = 248
# A virtio disk's serial has 20 bytes. No volume's name has a dot.
_LAYER_SERIAL = re.compile(r"l\.[0-9a-f]{18}")


class Feature(StrEnum):
    """An optional hypervisor capability. The value appears in messages."""

    PAUSE = "pause"
    ADD_VCPUS = "add vCPUs"
    REMOVE_VCPUS = "remove vCPUs"
    ADD_MEMORY = "add memory"
    REMOVE_MEMORY = "remove memory"
    GROW_DISK = "grow a disk"
    PLUG_DISK = "add and remove disks"
    SNAPSHOT = "snapshot memory"
    SLEEP = "put a VM to sleep"
    PIN_CPUS = "give a VM host CPUs for itself"
    PASS_GPU = "give a VM a GPU"  # noqa: S105 - no password
    SHARE_FOLDER = "give a VM a folder of the host"
    JOIN_MESH = "give a VM a place on the mesh"
    MIGRATE = "migrate"
    """Includes the disks, so the nodes need no shared storage."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Quota:
    """Per-VM limits on shared host resources; 0 is unlimited."""

    line_mbit: int = 0
    """Bandwidth in Mbit/s, in each direction."""
    disk_mib: int = 0
    """Disk reads and writes in MiB/s, for all disks together."""
    reach: tuple[EgressTarget, ...] = ()
    """The host and private addresses that VMs may reach."""


NO_QUOTA = Quota()


@dataclass(frozen=True, slots=True, kw_only=True)
class Volume:
    """An additional disk. Its file is created in the VM's directory on first use."""

    name: str
    """A DNS label other than `root`."""
    size_gib: int
    is_read_only: bool = False


NeedData = Callable[[bytes, int, int, bool], Awaitable[bool]]
"""Takes an incomplete disk's restore id, an offset, a size and whether the access writes, and waits until it may go ahead.

Returns False if no such restore is in progress. Raises `OSError`.
"""


async def no_restores(_restore_id: bytes, _offset: int, _size_bytes: int, _is_write: bool) -> bool:
    """Implement `NeedData` without any restore."""
    return False


IdMap = tuple[tuple[int, int, int], ...]
"""Ranges of ids: the first in the guest, the first on the host, and their number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Owners:
    """The host user whose rights a share is served with, and the host ids of the guest's users."""

    user: int
    groups: tuple[int, ...]
    """The primary one comes first."""
    uid_map: IdMap = ()
    """Empty: all ids are the same on both sides."""
    gid_map: IdMap = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """A host directory that is shared with a guest."""

    name: str
    """A DNS label."""
    path: Path
    """Absolute, without symbolic links."""
    is_read_only: bool = True
    owners: Owners | None = None
    """None: it is served as the VM's own host user."""
    writable_parts: tuple[tuple[Path, Path], ...] = ()
    """What is writable although the share is read-only: a relative path in it, and the offered path of the same files."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """A VM's vCPU count and memory."""

    vcpus: int
    memory_mib: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSpace:
    """A disk's file, and the file system in it."""

    size_bytes: int
    stored_bytes: int
    """The space that the sparse file takes on the host."""
    inside: FileSystemSpace


@dataclass(frozen=True, slots=True, kw_only=True)
class HostUsage:
    """A VM's use of host resources."""

    cpu_s: float
    """CPU time of the process since it started, including the hypervisor's own threads."""
    memory_bytes: int
    """The resident set size; from `BootedVm.footprint`, the proportional one."""
    waited_s: float = 0.0
    """Time that its threads were runnable but waited for a CPU."""


def layer_serial_of(path: Path) -> str:
    """Return the serial of a layer in an app VM. It depends only on the digest, which is the last two parts of the path."""
    return "l." + sha256((path.parent.name + path.name).encode()).hexdigest()[:18]


def is_layer_serial(text: str) -> bool:
    """Whether a text has the form of `layer_serial_of`."""
    return _LAYER_SERIAL.fullmatch(text) is not None
