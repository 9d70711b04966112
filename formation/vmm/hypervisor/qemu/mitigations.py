"""Tells a guest on KVM which processor flaws it need not work around.

An Intel processor lists the flaws that it lacks in a register. Some hosts offer that and then reject it, so their guests do not
see it. Those guests' kernels assume all of the flaws, and would slow every system call for nothing.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

VULNERABILITIES = Path("/sys/devices/system/cpu/vulnerabilities")
# Linux's name for a flaw, and the kernel argument that turns its mitigation off.
_SWITCHES = {
    "meltdown": "nopti",
    "mds": "mds=off",
    "tsx_async_abort": "tsx_async_abort=off",
    "mmio_stale_data": "mmio_stale_data=off",
}


def needless_mitigations() -> tuple[str, ...]:
    """Return the kernel arguments for the flaws that the host's kernel has ruled out."""
    found = []
    for flaw, switch in _SWITCHES.items():
        with suppress(OSError):
            if (VULNERABILITIES / flaw).read_text().strip() == "Not affected":
                found.append(switch)
    return tuple(found)
