"""The driver copes with Cloud Hypervisor's quirks. Runs on the fake, and on the real program if it is installed."""

from __future__ import annotations

import fcntl
import re
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError, UnavailableError
from formation.core.units import MIB
from formation.vmm.hypervisor.cloud_hypervisor import config, driver
from formation.vmm.hypervisor.cloud_hypervisor.api import BusyError
from formation.vmm.hypervisor.hardware import Size, Volume
from formation.vmm.hypervisor.process.layout import SERIAL_SOCKET
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.pvh import RESET
from formation.vmm.sandbox.serial_port import INPUT_LINK, PIPE_SIZE_BYTES
from tests.unit.vmm.hypervisor.cloud_hypervisor.test_driver import api_of
from tests.unit.vmm.machines import COUNTING, ECHOING, GREETING, VM, Bench, cloud_hypervisor_only, until_counting, until_printed

pytestmark = cloud_hypervisor_only
DEADLINE_S = 120
LINE = b"x" * 255 + b"\n"


async def until(is_true: Callable[[], bool]) -> None:
    with trio.fail_after(DEADLINE_S):
        while not is_true():  # noqa: ASYNC110 - a process
            await trio.sleep(0.02)


def written_bytes(bench: Bench) -> int:
    """Return how much the hypervisor process has written to all of its files."""
    state = VmDirectory(bench.folder / "vms", VM).read_state()
    return int(re.search(r"wchar: (\d+)", Path(f"/proc/{state.process.pid}/io").read_text())[1])


@contextmanager
def as_version_0_1_0(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start VMs with a serial socket, private memory and nested virtualisation."""

    def old_config(*args, **options):
        made = config.vm_config(*args, **options)
        made["memory"]["shared"] = False
        del made["cpus"]["nested"]
        return made | {"serial": {"mode": "Socket", "socket": f"./{SERIAL_SOCKET}"}}

    with monkeypatch.context() as patch:
        patch.setattr(driver, "vm_config", old_config)
        patch.setattr(driver, "make_serial_port", lambda _: None)
        yield


async def test_log_has_the_whole_of_a_burst(bench: Bench) -> None:
    text = LINE * 64 + GREETING
    async with bench.run() as hypervisor:
        await until_printed(hypervisor, await hypervisor.boot_vm(bench.request(text=text)))
        assert await hypervisor.read_log(VM, tail_lines=100) == text


async def test_panic_is_not_reported_as_a_reset(bench: Bench) -> None:
    """Linux prints the cause and a long stack trace, and then resets the machine. The next boot is judged by itself."""
    text = LINE * 64 + b"Kernel panic - not syncing: out of memory\n" + b" ? srso_return_thunk+0x5/0x5f\n" * 100
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request(RESET, text=text))
        with trio.fail_after(DEADLINE_S):
            assert await vm.wait_exit() == "the guest's kernel panicked: Kernel panic - not syncing: out of memory"
            assert await (await hypervisor.boot_vm(bench.request(RESET))).wait_exit() == "the guest reset itself"


async def test_guest_keeps_printing_while_the_node_is_down(bench: Bench) -> None:
    """The node just closes its descriptors, as after SIGKILL. The next node gets the newest output."""
    text = LINE * (PIPE_SIZE_BYTES * 3 // 2 // len(LINE)) + GREETING
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request(text=text))
    await until(lambda: written_bytes(bench) >= len(text))
    async with bench.run() as hypervisor:
        await until_printed(hypervisor, await hypervisor.adopt_vm(VM))


async def test_console_takes_input_before_and_after_adoption(bench: Bench) -> None:
    """The bytes arrive unchanged, and no others do."""
    typed = b"a\r\n\t\x03\x04\xff" + GREETING
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request(ECHOING, text=b""))
        await vm.console.type(GREETING)
        await until_printed(hypervisor, vm)
    async with bench.run() as hypervisor:
        vm = await hypervisor.adopt_vm(VM)
        await vm.console.type(typed)
        log = bench.folder / "vms" / VM / "serial.log"
        await until(lambda: log.read_bytes().count(GREETING) == 2)
        assert log.read_bytes() == GREETING + typed


async def test_console_without_a_terminal_rejects_input(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request(COUNTING))
    (bench.folder / "vms" / VM / INPUT_LINK).unlink()
    async with bench.run() as hypervisor:
        vm = await hypervisor.adopt_vm(VM)
        await until_counting(hypervisor, vm)
        with pytest.raises(UnavailableError, match="no free pseudo-terminal"):
            await vm.console.type(b"ls\n")


async def test_vm_of_version_0_1_0_keeps_its_console_across_node_restarts(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node must not close the serial socket with unread bytes."""

    def has_unread(vm) -> bool:
        return int.from_bytes(fcntl.ioctl(vm._serial.socket, termios.FIONREAD, bytes(4)), sys.byteorder) > 0

    with as_version_0_1_0(monkeypatch):
        async with bench.run() as hypervisor:
            vm = await hypervisor.boot_vm(bench.request(COUNTING))
            # The lock stalls the node's reader.
            async with vm.console._lock:
                await until(lambda: has_unread(vm))
    async with bench.run() as hypervisor:
        await until_counting(hypervisor, await hypervisor.adopt_vm(VM))


async def test_snapshot_is_sparse_and_one_of_version_0_1_0_restores(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = bench.folder / "old", bench.folder / "new"
    async with bench.run() as hypervisor:
        with as_version_0_1_0(monkeypatch):
            vm = await hypervisor.boot_vm(bench.request(COUNTING))
        await vm.snapshot(old)
        await vm.stop(ask_guest=False)
        vm = await hypervisor.boot_vm(replace(bench.request(), snapshot=old))
        await until_counting(hypervisor, vm)
        await vm.stop(ask_guest=False)
        await (await hypervisor.boot_vm(bench.request())).snapshot(new)
    assert (new / "memory-ranges").stat().st_blocks * 512 < 16 * MIB < (old / "memory-ranges").stat().st_blocks * 512


async def test_same_size_twice_is_not_an_error(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """This guest never takes the added memory."""
    monkeypatch.setattr("formation.vmm.hypervisor.cloud_hypervisor.resize.RESIZE_DEADLINE_S", 0)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        for memory_mib in (256, 256, 128, 128):
            assert await vm.resize(Size(vcpus=1, memory_mib=memory_mib)) == Size(vcpus=1, memory_mib=128)


async def test_guest_gets_no_nested_virtualisation(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
        with api_of(bench.folder) as api:
            assert (await api.get("vm.info"))["config"]["cpus"].get("nested") is False


async def test_volume_cannot_be_added_while_its_removal_is_pending(bench: Bench) -> None:
    """It would disappear as soon as the guest releases it."""
    volume = Volume(name="data", size_gib=1)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(), volumes=(volume,)))
        with api_of(bench.folder) as api:
            await api.put("vm.remove-device", {"id": "data"})
        with pytest.raises(BusyError, match="has not released it"):
            await vm.add_disk(volume)


async def test_failed_boot_names_each_cause(bench: Bench) -> None:
    request = bench.request()
    request.kernel_path.write_bytes(bytes(4096))
    async with bench.run() as hypervisor:
        with pytest.raises(HostError, match=r"Cannot load the kernel into memory: .*: Invalid bzImage"):
            await hypervisor.boot_vm(request)


async def test_probe_command_boots_a_guest(bench: Bench) -> None:
    command = config.probe_arguments(bench.program(), bench.request().kernel_path.name)
    child = await trio.lowlevel.open_process(command, cwd=bench.folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    try:
        printed = b""
        with trio.fail_after(DEADLINE_S):
            while GREETING not in printed:
                printed += (data := await child.stdout.receive_some())
                assert data, printed
    finally:
        child.kill()
        await child.wait()
        await child.stdout.aclose()
