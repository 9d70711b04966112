"""Restarts the node in its own process after a recovery, so that it needs no supervisor. `cli.node.run` does the exec."""

from __future__ import annotations

import os
import signal
import stat
from contextlib import suppress
from pathlib import Path

import trio

from formation.core.linux.syscalls import OwnedFd, pidfd_open
from formation.core.model.recovered import FOLDER
from formation.node.settings import NodeSettings

# Time for the response to the request that causes the restart.
RESTART_DELAY_S = 0.5
_ACCESS_NOTE = Path(FOLDER, "socket-access")


async def stop_for_restart(wanted: trio.Event, settings: NodeSettings) -> None:
    """Once the event is set, shut the node down as SIGTERM does."""
    await wanted.wait()
    save_socket_access(settings.api_socket, settings.data_dir)
    await trio.sleep(RESTART_DELAY_S)
    signal.raise_signal(signal.SIGTERM)


def save_socket_access(socket: Path, data_dir: Path) -> None:
    """Record the socket's group and mode. The service opens the socket to operators, but only after starts that it made."""
    with suppress(OSError):
        status = socket.stat()
        (data_dir / _ACCESS_NOTE).write_text(f"{status.st_gid} {stat.S_IMODE(status.st_mode)}\n")


def restore_socket_access(socket: Path, data_dir: Path) -> None:
    """Apply and remove the record of `save_socket_access`, if there is one."""
    with suppress(OSError, ValueError):
        text = (data_dir / _ACCESS_NOTE).read_text()
        (data_dir / _ACCESS_NOTE).unlink()
        group, mode = map(int, text.split())
        os.chown(socket, -1, group)
        socket.chmod(mode)


def list_children() -> list[int]:
    """Return this process's children. At start-up, these are the guards and tunnels from before an exec."""
    try:
        return [int(pid) for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()]
    except OSError:
        return []


async def reap(pid: int) -> None:
    """Wait for a child to exit, so that it does not stay a zombie."""
    with suppress(OSError):
        with OwnedFd(pidfd_open(pid)) as pidfd:
            await trio.lowlevel.wait_readable(pidfd)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)  # noqa: ASYNC222 - it does not block
