"""Reads how much memory the host has left, within the limit of a container or a unit that the node runs in."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from formation.core.units import KIB, MIB

# For each version of cgroups: its directory, and the names of the limit, the use, and the cache in memory.stat.
_CGROUP_V2 = ("sys/fs/cgroup", "memory.max", "memory.current", ("active_file", "inactive_file"))
_CGROUP_V1 = (
    "sys/fs/cgroup/memory",
    "memory.limit_in_bytes",
    "memory.usage_in_bytes",
    ("total_active_file", "total_inactive_file"),
)


class HostMemory(NamedTuple):
    """Swap does not count, because a host that depends on it cannot renew its leases in time."""

    total_mib: int
    available_mib: int
    """Free, or cache that the kernel can drop."""


@dataclass(slots=True)
class MemoryState:
    """The latest conclusions from the host's memory and that of its VMs."""

    is_low: bool = False
    """Whether the host has too little memory left for a new VM."""
    is_exhausted: bool = False
    """The host is low on memory, and no VM is far enough above its reservation to give some back."""
    borrowed_mib: int = 0
    """What the VMs use beyond their reservations."""


def read_host_memory(root: Path = Path("/")) -> HostMemory | None:
    """Return the memory of the host, or of the cgroup around this process that has the least left; None if unknown."""
    try:
        fields = _fields(root / "proc/meminfo")
        host = HostMemory(fields["MemTotal:"] * KIB // MIB, (fields["MemAvailable:"] * KIB + _zfs_cache_bytes(root)) // MIB)
    except (OSError, KeyError, ValueError):
        return None
    return min((host, *_limited_groups(root, host.total_mib)), key=lambda memory: memory.available_mib)


def _zfs_cache_bytes(root: Path) -> int:
    """Return what ZFS would give back, which the kernel counts as used."""
    with suppress(OSError, KeyError, ValueError):
        lines = map(str.split, (root / "proc/spl/kstat/zfs/arcstats").read_text().splitlines())
        fields = {words[0]: words[-1] for words in lines if words}
        return max(0, int(fields["size"]) - int(fields["c_min"]))
    return 0


def _limited_groups(root: Path, host_mib: int) -> Iterator[HostMemory]:
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, own = line.split(":", 2)
            if controllers and "memory" not in controllers.split(","):
                continue
            mount, limit, use, caches = _CGROUP_V1 if controllers else _CGROUP_V2
            # The limit of the node's own unit does not bind the VMs, which have scopes beside it.
            names = list(Path(own).parents)
            if not own.endswith(".service"):
                names.insert(0, Path(own))
            for group in (root / mount / name.relative_to("/") for name in names):
                # A group without a limit lacks the file, or has `max` in it.
                with suppress(OSError, KeyError, ValueError):
                    if (limit_mib := int((group / limit).read_text()) // MIB) < host_mib:
                        fields = _fields(group / "memory.stat")
                        used_bytes = int((group / use).read_text()) - sum(fields[name] for name in caches)
                        yield HostMemory(limit_mib, max(0, limit_mib - used_bytes // MIB))


def _fields(path: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, path.read_text().splitlines()) if len(words) > 1}
