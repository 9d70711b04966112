from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.core.spec import VmSpec
from formation.testing.hypervisor import CAPABILITIES
from formation.vmm.devices import passthrough
from formation.vmm.devices.passthrough import NO_ASSIGNMENT, HostDevices, NotFreeError, find_host_devices
from formation.vmm.host.gpu import find_gpus, parse_gpu_selectors
from formation.vmm.host.numa import Cpu
from formation.vmm.host.pci import PciBus
from formation.vmm.hypervisor.missing import MissingHypervisor
from tests.unit.vmm.fakes import spec
from tests.unit.vmm.host.fake_sysfs import FakeKernel, NodeKilledError, two_cards

CPUS = tuple(Cpu(number=n, siblings=(n & ~1, n | 1), node=n // 4) for n in range(8))
NAMES = {"10de:2b85": "GB202 [GeForce RTX 5090]", "10de:20b0": "GA100 [A100 SXM4 40GB]"}
BOTH = ("10de:2b85", "10de:20b0")


def devices(kernel: FakeKernel, *, boot: str = "boot-1", named: tuple[str, ...] = BOTH) -> HostDevices:
    """Create the host's device manager, as a starting node does."""
    bus = PciBus(kernel.root, write=kernel.write)
    gpus = find_gpus(bus.devices(), named=parse_gpu_selectors(named, what="x"), names=NAMES)
    return HostDevices(folder=kernel.root, bus=bus, gpus=gpus, cpus=CPUS, boot=lambda: boot, bind_node=lambda _: None)


def gpu_spec(**gpus: int) -> VmSpec:
    return spec(gpus=gpus)


async def test_gpu_is_passed_through_with_its_audio_function_and_returned(tmp_path: Path) -> None:
    kernel = two_cards(tmp_path)
    before, host = kernel.picture(), devices(kernel)
    assert host.models == {"RTX5090": 2, "A100": 1}
    taken = await host.take("vm-a", gpu_spec(RTX5090=1))
    assert taken.gpus == ("0000:01:00.0",)
    drivers = {address: driver for address, (driver, _) in kernel.picture().items()}
    assert (drivers["0000:01:00.0"], drivers["0000:01:00.1"], drivers["0000:02:00.0"]) == ("vfio-pci", "vfio-pci", "nvidia")
    assert drivers["0000:03:00.0"] == "vfio-pci"
    assert host.holder("0000:01:00.0") == "vm-a"
    assert [line["vm_id"] for line in host.report()] == ["", "vm-a", "", ""]
    await host.give_back("vm-a")
    assert kernel.picture() == before
    assert host.taken("vm-a") is NO_ASSIGNMENT
    await host.give_back("vm-a")


async def test_concurrent_requests_never_share_a_gpu(tmp_path: Path) -> None:
    """The request that is left over gets a retryable error."""
    host = devices(two_cards(tmp_path))
    got: list[str] = []
    refused: list[str] = []

    async def ask(vm_id: str) -> None:
        try:
            got.extend((await host.take(vm_id, gpu_spec(RTX5090=1))).gpus)
        except NotFreeError as exc:
            refused.append(f"{exc.message}, retryable: {exc.retryable}")

    async with trio.open_nursery() as nursery:
        for vm_id in ("vm-a", "vm-b", "vm-c"):
            nursery.start_soon(ask, vm_id)
    assert sorted(got) == ["0000:01:00.0", "0000:02:00.0"]
    assert refused == ["this node does not have 1 RTX5090 free, retryable: True"]


async def test_assignment_is_kept_until_the_spec_changes(tmp_path: Path) -> None:
    """A restarted VM gets the same card, after a reset. To get another model it must first return that card."""
    kernel = two_cards(tmp_path)
    before, host = kernel.picture(), devices(kernel)
    first = await host.take("vm-a", gpu_spec(RTX5090=1))
    assert await host.take("vm-a", gpu_spec(RTX5090=1)) == first
    assert kernel.written.count(("devices/0000:01:00.0/reset", "1")) == 2
    kernel.natives["0000:01:00.0"] = "nouveau"
    with pytest.raises(NotFreeError, match="previous devices of vm-a have not been returned to the host yet"):
        await host.take("vm-a", gpu_spec(A100=1))
    kernel.natives["0000:01:00.0"] = "nvidia"
    assert (await host.take("vm-a", gpu_spec(A100=1))).gpus == ("0000:03:00.0",)
    assert kernel.picture() == before
    assert await host.take("vm-a", gpu_spec()) is NO_ASSIGNMENT


@pytest.mark.slow
async def test_drivers_are_restored_after_a_kill_at_each_sysfs_write(tmp_path: Path) -> None:
    kernel = two_cards(tmp_path)
    before = kernel.picture()
    killed_count = 0
    while True:
        kernel.written.clear()
        kernel.kill_at = killed_count
        host = devices(kernel)
        try:
            await host.take("vm-a", gpu_spec(RTX5090=2))
            await host.give_back("vm-a")
        except NodeKilledError:
            killed_count += 1
        else:
            break
        kernel.kill_at = None
        again = devices(kernel)
        for vm_id in again.vm_ids():
            assert await again.give_back(vm_id)
        assert kernel.picture() == before, f"killed at write {killed_count}"
    assert killed_count > 20
    kernel.kill_at = None


async def test_assignment_survives_a_node_restart_but_not_a_host_reboot(tmp_path: Path) -> None:
    kernel = two_cards(tmp_path)
    taken = await devices(kernel).take("vm-a", gpu_spec(RTX5090=1))
    again = devices(kernel)
    assert again.taken("vm-a") == taken
    assert (await again.take("vm-b", gpu_spec(RTX5090=1))).gpus == ("0000:02:00.0",)
    assert devices(kernel, boot="boot-2").taken("vm-a") is NO_ASSIGNMENT


async def test_failed_assignment_returns_all_devices(tmp_path: Path) -> None:
    kernel = two_cards(tmp_path)
    before, host = kernel.picture(), devices(kernel)
    (kernel.bus / "devices" / "0000:02:00.0" / "reset").unlink()
    (kernel.bus / "devices" / "0000:02:00.0" / "reset").symlink_to(kernel.bus / "drivers" / "nvidia")
    with pytest.raises(HostError, match=r"cannot reset 0000:02:00\.0: Permission denied"):
        await host.take("vm-a", gpu_spec(RTX5090=2))
    assert kernel.picture() == before


async def test_driver_that_does_not_unbind_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hint names a likely cause. Once the driver does unbind, the card is returned to it."""
    monkeypatch.undo()  # Use real threads, because one of them hangs.
    monkeypatch.setattr(passthrough, "DRIVER_DEADLINE_S", 0.05)
    kernel = two_cards(tmp_path)
    before, host = kernel.picture(), devices(kernel)
    kernel.released["0000:01:00.0"] = threading.Event()
    with pytest.raises(NotFreeError, match=r"the driver of 0000:01:00\.0 has not released the device") as caught:
        await host.take("vm-a", gpu_spec(RTX5090=1))
    assert "nvidia-persistenced" in caught.value.hint
    monkeypatch.undo()
    # The first card still waits for its driver, so no other VM gets it.
    assert (await host.take("vm-b", gpu_spec(RTX5090=1))).gpus == ("0000:02:00.0",)
    await host.give_back("vm-b")
    kernel.released["0000:01:00.0"].set()
    with trio.fail_after(30):
        while host.taken("vm-a") is not NO_ASSIGNMENT:
            await trio.sleep(0.01)
            await host.give_back("vm-a")
    assert kernel.picture() == before


async def test_pinned_cpus_belong_to_one_vm(tmp_path: Path) -> None:
    host = devices(two_cards(tmp_path))
    await host.take("vm-a", spec(vcpus=2, cpu_pin=True))
    await host.take("vm-b", spec(vcpus=4, cpu_pin=True))
    a, b, other = (host.share(vm_id) for vm_id in ("vm-a", "vm-b", "vm-c"))
    assert a is not None and b is not None and other is not None  # noqa: PT018 - three of one kind
    assert (a.vcpus, a.memory_node) == ((2, 3), 0)
    assert (b.vcpus, b.memory_node) == ((4, 5, 6, 7), 1)
    assert other.vcpus == ()
    assert a.others == b.others == other.others == {0, 1}
    with pytest.raises(NotFreeError, match="this node does not have 2 free CPUs"):
        await host.take("vm-c", spec(vcpus=2, cpu_pin=True))
    await host.give_back("vm-b")
    other = host.share("vm-c")
    assert other is not None
    assert other.others == {0, 1, 4, 5, 6, 7}


async def test_migrated_vm_is_pinned_if_cpus_are_free(tmp_path: Path) -> None:
    host = devices(two_cards(tmp_path))
    await host.welcome("vm-a", spec(vcpus=4, cpu_pin=True), running=())
    assert host.taken("vm-a").cpus == (4, 5, 6, 7)
    await host.welcome("vm-b", spec(vcpus=4, cpu_pin=True), running=())
    assert host.taken("vm-b") is NO_ASSIGNMENT


async def test_node_discovers_its_gpus_and_cpus(tmp_path: Path) -> None:
    """GPUs need root. Neither is offered if the hypervisor cannot give them to VMs."""
    bus = PciBus(two_cards(tmp_path / "sys").root)
    named = parse_gpu_selectors(["10de:2b85=gaming", "ff:00.0"], what="x")
    host = await find_host_devices(named, can=CAPABILITIES, folder=tmp_path / "vms", bus=bus)
    assert host.models == ({} if os.geteuid() else {"GAMING": 2})
    assert host.cpu_count == len(os.sched_getaffinity(0))
    missing = MissingHypervisor("of a test", hint="").capabilities
    host = await find_host_devices(named, can=missing, folder=tmp_path / "vms", bus=bus)
    assert (host.models, host.cpu_count, host.share("vm-a")) == ({}, 0, None)


async def test_gpu_is_chosen_on_the_numa_node_of_the_cpus(tmp_path: Path) -> None:
    host = devices(two_cards(tmp_path))
    await host.take("vm-a", spec(vcpus=3, cpu_pin=True))
    taken = await host.take("vm-b", spec(vcpus=3, cpu_pin=True, gpus={"RTX5090": 1}))
    assert taken.cpus == (4, 5, 6)
    assert taken.gpus == ("0000:02:00.0",)
