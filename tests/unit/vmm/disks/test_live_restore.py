"""A disk that is used while it is being restored, in virtual time."""

import errno
import os
import shutil
from random import Random

import pytest
import trio

from formation.backup import incomplete_disk
from formation.backup.incomplete_disk import RECORDS_FOLDER, IncompleteDisk, IncompleteDiskError, trailer_of
from formation.backup.objects import children_of
from formation.backup.source import BLOCK_SIZE_BYTES as BLOCK
from formation.core.errors import NotFoundError
from formation.vmm.hypervisor.process.disk_copy import copy_disks
from formation.vmm.hypervisor.process.disk_files import DiskFile
from formation.vmm.hypervisor.process.disk_meter import measure_disks
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from tests.unit.backup.points import ZEROS, MemoryDisk, blocks_at
from tests.unit.vmm.disks.live_source import Backup
from tests.unit.vmm.machines import VM

pytestmark = pytest.mark.usefixtures("autojump_clock")

BLOCK_COUNT, SECTOR = 400, 512
CONTENT = blocks_at([*range(0, BLOCK_COUNT, 19), 63, 64, BLOCK_COUNT - 1])


@pytest.fixture
def backup(tmp_path):
    backup = Backup(tmp_path, MemoryDisk(CONTENT, name="data", size_bytes=BLOCK_COUNT * BLOCK))
    backup.delay_s = 1.0
    return backup


@pytest.fixture
def path(tmp_path):
    return tmp_path / VM / "volume-data.raw"


def block_in(path, number):
    with path.open("rb") as file:
        return os.pread(file.fileno(), BLOCK, number * BLOCK)


def is_whole(path):
    return path.stat().st_size == BLOCK_COUNT * BLOCK and all(block_in(path, key) == data for key, data in CONTENT.items())


async def need(live, path, number, *, is_write=False):
    if trailer := trailer_of(path):
        await live.need(trailer.restore_id, number * BLOCK, SECTOR, is_write)


def last_block_id(backup):
    found = backup.root
    while children := children_of(backup.store.get(found)):
        found = children[-1]
    return found


async def test_the_transfer_yields_to_a_starting_guest_but_serves_it_at_once(tmp_path, backup, path):
    backup.delay_s = 0
    async with backup.node(tmp_path, is_starting=lambda: True) as live:
        await backup.begin(live, path, "data")
        with trio.fail_after(0.1):
            await need(live, path, BLOCK_COUNT - 1)
        await trio.sleep(2)
        assert block_in(path, 380) == ZEROS
        await live.wait([path])
    assert is_whole(path)


async def test_a_restart_of_the_task_continues_a_disk_that_has_moved(tmp_path, backup, path):
    """A node restarts the task after an error in any other task of its copies."""
    async with backup.node(tmp_path) as live:
        await backup.begin(live, path, "data")
    moved = path.parent.rename(tmp_path / "elsewhere") / path.name
    async with trio.open_nursery() as nursery:
        nursery.start_soon(live.run)
        with trio.fail_after(600):
            await need(live, moved, BLOCK_COUNT - 1, is_write=True)
            await live.wait([moved])
        nursery.cancel_scope.cancel()
    assert is_whole(moved)


class Cache:
    """The host's cache of the disk's file. A power cut keeps any subset of the writes since the last sync."""

    def __init__(self, monkeypatch, rng):
        self.rng, self.writes = rng, []
        monkeypatch.setattr(incomplete_disk, "write_at", self.write)
        monkeypatch.setattr(os, "fdatasync", self.sync)
        monkeypatch.setattr(os, "fsync", self.sync)

    def write(self, fd, data, offset):
        self.writes.append((offset, os.pread(fd, len(data), offset), data))
        os.pwrite(fd, data, offset)

    def sync(self, _fd):
        self.writes.clear()

    def cut_power(self, fd):
        for offset, old, _ in reversed(self.writes):
            os.pwrite(fd, old, offset)
        for offset, _, new in self.writes:
            if self.rng.random() < 0.5:
                os.pwrite(fd, new, offset)
        self.writes.clear()


async def use_through_crashes(tmp_path, path, backup, monkeypatch, seed):
    """A guest reads and writes the first sector of blocks, while its node is killed and its host loses power."""
    rng = Random(seed)
    async with backup.node(tmp_path) as live:
        await backup.begin(live, path, "data")
    cache, numbers = Cache(monkeypatch, rng), [*CONTENT, 1, 200]
    # What each sector may hold after a power cut. The last is its present content.
    versions = {number: [CONTENT.get(number, ZEROS)[:SECTOR]] for number in numbers}
    uncertain = set()

    async def access(live, number, *, is_write):
        await need(live, path, number, is_write=is_write)
        found = block_in(path, number)
        # Not `==`, because pytest takes minutes to show how two blocks differ.
        assert found.endswith(CONTENT.get(number, ZEROS)[SECTOR:]), "the guest read wrong data"
        assert found[:SECTOR] in (versions[number] if number in uncertain else versions[number][-1:]), "a write was lost"
        if is_write:
            uncertain.discard(number)
            versions[number].append(rng.randbytes(SECTOR))
            cache.write(fd, versions[number][-1], number * BLOCK)
            if rng.random() < 0.3:
                cache.sync(fd)
                versions[number] = versions[number][-1:]

    with path.open("r+b") as file:
        fd = file.fileno()
        for _ in range(12):
            backup.is_away, backup.delay_s = rng.random() < 0.2, rng.uniform(0.02, 0.3)
            async with backup.node(tmp_path) as live:
                with trio.move_on_after(rng.uniform(0, 1.3)):
                    for _ in range(4):
                        await access(live, rng.choice(numbers), is_write=rng.random() < 0.6)
            if rng.random() < 0.5:
                cache.cut_power(fd)
                uncertain.update(numbers)
        backup.is_away = False
        async with backup.node(tmp_path) as live:
            await live.wait([path])
            for number in numbers:
                await access(live, number, is_write=False)


@pytest.mark.parametrize("seed", range(8))
async def test_kills_and_power_cuts_lose_no_write_and_show_no_hole(tmp_path, path, backup, monkeypatch, seed):
    await use_through_crashes(tmp_path, path, backup, monkeypatch, seed)


@pytest.mark.parametrize("fault", ["a write was lost", "wrong data"])
async def test_the_crashes_find_a_breach_of_either_rule(tmp_path, path, backup, monkeypatch, fault):
    commit = IncompleteDisk.commit

    def commit_without_sync(disk):
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", lambda _: None)
            commit(disk)

    if fault == "wrong data":
        monkeypatch.setattr(IncompleteDisk, "commit", commit_without_sync)
    else:
        monkeypatch.setattr(IncompleteDisk, "is_writable", lambda *_: True)

    async def try_seeds():
        for seed in range(30):
            with monkeypatch.context() as patch:
                await use_through_crashes(tmp_path, path, backup, patch, seed)

    with pytest.raises(ExceptionGroup) as caught:
        await try_seeds()
    assert caught.group_contains(AssertionError, match=fault)


async def test_a_wanted_block_overtakes_the_others_and_the_keys_go_with_the_last_block(tmp_path, path, backup):
    async with backup.node(tmp_path) as live:
        await backup.begin(live, path, "data")
        assert measure_disks(path.parent)["data"].size_bytes == BLOCK_COUNT * BLOCK
        await need(live, path, BLOCK_COUNT - 1)
        assert block_in(path, BLOCK_COUNT - 1) == CONTENT[BLOCK_COUNT - 1]
        progress = live.progress_of(VM)
        assert 0 < progress.done_bytes < progress.total_bytes / 2
        assert [each.stat().st_mode & 0o777 for each in (tmp_path / RECORDS_FOLDER).iterdir()] == [0o600]
        await live.wait([path])
        await trio.sleep(1)
        assert is_whole(path)
        assert (live.progress_of(VM), live.sources("test"), list((tmp_path / RECORDS_FOLDER).iterdir())) == (None, [], [])


@pytest.mark.parametrize("is_damage", [False, True])
async def test_a_guest_waits_for_a_source_that_is_away_or_lacks_its_block(tmp_path, path, backup, is_damage):
    async with backup.node(tmp_path) as live:
        await backup.begin(live, path, "data")
        backup.is_away, backup.lost = not is_damage, {last_block_id(backup)}
        with pytest.raises(trio.TooSlowError), trio.fail_after(300):
            await need(live, path, BLOCK_COUNT - 1)
        with pytest.raises(IncompleteDiskError, match="missing or damaged" if is_damage else "not there; mount it"):
            await live.wait([path])
        progress = live.progress([path])
        assert progress.is_damaged == (progress.total_bytes - progress.done_bytes == BLOCK) == is_damage
        backup.is_away, backup.lost = False, set()
        with trio.fail_after(40):
            await need(live, path, BLOCK_COUNT - 1)
            await live.wait([path])
    assert is_whole(path)


async def test_blocks_whose_sync_failed_are_fetched_again(tmp_path, path, backup, monkeypatch):
    async with backup.node(tmp_path) as live:
        await backup.begin(live, path, "data")
        with monkeypatch.context() as patch:

            def fail(_fd):
                raise OSError(errno.EIO, "Input/output error")

            patch.setattr(incomplete_disk, "write_at", lambda *_: None)
            patch.setattr(os, "fdatasync", fail)
            await trio.sleep(60)
            backup.is_away = True
            await trio.sleep(30)
        backup.is_away = False
        await trio.sleep(100)
    assert is_whole(path)


async def test_the_transfer_follows_a_retained_disk_into_a_copy_of_the_data_directory(tmp_path, backup):
    first, second = tmp_path / "first", tmp_path / "second"
    async with backup.node(first) as live:
        await backup.begin(live, first / VM / "volume-data.raw", "data")
        os.renames(first / VM, first / "retained" / "disk-a")
    shutil.copytree(first, second)
    async with backup.node(second) as live:
        await live.wait([path := second / "retained/disk-a/volume-data.raw"])
    assert is_whole(path)


@pytest.mark.parametrize("is_running", [False, True])
async def test_deleting_the_disk_ends_the_transfer(tmp_path, path, backup, is_running):
    async with backup.node(tmp_path) as live:
        await backup.begin(live, path, "data")
        backup.is_away = True
        path.unlink()
        await trio.sleep(3 * is_running)
        assert bool(live.sources("test")) != is_running
    async with backup.node(tmp_path):
        assert not list((tmp_path / RECORDS_FOLDER).iterdir())


async def test_a_disk_whose_record_is_lost_is_never_taken_for_a_whole_one(tmp_path, path, backup):
    async with backup.node(tmp_path) as live:
        await backup.begin(live, path, "data")
    shutil.rmtree(tmp_path / RECORDS_FOLDER)
    async with backup.node(tmp_path) as live:
        assert not await live.need(trailer_of(path).restore_id, 0, SECTOR, False)
        with pytest.raises(IncompleteDiskError, match="lost its record"):
            await live.wait([path])
    with pytest.raises(IncompleteDiskError):
        DiskFile.open(path.parent, "data")
    with pytest.raises(IncompleteDiskError):
        await copy_disks(["data"], source=path.parent, target=tmp_path)
    with pytest.raises(IncompleteDiskError):
        VmDirectory(tmp_path, VM).make_disk(1, name="data")


async def test_a_damaged_index_is_found_before_a_file_exists(tmp_path, path, backup):
    backup.lost = set(children_of(backup.store.get(backup.root)))
    async with backup.node(tmp_path) as live:
        with pytest.raises(NotFoundError):
            await backup.begin(live, path, "data")
        assert (list(path.parent.iterdir()), live.sources("test")) == ([], [])
