"""Measures an app on the host by its cgroup."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from formation.vmm.hypervisor.hardware import HostUsage

_US_PER_S = 1_000_000


def measure_group(group: Path) -> HostUsage:
    """Return the use of all processes below a cgroup. Blocks. Raises `OSError` if it is gone."""
    cpu_s = _field(group / "cpu.stat", "usage_usec") / _US_PER_S
    if not (group / "memory.current").exists():
        return HostUsage(cpu_s=cpu_s, memory_bytes=sum(map(_proportional_bytes, _processes(group))))
    # The host takes the page cache back when it needs to, so that does not count against the node's capacity.
    cached_bytes = sum(_field(group / "memory.stat", name) for name in ("active_file", "inactive_file"))
    return HostUsage(cpu_s=cpu_s, memory_bytes=max(0, int((group / "memory.current").read_text()) - cached_bytes))


def _field(path: Path, name: str) -> int:
    return next((int(value) for key, value in map(str.split, path.read_text().splitlines()) if key == name), 0)


def _processes(group: Path) -> list[str]:
    pids = []
    for directory, _, _ in os.walk(group):
        with suppress(OSError):
            pids += Path(directory, "cgroup.procs").read_text().split()
    return pids


def _proportional_bytes(pid: str) -> int:
    try:
        return int(Path(f"/proc/{pid}/smaps_rollup").read_bytes().partition(b"\nPss:")[2].split()[0]) * 1024
    except (OSError, IndexError):
        return 0
