"""Restarts the node in its own process after a recovery, so that it needs no supervisor. `cli.node.run` does the exec."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import trio

from formation.core.linux.syscalls import pidfd_open

# Time for the response to the request that causes the restart.
RESTART_DELAY_S = 0.5


async def stop_for_restart(wanted: trio.Event) -> None:
    """Once the event is set, shut the node down as SIGTERM does."""
    await wanted.wait()
    await trio.sleep(RESTART_DELAY_S)
    signal.raise_signal(signal.SIGTERM)


def list_children() -> list[int]:
    """Return this process's children. At start-up, these are the guards and tunnels from before an exec."""
    try:
        return [int(pid) for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()]
    except OSError:
        return []


async def reap(pid: int) -> None:
    """Wait for a child to exit, so that it does not stay a zombie."""
    with suppress(OSError):
        pidfd = pidfd_open(pid)
        try:
            await trio.lowlevel.wait_readable(pidfd)
        finally:
            os.close(pidfd)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)  # noqa: ASYNC222 - it does not block
