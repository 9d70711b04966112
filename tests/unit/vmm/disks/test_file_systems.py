"""Checks and repairs of real ext4 images, by the real e2fsck in its sandbox."""

import os

import pytest
import trio

from formation.backup.ext4.tool import run_tool
from formation.core.linux.packages import find_program
from formation.core.linux.syscalls import landlock_version
from formation.vmm.hypervisor.process.disk_check import DiskChecker, replayed_copies
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from tests.runner.tiers import sweep
from tests.unit.backup.ext4_images import BLOCK_SIZE, debugfs, make_image, overwrite, write_to_journal

pytestmark = pytest.mark.slow

VM = "vm-aaaaaaaaaaaaaaaa"
# Name -> (whether a repair keeps every file, the damage).
DAMAGE = {
    "superblock": (True, lambda image: overwrite(image, 1024, bytes(512))),
    "one byte of the superblock": (True, lambda image: overwrite(image, 1024 + 5, b"\xff")),
    "group descriptors": (True, lambda image: overwrite(image, BLOCK_SIZE, bytes(512))),
    "journal header": (True, lambda image: debugfs(image, "zap_block -f <8> 0")),
    "error flag": (True, lambda image: debugfs(image, "ssv state 3")),
    "nameless file": (True, lambda image: debugfs(image, f"write {__file__} other", "unlink other")),
    "root directory": (False, lambda image: debugfs(image, "zap_block -f / 0")),
    "inode": (False, lambda image: debugfs(image, "clri rows")),
    "first megabytes": (False, lambda image: overwrite(image, 0, bytes(4 << 20))),
    "half of the file": (False, lambda image: os.truncate(image, 1 << 29)),
    "all of the file": (False, lambda image: os.truncate(image, 0)),
}
# When a mounted file system with an open file is copied.
MOMENTS = {
    "in use": "sync -f tree; cp original $0",
    "deleted": "rm tree/rows; sync -f tree; cp original $0",
    "deleted and frozen": "rm tree/rows; fsfreeze -f tree; cp original $0; fsfreeze -u tree",
}


@pytest.fixture
def image(tmp_path):
    for name in ("tree", VM):
        (tmp_path / name).mkdir()
    (tmp_path / "tree/rows").write_text("old")
    return make_image(tmp_path / VM / "volume-data.raw", tmp_path / "tree")


def identity(path):
    return path.stat().st_ino, path.stat().st_mtime_ns


@pytest.mark.parametrize("is_unclean", [False, True])
@pytest.mark.parametrize("name", sweep(DAMAGE, "faults", full=("superblock", "journal header", "inode", "half of the file")))
async def test_damage_is_repaired_only_without_loss_and_the_original_is_untouched(tmp_path, image, name, is_unclean):
    async def keep():
        return tmp_path

    (is_repairable, damage), checker = DAMAGE[name], DiskChecker(VmDirectory(tmp_path, VM))
    if is_unclean:
        write_to_journal(image, "rows", b"new")
        is_repairable &= name != "journal header"
    damage(image)
    original = identity(image)
    assert await checker.find_damage("data", replays=True)
    if is_unclean and name in ("error flag", "nameless file", "root directory", "inode"):
        # The journal is intact, and has been replayed as any mount would.
        original = identity(image)
    assert await checker.repair("data", keep) == is_repairable
    assert identity(tmp_path / image.name if is_repairable else image) == original
    assert list(image.parent.rglob("*.raw*")) == [image]
    if is_repairable:
        assert (await checker.find_damage("data", replays=True), debugfs(image, "cat rows")) == (
            "",
            "new" if is_unclean else "old",
        )


async def test_a_repair_does_not_delay_the_check_of_another_disk(tmp_path, image):
    async def keep():
        with trio.fail_after(30):
            assert await checker.find_damage("other", replays=True) == ""
        return tmp_path

    checker = DiskChecker(VmDirectory(tmp_path, VM))
    make_image(image.with_name("volume-other.raw"), tmp_path / "tree")
    debugfs(image, "ssv state 3")
    assert await checker.find_damage("data", replays=True)
    assert await checker.repair("data", keep)


async def test_a_volume_that_its_guest_has_reformatted_is_not_damaged(tmp_path, image):
    overwrite(image, 0, b"SWAPSPACE2".rjust(BLOCK_SIZE, b"\0"))
    assert not await DiskChecker(VmDirectory(tmp_path, VM)).find_damage("data", replays=True)


async def test_a_journal_is_replayed_for_a_boot_and_an_export_but_not_for_a_check(tmp_path, image):
    write_to_journal(image, "rows", b"new")
    checker = DiskChecker(VmDirectory(tmp_path, VM))
    async with replayed_copies(image.parent, [image], tmp_path / "scratch") as copies:
        assert debugfs(copies[image] / image.name, "cat rows") == "new"
    assert not any((tmp_path / "scratch").iterdir())
    assert (await checker.find_damage("data", replays=False), debugfs(image, "cat rows")) == ("", "old")
    assert (await checker.find_damage("data", replays=True), debugfs(image, "cat rows")) == ("", "new")


async def test_a_deleted_file_that_is_still_open_is_no_damage(tmp_path, image):
    """Freezing a file system empties its journal, but not its list of orphans."""
    debugfs(image, f"write {__file__} open")
    inode = debugfs(image, "stat open").split()[1]
    debugfs(image, "sif open links_count 0", "unlink open", f"ssv last_orphan {inode}")
    checker, before = DiskChecker(VmDirectory(tmp_path, VM)), identity(image)
    assert (await checker.find_damage("data", replays=False), identity(image)) == ("", before)
    assert await checker.find_damage("data", replays=True) == ""
    assert "not in use" in debugfs(image, f"testi <{inode}>")


@pytest.mark.deep("backups")
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("feature", ["^orphan_file", "orphan_file"])
@pytest.mark.parametrize("moment", MOMENTS)
async def test_what_linux_leaves_in_a_mounted_file_system_is_no_damage(tmp_path, image, feature, moment):
    """Debian 13 gives new disks an orphan file, and they may move to a host with an older e2fsck."""
    make = (find_program("mke2fs"), "-q", "-t", "ext4", "-O", feature, "-d", "tree", "original", "64M")
    await trio.run_process(make, cwd=tmp_path)
    script = f"mount -o loop original tree; exec 3<tree/rows; {MOMENTS[moment]}"
    await trio.run_process(("unshare", "--mount", "sh", "-c", script, image), cwd=tmp_path)
    assert await DiskChecker(VmDirectory(tmp_path, VM)).find_damage("data", replays=True) == ""
    assert (
        b"orphan"
        not in (await trio.run_process((find_program("e2fsck"), "-fy", image), capture_stdout=True, check=False)).stdout.lower()
    )


@pytest.mark.skipif(landlock_version() < 1, reason="needs Landlock")
def test_a_confined_program_reads_its_image_and_no_other_file(tmp_path, image):
    with image.open("rb") as file, run_tool(("wc", "-c", __file__), file.fileno()) as tool:
        assert str(image.stat().st_size).encode() in b"".join(tool.output())
    assert b"Permission denied" in tool.errors
    assert image.stat().st_uid == os.geteuid()
