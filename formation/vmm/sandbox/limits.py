"""Resource limits of a VM's process, and where its cgroup is created.

The limits are the guest's size plus the hypervisor's overhead, so a well-behaved guest never reaches them. CPU time is shared
by weight: all VMs together weigh as much as one other service of the host, so the node is never starved.

Under systemd, each cgroup is a scope that systemd creates, for root or an ordinary user. Without systemd, only root can create
cgroups.
"""

from __future__ import annotations

import functools
import os
import subprocess
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

import structlog

from formation.core.model.workload.sizing import MILLIS_PER_CPU
from formation.core.units import MIB
from formation.vmm.sandbox import cgroup

log = structlog.get_logger(__name__)

SLICE = "formation.slice"
GUESTS_UNIT = "formation-guests.service"
"""If this unit exists, stopping it shuts the guests down."""
# Units stop in reverse order. The guard takes the signal as a request to shut the guest down, and the other processes ignore
# it. With that unit's 24 minutes, the timeout stays below the 30 after which systemd forces a reboot.
_GUEST_PROPERTIES = (f"Before={GUESTS_UNIT}", "KillSignal=SIGURG", "TimeoutStopSec=240")
# Overhead for QEMU itself, translated code and disk I/O in flight. Measured: 160 MiB under emulation.
MEMORY_ALLOWANCE_MIB = 320
# Threads besides the vCPUs, mainly QEMU's 64 I/O threads per disk.
THREAD_ALLOWANCE = 512
# One extra CPU for device emulation.
CPU_ALLOWANCE = 1
_CPU_PERIOD_US = 100_000
_CPU_WEIGHT, _CPU_WEIGHT_MAX = 100, 10_000
# With less, a VM that reserves next to nothing could not boot beside a busy one.
_CPU_WEIGHT_MIN = 10
# A clone reserves nothing. With less, a busy host would make its rehearsal time out.
_UNRESERVED_CPU_WEIGHT = 3
# systemd responds in 10 ms; the rest is margin for a busy host.
_SYSTEMD_DEADLINE_S = 10.0
# A killed process leaves its cgroup within milliseconds, unless its disk hangs.
_DROP_DEADLINE_S = 5.0
_DROP_POLL_S = 0.005
_WANTED = frozenset({"memory", "pids", "cpu"})
# Where a Raspberry Pi keeps its kernel command line. If it has the first file, the second only points there.
_COMMAND_LINE_FILES = ("boot/firmware/cmdline.txt", "boot/cmdline.txt")


@dataclass(frozen=True, slots=True, kw_only=True)
class Groups:
    """The location of the VMs' cgroups on this host."""

    base: Path | None
    """The parent of all VM cgroups; None if cgroups are unavailable."""
    is_systemds: bool = False
    why: str = ""
    """What is missing; empty if nothing is."""
    fix: str = ""
    """How to get it, if the cause is known."""


def limits_of(*, vcpus: int, memory_mib: int) -> dict[str, str]:
    """Return the cgroup control files for a VM of this size."""
    return {
        "memory.max": str((memory_mib + MEMORY_ALLOWANCE_MIB) * MIB),
        "pids.max": str(vcpus + THREAD_ALLOWANCE),
        "cpu.max": f"{(vcpus + CPU_ALLOWANCE) * _CPU_PERIOD_US} {_CPU_PERIOD_US}",
        "cpu.weight": str(min(vcpus * _CPU_WEIGHT, _CPU_WEIGHT_MAX)),
    }


def cgroup_of(folder: Path) -> Path | None:
    """Return the path of a VM's cgroup, whether or not it exists; None if cgroups are unavailable."""
    base = find_groups().base
    return base / f"{_prefix(folder.parent)}{folder.name}.scope" if base is not None else None


def sandbox_group(folder: Path) -> str:
    """Return the parent of the cgroup to which a VM's egress rules are attached."""
    helpers = f"{cgroup_of(folder)}/{cgroup.HELPERS}"
    return helpers if os.path.isdir(helpers) else str(cgroup_of(folder))


def limit_process(folder: Path, *, vcpus: int, memory_mib: int) -> None:
    """Update a running VM's limits. Call it before growing the VM, and after shrinking it."""
    place = cgroup_of(folder)
    if place is not None:
        cgroup.limit(str(place), limits_of(vcpus=vcpus, memory_mib=memory_mib))


def weigh_process(folder: Path, *, cpu_millis: int) -> None:
    """Give a running VM the share of the host's CPUs that it has reserved. It is the scopes that compete. Blocks."""
    weight = min(max(cpu_millis * _CPU_WEIGHT // MILLIS_PER_CPU, _CPU_WEIGHT_MIN), _CPU_WEIGHT_MAX)
    if not cpu_millis:
        weight = _UNRESERVED_CPU_WEIGHT
    if (place := cgroup_of(folder)) is None or not (place / "cpu.weight").exists():
        return
    with suppress(OSError):
        if int((place / "cpu.weight").read_text()) == weight:
            return
        if find_groups().is_systemds:
            _systemctl("set-property", "--runtime", place.name, f"CPUWeight={weight}")
        else:
            (place / "cpu.weight").write_text(str(weight))


def end_group(folder: Path) -> bool:
    """Kill all processes in a VM's cgroup and remove it. Returns whether it is gone."""
    place = cgroup_of(folder)
    if place is None or not place.exists():
        return True
    if find_groups().is_systemds:
        end_scope(place)
    else:
        cgroup.kill(str(place))
    return _drop_killed(place)


def end_orphans(root: Path) -> None:
    """Kill the processes of VMs that no longer have a directory below `root`, and remove empty cgroups."""
    base = find_groups().base
    if base is None or not base.exists():
        return
    prefix = _prefix(root)
    for place in base.glob(f"{prefix}*.scope"):
        vm_id = place.name.removeprefix(prefix).removesuffix(".scope")
        if not (root / vm_id).exists():
            log.warning("vm.orphan_killed", vm_id=vm_id)
            cgroup.kill(str(place))
            _drop_killed(place)
        else:
            cgroup.remove_cgroup(str(place))


def _drop_killed(place: Path) -> bool:
    """Remove a cgroup once its killed processes have exited."""
    deadline = time.monotonic() + _DROP_DEADLINE_S
    while not cgroup.remove_cgroup(str(place)):
        if time.monotonic() > deadline:
            return False
        time.sleep(_DROP_POLL_S)
    return True


@functools.cache
def find_groups() -> Groups:
    """Find once where cgroups can be created, and log what is missing. Blocks for 20 ms under systemd."""
    found = _find_groups()
    if found.why:
        log.warning("vm.not_limited", why=found.why, **({"fix": found.fix} if found.fix else {}))
    return found


def _find_groups() -> Groups:
    mount = _mount_point()
    if mount is None:
        return Groups(base=None, why="no cgroup v2 file system is mounted")
    is_systemds = Path("/run/systemd/system").is_dir()
    if is_systemds:
        above = _systemds_group()
        if above is None:
            return Groups(base=None, why="systemd is not responding; this user may need a session (loginctl enable-linger)")
        base = mount / above.lstrip("/") / SLICE
    elif os.geteuid() == 0:
        base = mount / SLICE
    else:
        return Groups(base=None, why="without systemd, only root can create cgroups")
    controllers = set((mount / "cgroup.controllers").read_text().split())
    missing = ", ".join(sorted(_WANTED - controllers))
    why = f"the kernel lacks these cgroup v2 controllers: {missing}" if missing else ""
    return Groups(base=base, is_systemds=is_systemds, why=why, fix=memory_controller_fix(controllers))


def memory_controller_fix(controllers: Collection[str], root: Path = Path("/")) -> str:
    """Say how to turn the memory controller on if it was disabled at boot, as a Raspberry Pi's firmware does; else empty."""
    # Without the others too, the host uses cgroup v1.
    if "memory" in controllers or "pids" not in controllers:
        return ""
    file = next((name for name in _COMMAND_LINE_FILES if (root / name).exists()), None)
    if file is None:
        return "on the kernel command line, replace any cgroup_disable=memory with cgroup_enable=memory, and reboot"
    return f"add cgroup_enable=memory to the end of the line in /{file}, and reboot"


def _mount_point() -> Path | None:
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        before, _, after = line.partition(" - ")
        if after.startswith("cgroup2 "):
            return Path(before.split()[4])
    return None


def _systemds_group() -> str | None:
    """Return the cgroup below which this user's systemd creates slices."""
    return _systemctl("show", "--property", "ControlGroup", "--value")


def _systemctl(*words: str) -> str | None:
    """Run systemctl and return its output; None on failure or timeout."""
    command = ("systemctl", *_user_option(), *words)
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_SYSTEMD_DEADLINE_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    return done.stdout.strip() if done.returncode == 0 else None


def end_scope(place: Path) -> None:
    """Kill a scope's processes and stop it, so that systemd can create another with the same name."""
    cgroup.kill(str(place))
    _systemctl("stop", place.name)


def scope_arguments(place: Path, *, has_guest: bool) -> tuple[str, ...]:
    """Return the `systemd-run` prefix that runs a command in this scope."""
    options = ("--scope", "--quiet", "--collect", f"--slice={SLICE}", "--property=Delegate=yes")
    # The sandbox test is exempt: the guests' unit runs it while stopping, which would deadlock.
    properties = (f"--property={each}" for each in _GUEST_PROPERTIES if has_guest)
    return ("systemd-run", *_user_option(), *options, *properties, f"--unit={place.name}", "--")


def scope_environment() -> dict[str, str]:
    """Return the environment that is needed to reach an ordinary user's systemd."""
    return {name: os.environ[name] for name in ("XDG_RUNTIME_DIR",) if name in os.environ and os.geteuid() != 0}


def _user_option() -> tuple[str, ...]:
    """Select the system's systemd for root, and otherwise the user's."""
    return () if os.geteuid() == 0 else ("--user",)


def _prefix(root: Path) -> str:
    """Return a cgroup name prefix that is unique among the nodes on one host."""
    return f"formation-{blake2b(os.fsencode(root.resolve()), digest_size=4).hexdigest()}-"
