"""systemd notifications, received on a real datagram socket."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest
import trio
import trio.testing

from formation.node.systemd import Supervisor, find_supervisor


def test_child_processes_do_not_inherit_the_notify_variables() -> None:
    """A watchdog that is meant for another process is ignored."""
    env = {"NOTIFY_SOCKET": "@x", "WATCHDOG_USEC": "60000000", "WATCHDOG_PID": str(os.getpid()), "HOME": "/"}
    assert find_supervisor(env) == Supervisor("@x", 60.0)
    assert env == {"HOME": "/"}
    assert find_supervisor({"NOTIFY_SOCKET": "/x", "WATCHDOG_USEC": "5", "WATCHDOG_PID": "1"}) == Supervisor("/x", 0.0)
    assert find_supervisor({}) == Supervisor()


@pytest.mark.parametrize("is_abstract", [False, True])
async def test_the_watchdog_is_pinged_twice_per_interval(
    tmp_path: Path, is_abstract: bool, autojump_clock: trio.testing.MockClock
) -> None:
    """A closed notify socket must not end the node."""
    address = f"@formation-test-{os.getpid()}" if is_abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("\0" + address[1:] if is_abstract else address)
        systemd.settimeout(5)
        supervisor = Supervisor(address, 60.0)
        supervisor.notify("READY=1")
        with trio.move_on_after(100):
            await supervisor.keep_alive()
        assert [systemd.recv(100) for _ in range(5)] == [b"READY=1", *[b"WATCHDOG=1"] * 4]
    supervisor.notify("READY=1")
