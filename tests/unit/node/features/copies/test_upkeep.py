"""Repair, garbage collection and the replacement of holders, on complete nodes in virtual time."""

import shutil

import pytest
import trio

from formation.backup.objects import object_id
from formation.core.errors import UnavailableError
from formation.core.event import BackupSetRemoved, ImageBuilt, ImageHeld, PointNamed, PointRemoved
from formation.core.spec import Cordon, Resources
from formation.vmm.copies.stores import CATALOG_FILE
from formation.vmm.copies.upkeep import sampler, scrub
from tests.runner.tiers import sweep
from tests.sim.machines import cluster
from tests.unit.backup.points import blocks_at, file_of, restored, unreadable
from tests.unit.node.features.copies.holding import HandRunner, hand_runner, noise
from tests.unit.node.features.copies.test_holder import corrupt, tamper, withhold
from tests.unit.node.features.vms.test_copier import Copied, Disk
from tests.unit.node.nodes import NO_IMAGE, eventually
from tests.unit.vmm.fakes import FakePack

pytestmark = pytest.mark.slow

FIRST = blocks_at([1, 2, 200])
SECOND = FIRST | noise([2], size_bytes=100)


async def two_points(vm, *holders):
    await vm.plan(*holders)
    first = await vm.take(FIRST, *holders)
    await vm.nodes.submit(PointNamed(number=1, name="first"), vm.vm_id)
    return first, await vm.take(SECOND, *holders)


def block_only_in(vm, index, root, other):
    (block,) = set(vm.blocks_of(index, root)) - set(vm.blocks_of(index, other))
    return block


async def test_new_holder_fetches_the_kept_points_before_the_old_one_drops_them(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        old, new = vm.others
        first, second = await two_points(vm, old)
        await trio.sleep(10)
        await vm.nodes[old].vmm.set_cordon(Cordon.DRAINING)
        assert [(one["name"], one["point_count"]) for one in vm.nodes[old].status.summary()["sole_backups"]] == [("db", 2)]
        await vm.nodes.kill(new)
        await vm.plan(new)
        await trio.sleep(30)
        assert (vm.held_by(old), vm.content_at(old, first)) == ([1, 2], FIRST)
        await vm.nodes.boot_machines(new)
        await eventually(lambda: vm.held_by(new) == [1, 2] and not vm.held_by(old) and not vm.store(old).size_bytes())
        assert (vm.content_at(new, first), vm.content_at(new, second)) == (FIRST, SECOND)
        assert vm.nodes[old].status.summary()["sole_backups"] == []


async def test_old_holder_keeps_points_that_its_successor_only_claims(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        old, new = vm.others
        first, _ = await two_points(vm, old, new)
        tamper(vm, new, corrupt)
        await vm.plan(new)
        await trio.sleep(30)
        assert (vm.held_by(old), vm.content_at(old, first)) == ([1, 2], FIRST)


async def test_scrub_heals_damage_or_reports_exactly_the_affected_points(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(scrub, "SCRUB_EVERY_MS", 10_000)
    monkeypatch.setattr(scrub, "POLL_S", 5)
    async with hand_runner(tmp_path) as vm:
        holder, other = vm.others
        first, second = await two_points(vm, holder, other)
        block = block_only_in(vm, holder, first, second)
        vm.damage(holder, block)
        path = file_of(vm.store(holder), block)
        await eventually(lambda: path.exists() and object_id(path.read_bytes()) == block)
        assert (vm.held_by(holder), vm.content_at(holder, first)) == ([1, 2], FIRST)

        await vm.nodes.kill(other)
        vm.damage(holder, block)
        await eventually(lambda: vm.held_by(holder) == [2], 120)
        assert vm.content_at(holder, second) == SECOND
        await vm.nodes.boot_machines(other)
        await eventually(lambda: vm.held_by(holder) == [1, 2], 120)
        assert vm.content_at(holder, first) == FIRST


@pytest.mark.parametrize("part", sweep(["everything", "block", "root"], "faults"))
async def test_the_only_copy_survives_read_errors_that_pass(tmp_path, autojump_clock, monkeypatch, part):
    monkeypatch.setattr(scrub, "SCRUB_EVERY_MS", 10_000)
    monkeypatch.setattr(scrub, "POLL_S", 5)
    async with hand_runner(tmp_path) as vm:
        holder = vm.others[0]
        first, second = await two_points(vm, holder)
        await vm.nodes.delete(vm.vm_id)
        store = vm.store(holder)
        ids = {"block": [block_only_in(vm, holder, first, second)], "root": [first], "everything": list(store.ids())}[part]
        with unreadable(*(file_of(store, each) for each in ids)):
            await eventually(lambda: 1 not in vm.held_by(holder), 120)
            await trio.sleep(60)
        await eventually(lambda: vm.held_by(holder) == [1, 2], 300)
        assert (vm.content_at(holder, first), vm.content_at(holder, second)) == (FIRST, SECOND)


async def test_holder_reports_a_vanished_directory_and_reading_the_disks_again_heals(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder = vm.others[0]
        await two_points(vm, holder)
        shutil.rmtree(vm.folder(holder))
        await eventually(lambda: not vm.held_by(holder), 15)
        await vm.take(FIRST, holder)
        await eventually(lambda: 1 in vm.held_by(holder), 120)
        assert 2 not in vm.held_by(holder)


async def test_only_what_the_final_state_removed_is_deleted(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder = vm.others[0]
        first, second = await two_points(vm, holder)
        block = block_only_in(vm, holder, first, second)
        await vm.nodes.kill(holder)
        unknown = shutil.copytree(vm.folder(holder), vm.folder(holder).with_name("vm-" + "a" * 16))
        uncatalogued = shutil.copytree(vm.folder(holder), vm.folder(holder).with_name("vm-" + "b" * 16))
        (uncatalogued / CATALOG_FILE).unlink()
        (vm.folder(holder) / CATALOG_FILE).write_text("{damaged")
        await vm.nodes.boot_machines(holder)
        await trio.sleep(15)
        assert vm.content_at(holder, first) == FIRST

        await vm.nodes.submit(PointRemoved(number=1), vm.vm_id)
        await eventually(lambda: not vm.store(holder).has(block))
        assert vm.content_at(holder, second) == SECOND
        await vm.nodes.delete(vm.vm_id)
        await trio.sleep(15)
        assert vm.content_at(holder, second) == SECOND
        await vm.nodes.submit(BackupSetRemoved(), vm.vm_id)
        await eventually(lambda: not vm.folder(holder).exists() and not vm.folder(vm.runner).exists())
        assert all(list(folder.rglob(block.hex())) for folder in (unknown, uncatalogued))

        def warnings():
            return [one for one in vm.nodes[holder].status.summary()["warnings"] if "no record" in one["text"]]

        (warning,) = warnings()
        assert (unknown.name in warning["text"], uncatalogued.name in warning["text"]) == (True, True)
        assert vm.vm_id not in warning["text"]
        assert str(unknown.parent) in warning["hint"]
        for folder in (unknown, uncatalogued):
            shutil.rmtree(folder)
        await trio.sleep(15)
        assert (warnings(), list(unknown.parent.iterdir())) == ([], [])


async def test_holder_fetches_the_image_of_its_points_and_retries(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder, other = vm.others
        await two_points(vm, holder)
        # Nodes also prefetch the images of VMs that exist.
        await vm.nodes.delete(vm.vm_id)
        packs = {index: FakePack(faults=[UnavailableError("no provider")]) for index in vm.others}
        for index, pack in packs.items():
            vm.nodes[index].pack.resolve_image = pack.resolve_image
        resources = Resources(vcpus=1, memory_mib=256, disk_gib=1)
        built = ImageBuilt(name="hello", size_bytes=1, built_by=vm.id(vm.runner), resources=resources, expose=())
        for event in (built, ImageHeld()):
            await vm.nodes[vm.runner].state.append_event(event, NO_IMAGE)
        await eventually(lambda: len(packs[holder].asked) == 2, 120)
        assert (packs[holder].asked, packs[other].asked) == ([(NO_IMAGE, (vm.id(vm.runner),))] * 2, [])


@pytest.mark.parametrize("fault", sweep([corrupt, withhold], "faults"))
async def test_sampling_finds_the_faulty_holder_only(tmp_path, autojump_clock, monkeypatch, fault):
    monkeypatch.setattr(sampler, "SAMPLE_EVERY_S", 10)
    monkeypatch.setattr(sampler, "RESAMPLE_S", 10)
    async with hand_runner(tmp_path) as vm:
        bad, good = vm.others
        await two_points(vm, bad, good)
        tamper(vm, bad, fault)
        suspects = vm.copies(vm.runner).upkeep.suspects
        await eventually(lambda: suspects(vm.vm_id), 400)
        assert list(suspects(vm.vm_id)) == [vm.id(bad)]


async def test_holders_of_a_deleted_vm_replace_one_that_drains(tmp_path, autojump_clock):
    async with hand_runner(tmp_path) as vm:
        holder = vm.others[0]
        first, _ = await two_points(vm, holder)
        await vm.nodes.delete(vm.vm_id)
        node = vm.nodes[holder]
        await node.vmm.set_cordon(Cordon.DRAINING)
        await node.state.append_event(vm.nodes.advertisement(holder, node), node.key.node_id)
        await eventually(lambda: not vm.held_by(holder), 120)
        (successor,) = (index for index in vm.nodes.running if vm.held_by(index))
        assert (vm.held_by(successor), vm.content_at(successor, first)) == ([1, 2], FIRST)


@pytest.mark.parametrize("fault", [corrupt, withhold])
@pytest.mark.deep("faults")
async def test_runner_replaces_a_faulty_holder_and_the_other_supplies_the_history(tmp_path, autojump_clock, monkeypatch, fault):
    monkeypatch.setattr(sampler, "SAMPLE_EVERY_S", 10)
    monkeypatch.setattr(sampler, "RESAMPLE_S", 10)
    async with cluster(tmp_path, voters=4) as nodes:
        copied = await Copied(nodes, Disk(3)).start(count=2)
        await eventually(lambda: copied.head and len(copied.head.holders) == 2)
        await nodes.submit(PointNamed(number=copied.head.number, name="first"), copied.vm_id)
        first, content = copied.head, bytes(copied.disk.content)
        copied.disk.write(1)
        await eventually(lambda: copied.head.root != first.root and len(copied.head.holders) == 2)
        vm, (bad, good) = HandRunner(nodes, copied.vm_id), copied.indices(copied.head.holders)
        (new,) = set(vm.others) - {bad, good}
        tamper(vm, bad, fault)
        await eventually(lambda: vm.held_by(new) == [point.number for point in vm.set.points], 600)
        assert copied.indices(vm.set.holders) == sorted([good, new])
        assert await copied.content(new) == copied.disk.content
        keyring = await vm.copies(vm.runner).keys.local(vm.vm_id)
        assert b"".join(restored(vm.store(new), first.root, "data", keyring)[1].values()) == content


@pytest.mark.parametrize("count", [0, 1])
async def test_draining_node_hands_over_the_backups_that_only_it_has(tmp_path, autojump_clock, count):
    async with cluster(tmp_path, voters=2 + count) as nodes:
        copied = await Copied(nodes).start(count=count)
        await copied.copier.copy_now(copied.vm_id)
        await eventually(lambda: copied.head)
        await nodes.submit(PointNamed(number=copied.head.number, name="first"), copied.vm_id)
        (index,) = copied.indices(copied.head.holders)
        assert nodes[index].status.summary()["sole_backups"]
        await nodes[index].vmm.set_cordon(Cordon.DRAINING)
        await nodes[index].state.append_event(nodes.advertisement(index, nodes[index]), nodes.keys[index].node_id)
        await eventually(lambda: not nodes[index].status.summary()["sole_backups"], 120)
