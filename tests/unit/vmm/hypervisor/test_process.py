"""Real hypervisor processes: failed starts, SIGKILL of the node or the hypervisor, and adoption."""

from __future__ import annotations

import gc
import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest
import trio

from formation.core.errors import HostError
from formation.core.files.formats import UnreadableFileError
from formation.core.spec import PortMap
from formation.net.lease import NicLease
from formation.testing.host import FakeHost
from formation.vmm.hypervisor.interface import PortLostError, StopHow
from formation.vmm.hypervisor.process.layout import DISK_FILE
from formation.vmm.hypervisor.process.vm_directory import RUNTIME_FILES
from tests.unit.vmm.machines import VM, Bench, hypervisors_in, processes_in, qemu_only, until_printed


@qemu_only
async def test_failed_start_leaves_nothing(bench: Bench) -> None:
    """A port in use raises `PortLostError`, and no process, disk or directory is left."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        nic = NicLease(
            vm_id=VM,
            address="127.0.0.1",
            bind_address="127.0.0.1",
            ports=(PortMap(80, "tcp", port),),
            mac="52:54:00:00:00:01",
        )
        async with bench.run() as hypervisor:
            with pytest.raises(PortLostError):
                await hypervisor.boot_vm(replace(bench.request(), nic=nic))
            assert hypervisor.inventory() == ()
    assert processes_in(bench.folder) == []


@qemu_only
async def test_invalid_kernel_fails_the_start(bench: Bench) -> None:
    request = bench.request()
    request.kernel_path.write_bytes(b"not a kernel")
    async with bench.run() as hypervisor:
        with pytest.raises(HostError, match="QEMU did not start"):
            await hypervisor.boot_vm(request)
        assert hypervisor.inventory() == ()


@qemu_only
async def test_cancelled_boot_leaves_nothing(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        for wait_ms in (0, 5, 20, 40, 60):
            with trio.move_on_after(wait_ms / 1000) as given_up:
                await hypervisor.boot_vm(bench.request())
            if given_up.cancelled_caught:
                assert hypervisor.inventory() == ()
                assert processes_in(bench.folder) == []
            else:
                await hypervisor.remove_vm(VM)


@qemu_only
async def test_killed_vmm_is_noticed(bench: Bench) -> None:
    """The reason names the signal. Runtime files are removed and the disk is kept."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        os.kill(hypervisors_in(bench.folder)[0], signal.SIGKILL)
        with trio.fail_after(5):
            assert "SIGKILL" in await vm.wait_exit()
        left = set(os.listdir(bench.folder / "vms" / VM))
        assert DISK_FILE in left
        assert not left & set(RUNTIME_FILES)


@qemu_only
async def test_unrecorded_process_is_ended(bench: Bench) -> None:
    """It is found by its working directory."""
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
    (bench.folder / "vms" / VM / "state.json").unlink()
    async with bench.run() as hypervisor:
        assert await hypervisor.adopt_vm(VM) is None
    assert processes_in(bench.folder) == []


@qemu_only
async def test_a_damaged_record_leaves_the_process_and_its_files_alone(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
    path = bench.folder / "vms" / VM / "state.json"
    intact = path.read_bytes()
    path.write_bytes(b"{")
    async with bench.run() as hypervisor:
        with pytest.raises(UnreadableFileError):
            await hypervisor.adopt_vm(VM)
        assert path.read_bytes() == b"{"
        path.write_bytes(intact)
        assert await hypervisor.adopt_vm(VM) is not None


@qemu_only
async def test_hung_process_is_not_adopted(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is killed instead."""
    monkeypatch.setattr("formation.vmm.hypervisor.process.driver.ADOPT_DEADLINE_S", 0.3)
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
    os.kill(hypervisors_in(bench.folder)[0], signal.SIGSTOP)
    async with bench.run() as hypervisor:
        assert await hypervisor.adopt_vm(VM) is None
    assert processes_in(bench.folder) == []


@qemu_only
async def test_node_out_of_file_descriptors_kills_no_guest(bench: Bench) -> None:
    """Adoption fails with an error, and succeeds once descriptors are available."""
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
    before = hypervisors_in(bench.folder)
    async with bench.run() as hypervisor:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        for free_count in range(4):
            with hold_all_files_but(free_count), pytest.raises(HostError, match="Too many open files"):
                await hypervisor.adopt_vm(VM)
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == limits
        assert await hypervisor.adopt_vm(VM) is not None
    assert hypervisors_in(bench.folder) == before


@contextmanager
def hold_all_files_but(free_count: int) -> Iterator[None]:
    """Use up all file descriptors except `free_count`."""
    gc.collect()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Set the limit just above the descriptors that other tests left open, so that it is reached quickly.
    highest = max(int(name) for name in os.listdir("/proc/self/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 64, hard))
    held: list[int] = []
    try:
        with suppress(OSError):
            while True:
                held.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(free_count):
            os.close(held.pop())
        yield
    finally:
        for fd in held:
            os.close(fd)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


OWNER = """
import sys, trio
from pathlib import Path
from formation.testing.hypervisor import FakeHost
from tests.unit.vmm.machines import Bench

async def main():
    bench = Bench("qemu", Path(sys.argv[1]), FakeHost())
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
        print("booted", flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


@qemu_only
async def test_adoption_after_kill_9_of_the_node(bench: Bench) -> None:
    """The VM keeps running, and the restarted node adopts it."""
    owner = subprocess.Popen(  # noqa: ASYNC220 - it must be killed by hand
        [sys.executable, "-c", OWNER, str(bench.folder)], stdout=subprocess.PIPE, env={**os.environ, "PYTHONPATH": os.getcwd()}
    )
    assert owner.stdout is not None
    with trio.fail_after(30):
        while await trio.to_thread.run_sync(owner.stdout.readline) != b"booted\n":
            assert owner.poll() is None
    owner.kill()
    owner.wait()
    owner.stdout.close()
    assert len(hypervisors_in(bench.folder)) == 1
    async with bench.run() as hypervisor:
        with trio.fail_after(10):
            vm = await hypervisor.adopt_vm(VM)
        assert vm is not None
        with trio.fail_after(10):
            await vm.stop(ask_guest=False)
            assert await vm.wait_exit() == "the hypervisor exited unexpectedly"


@qemu_only
async def test_guest_that_ignores_agent_and_acpi_is_killed(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("formation.vmm.hypervisor.process.vm.AGENT_STOP_DEADLINE_S", 0.1)
    monkeypatch.setattr("formation.vmm.hypervisor.process.vm.ACPI_STOP_DEADLINE_S", 0.1)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        with trio.fail_after(10):
            assert await vm.stop(ask_guest=True) is StopHow.KILL


@qemu_only
async def test_sockets_work_in_a_deep_data_directory(bench: Bench) -> None:
    """Their full path is far beyond the length limit of a Unix socket."""
    deep = bench.folder / "/".join(["deep"] * 40)
    deep.mkdir(parents=True)
    far = Bench("qemu", deep, FakeHost())
    async with far.run() as hypervisor:
        vm = await hypervisor.boot_vm(far.request())
        await until_printed(hypervisor, vm)
        await hypervisor.remove_vm(VM)
