"""Returns memory to the operating system after a build, a pull, a backup or any other burst of work.

glibc keeps what a program has freed, in a separate arena for each thread, and Python finds garbage with cycles only when it
allocates more. An idle node would therefore stay at its peak size.
"""

from __future__ import annotations

import gc
import time

import trio

from formation.core.linux.syscalls import libc

# A pass takes about a millisecond when there is nothing to return.
CHECK_INTERVAL_S = 10.0
# A busier node would need the memory again at once. An idle one uses 2 % of a core, and one with many VMs about 10 %.
CPU_SHARE_MAX = 0.25
# Transfers allocate buffers of 1 to 4 MiB. With glibc's own thresholds, each would be mapped and unmapped, or trimmed away.
MAPPED_SIZE_MIN_BYTES = 8 << 20
FREE_SIZE_MAX_BYTES = 32 << 20
# The default threshold costs up to a third of the state layer's throughput (52-68k instead of 70-78k operations per second).
# Long-lived objects are also frozen after start-up.
GC_THRESHOLD = 100_000
# From malloc.h.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def tune_allocator() -> None:
    """Make glibc reuse large buffers, and keep all memory in its main arena. Call it before any thread starts.

    `malloc_trim` shrinks only that arena fully, and the GIL already serialises almost all allocations.
    """
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_ARENA_MAX, 1)
        libc.mallopt(_M_MMAP_THRESHOLD, MAPPED_SIZE_MIN_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, FREE_SIZE_MAX_BYTES)


async def return_memory_when_idle() -> None:
    """Free garbage and return free pages after each interval in which the process was idle. Runs until cancelled."""
    while True:
        cpu_before_s = time.process_time()
        await trio.sleep(CHECK_INTERVAL_S)
        if time.process_time() - cpu_before_s < CHECK_INTERVAL_S * CPU_SHARE_MAX:
            # A full collection would visit the whole replicated state, which takes seconds in a large cluster.
            gc.collect(1)
            if hasattr(libc, "malloc_trim"):
                libc.malloc_trim(0)
