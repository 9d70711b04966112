"""A real guest on disks that are still being restored."""

import os
import subprocess
from contextlib import asynccontextmanager, closing
from hashlib import md5

import pytest
import trio

from formation.backup.incomplete_disk import IncompleteDiskError
from formation.core.units import MIB
from formation.vmm.disks.live_restore.fill import Fill
from formation.vmm.hypervisor.detect import choose_hypervisor
from formation.vmm.hypervisor.hardware import Volume
from formation.vmm.hypervisor.interface import DATA_LATE_REASON
from formation.vmm.hypervisor.process.disk_files import DiskFile
from formation.vmm.hypervisor.process.layout import disk_file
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
            with pytest.raises(IncompleteDiskError):
                await hypervisor.capture(VM, since="").__aenter__()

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
