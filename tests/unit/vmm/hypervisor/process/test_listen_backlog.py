from __future__ import annotations

import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import trio

from formation.core.spec import PortMap
from formation.testing.host import FakeHost
from formation.vmm.hypervisor.process.user_network.listen_backlog import BACKLOG, set_backlogs
from tests.unit.vmm.hypervisor.cloud_hypervisor.test_driver import nic_of
from tests.unit.vmm.machines import COUNTING, VM, Bench, channels_to, qemu_only, until_counting

EXPECTED = min(BACKLOG, int(Path("/proc/sys/net/core/somaxconn").read_text()))
LISTENER = """
import socket, sys
listener, idle = socket.create_server(("127.0.0.1", 0), backlog=1), socket.socket()
idle.bind(("127.0.0.1", 0))
print(listener.getsockname()[1], idle.getsockname()[1], flush=True)
sys.stdin.read()
"""


def backlog_of(port: int) -> int | None:
    """The backlog of the listener on a port; None if nothing listens there."""
    fields = subprocess.run(["ss", "-Hltn", f"sport = :{port}"], capture_output=True, text=True, check=True).stdout.split()
    return int(fields[2]) if fields else None


def test_only_the_listeners_of_the_vm_change(tmp_path: Path) -> None:
    """Another VM's listener keeps its backlog, and a socket that does not listen does not start to."""
    (tmp_path / "other").mkdir()
    command = [sys.executable, "-S", "-c", LISTENER]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        listening_port, idle_port = map(int, process.stdout.readline().split())
        set_backlogs(tmp_path / "other")
        assert backlog_of(listening_port) == 1
        set_backlogs(tmp_path)
        assert backlog_of(listening_port) == EXPECTED
        assert backlog_of(idle_port) is None


@qemu_only
async def test_a_guest_that_moved_has_the_backlog_on_its_new_node(bench: Bench) -> None:
    """The receiving QEMU opens listeners of its own."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        ports = [first.getsockname()[1], second.getsockname()[1]]
    old, new = (replace(bench.request(COUNTING), nic=nic_of(PortMap(80, "tcp", port))) for port in ports)
    other = Bench(bench.kind, bench.folder / "other", FakeHost())
    other.folder.mkdir()
    async with bench.run() as source, other.run() as target, trio.open_nursery() as nursery:
        try:
            vm = await source.boot_vm(old)
            await until_counting(source, vm)
            arrival = await target.receive_vm(new)
            await vm.send(channels_to(arrival, nursery))
            await arrival.take()
            assert [backlog_of(port) for port in ports] == [EXPECTED, EXPECTED]
        finally:
            await target.remove_vm(VM)
        nursery.cancel_scope.cancel()
