"""Disks that a standby node keeps ready."""

from contextlib import suppress
from random import Random

import pytest
import trio

from formation.backup.source import BLOCK_SIZE_BYTES, blocks_in_use
from formation.backup.store import ObjectStore
from formation.core.errors import HostError
from formation.core.event import VmFailoverSet
from formation.core.spec import FailoverPolicy, WhenCutOff
from formation.vmm.copies import restorer
from formation.vmm.copies import standby as module
from formation.vmm.copies.standby import STANDBY_FOLDER, ReadyDisks, standby_roots
from formation.vmm.hypervisor.process.layout import disk_file
from tests.sim.machines import cluster
from tests.unit.backup.points import KEYRING, MemoryDisk, block_of, blocks_at, file_of, write
from tests.unit.node.features.vms.test_restore import backups, commit, copied_vm, standby
from tests.unit.node.nodes import eventually


def content_of(path):
    with path.open("rb", buffering=0) as file:
        size_bytes, content = path.stat().st_size, {}
        for number in list(blocks_in_use(file.fileno(), size_bytes)):
            file.seek(number * BLOCK_SIZE_BYTES)
            content[number] = file.read(BLOCK_SIZE_BYTES)
    return size_bytes, content


def test_the_files_equal_the_point_whatever_was_interrupted_before(tmp_path):
    """Blocks change back and are discarded, disks come, go, grow and shrink, and all other points are pruned."""
    rng, store, folder, compared_count = Random(1), ObjectStore(tmp_path / "store"), tmp_path / STANDBY_FOLDER, 0

    def poll():
        if rng.random() < 0.1:
            raise KeyboardInterrupt

    def draw(name):
        count = rng.choice((100, 5000, 5000))
        content = {number: block_of(rng.randrange(2)) for number in rng.sample((0, 1, 70, 4500), 2) if number < count}
        return MemoryDisk(content, name, count * BLOCK_SIZE_BYTES)

    for _ in range(30):
        disks = [draw(name) for name in ("root", "data")[: rng.randint(1, 2)]]
        root, ready = write(store, *disks).root, ReadyDisks(next(folder.glob("*"), folder / "set"))
        with suppress(KeyboardInterrupt):
            ready.advance(store, KEYRING, root, poll)
            found = {path.name: content_of(path) for path in ready.path.iterdir()}
            assert found == {disk_file(disk.name): (disk.size_bytes, disk.content) for disk in disks}
            compared_count += 1
        store.collect(standby_roots(tmp_path, "set"))
    assert 5 < compared_count < 25


def test_only_changed_blocks_are_read_and_a_lost_file_is_not_patched(tmp_path):
    store, ready = ObjectStore(tmp_path / "store"), ReadyDisks(tmp_path / "set")
    first, second = (write(store, MemoryDisk(blocks_at(range(count)))).root for count in (2, 3))
    ready.advance(store, KEYRING, first, lambda: None)
    for block in set(store.walk(first)) - set(store.walk(first, index_only=True)):
        file_of(store, block).unlink()
    ready.advance(store, KEYRING, second, lambda: None)
    assert content_of(ready.path / "disk.raw")[1] == blocks_at(range(3))
    (ready.path / "disk.raw").unlink()
    with pytest.raises(HostError):
        ready.advance(store, KEYRING, first, lambda: None)


@pytest.fixture
def any_size(monkeypatch):
    monkeypatch.setattr(module, "POINT_SIZE_MIN_BYTES", 0)
    monkeypatch.setattr(module, "SPARE_MIN_BYTES", 0)


def ready_on(nodes):
    return list(nodes.folder.glob(f"*/vms/{STANDBY_FOLDER}/*"))


async def await_ready(nodes, vm_id):
    root = backups(nodes, vm_id).points[-1].root.hex()
    path = nodes.folder / f"n{standby(nodes, vm_id)}/vms/{STANDBY_FOLDER}/{vm_id}.{root}.{root}"
    await eventually(lambda: ready_on(nodes) == [path])


@pytest.mark.slow
async def test_a_failover_finds_its_disks_and_its_template_ready(tmp_path, autojump_clock, any_size, monkeypatch):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await copied_vm(nodes)
        await await_ready(nodes, vm_id)
        home, heir = nodes.holder(vm_id), standby(nodes, vm_id)
        await eventually(lambda: [request.vm_id for request in nodes[heir].vmm.copies.context.hypervisor.prepared] == [vm_id])
        monkeypatch.setattr(restorer, "restore_disk", lambda *_: pytest.fail("a whole disk was written"))
        rows = [await commit(nodes, vm_id)]
        await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(vm_id) == heir)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == rows
        assert not standby_roots(nodes.folder / f"n{heir}/vms", vm_id)


@pytest.mark.slow
async def test_the_disks_go_when_space_is_needed_or_failover_ends(tmp_path, autojump_clock, any_size, monkeypatch):
    monkeypatch.setattr(module, "RETRY_S", 10)
    async with cluster(tmp_path, voters=2) as nodes:
        vm_id = await copied_vm(nodes)
        await await_ready(nodes, vm_id)
        stores = nodes[standby(nodes, vm_id)].vmm.copies.stores
        stores.spare_bytes = lambda: -1
        await trio.sleep(20)
        assert not ready_on(nodes)
        stores.spare_bytes = lambda: 1 << 30
        await await_ready(nodes, vm_id)
        with pytest.raises(HostError):
            stores.check_spare((1 << 30) + 1)
        await eventually(lambda: not ready_on(nodes))
        await await_ready(nodes, vm_id)
        await nodes.submit(VmFailoverSet(policy=FailoverPolicy(failover_s=0, when_cut_off=WhenCutOff.RUN)), vm_id)
        await eventually(lambda: not ready_on(nodes))
