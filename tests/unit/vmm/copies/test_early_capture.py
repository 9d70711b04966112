"""Points of a disk that is still being filled from a point of the same set."""

import os
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from formation.backup.incomplete_disk import IncompleteDiskError, UnreadDisk, trailer_of
from formation.backup.source import BLOCK_SIZE_BYTES as BLOCK
from formation.backup.writer import write_point
from formation.core.files.extents import punch_hole
from formation.vmm.copies.point_source import source_of
from formation.vmm.copies.runner.early_capture import early_capture, prevents_points
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError
from tests.unit.backup.points import KEYRING, ZEROS, MemoryDisk, block_of, blocks_at, restored
from tests.unit.vmm.disks.live_source import Backup
from tests.unit.vmm.machines import VM

pytestmark = pytest.mark.usefixtures("autojump_clock")

BLOCK_COUNT = 200
CONTENT = blocks_at([*range(0, BLOCK_COUNT, 19), 63, 64, BLOCK_COUNT - 1])


class Guest:
    """Writes through the node, and is captured as by a hypervisor that tracks changes."""

    def __init__(self, folder):
        self.backup = Backup(folder, MemoryDisk(CONTENT, name="data", size_bytes=BLOCK_COUNT * BLOCK))
        self.backup.source, self.backup.delay_s = source_of(VM, self.backup.root), 10.0
        self.path, self.content = folder / VM / "volume-data.raw", dict(CONTENT)
        self.is_running, self.changed = True, set()
        self.root, self.token = None, ""

    async def write(self, live, number, data):
        await live.need(trailer_of(self.path).restore_id, number * BLOCK, BLOCK, True)
        with self.path.open("r+b") as file:
            if data != ZEROS or not punch_hole(file.fileno(), number * BLOCK, BLOCK):
                os.pwrite(file.fileno(), data, number * BLOCK)
        self.content[number] = data
        self.changed.add(number)

    @asynccontextmanager
    async def capture(self, since):
        disk = UnreadDisk(name="data", size_bytes=BLOCK_COUNT * BLOCK)
        if self.is_running:
            numbers = self.changed if since == "running" else range(BLOCK_COUNT)
            with self.path.open("rb") as file:
                content = {number: os.pread(file.fileno(), BLOCK, number * BLOCK) for number in numbers}
            disk = MemoryDisk(content, name="data", size_bytes=disk.size_bytes, is_incremental=since == "running")
        self.changed = set()
        yield Capture(disks=[disk], taken_ms=0, pause_ms=0, token="running" if self.is_running else "")

    async def check_point(self, live, meanwhile=trio.lowlevel.checkpoint):
        expected, store = {number: data for number, data in self.content.items() if data != ZEROS}, self.backup.store
        async with early_capture(live, VM, self.token, self.capture) as (capture, untouched):
            await meanwhile()
            self.root = write_point(store, KEYRING, capture.disks, base=self.root, attachment=b"", untouched=untouched).root
        self.token = capture.token
        assert restored(store, self.root, "data")[1] == expected
        return capture.disks[0]


@pytest.fixture
def guest(tmp_path):
    return Guest(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_each_point_has_the_writes_and_the_missing_blocks_through_restarts_of_guest_and_node(tmp_path, guest, seed):
    rng = Random(seed)
    for life in range(3):
        async with guest.backup.node(tmp_path) as live:
            if not life:
                await guest.backup.begin(live, guest.path, "data")
            for _ in range(3):
                for number in rng.sample([0, 1, 2, 19, 63, 64, 65, 130], 2):
                    await guest.write(live, number, rng.choice([ZEROS, block_of(rng.randrange(1000, 2000))]))
                guest.is_running = rng.random() < 0.7
                await guest.check_point(live)
            await guest.write(live, 1, ZEROS)
    assert trailer_of(guest.path)


async def test_a_disk_without_a_guest_is_read_once_and_not_while_a_guest_writes(tmp_path, guest):
    guest.is_running = False
    async with guest.backup.node(tmp_path) as live:
        await guest.backup.begin(live, guest.path, "data")
        assert list((await guest.check_point(live)).blocks())
        await trio.sleep(15)
        assert not list((await guest.check_point(live)).blocks())
        await guest.write(live, 1, block_of(1001))
        with pytest.raises(CaptureInterruptedError):
            await guest.check_point(live, lambda: guest.write(live, 2, block_of(1002)))
        await guest.check_point(live)


async def test_a_transfer_that_ends_before_the_moment_interrupts_the_capture(tmp_path, guest):
    @asynccontextmanager
    async def late_capture(since):
        await live.wait([guest.path])
        async with guest.capture(since) as capture:
            yield capture

    async with guest.backup.node(tmp_path) as live:
        await guest.backup.begin(live, guest.path, "data")
        with pytest.raises(CaptureInterruptedError):
            await early_capture(live, VM, "", late_capture).__aenter__()


async def test_a_source_that_fails_prevents_points(tmp_path, guest):
    async with guest.backup.node(tmp_path) as live:
        await guest.backup.begin(live, guest.path, "data")
        assert not prevents_points(live, VM)
        guest.backup.is_away = True
        while not live.progress_of(VM).problem:  # noqa: ASYNC110 - no event
            await trio.sleep(1)
        assert prevents_points(live, VM)


async def test_a_disk_from_another_set_prevents_points(tmp_path, guest):
    guest.backup.source = source_of("vm-other", guest.backup.root)
    async with guest.backup.node(tmp_path) as live:
        await guest.backup.begin(live, guest.path, "data")
        assert prevents_points(live, VM)
        with pytest.raises(IncompleteDiskError):
            await guest.check_point(live)
