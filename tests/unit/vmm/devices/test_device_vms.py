"""VMs with GPUs and pinned CPUs, from the spec to the hypervisor, on a fake /sys."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from formation.core.errors import ConflictError
from formation.core.spec import Desired, Resources, Restart
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from tests.unit.vmm.devices.test_passthrough import devices
from tests.unit.vmm.fakes import FakeClock, FakeView, Rig, make_rig, record, run_vmm
from tests.unit.vmm.host.fake_sysfs import FakeKernel, two_cards

A, B, C = ("vm-" + letter * 16 for letter in "abc")


def node(folder: Path, kernel: FakeKernel, view: FakeView, world: FakeHost) -> Rig:
    """Create the cluster's only node, as after a restart."""
    host = devices(kernel)
    capacity = Resources(vcpus=16, memory_mib=65536, disk_gib=100, gpus=host.models, pinned_cpus=host.cpu_count)
    hypervisor = FakeHypervisor(clock=FakeClock(), world=world)
    return make_rig(folder, hypervisor, view=view, capacity=capacity, host_devices=host)


async def live(rig: Rig, seconds: float = 60.0) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(run_vmm, rig.service)
        await trio.sleep(seconds)
        nursery.cancel_scope.cancel()


async def test_gpus_are_assigned_to_vms_and_reused(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A third VM waits for one of two GPUs and gets that of a deleted VM. A stopped VM returns its GPU to the host."""
    kernel, view, world = two_cards(tmp_path / "sys"), FakeView(), FakeHost()
    before = kernel.picture()
    view.vm_records = {vm_id: record(vm_id, name=vm_id[-1], gpus={"RTX5090": 1}) for vm_id in (A, B, C)}
    rig = node(tmp_path, kernel, view, world)
    await live(rig)
    given = {vm_id: vm.request.gpus for vm_id, vm in world.processes.items()}
    assert sorted(given.values()) == [("0000:01:00.0",), ("0000:02:00.0",)]
    (waiting,) = {A, B, C} - given.keys()
    assert (
        rig.service.why.pending_reason(waiting)
        == "no node has enough capacity; closest is name-n1: 1 RTX5090 requested, 0 free"
    )

    gone, stopped = sorted(given)
    view.deleted.add(gone)
    del view.vm_records[gone]
    vm = view.vm_records[stopped]
    view.vm_records[stopped] = msgspec.structs.replace(
        vm, spec=msgspec.structs.replace(vm.spec, desired=Desired.STOPPED, generation=1)
    )
    await live(node(tmp_path, kernel, view, world))
    assert list(world.processes) == [waiting]
    # The stopped VM keeps its reservation, but the host has the card meanwhile.
    (card,) = world.processes[waiting].request.gpus
    assert {address for address, driver in kernel.picture().items() if driver != before[address]} == {card, card[:-1] + "1"}


async def test_restarted_node_returns_orphaned_gpus(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The GPU of an unknown VM goes back to the host. A running VM keeps its GPU."""
    kernel, view, world = two_cards(tmp_path / "sys"), FakeView(), FakeHost()
    before = kernel.picture()
    await devices(kernel).take(B, record(gpus={"RTX5090": 1}).spec)
    view.vm_records = {A: record(A, gpus={"RTX5090": 1})}
    for _ in range(2):
        await live(node(tmp_path, kernel, view, world))
        (card,) = world.processes[A].request.gpus
        assert {address for address, driver in kernel.picture().items() if driver != before[address]} == {card, card[:-1] + "1"}


async def test_vm_with_a_gpu_cannot_migrate(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    kernel, view = two_cards(tmp_path / "sys"), FakeView()
    view.vm_records = {A: record(A, gpus={"A100": 1})}
    rig = node(tmp_path, kernel, view, FakeHost())
    async with trio.open_nursery() as nursery:
        await nursery.start(run_vmm, rig.service)
        await trio.sleep(10)
        with pytest.raises(ConflictError, match=r"cannot migrate .*: the state of its GPU cannot be copied"):
            await rig.service.move_vm(A)
        nursery.cancel_scope.cancel()


async def test_pinned_vm_has_exclusive_cpus(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Other VMs, whether started earlier or later, stay off those CPUs until the pinned VM ends."""
    kernel, view, world = two_cards(tmp_path / "sys"), FakeView(), FakeHost()
    view.vm_records = {A: record(A, name="a")}
    rig = node(tmp_path, kernel, view, world)
    async with trio.open_nursery() as nursery:
        await nursery.start(run_vmm, rig.service)
        await trio.sleep(10)
        view.vm_records[B] = record(B, name="b", vcpus=4, cpu_pin=True, restart=Restart.NEVER)
        await trio.sleep(10)
        pinned, other = world.processes[B].cpus, world.processes[A].cpus
        assert pinned is not None
        assert other is not None
        assert (pinned.vcpus, pinned.memory_node, other.vcpus) == ((4, 5, 6, 7), 1, ())
        assert other.others == pinned.others == {0, 1, 2, 3}
        view.vm_records[C] = record(C, name="c")
        await trio.sleep(10)
        world.processes[B].crash("the guest reset itself")
        await trio.sleep(10)
        for vm_id in (A, C):
            other = world.processes[vm_id].cpus
            assert other is not None
            assert other.others == set(range(8))
        nursery.cancel_scope.cancel()
