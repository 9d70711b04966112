from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from formation.core.spec import Desired, Resources, VmPhase, VolumeSpec
from formation.testing.hypervisor import CAPABILITIES, FakeHypervisor
from formation.vmm.hypervisor.hardware import ROOT_DISK, Feature, Size
from tests.unit.vmm.fakes import VM, FakeClock, Rig, make_rig, record
from tests.unit.vmm.lifecycle.test_pause import process, transition
from tests.unit.vmm.test_service import fake_hypervisor, running, until_phase

DATA = VolumeSpec(name="data", size_gib=10, path="/data")


async def changed(rig: Rig, **changes: Any) -> None:
    """Change the spec as a final intent would, and wait until the lease holder reports the new revision."""
    vm = rig.view.vm_records[VM]
    revision = vm.spec.revision + 1
    spec = msgspec.structs.replace(vm.spec, revision=revision, **changes)
    rig.view.vm_records[VM] = msgspec.structs.replace(vm, spec=spec)
    await rig.service.reconcile_vm(VM)
    with trio.fail_after(60):
        while rig.view.vm_records[VM].status.revision < revision:  # noqa: ASYNC110 - mocked time
            await trio.sleep(0.1)


async def test_running_vm_is_changed_without_a_restart(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        guest = process(rig)
        await changed(rig, vcpus=2, memory_mib=512, disk_gib=2, volumes=(DATA,))
        assert guest.size == Size(vcpus=2, memory_mib=512)
        assert rig.hypervisor.world.disks[VM] == {ROOT_DISK: 2, "data": 10}
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.has, status.rest) == (
            VmPhase.RUNNING,
            Resources(vcpus=2, memory_mib=512, disk_gib=12),
            "",
        )
        await changed(rig, volumes=(msgspec.structs.replace(DATA, size_gib=20),))
        assert rig.hypervisor.world.disks[VM]["data"] == 20
        # The total shrinks while one disk grows.
        await changed(rig, disk_gib=3, volumes=())
        assert rig.hypervisor.world.disks[VM] == {ROOT_DISK: 3}
        assert process(rig) is guest
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await trio.sleep(10)
    assert again.state.verbs() == []


async def test_change_that_cannot_be_hot_plugged_applies_at_the_next_start(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    can = replace(CAPABILITIES, features=CAPABILITIES.features - {Feature.ADD_MEMORY, Feature.PLUG_DISK})
    rig = make_rig(tmp_path, FakeHypervisor(clock=FakeClock(), capabilities=can))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        await changed(rig, vcpus=2, memory_mib=512, volumes=(DATA,))
        status = rig.view.vm_records[VM].status
        assert status.has == Resources(vcpus=2, memory_mib=256, disk_gib=11)
        assert status.rest == (
            "volume data will be attached (fake cannot add and remove disks while a VM is running); "
            "the VM still has 256MiB of memory, not 512MiB"
        )
        await transition(rig, Desired.RUNNING, VmPhase.RUNNING, is_restart=True)
        assert (process(rig).size, process(rig).plugged) == (Size(vcpus=2, memory_mib=512), ["data"])
        assert rig.view.vm_records[VM].status.rest == ""


async def test_stopped_vm_is_changed_without_booting(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A removed volume is deleted at once, and other changes apply at the next start. The stop reason is kept."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(volumes=(DATA,))
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        process(rig).crash("the guest powered itself off")
        await until_phase(rig, VmPhase.STOPPED)
        await changed(rig, vcpus=4, volumes=())
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason) == (VmPhase.STOPPED, "the guest powered itself off")
        assert rig.hypervisor.world.disks[VM] == {ROOT_DISK: 1}
        assert VM not in rig.hypervisor.world.processes
        await transition(rig, Desired.RUNNING, VmPhase.RUNNING)
        assert process(rig).size.vcpus == 4


async def test_paused_vm_is_changed_when_it_resumes(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Hot-plug needs the guest's cooperation."""
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        await transition(rig, Desired.PAUSED, VmPhase.PAUSED)
        with pytest.raises(trio.TooSlowError):
            await changed(rig, vcpus=2)
        assert process(rig).size.vcpus == 1
        await transition(rig, Desired.RUNNING, VmPhase.RUNNING)
        await trio.sleep(1)
        assert process(rig).size.vcpus == 2


async def test_resizes_cannot_exceed_node_capacity(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """If two VMs together grow beyond their node, only one is resized. Shrinking is always allowed."""
    capacity = Resources(vcpus=4, memory_mib=4096, disk_gib=100)
    rig = make_rig(tmp_path, fake_hypervisor(), capacity=capacity)
    other = "vm-bbbbbbbbbbbbbbbb"
    rig.view.vm_records = {VM: record(), other: record(other, name="db")}
    async with running(rig):
        for vm_id in (VM, other):
            await until_phase(rig, VmPhase.RUNNING, vm_id)
        for vm_id in (VM, other):
            vm = rig.view.vm_records[vm_id]
            spec = msgspec.structs.replace(vm.spec, vcpus=3, revision=1)
            rig.view.vm_records[vm_id] = msgspec.structs.replace(vm, spec=spec)
        await trio.sleep(10)
        processes = rig.hypervisor.world.processes
        assert sorted(processes[vm_id].size.vcpus for vm_id in (VM, other)) == [1, 3]
        vm = next(vm for vm in rig.view.vms() if processes[vm.vm_id].size.vcpus == 1)
        assert vm.status.rest == "the node lacks capacity: 3 vCPUs requested, 1 free"
        assert rig.service.why.capacity_shortfall(vm, msgspec.structs.replace(vm.spec, vcpus=1)) == ""
