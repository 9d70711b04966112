"""Marks the processes of a workspace, so that none outlives its piece. Guests and nodes are built to outlive their parent."""

from __future__ import annotations

import os
import re
import signal
import time
import zlib
from contextlib import suppress
from pathlib import Path

# A process in an uninterruptible wait ends later, but uses no CPU.
SWEEP_TIMEOUT_S = 10.0


def marked(workspace: Path, *command: str | Path) -> tuple[str | Path, ...]:
    """A command line that is killed when this process dies. All its descendants inherit a limit that Linux ignores."""
    return ("setpriv", "--pdeathsig", "KILL", "prlimit", f"--locks={_mark(workspace)}:", *command)


def end_marked(workspace: Path) -> None:
    deadline_s = time.monotonic() + SWEEP_TIMEOUT_S
    while (pids := marked_pids(workspace)) and time.monotonic() < deadline_s:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)


def marked_pids(workspace: Path) -> list[int]:
    limit, pids = re.compile(rf"^Max file locks +{_mark(workspace)} ", re.MULTILINE), []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if limit.search((process / "limits").read_text()) and b"State:\tZ" not in (process / "status").read_bytes():
                pids.append(int(process.name))
    return pids


def _mark(workspace: Path) -> int:
    # Above any process id, which is the mark of tests/runner/costs.py.
    return (1 << 32) + zlib.crc32(bytes(workspace))


def busy_core_count(duration_s: float) -> float:
    """How many cores this machine uses, on average over the next seconds."""

    def idle_s() -> float:
        idle, waiting = Path("/proc/stat").read_text().split()[4:6]
        return (int(idle) + int(waiting)) / os.sysconf("SC_CLK_TCK")

    before_s = idle_s()
    time.sleep(duration_s)
    return os.cpu_count() - (idle_s() - before_s) / duration_s
