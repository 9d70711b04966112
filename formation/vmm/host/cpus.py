"""Reads the host's CPU topology from sysfs, and pins threads with sched_setaffinity(2)."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path

from formation.vmm.host.numa import Cpu, CpuShare, parse_cpu_list

SYSFS = Path("/sys")
# A thread created during one pass is pinned in the next, and its children inherit the affinity.
_ROUND_COUNT_MAX = 4
# The release with "KVM: arm64: Normalize cache configuration" (7af0c2534f4c).
_MIXED_CORES_SINCE = (6, 3)


def read_cpus(root: Path = SYSFS, *, usable: Collection[int] | None = None) -> tuple[Cpu, ...]:
    """Return the CPUs in `usable` (default: this process's affinity), in ascending order.

    Without topology information, each CPU counts as a separate core on NUMA node 0.
    """
    numbers = sorted(os.sched_getaffinity(0) if usable is None else usable)
    system = root / "devices" / "system"
    node_of: dict[int, int] = {}
    for folder in sorted((system / "node").glob("node[0-9]*")):
        for number in _read_list(folder / "cpulist"):
            node_of[number] = int(folder.name.removeprefix("node"))
    return tuple(
        Cpu(
            number=number,
            siblings=_read_list(system / "cpu" / f"cpu{number}" / "topology" / "thread_siblings_list") or (number,),
            node=node_of.get(number, 0),
        )
        for number in numbers
    )


def cpus_for_kvm(usable: Collection[int], *, release: str, root: Path = SYSFS) -> frozenset[int]:
    """Return those of the CPUs between which a hypervisor may move under this release of Linux.

    On an Arm host with big and little cores, an older KVM shows the cache registers of whichever core a thread is on, and
    rejects them on the other kind (QEMU issue 1595). The result is then the kind with the greatest total capacity.
    """
    if tuple(map(int, re.findall(r"\d+", release)[:2])) >= _MIXED_CORES_SINCE:
        return frozenset(usable)
    kinds: dict[str, dict[int, int]] = {}
    for number in sorted(usable):
        folder, capacity = root / "devices" / "system" / "cpu" / f"cpu{number}", 1
        try:
            kind = (folder / "regs" / "identification" / "midr_el1").read_text()
        except OSError:
            return frozenset(usable)  # Only Arm has this register.
        with contextlib.suppress(OSError, ValueError):
            capacity = int((folder / "cpu_capacity").read_text())
        kinds.setdefault(kind, {})[number] = capacity
    # Big cores usually have the higher numbers.
    strongest = max(kinds.values(), key=lambda cores: (sum(cores.values()), max(cores)))
    return frozenset(strongest)


def bind_threads(pid: int, vcpu_threads: Mapping[int, int], share: CpuShare) -> None:
    """Pin the threads of a hypervisor process. Threads created later inherit the affinity.

    Args:
      vcpu_threads: vCPU index -> thread id in the process's own pid namespace.

    Raises:
      OSError: the kernel rejected the affinity, or the process has exited.
    """
    home = {vcpu_threads[index]: frozenset([cpu]) for index, cpu in enumerate(share.vcpus) if index in vcpu_threads}
    seen: set[int] = set()
    for _ in range(_ROUND_COUNT_MAX):
        new = {int(name) for name in os.listdir(f"/proc/{pid}/task")} - seen
        if not new:
            return
        for thread in new:
            # The thread may have exited.
            with contextlib.suppress(ProcessLookupError):
                where = home.get(_inner_id(pid, thread), share.others) if home else share.others
                os.sched_setaffinity(thread, where)
        seen |= new


def find_threads(pid: int, prefix: str) -> dict[int, int]:
    """Map N to the in-namespace id of each thread named `prefix` + N. Raises `OSError` if the process has exited."""
    found = {}
    for thread in map(int, os.listdir(f"/proc/{pid}/task")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name = Path(f"/proc/{pid}/task/{thread}/comm").read_text().strip()
            number = name.removeprefix(prefix)
            if name != number and number.isdecimal():
                found[int(number)] = _inner_id(pid, thread)
    return found


def _inner_id(pid: int, thread: int) -> int:
    """Return a thread's id in its innermost pid namespace (NSpid in proc(5))."""
    try:
        text = Path(f"/proc/{pid}/task/{thread}/status").read_text()
    except OSError as exc:
        raise ProcessLookupError(exc.errno, exc.strerror) from exc
    return next(int(line.split()[-1]) for line in text.splitlines() if line.startswith("NSpid:"))


def _read_list(path: Path) -> tuple[int, ...]:
    try:
        return parse_cpu_list(path.read_text())
    except (OSError, ValueError):
        return ()
