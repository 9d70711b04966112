"""A guest on a host disk that fills up."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from formation.core.model.workload.reasons import DISK_FULL_REASON
from formation.core.units import MIB
from formation.testing.host import FakeHost
from formation.vmm.hypervisor.cloud_hypervisor.vm import CloudHypervisorVm
from formation.vmm.hypervisor.interface import BootedVm, StopHow
from formation.vmm.hypervisor.qemu.driver import QemuHypervisor
from formation.vmm.hypervisor.qemu.vm import DISK_RETRY_S
from tests.unit.vmm.machines import VM, Bench
from tests.unit.vmm.real_guest import test_changes
from tests.unit.vmm.real_guest.test_burst import node_life
from tests.unit.vmm.real_guest.test_changes import ask, boot, running, until
from tests.unit.vmm.real_guest.test_clock import ShiftedClock, until_in_step

pytestmark = [
    *test_changes.pytestmark,
    pytest.mark.deep("guests"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts a file system"),
]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "disk"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m,mode=755", "small", path], check=True)
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def fill(disk: Path) -> Path:
    """Leave one MiB free, and return the file that takes the rest."""
    path = disk / "filler"
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free - MIB)
    return path


async def until_stall_reason(vm: BootedVm, reason: str) -> None:
    with trio.fail_after(60):
        while vm.stall_reason != reason:  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.05)


async def test_qemu_guest_waits_for_space_across_adoption_and_loses_no_write(tmp_path: Path, disk: Path) -> None:
    async with running(tmp_path) as (_, image):
        async with node_life(QemuHypervisor, disk / "vms") as hypervisor:
            vm = await boot(hypervisor, image)
            digest = await ask(vm, "head -c 8000000 /dev/urandom | tee /dev/shm/data | md5sum")
            filler = fill(disk)
            write = "sleep 2; dd if=/dev/shm/data of=/data bs=1M conv=fsync; echo $? >/dev/shm/status"
            await ask(vm, f"setsid sh -c '{write}' >/dev/null 2>&1 &")
            await until_stall_reason(vm, DISK_FULL_REASON)
        async with node_life(QemuHypervisor, disk / "vms") as hypervisor:
            adopted = await hypervisor.adopt_vm(VM)
            assert adopted is not None
            with trio.move_on_after(5 * DISK_RETRY_S):
                while True:
                    assert adopted.stall_reason == DISK_FULL_REASON
                    await trio.sleep(0.05)
            filler.unlink()
            await until_stall_reason(adopted, "")
            await until(adopted, "cat /dev/shm/status", "0")
            assert await ask(adopted, "echo 3 >/proc/sys/vm/drop_caches; md5sum </data") == digest
            await until_in_step(adopted, ShiftedClock())
            await hypervisor.remove_vm(VM)


async def test_cloud_hypervisor_guest_is_paused_before_a_write_can_fail(disk: Path) -> None:
    """This runs the fake program."""
    bench = Bench("fake cloud-hypervisor", disk, FakeHost(), orders={"drivers": ["agent"]})
    try:
        async with bench.run() as hypervisor:
            vm = await hypervisor.boot_vm(bench.request())
            await vm.wait_ready()
            filler = fill(disk)
            await until_stall_reason(vm, DISK_FULL_REASON)
        async with bench.run() as hypervisor:
            adopted = await hypervisor.adopt_vm(VM)
            assert isinstance(adopted, CloudHypervisorVm)
            assert (adopted.stall_reason, (await adopted._info()).state) == (DISK_FULL_REASON, "Paused")
            filler.unlink()
            await until_stall_reason(adopted, "")
            assert (await adopted._info()).state == "Running"
            await adopted.wait_ready()
            await adopted.agent.wait_handshake()
            fill(disk)
            await until_stall_reason(adopted, DISK_FULL_REASON)
            assert await adopted.stop(ask_guest=True) is StopHow.AGENT
    finally:
        async with bench.run() as hypervisor:
            await hypervisor.remove_vm(VM)
