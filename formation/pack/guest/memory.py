"""The programs with which a node gets memory back from a guest. They also work with an older runtime."""

from __future__ import annotations

from formation.pack.guest import BUSYBOX_PROGRAM

_RECLAIM_PIPE = "/run/formation/formation/reclaim"

RECLAIM_PROGRAM = (
    *(BUSYBOX_PROGRAM, "sh", "-c"),
    f"if [ -p {_RECLAIM_PIPE} ]; then echo 1<>{_RECLAIM_PIPE}; else echo 1 >/proc/sys/vm/drop_caches; fi",
)
"""Has `setup/cache.c` keep the page cache small for a while, or else drops it once."""

SPARED_STATUS = 3
"""`KILL_LARGEST_PROGRAM` has killed nothing."""

# Amounts are in MiB. An ending process is no longer listed, and takes a while to free its memory, so the loop waits for that.
_KILL_LARGEST = f"""
count_kills() {{ "$0" grep oom_kill /proc/vmstat; }}
measure() {{ "$0" awk '/^MemTotal/ {{ all = $2 }} /^MemFree/ {{ print int((all - $2) / 1024) }}' /proc/meminfo; }}
kills=$(count_kills)
largest=$("$0" cat /proc/[0-9]*/statm | "$0" awk '$2 > most {{ most = $2 }} END {{ print int(most / 256) }}')
used=$(measure)
for _ in 1 2 3 4 5 6 7 8; do
    "$0" sleep 0.1
    before=$used used=$(measure)
    [ "$used" -lt "$before" ] || break
done
if [ $(($1 - used)) -gt "$largest" ] || [ "$(count_kills)" != "$kills" ]; then exit {SPARED_STATUS}; fi
echo f >/proc/sysrq-trigger
exec "$0" sync
"""
KILL_LARGEST_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", _KILL_LARGEST, BUSYBOX_PROGRAM)
"""Runs the guest's out-of-memory killer. The disks are synced, because the VM itself may be next.

Its argument is the MiB that the guest uses by the host's measurement, which sees freed memory seconds late. If more is on its
way back than the largest process has, the runaway has already ended, and that process is spared.
"""
