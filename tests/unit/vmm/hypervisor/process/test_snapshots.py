"""Snapshots in a VM's spec: taking, listing, restoring, removing and cloning."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing

from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.files.starvation import StarvedError
from formation.core.spec import Desired, SnapshotWish, VmPhase
from formation.core.units import GIB, MIB
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.process.layout import DISK_FILE
from formation.vmm.hypervisor.process.snapshots import check_free_space
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from tests.unit.vmm.devices.test_hotplug import changed
from tests.unit.vmm.fakes import VM, Rig, make_rig, record
from tests.unit.vmm.lifecycle.test_pause import process, transition
from tests.unit.vmm.test_service import fake_hypervisor, running, until_phase


@asynccontextmanager
async def running_vm(folder: Path) -> AsyncIterator[Rig]:
    """Run a node with one running VM."""
    rig = make_rig(folder, fake_hypervisor())
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        yield rig


async def snapshot(rig: Rig, *names: str) -> None:
    """Set the spec's snapshots to these names, and wait until the lease holder reports the new revision."""
    spec = rig.view.vm_records[VM].spec
    known = {entry.name: entry for entry in spec.snapshots}
    entries = tuple(known.get(name) or SnapshotWish(name=name, revision=spec.revision + 1) for name in names)
    await changed(rig, snapshots=entries)


def kept(rig: Rig) -> dict[str, bool]:
    """Return whether each snapshot in the status includes memory, by name."""
    return {one.name: one.has_memory for one in rig.view.vm_records[VM].status.snapshots}


async def restored(rig: Rig, name: str) -> None:
    """Restore a snapshot and wait until the VM runs."""
    vm = rig.view.vm_records[VM]
    rig.view.vm_records[VM] = msgspec.structs.replace(vm, spec=msgspec.structs.replace(vm.spec, restore=name))
    await transition(rig, Desired.RUNNING, VmPhase.RUNNING, is_restart=True)


async def test_restore_brings_back_memory_in_a_new_process(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A later restart does not restore it again."""
    async with running_vm(tmp_path) as rig:
        process(rig).memory = "then"
        await snapshot(rig, "a")
        assert kept(rig) == {"a": True}
        process(rig).memory = "now"
        before = process(rig)
        await restored(rig, "a")
        assert process(rig) is not before
        assert process(rig).memory == "then"
        # The automatic restart keeps the current disks and loses the memory.
        process(rig).crash("the guest's kernel panicked")
        await trio.sleep(10)
        await until_phase(rig, VmPhase.RUNNING)
        assert process(rig).memory == ""


@pytest.mark.parametrize(
    ("fault", "memory", "reason"),
    [
        (ConflictError("another CPU"), "", "booted from the disks of snapshot a, without its memory: another CPU"),
        (HostError("bad stream"), "", "booted from the disks of snapshot a, without its memory: bad stream"),
        (StarvedError("too many open files"), "then", ""),
    ],
)
async def test_restore_boots_from_the_disks_if_the_memory_does_not_fit(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, fault: FormationError, memory: str, reason: str
) -> None:
    """A transient failure is retried with the memory."""
    async with running_vm(tmp_path) as rig:
        process(rig).memory = "then"
        await snapshot(rig, "a")
        rig.hypervisor.world.snapshots[Path(VM, "a")].disks["only-in-the-snapshot"] = 1
        rig.hypervisor.faults["boot"] = [fault]
        await restored(rig, "a")
        assert (process(rig).memory, rig.view.vm_records[VM].status.reason) == (memory, reason)
        assert "only-in-the-snapshot" in rig.hypervisor.world.disks[VM]
        assert kept(rig) == {"a": True}


async def test_node_restart_does_not_repeat_a_restore(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The completed restore is recorded on disk."""
    async with running_vm(tmp_path) as rig:
        process(rig).memory = "then"
        await snapshot(rig, "a")
        await restored(rig, "a")
    rig.hypervisor.world.processes[VM].crash("the machine lost its power")
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await trio.sleep(10)
        await until_phase(again, VmPhase.RUNNING)
        assert process(again).memory == ""


async def test_snapshot_of_a_stopped_vm_has_only_disks(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with running_vm(tmp_path) as rig:
        await transition(rig, Desired.STOPPED, VmPhase.STOPPED)
        await snapshot(rig, "cold")
        assert kept(rig) == {"cold": False}
        await restored(rig, "cold")
        assert process(rig).memory == ""


async def test_snapshot_is_taken_only_once_and_can_be_removed(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A lost snapshot is not taken again later under the same name."""
    async with running_vm(tmp_path) as rig:
        await snapshot(rig, "a")
        await snapshot(rig, "a", "b")
        assert kept(rig) == {"a": True, "b": True}
        rig.hypervisor.world.snapshots.pop(Path(VM, "a"))
        await changed(rig, vcpus=2)
        assert kept(rig) == {"b": True}
        await snapshot(rig)
        assert (kept(rig), rig.hypervisor.world.snapshots) == ({}, {})


async def test_failed_snapshot_is_reported_in_the_status(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with running_vm(tmp_path) as rig:
        assert isinstance(rig.hypervisor, FakeHypervisor)
        rig.hypervisor.faults["room"] = [HostError("the disk is full")]
        await snapshot(rig, "a")
        assert rig.view.vm_records[VM].status.unkept == "snapshot a was not taken: the disk is full"
        await transition(rig, Desired.STOPPED, VmPhase.STOPPED)
        rig.hypervisor.faults["keep"] = [HostError("no room")]
        await snapshot(rig, "b")
        status = rig.view.vm_records[VM].status
        assert (status.snapshots, status.unkept) == ((), "snapshot b was not taken: no room")


def test_snapshot_must_leave_a_tenth_of_the_disk_free(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The estimate is the guest's memory plus the allocated blocks of its disks."""
    folder = VmDirectory(tmp_path, VM)
    free = [150]
    usage = lambda _: SimpleNamespace(total=1000 * MIB, free=free[0] * MIB)  # noqa: E731
    monkeypatch.setattr(shutil, "disk_usage", usage)
    check_free_space(folder, memory_mib=1000)
    folder.make()
    with (folder.path / DISK_FILE).open("wb") as disk:
        disk.write(b"x" * 8 * MIB)
        disk.truncate(100 * GIB)
    check_free_space(folder, memory_mib=40)
    with pytest.raises(HostError, match=r"may need 5\d(\.\d)?MiB, but the node's disk has 150MiB free"):
        check_free_space(folder, memory_mib=45)
    free[0] = 160
    check_free_space(folder, memory_mib=45)


async def test_pending_snapshot_is_taken_before_the_vm_boots(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """It was requested while the node was down, so it must show the disks before the guest changes them."""
    async with running_vm(tmp_path) as rig:
        pass
    rig.hypervisor.world.processes[VM].crash("the machine lost its power")
    vm = rig.view.vm_records[VM]
    spec = msgspec.structs.replace(vm.spec, revision=1, snapshots=(SnapshotWish(name="a", revision=1),))
    rig.view.vm_records[VM] = msgspec.structs.replace(vm, spec=spec)
    again = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    async with running(again):
        await trio.sleep(10)
        await until_phase(again, VmPhase.RUNNING)
        await trio.sleep(10)
        assert kept(again) == {"a": False}


CLONE = "vm-bbbbbbbbbbbbbbbb"


async def test_clone_starts_on_the_source_node_with_a_copy_of_the_disks(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(disk_gib=7)
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
        process(rig).memory = "its own"
        await snapshot(rig, "a")
        rig.view.vm_records[CLONE] = record(CLONE, name="copy", source=f"{VM}/a")
        decision, verdicts = rig.service.why.explain(CLONE, "did:key:z", rig.view.vm_records[CLONE].spec)
        assert (decision.node_id, len(verdicts)) == ("n1", 1)
        await rig.service.reconcile_vm(CLONE)
        with trio.fail_after(60):
            while rig.view.vm_records[CLONE].status.phase is not VmPhase.RUNNING:  # noqa: ASYNC110 - mocked time
                await trio.sleep(0.1)
        world = rig.hypervisor.world
        assert (world.disks[CLONE], world.processes[CLONE].memory) == ({"root": 7}, "")


async def test_snapshot_of_another_account_cannot_be_cloned(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """It is reported as missing."""
    async with running_vm(tmp_path) as rig:
        await snapshot(rig, "a")
        thief = msgspec.structs.replace(record(CLONE, name="copy", source=f"{VM}/a"), owner="did:key:other")
        rig.view.vm_records[CLONE] = thief
        await rig.service.reconcile_vm(CLONE)
        with trio.fail_after(600):
            while rig.view.vm_records[CLONE].status.phase is not VmPhase.FAILED:  # noqa: ASYNC110 - mocked time
                await trio.sleep(1)
        assert "no snapshot a to clone from" in rig.view.vm_records[CLONE].status.reason
        assert CLONE not in rig.hypervisor.world.disks
