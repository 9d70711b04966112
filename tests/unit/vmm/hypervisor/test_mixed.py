"""One node with the real QEMU and the fake Cloud Hypervisor, in the same directory."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.clock import SystemClock
from formation.core.errors import ConflictError, HostError
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.detect import CLOUD_HYPERVISOR_ENV, choose_hypervisor
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.host_shutdown import shut_down_guests
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.hypervisor.mixed import CLOUD_HYPERVISOR, QEMU, MixedHypervisor
from tests.unit.vmm.machines import NEEDS_QEMU, TCG, VM, Bench, channels_to, processes_in

pytestmark = [pytest.mark.vm, NEEDS_QEMU]
OTHER_VM = "vm-bbbbbbbbbbbbbbbb"
BOTH = (CLOUD_HYPERVISOR, QEMU)


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    yield Bench("qemu", tmp_path, FakeHost())
    for pid in processes_in(tmp_path):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@asynccontextmanager
async def node(bench: Bench, *usable: str) -> AsyncIterator[Hypervisor]:
    drivers = {QEMU: bench.make(), CLOUD_HYPERVISOR: replace(bench, kind="fake cloud-hypervisor").make()}
    async with running(MixedHypervisor(bench.folder / "vms", drivers, usable, unusable={})) as hypervisor:
        yield hypervisor


@asynccontextmanager
async def running(hypervisor: Hypervisor) -> AsyncIterator[Hypervisor]:
    async with trio.open_nursery() as nursery:
        await nursery.start(hypervisor.run)
        yield hypervisor
        nursery.cancel_scope.cancel()


def kind_of(vm: BootedVm | None) -> str:
    assert vm is not None
    assert not vm.has_ended
    return vm.capabilities.name.partition("/")[0]


async def test_existing_vm_stays_with_qemu_and_a_new_one_gets_cloud_hypervisor(bench: Bench) -> None:
    async with bench.run() as earlier_version:
        old = await earlier_version.boot_vm(bench.request())
        await old.snapshot(earlier_version.snapshot_path(VM, "before"))
    async with node(bench, *BOTH) as hypervisor:
        adopted = await hypervisor.adopt_vm(VM)
        assert (kind_of(adopted), adopted.started_ms) == (QEMU, old.started_ms)
        await adopted.stop(ask_guest=False)
        for snapshot in (None, hypervisor.snapshot_path(VM, "before")):
            again = await hypervisor.boot_vm(replace(bench.request(), snapshot=snapshot))
            assert kind_of(again) == QEMU
            await again.stop(ask_guest=False)
        await hypervisor.bring_disks(OTHER_VM, "before", of=VM)
        clone = await hypervisor.boot_vm(replace(bench.request(), vm_id=OTHER_VM))
        assert kind_of(clone) == CLOUD_HYPERVISOR
        await clone.stop(ask_guest=False)
        clone = await hypervisor.boot_vm(replace(bench.request(), vm_id=OTHER_VM))
        assert kind_of(clone) == CLOUD_HYPERVISOR
        for vm_id in (VM, OTHER_VM):
            await hypervisor.remove_vm(vm_id)
        assert (clone.has_ended, hypervisor.inventory(), processes_in(bench.folder)) == (True, (), [])


@pytest.mark.parametrize(
    ("accelerator", "has_reflinks", "expected"),
    [("kvm", False, QEMU), ("kvm", True, CLOUD_HYPERVISOR), ("tcg", False, CLOUD_HYPERVISOR)],
)
async def test_vm_with_copies_gets_qemu_where_cloud_hypervisor_would_pause_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, accelerator: str, has_reflinks: bool, expected: str
) -> None:
    monkeypatch.setattr("formation.vmm.hypervisor.mixed.has_reflinks", lambda _: has_reflinks)
    capabilities = {kind: replace(TCG, name=f"{kind}/{accelerator}", accelerator=accelerator) for kind in BOTH}
    drivers = {kind: FakeHypervisor(clock=SystemClock(), capabilities=can) for kind, can in capabilities.items()}
    hypervisor, request = MixedHypervisor(tmp_path, drivers, BOTH, unusable={}), Bench("fake", tmp_path, FakeHost()).request()
    assert kind_of(await hypervisor.boot_vm(replace(request, has_copies=True))) == expected
    assert kind_of(await hypervisor.boot_vm(replace(request, vm_id=OTHER_VM))) == CLOUD_HYPERVISOR


async def test_running_vm_survives_the_removal_of_its_hypervisor(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps its lease, and its next boot uses the same disk on the remaining hypervisor."""
    async with node(bench, *BOTH) as hypervisor:
        first = await hypervisor.boot_vm(bench.request())
        assert kind_of(first) == CLOUD_HYPERVISOR
    disk, lease = (bench.folder / "vms" / VM / name for name in ("disk.raw", "node/lease"))
    inode, deadline = disk.stat().st_ino, lease.read_text()
    monkeypatch.setenv(CLOUD_HYPERVISOR_ENV, str(bench.folder / "missing"))
    async with running(await choose_hypervisor("auto", accelerator="tcg", data_dir=bench.folder)) as hypervisor:
        adopted = await hypervisor.adopt_vm(VM)
        assert (kind_of(adopted), adopted.started_ms) == (CLOUD_HYPERVISOR, first.started_ms)
        with pytest.raises(ConflictError, match="no longer installed"):
            await adopted.send(None)
        # The deadline then goes to the file, where it can be seen.
        lease.with_suffix(".sock").unlink(missing_ok=True)
        hypervisor.extend_lease(VM, trio.current_time() + 600)
        assert lease.read_text() != deadline
        await adopted.stop(ask_guest=False)
        second = await hypervisor.boot_vm(bench.request())
        assert (kind_of(second), disk.stat().st_ino) == (QEMU, inode)
        await second.stop(ask_guest=False)
    async with node(bench, *BOTH) as hypervisor:
        third = await hypervisor.boot_vm(bench.request())
        assert kind_of(third) == QEMU
        await third.pause()
    assert list(await shut_down_guests(bench.folder)) == [VM]


async def test_adopted_vm_keeps_its_accelerator(bench: Bench) -> None:
    async with bench.run() as emulating:
        await emulating.boot_vm(bench.request())
    os.truncate(bench.folder / "vms" / VM / "spec.json", 1 << 40)
    async with node(replace(bench, capabilities=replace(TCG, name="qemu/kvm", accelerator="kvm")), *BOTH) as hypervisor:
        adopted = await hypervisor.adopt_vm(VM)
        assert (adopted.capabilities.name, adopted.capabilities.accelerator) == ("qemu/tcg", "tcg")
        await hypervisor.remove_vm(VM)


@pytest.mark.parametrize("kind", BOTH)
async def test_migrated_vm_keeps_its_hypervisor(kind: str, bench: Bench) -> None:
    there = replace(bench, folder=bench.folder / "there")
    there.folder.mkdir()
    async with node(bench, kind) as source, node(there, *BOTH) as target, trio.open_nursery() as nursery:
        vm = await source.boot_vm(bench.request())
        arrival = await target.receive_vm(replace(there.request(), hypervisor=vm.capabilities.name))
        await vm.send(channels_to(arrival, nursery))
        moved = await arrival.take()
        assert kind_of(moved) == kind
        await moved.stop(ask_guest=False)
        assert kind_of(await target.boot_vm(there.request())) == kind
        await source.remove_vm(VM)
        await target.remove_vm(VM)


async def test_an_app_vm_gets_qemu_where_cloud_hypervisor_cannot_plug_disks(bench: Bench) -> None:
    request = replace(bench.request(), is_app_vm=True)
    async with node(bench, *BOTH) as hypervisor:
        driver = hypervisor._drivers[CLOUD_HYPERVISOR]
        driver.capabilities = replace(driver.capabilities, features=driver.capabilities.features - {Feature.PLUG_DISK})
        with pytest.raises(HostError, match="cannot run an app VM"):
            await driver.boot_vm(request)
        assert kind_of(await hypervisor.boot_vm(request)) == QEMU
