"""Lets guests ping. Their hypervisor needs a ping socket for that, which icmp(7) by default allows to no group."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from formation.vmm.hypervisor.process.jail import USER_COUNT, USER_FIRST

VM_GROUPS = range(USER_FIRST, USER_FIRST + USER_COUNT)
GROUP_RANGE_FILE = Path("/proc/sys/net/ipv4/ping_group_range")


def allowed_groups(file: Path = GROUP_RANGE_FILE) -> range:
    """Return the ids of the groups that may open ping sockets. Raises OSError."""
    first, last = map(int, file.read_text().split())
    return range(first, last + 1)


def allow_pings(groups: range, file: Path = GROUP_RANGE_FILE) -> None:
    """Allow these groups until the next boot, unless the host has a range of its own. `doctor` reports a failure."""
    with suppress(OSError):
        if not allowed_groups(file):
            file.write_text(f"{groups[0]} {groups[-1]}\n")
