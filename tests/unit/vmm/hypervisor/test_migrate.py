"""Hypervisor contract: a guest's memory survives in a snapshot and in a migration."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import trio

from formation.backup.source import BLOCK_SIZE_BYTES as BLOCK
from formation.core.errors import ConflictError, FormationError, HostError
from formation.testing.host import FakeHost
from formation.vmm.hypervisor.hardware import Size, Volume
from formation.vmm.hypervisor.interface import Arrival, Capabilities, Hypervisor
from formation.vmm.hypervisor.process.disk_copy import copy_disks
from formation.vmm.hypervisor.process.vm_directory import SEED_FOLDER
from tests.unit.vmm.captures import counted, differences, read_disks
from tests.unit.vmm.machines import (
    COUNTING,
    GREETING,
    TCG,
    VM,
    Bench,
    attached_disks,
    channels_to,
    hypervisors_in,
    processes_in,
    processes_only,
    qemu_only,
    until_counting,
)

pytestmark = pytest.mark.slow

DATA = Volume(name="data", size_gib=1)


async def test_snapshot_can_be_restored_repeatedly(bench: Bench, tmp_path: Path) -> None:
    """The restored guest keeps its memory and devices. Taking the snapshot does not stop the original."""
    folder = tmp_path / "snapshots" / "monday"
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(COUNTING), volumes=(DATA,), vcpus=2))
        await until_counting(hypervisor, vm)
        await vm.snapshot(folder)
        assert not vm.is_paused
        await until_counting(hypervisor, vm)
        with pytest.raises(ConflictError, match="monday already exists"):
            await vm.snapshot(folder)
        for _ in range(2):
            await hypervisor.remove_vm(VM)
            vm = await hypervisor.boot_vm(replace(bench.request(COUNTING), vcpus=2, snapshot=folder))
            await until_counting(hypervisor, vm)
            assert GREETING not in await hypervisor.read_log(VM, tail_lines=1000)
            assert await attached_disks(vm) == {"root", "data"}
            assert await vm.resize(Size(vcpus=2, memory_mib=128)) == Size(vcpus=2, memory_mib=128)


async def test_migrated_guest_resumes_on_the_target(bench: Bench) -> None:
    """After the transfer it is paused on both sides until the target takes it."""
    async with two_nodes(bench) as pair:
        vm = await pair.boot()
        await vm.resize(Size(vcpus=2, memory_mib=128))
        stood_ms = await vm.send(pair.open_channel)
        assert 0 <= stood_ms < 5000
        assert vm.is_paused
        taken = await pair.arrival.take()
        await until_counting(pair.there, taken)
        assert GREETING not in await pair.there.read_log(VM, tail_lines=1000)
        assert await attached_disks(taken) == {"root", "data"}
        await pair.arrival.give_up()
        assert not taken.has_ended
        assert not taken.is_paused


async def test_source_can_resume_a_guest_after_sending_it(bench: Bench) -> None:
    async with two_nodes(bench) as pair:
        vm = await pair.boot()
        await vm.send(pair.open_channel)
        for _ in range(2):
            await pair.arrival.give_up()
        with pytest.raises(HostError, match="is incomplete"):
            await pair.arrival.take()
        assert pair.there.inventory() == ()
        await vm.resume()
        await until_counting(pair.here, vm)


async def test_node_with_files_of_a_vm_does_not_receive_it(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
        with pytest.raises(ConflictError, match="already has files"):
            await hypervisor.receive_vm(bench.request())


# --- with real processes only ---


@qemu_only
async def test_cancelled_snapshot_leaves_nothing(bench: Bench, tmp_path: Path) -> None:
    """Whenever it is cancelled, the guest keeps running and the next snapshot works."""
    folder = tmp_path / "snapshots" / "monday"
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(COUNTING), volumes=(DATA,)))
        for wait_ms in (0, 5, 10, 20, 40, 80, 160):
            with trio.move_on_after(wait_ms / 1000) as given_up:
                await vm.snapshot(folder)
            if not given_up.cancelled_caught:
                break
            assert not folder.exists()
            assert list(folder.parent.glob("*")) == []
            await until_counting(hypervisor, vm)
        else:
            await vm.snapshot(folder)
        assert sorted(os.listdir(folder)) == ["disk.raw", "machine.json", "memory", "volume-data.raw"]


@qemu_only
async def test_incompatible_snapshot_is_rejected(bench: Bench, tmp_path: Path) -> None:
    folder = tmp_path / "monday"
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        await vm.snapshot(folder)
        await hypervisor.remove_vm(VM)
        request = replace(bench.request(), snapshot=folder)
        with pytest.raises(ConflictError, match="1 vCPUs and 128MiB, but the VM has 1 vCPUs and 64MiB"):
            await hypervisor.boot_vm(replace(request, memory_mib=64))
        with pytest.raises(ConflictError, match=r"tuesday is not a (QEMU|Cloud Hypervisor) snapshot"):
            await hypervisor.boot_vm(replace(request, snapshot=tmp_path / "tuesday"))
        assert hypervisor.inventory() == ()
        memory = folder / "memory"
        memory.write_bytes(b"QEVM\0\0\0\x63" + memory.read_bytes()[8:])
        with pytest.raises(HostError, match=r"could not load the snapshot's memory: qemu"):
            await hypervisor.boot_vm(request)
        assert processes_in(bench.folder) == []
        shape = folder / "machine.json"
        shape.write_text(shape.read_text().replace('"7.2"', '"99.0"'))
        with pytest.raises(ConflictError, match=r"needs the machine type pc-q35-99\.0, which this node's QEMU \S+ lacks"):
            await hypervisor.boot_vm(request)


@qemu_only
async def test_snapshots_leave_no_open_file_and_a_paused_vm_usable(bench: Bench, tmp_path: Path) -> None:
    """Removing a snapshot whose files are open would free no space."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        await vm.snapshot(tmp_path / "monday")
        await vm.pause()
        await vm.snapshot(tmp_path / "monday-paused")
        await vm.grow_disk("root", 2)
        await vm.snapshot(tmp_path / "monday-again")
        assert (await vm.control.execute("query-status"))["status"] == "paused"
        (pid,) = hypervisors_in(bench.folder)
        assert [path for fd in Path(f"/proc/{pid}/fd").iterdir() if "monday" in (path := os.path.realpath(fd))] == []


@qemu_only
async def test_guest_stays_on_the_source_if_the_target_is_incompatible(bench: Bench) -> None:
    async with two_nodes(bench, can_there=replace(TCG, accelerator="kvm")) as pair:
        vm = await pair.boot()
        with pytest.raises(HostError, match="rejected the guest: the guest needs QEMU with tcg, but this node has"):
            await vm.send(pair.open_channel)
        assert not vm.is_paused
        await until_counting(pair.here, vm)


@processes_only
async def test_cancelled_migration_leaves_nothing(bench: Bench) -> None:
    """Whenever it is cancelled, the guest keeps running on the source."""
    for wait_ms in (0, 10, 50, 100, 200, 300, 400, 500, 600):
        async with two_nodes(bench) as pair:
            vm = await pair.boot()
            with trio.move_on_after(wait_ms / 1000):
                await vm.send(pair.open_channel)
                await vm.resume()
            assert not vm.is_paused
            await until_counting(pair.here, vm)
            await pair.arrival.give_up()
            assert pair.there.inventory() == ()


@qemu_only
@pytest.mark.parametrize("wait_ms", [0, 10, 30, 60, 100])
async def test_guest_stays_on_the_source_if_the_target_hypervisor_is_killed(bench: Bench, wait_ms: int) -> None:
    async with two_nodes(bench) as pair:
        vm = await pair.boot()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill_soon, pair.folder_there, wait_ms / 1000)
            with pytest.raises(FormationError):
                await send_and_take(vm, pair)
        if vm.is_paused:
            await vm.resume()
        await until_counting(pair.here, vm)
        await pair.arrival.give_up()
        assert pair.there.inventory() == ()


@processes_only
async def test_restarted_target_drops_a_partial_guest_and_adopts_a_complete_one(bench: Bench) -> None:
    other = Bench(bench.kind, bench.folder / "other", FakeHost())
    other.folder.mkdir()
    async with bench.run() as here:
        vm = await here.boot_vm(replace(bench.request(COUNTING), volumes=(DATA,)))
        async with trio.open_nursery() as nursery, other.run() as there:
            arrival = await there.receive_vm(replace(bench.request(COUNTING), volumes=(DATA,)))
            nursery.start_soon(send_unless_it_fails, vm, channels_to(arrival, nursery))
            with trio.fail_after(20):
                while not hypervisors_in(other.folder):  # noqa: ASYNC110 - a process
                    await trio.sleep(0.005)
            nursery.cancel_scope.cancel()
        async with other.run() as there:
            assert await there.adopt_vm(VM) is None
            assert there.inventory() == ()
        await until_counting(here, vm)
        async with trio.open_nursery() as nursery, other.run() as there:
            arrival = await there.receive_vm(replace(bench.request(COUNTING), volumes=(DATA,)))
            await vm.send(channels_to(arrival, nursery))
        async with other.run() as there:
            adopted = await there.adopt_vm(VM)
            assert adopted is not None
            assert adopted.is_paused
            await adopted.resume()
            await until_counting(there, adopted)
            await there.remove_vm(VM)


@processes_only
async def test_restarted_source_adopts_a_guest_that_was_being_sent(bench: Bench) -> None:
    for wait_ms in (50, 150, 400):
        async with bench.run() as here:
            vm = await here.boot_vm(bench.request(COUNTING))
            async with two_nodes(bench, here=here) as pair:
                with trio.move_on_after(wait_ms / 1000):
                    # A dead node cannot roll the transfer back.
                    vm._go_on = trio.lowlevel.checkpoint  # type: ignore[attr-defined]
                    await vm.send(pair.open_channel)
        async with bench.run() as here:
            adopted = await here.adopt_vm(VM)
            assert adopted is not None
            if adopted.is_paused:
                await adopted.resume()
            await until_counting(here, adopted)
            await here.remove_vm(VM)


@processes_only
@pytest.mark.parametrize("case", ["seeded", "seed fails", "source sends all"])
async def test_seeded_target_gets_only_the_differences_and_ends_up_with_the_same_disks(bench: Bench, case: str) -> None:
    """The seed has blocks that were since changed or discarded, a disk of another size, and one that the VM no longer has."""
    async with two_nodes(bench) as pair:
        vm, here = await pair.boot(), bench.folder / "vms" / VM
        sent = Counter[str]()

        def write(path: Path, block: int, data: bytes) -> None:
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), data, block * BLOCK)

        async def fill(folder: Path) -> None:
            await copy_disks(("root", "data"), source=here, target=folder)
            write(folder / "volume-data.raw", 1110, b"changed since")
            write(folder / "volume-data.raw", 1300, b"discarded since" * BLOCK)
            write(folder / "volume-data.raw", 5000, b"beyond the end")
            (folder / "volume-gone.raw").write_bytes(b"removed since")
            write(here / "disk.raw", 1100, b"written since")
            if case == "seed fails":
                raise HostError("the point is damaged")

        write(here / "volume-data.raw", 1100, os.urandom(64 * BLOCK))
        with pytest.raises(HostError, match="damaged") if case == "seed fails" else nullcontext():
            await pair.arrival.seed(fill)
        await vm.send(counted(pair.open_channel, sent), is_seeded=case == "seeded")
        there = pair.folder_there / "vms" / VM
        assert not differences(read_disks(here), read_disks(there))
        assert not (there / SEED_FOLDER).exists()
        disk_bytes = sum(count for name, count in sent.items() if name != "memory")
        if case != "seeded":
            assert disk_bytes > 64 * BLOCK
        elif bench.kind != "cloud-hypervisor":
            # The real Cloud Hypervisor's memory is on the same channel.
            assert 2 * BLOCK < disk_bytes < 4 * BLOCK
        await until_counting(pair.there, await pair.arrival.take())


@processes_only
async def test_target_that_gives_up_while_seeding_keeps_nothing(bench: Bench) -> None:
    async with two_nodes(bench) as pair, trio.open_nursery() as nursery:

        async def fill(folder: Path) -> None:
            (folder / "disk.raw").write_bytes(b"a part")
            nursery.start_soon(pair.arrival.give_up)
            await trio.sleep_forever()

        with pytest.raises(ConflictError, match="has ended"):
            await pair.arrival.seed(fill)
        with trio.fail_after(60):
            while pair.there.inventory():  # noqa: ASYNC110 - a thread removes the files
                await trio.sleep(0.01)


@dataclass
class Pair:
    """A migration source with a VM, and a target that waits for it."""

    bench: Bench
    here: Hypervisor
    there: Hypervisor
    folder_there: Path
    arrival: Arrival
    open_channel: Any

    async def boot(self) -> Any:
        vm = await self.here.boot_vm(replace(self.bench.request(COUNTING), volumes=(DATA,)))
        await until_counting(self.here, vm)
        return vm


@asynccontextmanager
async def two_nodes(bench: Bench, *, here: Hypervisor | None = None, can_there: Capabilities = TCG) -> AsyncIterator[Pair]:
    other = Bench(bench.kind, bench.folder / "other", FakeHost(), can_there)
    other.folder.mkdir(exist_ok=True)
    async with other.run() as there, trio.open_nursery() as nursery:
        arrival = await there.receive_vm(replace(bench.request(COUNTING), volumes=(DATA,), vcpus=2))
        if here is None:
            async with bench.run() as here:
                yield Pair(bench, here, there, other.folder, arrival, channels_to(arrival, nursery))
                await here.remove_vm(VM)
        else:
            yield Pair(bench, here, there, other.folder, arrival, channels_to(arrival, nursery))
        await arrival.give_up()
        await there.remove_vm(VM)
        assert there.inventory() == ()
        nursery.cancel_scope.cancel()
    assert processes_in(other.folder) == []


async def send_unless_it_fails(vm: Any, open_channel: Any) -> None:
    try:
        await vm.send(open_channel)
    except FormationError:
        pass


async def send_and_take(vm: Any, pair: Pair) -> None:
    await vm.send(pair.open_channel)
    await pair.arrival.take()


async def kill_soon(folder: Path, wait_s: float) -> None:
    with trio.fail_after(20):
        while not (found := hypervisors_in(folder)):  # noqa: ASYNC110 - a process
            await trio.sleep(0.002)
    await trio.sleep(wait_s)
    os.kill(found[0], signal.SIGKILL)
