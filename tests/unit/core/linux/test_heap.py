"""An idle node returns the memory that it has freed."""

from __future__ import annotations

import subprocess
import sys

import pytest

# A thread frees 100 MB, in pieces between small blocks that stay.
SCRIPT = """
import sys, trio, trio.testing
from formation.core.linux.heap import CHECK_INTERVAL_S, return_memory_when_idle, tune_allocator

def resident_mb():
    return int(open("/proc/self/statm").read().split()[1]) * 4096 // 10**6

async def main():
    before_mb = resident_mb()
    kept = await trio.to_thread.run_sync(lambda: [b"x" * size for _ in range(1000) for size in (100_000, 600)][1::2])
    with trio.move_on_after(2.5 * CHECK_INTERVAL_S):
        print(resident_mb() - before_mb)
        await return_memory_when_idle()
    print(resident_mb() - before_mb)

tune_allocator()
trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.01))
"""


@pytest.mark.slow
def test_freed_memory_is_returned() -> None:
    held_mb, later_mb = map(int, subprocess.check_output([sys.executable, "-c", SCRIPT]).split())
    assert held_mb > 90
    assert later_mb < 10
