"""The programs with which a node gets memory back from a guest. They also work with an older runtime."""

from __future__ import annotations

from formation.pack.guest import BUSYBOX_PROGRAM

_RECLAIM_PIPE = "/run/formation/formation/reclaim"

RECLAIM_PROGRAM = (
    *(BUSYBOX_PROGRAM, "sh", "-c"),
    f"if [ -p {_RECLAIM_PIPE} ]; then echo 1<>{_RECLAIM_PIPE}; else echo 1 >/proc/sys/vm/drop_caches; fi",
)
"""Has `setup/cache.c` keep the page cache small for a while, or else drops it once."""
KILL_LARGEST_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", 'echo f >/proc/sysrq-trigger; exec "$0" sync', BUSYBOX_PROGRAM)
"""Runs the guest's out-of-memory killer. The disks are synced, because the VM itself may be next."""
