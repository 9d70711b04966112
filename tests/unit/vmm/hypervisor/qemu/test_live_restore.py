"""A real guest on disks that are still being restored."""

import os
import subprocess
from contextlib import asynccontextmanager, closing
from functools import partial
from hashlib import md5

import pytest
import trio

from formation.backup.incomplete_disk import IncompleteDiskError
from formation.backup.reader import restore_disk
from formation.backup.writer import write_point
from formation.core.units import MIB
from formation.vmm.copies.point_source import source_of
from formation.vmm.copies.runner.early_capture import early_capture
from formation.vmm.disks.live_restore.fill import Fill
from formation.vmm.hypervisor.detect import choose_hypervisor
from formation.vmm.hypervisor.hardware import Volume
from formation.vmm.hypervisor.interface import DATA_LATE_REASON
from formation.vmm.hypervisor.process.disk_files import DiskFile
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.qemu import capture as qemu_capture
from tests.unit.backup.points import KEYRING
from tests.unit.vmm.disks.live_source import Backup
from tests.unit.vmm.machines import VM
from tests.unit.vmm.real_guest import test_changes
from tests.unit.vmm.real_guest.test_changes import ask, boot, running, until
from tests.unit.vmm.real_guest.test_full_disk import until_stall_reason

pytestmark = test_changes.pytestmark
DATA = Volume(name="data", size_gib=1)


def make_backup(folder, files):
    (folder / "files").mkdir()
    for name, content in files.items():
        (folder / "files" / name).write_bytes(content)
    for name in ("root", "data"):
        subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", "files", disk_file(name), "1G"], cwd=folder, check=True)
    with closing(DiskFile.open(folder, "root")) as root, closing(DiskFile.open(folder, "data")) as data:
        return Backup(folder, root, data)


@asynccontextmanager
async def node_life(folder, backup):
    hypervisor = await choose_hypervisor("qemu", accelerator="auto", architecture=test_changes.GUEST, data_dir=folder)
    async with backup.node(folder / "vms") as live, trio.open_nursery() as nursery:
        hypervisor.follow_restores(live.need)
        await nursery.start(hypervisor.run)
        try:
            yield hypervisor, live
        except BaseException:
            with trio.CancelScope(shield=True):
                await hypervisor.remove_vm(VM)
            raise
        nursery.cancel_scope.cancel()


async def test_a_guest_starts_early_waits_for_its_source_and_its_node_and_then_gets_its_files(tmp_path, monkeypatch):
    files = {name: os.urandom(4 * MIB) for name in "abc"}
    backup, folder = make_backup(tmp_path, files), tmp_path / "vms" / VM
    may_finish, copy_leaves = trio.Event(), Fill._copy_leaves

    async def copy_leaves_later(*arguments):
        await may_finish.wait()
        await copy_leaves(*arguments)

    def digest(content):
        return md5(content, usedforsecurity=False).hexdigest() + "  -"

    monkeypatch.setattr(Fill, "_copy_leaves", copy_leaves_later)
    async with running(tmp_path) as (_, image):
        async with node_life(tmp_path, backup) as (hypervisor, live):
            await backup.begin(live, folder / disk_file("root"), "root")
            vm = await boot(hypervisor, image)
            await backup.begin(live, folder / disk_file("data"), "data")
            await vm.add_disk(DATA)
            await until(vm, "cat /sys/block/vdc/size", str(1 << 21))
            assert await ask(vm, "mkdir -p /m && mount /dev/vdc /m && md5sum </m/a") == digest(files["a"])
            await ask(vm, "printf new | dd of=/m/c bs=1M seek=2 conv=notrunc,fsync; fstrim /m")
            with pytest.raises(IncompleteDiskError):
                await vm.snapshot(tmp_path / "snapshot")

            backup.is_away = True
            await ask(vm, "setsid sh -c 'md5sum </m/b >/dev/shm/b 2>&1' >/dev/null 2>&1 &")
            await until_stall_reason(vm, DATA_LATE_REASON)
        async with node_life(tmp_path, backup) as (hypervisor, live):
            vm = await hypervisor.adopt_vm(VM)
            await until_stall_reason(vm, DATA_LATE_REASON)
            backup.is_away = False
            await until_stall_reason(vm, "")
            await until(vm, "cat /dev/shm/b", digest(files["b"]))

            may_finish.set()
            await live.wait(live.disks_of(VM))
            async with hypervisor.capture(VM, since="") as capture:
                assert [disk.size_bytes for disk in capture.disks] == [1 << 30] * 2
            await ask(vm, "umount /m")
            await vm.remove_disk("data")
            await vm.add_disk(DATA)
            changed = files["c"][: 2 * MIB] + b"new" + files["c"][2 * MIB + 3 :]
            await until(vm, "mount /dev/vdc /m && md5sum </m/c", digest(changed))
            assert await ask(vm, "dmesg | grep -c 'I/O error'") == "0"
            await vm.snapshot(tmp_path / "snapshot")
            await hypervisor.remove_vm(VM)


async def test_points_of_incomplete_disks_are_whole_and_need_no_source(tmp_path, monkeypatch):
    files = {name: os.urandom(4 * MIB) for name in "abc"}
    backup, folder = make_backup(tmp_path, files), tmp_path / "vms" / VM
    backup.source = source_of(VM, backup.root)
    may_finish, copy_leaves, last = trio.Event(), Fill._copy_leaves, {"root": None, "token": ""}

    async def copy_leaves_later(*arguments):
        await may_finish.wait()
        await copy_leaves(*arguments)

    async def write(text):
        await ask(vm, f"printf {text} | dd of=/m/c bs=1M seek=2 conv=notrunc,fsync; sync")

    async def check_point(text, meanwhile=trio.lowlevel.checkpoint):
        capture_since = lambda since: hypervisor.capture(VM, since=since)  # noqa: E731
        async with early_capture(live, VM, last["token"], capture_since) as (capture, untouched):
            await meanwhile()
            backup.is_away = True
            options = {"base": last["root"], "attachment": b"", "untouched": untouched}
            point = await trio.to_thread.run_sync(partial(write_point, backup.store, KEYRING, capture.disks, **options))
            backup.is_away = False
        last.update(root=point.root, token=capture.token)
        (restored := tmp_path / "restored.raw").unlink(missing_ok=True)
        restore_disk(backup.store, KEYRING, point.root, "data", restored, lambda *_: None)
        for name, content in (files | {"c": files["c"][: 2 * MIB] + text + files["c"][2 * MIB + len(text) :]}).items():
            assert (await trio.run_process(["debugfs", "-R", f"cat {name}", restored], capture_stdout=True)).stdout == content
        return capture.disks[1]

    async def write_and_finish():
        await write("six")
        may_finish.set()
        await live.wait(live.disks_of(VM))
        await trio.sleep(2)
        await write("ten")

    async def start():
        vm = await boot(hypervisor, image)
        await vm.add_disk(DATA)
        await until(vm, "mkdir -p /m && mount /dev/vdc /m && echo mounted", "mounted")
        return vm

    monkeypatch.setattr(Fill, "_copy_leaves", copy_leaves_later)
    async with running(tmp_path) as (_, image), node_life(tmp_path, backup) as (hypervisor, live):
        for name in ("root", "data"):
            await backup.begin(live, folder / disk_file(name), name)
        vm = await start()
        await write("one")
        assert not (await check_point(b"one", partial(write, "two"))).is_incremental
        await ask(vm, "fstrim /m")
        assert (await check_point(b"two")).is_incremental
        await write("end")
        await vm.stop(ask_guest=False)
        await check_point(b"end")
        assert not list((await check_point(b"end")).blocks())

        monkeypatch.setattr(qemu_capture, "ONE_BY_ONE_TRY_COUNT_MAX", 0)
        vm = await start()
        await check_point(b"end", partial(write, "new"))
        await check_point(b"new", write_and_finish)
        assert (await check_point(b"ten")).is_incremental
        await vm.snapshot(tmp_path / "snapshot")
        await hypervisor.remove_vm(VM)
