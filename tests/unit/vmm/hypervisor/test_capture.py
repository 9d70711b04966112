"""Hypervisor contract: a capture holds the disks as they were at one moment, and never harms the guest."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import trio

from formation.backup.source import BLOCK_SIZE_BYTES as BLOCK
from formation.core.errors import HostError, NotFoundError
from formation.core.units import GIB, MIB
from formation.vmm.hypervisor.capture import CaptureInterruptedError, for_reader, marks_of
from formation.vmm.hypervisor.cloud_hypervisor.api import VmmApi
from formation.vmm.hypervisor.cloud_hypervisor.capture import Capturer
from formation.vmm.hypervisor.cloud_hypervisor.config import API_SOCKET
from formation.vmm.hypervisor.cloud_hypervisor.resize import read_info
from formation.vmm.hypervisor.hardware import Quota, Volume
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.hypervisor.process.disk_files import has_reflinks
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.boards import DISK_SLOT_COUNT_MAX
from formation.vmm.hypervisor.qemu.disks import list_disks
from formation.vmm.hypervisor.qemu.nbd import Command
from formation.vmm.hypervisor.qemu.nbd.client import NbdDisk
from formation.vmm.hypervisor.qemu.vm import QemuVm
from tests.unit.node.nodes import TrioClock
from tests.unit.vmm.captures import Content, Copy, read_disks
from tests.unit.vmm.machines import (
    BENCHES,
    COUNTING,
    LETTING_GO,
    VM,
    Bench,
    processes_only,
    qemu_only,
    until_counting,
)

pytestmark = pytest.mark.slow

DATA = Volume(name="data", size_gib=1)
# Blocks that mke2fs leaves empty.
A, B, C, D = 1100, 1200, 1300, 1400
DISK_DEADLINE_S = 60.0


@pytest.fixture(autouse=True)
def _slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some commands wait for the host's disk, which other tests keep busy."""
    monkeypatch.setattr("formation.vmm.hypervisor.qemu.qmp_connection.COMMAND_DEADLINE_S", DISK_DEADLINE_S)


@pytest.fixture(params=["one by one", "at once"])
def attachment(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both ways of attaching QEMU's filters. An idle guest would always get the first."""
    if request.param == "at once":
        monkeypatch.setattr("formation.vmm.hypervisor.qemu.capture.ONE_BY_ONE_TRY_COUNT_MAX", 0)


@dataclass
class Guest:
    """Changes the disks as a guest would: through QEMU's devices, or in the files that Cloud Hypervisor has open."""

    hypervisor: Hypervisor
    vm: Any
    folder: Path

    async def write(self, disk: str, block: int, value: int) -> None:
        if isinstance(self.vm, QemuVm) and value:
            # Asynchronous, like a guest's write. A plain `write` stops QEMU's main loop until the host's disk has responded.
            count = await self._write_count()
            await self._qemu_io(disk, f"aio_write -q -P {value} {block * BLOCK} {BLOCK}")
            with trio.fail_after(DISK_DEADLINE_S):
                while await self._write_count() == count:  # noqa: ASYNC110 - QEMU has no event for it
                    await trio.sleep(0.001)
        elif isinstance(self.vm, QemuVm):
            await self._qemu_io(disk, f"write -z -u {block * BLOCK} {BLOCK}")
        else:
            with (self.folder / disk_file(disk)).open("r+b") as file:
                os.pwrite(file.fileno(), bytes([value]) * BLOCK, block * BLOCK)

    async def discard(self, disk: str, block: int) -> None:
        if isinstance(self.vm, QemuVm):
            await self._qemu_io(disk, f"discard {block * BLOCK} {BLOCK}")
        else:
            await trio.run_process(["fallocate", "-p", f"-o{block * BLOCK}", f"-l{BLOCK}", self.folder / disk_file(disk)])

    async def _write_count(self) -> int:
        stats = [device["stats"] for device in await self.vm.control.execute("query-blockstats")]
        assert not any(each["failed_wr_operations"] for each in stats)
        return sum(each["wr_operations"] for each in stats)

    async def _qemu_io(self, disk: str, command: str) -> None:
        line = f'qemu-io -d /machine/peripheral/disk-{disk}/virtio-backend "{command}"'
        assert not await self.vm.control.execute("human-monitor-command", {"command-line": line})

    def disks(self) -> Content:
        return read_disks(self.folder)

    async def check_clean(self) -> None:
        assert not list(self.folder.glob("capture-*"))
        if isinstance(self.vm, QemuVm):
            nodes = await self.vm.control.execute("query-named-block-nodes", {"flat": True})
            assert not [node["node-name"] for node in nodes if node["node-name"].startswith("capture-")]
            assert all(len(node.get("dirty-bitmaps", ())) <= 4 for node in nodes)


@asynccontextmanager
async def booted(bench: Bench, code: bytes = COUNTING, *volumes: Volume) -> AsyncIterator[Guest]:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(code), volumes=(DATA, *volumes)))
        yield Guest(hypervisor, vm, bench.folder / "vms" / VM)


async def test_vm_without_disks_cannot_be_captured(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        with pytest.raises(NotFoundError, match="has no disks on this node"):
            await Copy().update(hypervisor)


async def test_idle_vm_yields_nothing_whether_running_paused_or_stopped(bench: Bench) -> None:
    async with booted(bench) as guest:
        copy = Copy(token="an unknown token")
        await copy.update(guest.hypervisor)
        assert list(copy.content) == ["root", "data"]
        assert not copy.incremental
        await guest.vm.pause()
        assert (await copy.update(guest.hypervisor)).pause_ms == 0
        assert (copy.read, copy.incremental) == ({"root": [], "data": []}, {"root", "data"})
        await guest.vm.stop(ask_guest=False)
        for _ in range(2):
            await copy.update(guest.hypervisor)
        assert (copy.read, copy.incremental) == ({"root": [], "data": []}, {"root", "data"})


@processes_only
async def test_a_capture_completes_a_precopy_however_many_copies_came_between(bench: Bench) -> None:
    async with booted(bench) as guest:
        copy, backup = Copy(), Copy()
        for block in (A, B, D):
            await guest.write("data", block, 1)
        async with guest.hypervisor.precopy(VM, since=for_reader("", "usb")) as precopy:
            await guest.write("data", A, 2)
            await copy.update(guest.hypervisor)
            await backup.apply(precopy)
            assert not list(guest.folder.glob("capture-*"))
        # This block is as it was when the precopy began, but not as it was read.
        await guest.write("data", A, 1)
        await guest.discard("data", B)
        for value in range(1, 6):
            await guest.write("data", C, value)
            await copy.update(guest.hypervisor)
        backup.token = for_reader(backup.token, "usb")
        assert await guest.hypervisor.changed_bytes(VM, since="") is None
        if isinstance(guest.vm, QemuVm):
            assert await guest.hypervisor.changed_bytes(VM, since=backup.token) == 3 * BLOCK
        await backup.update(guest.hypervisor)
        assert not backup.differences(guest.disks())
        await copy.update(guest.hypervisor)
        if isinstance(guest.vm, QemuVm) or not has_reflinks(guest.folder):
            assert backup.read["data"] == [A, B, C]
            assert set(copy.read["data"]) <= {C}


@qemu_only
async def test_the_precopy_of_a_stopped_vm_outlasts_its_next_run(bench: Bench) -> None:
    async with booted(bench) as guest:
        await guest.vm.stop(ask_guest=False)
        backup, guest.vm = Copy(), None
        async with guest.hypervisor.precopy(VM, since="") as precopy:
            await guest.write("data", A, 1)
            await backup.apply(precopy)
        await backup.update(guest.hypervisor)
        assert not backup.differences(guest.disks())


@processes_only
@pytest.mark.usefixtures("attachment")
async def test_capture_keeps_its_moment_and_reports_zeroed_and_discarded_blocks(bench: Bench) -> None:
    async with booted(bench) as guest:
        copy = Copy()
        for block in (A, B, C):
            await guest.write("data", block, 1)
        for value in (2, 3):
            before = guest.disks()
            async with guest.hypervisor.capture(VM, since=copy.token) as capture:
                await guest.write("data", A, value)
                await guest.write("data", B, 0)
                await guest.discard("data", C)
                await guest.write("root", D, value)
                await until_counting(guest.hypervisor, guest.vm)
                await copy.apply(capture)
            assert not copy.differences(before)
            assert ("data", A) in copy.differences(guest.disks())
        if copy.incremental:
            # With reflinks, Cloud Hypervisor's changed disks are read whole.
            assert copy.read == {"root": [D], "data": [A, B, C]}
        await guest.vm.pause()
        await copy.update(guest.hypervisor)
        assert guest.vm.is_paused
        assert not copy.differences(guest.disks())
        await guest.check_clean()


@qemu_only
@pytest.mark.parametrize("command", ["write -P 9", "write -z -u", "discard"])
async def test_changes_to_parts_of_blocks_stay_out_of_a_capture(bench: Bench, command: str) -> None:
    async with booted(bench) as guest:
        copy, parts = Copy(), range(0, BLOCK, BLOCK // 4)
        for value in (1, 2):
            for index, at in enumerate(parts):
                await guest.write("data", A + index, value)
                await guest._qemu_io("data", f"write -P {value} {(B + 2 * index) * BLOCK + at} 4096")
            before = guest.disks()
            async with guest.hypervisor.capture(VM, since=copy.token) as capture:
                for index, at in enumerate(parts):
                    for block in (A + index, B + 2 * index):
                        await guest._qemu_io("data", f"{command} {block * BLOCK + at} 4096")
                await copy.apply(capture)
            assert not copy.differences(before)


@qemu_only
@pytest.mark.usefixtures("attachment")
async def test_blocks_that_are_discarded_before_they_are_listed_stay_in_a_capture(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with booted(bench) as guest:
        copy, execute = Copy(), guest.vm.control.execute

        async def discard_first(name: str, *arguments: Any) -> Any:
            if name == "nbd-server-start":
                await guest.discard("data", B)
            return await execute(name, *arguments)

        monkeypatch.setattr(guest.vm.control, "execute", discard_first)
        for value in (1, 2):
            # In a run this long, an incremental capture looks for holes too.
            await guest._qemu_io("data", f"discard {A * BLOCK} {(D - A) * BLOCK}")
            await guest.write("data", B, value)
            before = guest.disks()
            await copy.update(guest.hypervisor)
            assert copy.differences(before) == []
            assert copy.differences(guest.disks()) == [("data", B)]


@qemu_only
@pytest.mark.usefixtures("attachment")
async def test_trimmed_free_space_is_not_read(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every guest trims its free space a minute after it boots. Reading all of that would hold up the copies."""
    send, offsets = NbdDisk._send, []

    def note_read(disk, command, extents, **options):
        offsets.extend(at for at, _ in extents if command is Command.READ)
        return send(disk, command, extents, **options)

    async with booted(bench) as guest:
        copy = Copy()
        await guest.write("data", B, 1)
        await copy.update(guest.hypervisor)
        await guest._qemu_io("data", f"discard {A * BLOCK} {(D - A) * BLOCK}")
        await guest.write("data", C, 2)
        before = guest.disks()
        monkeypatch.setattr(NbdDisk, "_send", note_read)
        async with guest.hypervisor.capture(VM, since=copy.token) as capture:
            await guest.write("data", A, 3)
            await guest.discard("data", C)
            await copy.apply(capture)
        assert not copy.differences(before)
        assert (copy.read["data"], offsets) == (list(range(A, D)), list(range(C * BLOCK, (C + 1) * BLOCK, BLOCK // 4)))


@processes_only
@pytest.mark.usefixtures("attachment")
async def test_abandoned_and_cancelled_captures_lose_no_changes(bench: Bench) -> None:
    async with booted(bench) as guest:
        copy = Copy()
        await copy.update(guest.hypervisor)
        for index, wait_ms in enumerate((0, 2, 5, 10, 20, 40, 80, 60_000, 60_000)):
            await guest.write("data", A + index, 7)
            with trio.move_on_after(wait_ms / 1000):
                async with guest.hypervisor.capture(VM, since=copy.token):
                    pass
            await guest.check_clean()
        await until_counting(guest.hypervisor, guest.vm)
        await copy.update(guest.hypervisor)
        assert "root" in copy.incremental
        assert not copy.differences(guest.disks())


async def test_block_that_changes_back_after_a_partial_point_is_yielded_again(tmp_path: Path) -> None:
    """A partial point has some changes of a capture, and the next pass uses the token from before them."""
    folder, copy = VmDirectory(tmp_path, VM), Copy()
    folder.path.mkdir()
    capturer = Capturer(folder, TrioClock(), nullcontext)

    async def write_and_copy(values: bytes) -> None:
        (folder.path / disk_file("root")).write_bytes(b"".join(bytes([value]) * BLOCK for value in values))
        with ExitStack() as stack:
            await copy.apply(await capturer.begin(marks_of(copy.token), stack))

    await write_and_copy(b"\1\0\1")
    token = copy.token
    await write_and_copy(b"\2\2\1")
    copy.token = token
    await write_and_copy(b"\1\0\1")
    assert not copy.differences(read_disks(folder.path))


@pytest.mark.parametrize("bench", BENCHES[1:3], indirect=True)
@pytest.mark.usefixtures("attachment")
@pytest.mark.deep("guests")
async def test_operations_take_precedence_and_later_captures_follow_them(bench: Bench, tmp_path: Path) -> None:
    async with booted(bench, LETTING_GO, Volume(name="fixed", size_gib=1, is_read_only=True)) as guest:
        copy, vm = Copy(), guest.vm
        await copy.update(guest.hypervisor)
        await vm.add_disk(Volume(name="more", size_gib=1))
        operations = [lambda: vm.grow_disk("data", 2), lambda: vm.remove_disk("more")]
        if isinstance(vm, QemuVm):
            operations.append(lambda: vm.snapshot(tmp_path / "monday"))
        for value, operation in enumerate(operations, 1):
            await guest.write("data", A, value)
            async with guest.hypervisor.capture(VM, since=copy.token) as capture:
                await operation()
                with pytest.raises(CaptureInterruptedError):
                    await copy.apply(capture)
            await guest.write("data", GIB // BLOCK + A, value)
            await copy.update(guest.hypervisor)
            assert {"root", "fixed"} <= copy.incremental
            assert not copy.differences(guest.disks())
        await guest.write("data", A, 9)
        async with guest.hypervisor.capture(VM, since=copy.token):
            await vm.stop(ask_guest=False)
        assert not list(guest.folder.glob("capture-*"))


@qemu_only
async def test_writes_to_two_disks_while_the_filters_are_attached_do_not_split_the_moment(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guest writes each number to the root disk before the volume, so the volume's can never be ahead."""
    async with booted(bench) as guest:
        execute, numbers = guest.vm.control.execute, itertools.count(1)

        async def write_after(name: str, *arguments: Any) -> Any:
            result = await execute(name, *arguments)
            if name in ("qom-set", "blockdev-reopen"):
                number = next(numbers)
                await guest.write("root", A, number)
                await guest.write("data", A, number)
            return result

        monkeypatch.setattr(guest.vm.control, "execute", write_after)
        copy = Copy()
        await copy.update(guest.hypervisor)
        assert copy.content["root"][1].get(A, b"\0")[0] == copy.content["data"][1].get(A, b"\0")[0] > 0


@qemu_only
@pytest.mark.deep("guests")
async def test_vm_with_the_most_volumes_and_a_disk_limit_is_captured(bench: Bench) -> None:
    bench.quota = Quota(disk_mib=100)
    volumes = [Volume(name=f"volume-with-a-name-{index}", size_gib=1) for index in range(DISK_SLOT_COUNT_MAX - 1)]
    async with booted(bench, COUNTING, *volumes) as guest:
        copy = Copy()
        await copy.update(guest.hypervisor)
        await guest.write(volumes[-1].name, A, 1)
        await copy.update(guest.hypervisor)
        assert [(name, blocks) for name, blocks in copy.read.items() if blocks] == [(volumes[-1].name, [A])]
        assert {disk.bytes_per_s for disk in (await list_disks(guest.vm.control)).values()} == {100 * MIB}


@processes_only
async def test_boot_during_the_capture_of_a_stopped_vm_fails_the_read(bench: Bench) -> None:
    async with booted(bench) as guest:
        await guest.vm.stop(ask_guest=False)
        copy = Copy()
        await copy.update(guest.hypervisor)
        assert not copy.differences(guest.disks())
        async with guest.hypervisor.capture(VM, since="") as capture:
            guest.vm = await guest.hypervisor.boot_vm(replace(bench.request(), volumes=(DATA,)))
            await guest.write("data", A, 1)
            with pytest.raises(CaptureInterruptedError, match="changed while it was being read"):
                await Copy().apply(capture)
        await guest.vm.stop(ask_guest=False)
        await copy.update(guest.hypervisor)
        assert not copy.differences(guest.disks())


@processes_only
async def test_running_vm_is_not_read_as_a_stopped_one_before_it_is_adopted(bench: Bench) -> None:
    async with booted(bench):
        pass
    async with bench.run() as hypervisor:
        with pytest.raises(CaptureInterruptedError):
            await Copy().update(hypervisor)


@processes_only
async def test_link_in_place_of_a_disk_is_not_followed(bench: Bench, tmp_path: Path) -> None:
    async with booted(bench) as guest:
        (tmp_path / "other").write_text("a file of the node")
        (guest.folder / disk_file("link")).symlink_to(tmp_path / "other")
        with pytest.raises(HostError, match="cannot capture disk link"):
            await Copy().update(guest.hypervisor)


@processes_only
async def test_nearly_full_disk_fails_the_capture_and_not_the_guest(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    async with booted(bench) as guest:
        monkeypatch.setattr("formation.vmm.hypervisor.process.disk_files.SCRATCH_RESERVE_BYTES", 1 << 60)
        with pytest.raises(HostError, match="the node's disk has less than"):
            await Copy().update(guest.hypervisor)
        await until_counting(guest.hypervisor, guest.vm)
        await guest.check_clean()


@contextmanager
def unwritable(path: Path) -> Iterator[None]:
    """Make writes to a file fail, also for processes that have it open."""
    with path.open("r+b", buffering=0) as file:
        subprocess.run(["chattr", "+i", path], check=False)
        try:
            with suppress(PermissionError):
                file.write(b"\0")
                pytest.skip("only root on ext4 can make an open file immutable")
            yield
        finally:
            subprocess.run(["chattr", "-i", path], check=False)


@qemu_only
@pytest.mark.usefixtures("attachment")
async def test_failing_scratch_file_fails_the_capture_and_not_the_write(bench: Bench, tmp_path: Path) -> None:
    (tmp_path / "probe").touch()
    with unwritable(tmp_path / "probe"):
        pass
    async with booted(bench) as guest:
        copy = Copy()
        await copy.update(guest.hypervisor)
        await guest.write("data", A, 1)
        async with guest.hypervisor.capture(VM, since=copy.token) as capture:
            with unwritable(guest.folder / "capture-1.tmp"):
                await guest.write("data", A, 2)
            assert guest.disks()["data"][1][A][0] == 2
            with pytest.raises(HostError, match="could not preserve disk data"):
                await copy.apply(capture)
        await copy.update(guest.hypervisor)
        assert not copy.differences(guest.disks())


_KILLED_NODE = """
import os, signal, sys, trio
from pathlib import Path
from formation.vmm.hypervisor.cloud_hypervisor import capture
from tests.unit.vmm.machines import VM, Bench

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

async def main():
    bench = Bench(sys.argv[1], Path(sys.argv[2]), None)
    bench.program = lambda: Path(sys.argv[3])
    async with bench.run() as hypervisor:
        await hypervisor.adopt_vm(VM)
        # Cloud Hypervisor's guest is paused at that step.
        capture._Stages.finish = capture._Clones.finish = die
        async with hypervisor.capture(VM, since=sys.argv[4]):
            die()

trio.run(main)
"""


@processes_only
async def test_killed_node_leaves_the_guest_running_and_cleans_up(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    async with booted(bench) as guest:
        copy = Copy()
        await copy.update(guest.hypervisor)
        await guest.write("data", A, 1)
    program = str(bench.program()) if bench.kind != "qemu" else ""
    command = [sys.executable, "-c", _KILLED_NODE, bench.kind, str(bench.folder), program, copy.token]
    assert (await trio.run_process(command, check=False)).returncode == -signal.SIGKILL
    if bench.kind == "qemu":
        assert list(guest.folder.glob("capture-*"))
    else:
        # A socket's path is limited to 107 bytes.
        monkeypatch.chdir(guest.folder.parent)
        api = VmmApi(f"{VM}/{API_SOCKET}", pid=guest.vm._process.identity.pid, has_ended=lambda: False)
        with trio.fail_after(60):
            while (await read_info(api)).state != "Running":  # noqa: ASYNC110 - a process
                await trio.sleep(0.02)
    async with bench.run() as hypervisor:
        guest = Guest(hypervisor, await hypervisor.adopt_vm(VM), guest.folder)
        await guest.check_clean()
        await guest.write("data", B, 2)
        await copy.update(hypervisor)
        assert not copy.differences(guest.disks())
        assert copy.read["root"] == []
        if bench.kind == "qemu":
            assert copy.read["data"] == [A, B]
