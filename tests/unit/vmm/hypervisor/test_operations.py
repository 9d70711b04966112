"""Hypervisor contract: operations on a running VM."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest
import trio
import trio.testing

from formation.core.errors import ConflictError
from formation.core.units import GIB, MIB
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.hardware import ROOT_DISK, Quota, Size, Volume
from formation.vmm.hypervisor.qemu.disks import list_disks
from formation.vmm.hypervisor.qemu.vm import QemuVm
from tests.unit.vmm.machines import (
    COUNTING,
    LETTING_GO,
    TCG,
    VM,
    Bench,
    attached_disks,
    letting_go_only,
    qemu_only,
    until_counting,
)

DATA = Volume(name="data", size_gib=1)


async def test_paused_guest_uses_no_cpu_until_resumed(bench: Bench) -> None:
    """Both operations are idempotent."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request(COUNTING))
        assert not vm.is_paused
        await until_counting(hypervisor, vm)
        for _ in range(2):
            await vm.pause()
            assert vm.is_paused
        before = (await vm.use()).cpu_s
        await trio.sleep(0.1)
        assert (await vm.use()).cpu_s - before < 0.05
        for _ in range(2):
            await vm.resume()
            assert not vm.is_paused
        if not isinstance(hypervisor, FakeHypervisor):
            with trio.fail_after(10):
                while (await vm.use()).cpu_s - before < 0.1:  # noqa: ASYNC110 - a process
                    await trio.sleep(0.02)


async def test_cancelled_pause_can_be_resumed(bench: Bench) -> None:
    """The guest must not end up paused without the node knowing."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request(COUNTING))
        await until_counting(hypervisor, vm)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(vm.pause)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        await vm.resume()
        before = (await vm.use()).cpu_s
        if not isinstance(hypervisor, FakeHypervisor):
            with trio.fail_after(10):
                while (await vm.use()).cpu_s - before < 0.1:  # noqa: ASYNC110 - a process
                    await trio.sleep(0.02)


async def test_paused_vm_is_adopted_paused(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        await (await hypervisor.boot_vm(bench.request())).pause()
    async with bench.run() as hypervisor:
        vm = await hypervisor.adopt_vm(VM)
        assert vm is not None
        assert vm.is_paused
        await vm.resume()
    async with bench.run() as hypervisor:
        vm = await hypervisor.adopt_vm(VM)
        assert vm is not None
        assert not vm.is_paused


async def test_vcpus_are_added(bench: Bench) -> None:
    """Resizing to the current size is not an error."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        for _ in range(2):
            assert await vm.resize(Size(vcpus=3, memory_mib=128)) == Size(vcpus=3, memory_mib=128)


async def test_resize_reports_only_the_memory_that_the_guest_accepted(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("formation.vmm.hypervisor.qemu.resize.MEMORY_DEADLINE_S", 0.1)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        # The real guests have no virtio-mem driver.
        expected = 256 if isinstance(hypervisor, FakeHypervisor) else 128
        for _ in range(2):
            assert await vm.resize(Size(vcpus=1, memory_mib=256)) == Size(vcpus=1, memory_mib=expected)
        assert await vm.resize(Size(vcpus=1, memory_mib=128)) == Size(vcpus=1, memory_mib=128)


@letting_go_only
async def test_volumes_are_attached_at_boot_and_hot_plugged(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(LETTING_GO), volumes=(DATA,)))
        assert await attached_disks(vm) == {ROOT_DISK, "data"}
        more = Volume(name="more", size_gib=2)
        for _ in range(2):
            await vm.add_disk(more)
        assert await attached_disks(vm) == {ROOT_DISK, "data", "more"}
        for name in ("data", "more", "more", "never"):
            await vm.remove_disk(name)
        assert await attached_disks(vm) == {ROOT_DISK}
        await vm.add_disk(DATA)
        assert await attached_disks(vm) == {ROOT_DISK, "data"}


async def test_disks_grow_but_do_not_shrink(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(), volumes=(DATA,)))
        for name in (ROOT_DISK, "data"):
            await vm.grow_disk(name, 3)
            await vm.grow_disk(name, 3)
            with pytest.raises(ConflictError, match="already has 3GiB"):
                await vm.grow_disk(name, 2)
        with pytest.raises(ConflictError, match="no disk other"):
            await vm.grow_disk("other", 3)


async def test_operations_on_an_ended_vm_are_rejected(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        await vm.stop(ask_guest=False)
        for verb in (vm.pause, vm.resume, vm.use):
            with pytest.raises(ConflictError, match="is not running"):
                await verb()


# --- with real processes only ---


@qemu_only
async def test_unsupported_operation_is_rejected(bench: Bench) -> None:
    bench.capabilities = replace(TCG, features=frozenset())
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        with pytest.raises(ConflictError, match="qemu/tcg cannot pause"):
            await vm.pause()
        assert not vm.is_paused


@qemu_only
async def test_disk_bandwidth_limit_applies_to_all_disks(bench: Bench) -> None:
    """It covers hot-plugged disks, and follows the setting when the node restarts."""
    for disk_mib in (3, 0):
        bench.quota = Quota(disk_mib=disk_mib)
        async with bench.run() as hypervisor:
            vm = await hypervisor.adopt_vm(VM) or await hypervisor.boot_vm(bench.request())
            assert isinstance(vm, QemuVm)
            await vm.add_disk(DATA)
            limits = {name: disk.bytes_per_s for name, disk in (await list_disks(vm.control)).items()}
            assert limits == dict.fromkeys((ROOT_DISK, "data"), disk_mib * MIB)


@qemu_only
async def test_volume_file_is_labelled_ext4_locked_and_grown_at_boot(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(), volumes=(DATA,)))
        path = bench.folder / "vms" / VM / "volume-data.raw"
        with path.open("rb") as file:
            file.seek(1024)
            superblock = file.read(256)
        assert (superblock[56:58], superblock[120:136].rstrip(b"\0")) == (b"\x53\xef", b"data")
        inode = os.stat(path).st_ino
        assert f":{inode} " in Path("/proc/locks").read_text()
        await vm.stop(ask_guest=False)
        await hypervisor.boot_vm(replace(bench.request(), volumes=(replace(DATA, size_gib=2),)))
        assert path.stat().st_size == 2 * GIB


@qemu_only
async def test_disk_that_the_guest_does_not_release_stays_attached(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("formation.vmm.hypervisor.qemu.disks.UNPLUG_DEADLINE_S", 0.2)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(), volumes=(DATA,)))
        with pytest.raises(ConflictError, match="volume data: the guest has not released it"):
            await vm.remove_disk("data")
        assert "data" in await attached_disks(vm)
