"""Damaged and lost stores, on complete nodes in virtual time."""

import itertools
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.core.event import CheckpointWanted, NodeAdmitted
from formation.node.features.cluster.state_repair import Action, StateRepair
from formation.state.change_feed import Level
from formation.state.replica.journal import JournalKind
from formation.state.store.interface import DamagedStoreError
from formation.state.sync import rejoin
from tests.runner.tiers import sweep
from tests.sim.stores import HARMLESS, LOSSY, damage, read_files, small_segments, write_address_book, write_files
from tests.unit.node.features.cluster.test_recovery import cluster
from tests.unit.node.nodes import eventually, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

KEYS = ("first", "second", "third", "fourth")
PROMISES = (JournalKind.ACK, JournalKind.NOTARIZE, JournalKind.NULLIFY, JournalKind.FINALIZE)


@pytest.fixture(autouse=True)
def _small_segments():
    with small_segments():
        yield


class Machine:
    """A node with a VM from before its checkpoint, and values from after it."""

    def __init__(self, nodes, index=0):
        self.nodes, self.index, self.settings = nodes, index, nodes[index].settings

    async def use(self):
        nodes = self.nodes
        self.vm_id = await nodes.run_on(self.index, "db")
        self.row = nodes.write(self.vm_id)
        await trio.sleep(6)
        await nodes[0].state.append_event(CheckpointWanted(), "checkpoint", level=Level.FINAL)
        await trio.sleep(4)
        for key in KEYS:
            await nodes.put(key, f"value of {key}".encode())
        await trio.sleep(1)
        return self

    async def fail(self, *how):
        await self.nodes.cut_power(self.index)
        self.folder = write_files(self.nodes.disks[self.index], self.settings.data_dir, self.nodes.manifest_of(self.index))
        if how:
            damage(self.folder, *how)

    @property
    def store(self):
        return StateRepair(self.settings, self.nodes.manifest_of(self.index), self.nodes.keys[self.index])

    def repair(self, **options):
        return self.store.run(now_ms=now_ms(), **options)

    def start(self):
        self.store.check_present()
        self.nodes.disks[self.index] = read_files(self.settings.data_dir, self.nodes.manifest_of(self.index))
        self.nodes._nursery.start_soon(partial(self.nodes._run, self.index, task_status=trio.TASK_STATUS_IGNORED))
        self.nodes.down.remove(self.index)

    async def check_back(self, keys=KEYS):
        nodes = self.nodes
        await eventually(lambda: self.index in nodes.running)
        await nodes.put("afterwards", index=self.index)
        await nodes.settle(self.vm_id)
        assert nodes.rows(self.vm_id) == [self.row]
        assert tuple(key for key in KEYS if nodes.value(self.index, key)) == keys
        for node in nodes.running.values():
            replica = node.state.replica
            assert not any((replica.state.banned, replica.equivocations.pending(), replica.lanes.banned_keys))


def files_of(folder):
    return {path.name: path.read_bytes() for path in (*folder.glob("journal/*"), *folder.glob("state.db"))}


@pytest.mark.parametrize("kind", sweep(HARMLESS, full=HARMLESS[:1]))
async def test_one_machine_loses_nothing_and_needs_no_command(tmp_path, kind):
    async with cluster(tmp_path, voters=1) as nodes:
        machine = await Machine(nodes).use()
        await machine.fail(kind, b"hello" if kind == "database byte" else 0.5)
        damaged, before = files_of(machine.folder), nodes.disks[0]
        assert machine.repair(is_dry_run=True).lost == ()
        assert machine.store.run_unattended()
        assert files_of(machine.folder.with_suffix(".damaged-1")) == damaged
        assert machine.repair().action is Action.NONE
        machine.start()
        assert (nodes.disks[0].journal, nodes.disks[0].buckets) == (before.journal, before.buckets)
        await machine.check_back()
        (hint,) = (each["hint"] for each in nodes[0].status.summary()["warnings"] if "repaired" in each["text"])
        shutil.rmtree(re.search(r"remove (\S+),", hint)[1])
        assert "repaired" not in nodes.warnings(0)
        assert machine.repair().action is Action.NONE


ALONE = {
    "journal sectors": (("first", "third", "fourth"), "1 block of changes that n0 wrote between"),
    "journal header": (KEYS, "any change after"),
    "journal end": (("first",), "any change after"),
    "journal": ((), "any change after"),
    "directory": ((), "any change after"),
}


@pytest.mark.parametrize("kind", sweep(ALONE, full=("journal sectors", "directory")))
async def test_one_machine_continues_in_a_successor_with_all_that_is_readable(tmp_path, kind):
    keys, told = ALONE[kind]
    async with cluster(tmp_path, voters=1) as nodes:
        machine = await Machine(nodes).use()
        await machine.fail(kind, b"value of second")
        damaged = files_of(machine.folder)
        with pytest.raises(DamagedStoreError):
            machine.start()
        assert not machine.store.run_unattended()
        report = machine.repair()
        assert told in "\n".join(report.lost)
        assert nodes.manifest_of(0).ancestors == (nodes.first.network_id,)
        assert files_of(machine.folder) == damaged
        assert machine.repair().action is Action.NONE
        machine.start()
        await machine.check_back(keys)


async def test_a_vm_from_after_the_gap_keeps_its_placement_and_data(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        machine = await Machine(nodes).use()
        newer = await nodes.run_on(0, "newer")
        row, fence = nodes.write(newer), nodes.record(newer).placement.fence
        await machine.fail("journal sectors", b"value of first")
        machine.repair()
        machine.start()
        await machine.check_back(KEYS[1:])
        await nodes.settle(newer)
        assert (nodes.rows(newer), nodes.record(newer).placement.fence) == ([row], fence)


@pytest.mark.deep("faults")
@pytest.mark.parametrize("verb", ["vm.requested", "vm.claimed", "vm.scheduled", "vm.ready"])
async def test_a_vm_whose_creation_is_partly_lost_never_boots_empty(tmp_path, verb):
    async with cluster(tmp_path, voters=1) as nodes:
        machine = Machine(nodes)
        vm_id = await nodes.run_on(0, "db")
        row = nodes.write(vm_id)
        await nodes.put("later")
        await machine.fail("journal sectors", verb.encode())
        assert machine.repair().lost
        machine.start()
        await trio.sleep(100)
        assert nodes.rows(vm_id) == [row] if nodes.runs_on(vm_id) else nodes.retained_rows() == {row}


async def test_one_machine_without_any_state_starts_empty_only_on_request_and_keeps_disks_and_keys(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        machine = await Machine(nodes).use()
        await nodes[0].vmm.copies.keys.for_runner(nodes.record(machine.vm_id))
        await machine.fail("everything")
        with pytest.raises(DamagedStoreError, match="has run before"):
            machine.start()
        assert machine.repair().action is Action.REJOIN
        assert "the definition of VM db" in machine.repair(is_alone=True).lost[-1]
        machine.start()
        await trio.sleep(100)
        await nodes.put("afterwards")
        assert nodes.retained_rows() == {machine.row}
        assert (tmp_path / f"n0/vms/copy-keys/{machine.vm_id}.json").exists()


# (voters, other members, the damaged node)
SIZES = ((1, 1, 0), (1, 1, 1), (2, 0, 0), (3, 0, 0), (4, 0, 1))
TOGETHER = [(*size, kind) for size in SIZES for kind in LOSSY]


@pytest.mark.parametrize("case", sweep(TOGETHER, full=[(1, 1, 0, "everything")]), ids=str)
async def test_the_members_supply_what_is_lost(tmp_path, case):
    voters, members, index, kind = case
    async with cluster(tmp_path, voters=voters, members=members) as nodes:
        machine = await Machine(nodes, index).use()
        await machine.fail(kind)
        assert machine.store.run_unattended() == (index >= voters)
        assert machine.repair().action is machine.repair().action is Action.REJOIN
        machine.start()
        await machine.check_back()
        await nodes.restart(index)
        assert nodes[index].state.replica.abstention is None


async def test_a_member_that_is_behind_fills_the_gap_and_the_journal_supplies_the_rest(tmp_path):
    async with cluster(tmp_path, voters=1, members=1) as nodes:
        machine = await Machine(nodes).use()
        await nodes.kill(1)
        await nodes.put("unseen")
        await machine.fail("journal sectors", b"value of second")
        machine.repair()
        machine.start()
        await trio.sleep(20)
        assert 0 not in nodes.running
        await nodes.boot_machines(1)
        await machine.check_back()
        assert nodes.value(0, "unseen")


@pytest.mark.deep("faults")
async def test_a_voter_does_not_decide_a_height_again_that_no_member_has(tmp_path):
    async with cluster(tmp_path, voters=1, members=1) as nodes:
        await nodes.kill(1)
        machine = await Machine(nodes).use()
        await machine.fail("journal sectors", b"value of second")
        machine.repair()
        machine.start()
        await nodes.boot_machines(1)
        await trio.sleep(30)
        assert 0 not in nodes.running
        nodes.running[0] = None
        await machine.fail()
        assert machine.repair(is_alone=True).members == ("n1",)
        machine.start()
        await machine.check_back(("first", "third", "fourth"))
        await nodes.recover(1)
        await nodes.put("together", index=1)


@pytest.mark.deep("faults")
async def test_a_voter_waits_for_a_newer_member_that_an_outdated_one_does_not_know(tmp_path):
    async with cluster(tmp_path, voters=1, members=1, followers=1) as nodes:
        await nodes.kill(1)
        await nodes[0].state.append_event(NodeAdmitted(), nodes.keys[2].node_id, level=Level.FINAL)
        machine = await Machine(nodes).use()
        await nodes.kill(2)
        await machine.fail("everything")
        write_address_book(machine.settings.data_dir, nodes.keys[0].node_id, [key.node_id for key in nodes.keys])
        machine.repair()
        machine.start()
        await nodes.boot_machines(1)
        await trio.sleep(20)
        assert 0 not in nodes.running
        await nodes.boot_machines(2)
        await machine.check_back()


@pytest.mark.parametrize("is_careless", sweep((False, True), full=(False,)))
async def test_a_voter_forms_no_quorum_with_one_that_missed_its_votes(tmp_path, monkeypatch, is_careless):
    """Without the wait, the two would decide the same heights again."""
    if is_careless:
        monkeypatch.setattr(rejoin, "awaited", lambda *_: "")
    async with cluster(tmp_path, voters=3) as nodes:
        machine = await Machine(nodes).use()
        await nodes.kill(2)
        await nodes.put("missed")
        await trio.sleep(1)
        await nodes.kill(1)
        await machine.fail("everything")
        machine.repair()
        machine.start()
        await nodes.boot_machines(2)
        await trio.sleep(15)
        assert any(record.kind in PROMISES for record in nodes.disks[0].journal) == is_careless
        if not is_careless:
            await nodes.boot_machines(1)
            await machine.check_back()
            await nodes.kill(1)
            await nodes.put("with its vote")
            assert nodes.value(0, "missed")


@pytest.mark.parametrize("step", sweep(range(12), full=(3,)))
async def test_one_of_two_voters_loses_its_store_in_the_middle_of_a_view(tmp_path, step):
    async with cluster(tmp_path, voters=2) as nodes:
        machine = await Machine(nodes, step % 2).use()
        journal = nodes.disks[machine.index].journal
        count = sum(record.kind in PROMISES for record in journal) + step // 2 + 1
        await trio.sleep(1)
        nodes[0].state.append_event_nowait(CheckpointWanted(), "checkpoint")
        with trio.move_on_after(2):
            while sum(record.kind in PROMISES for record in journal) < count:  # noqa: ASYNC110 - finer than `eventually`
                await trio.sleep(0.001)
        await machine.fail("directory")
        machine.repair()
        machine.start()
        await machine.check_back()


@pytest.mark.deep("faults")
async def test_a_waiting_node_can_follow_a_successor(tmp_path):
    async with cluster(tmp_path, voters=2) as nodes:
        machine = await Machine(nodes).use()
        await machine.fail("journal end")
        await trio.sleep(10)
        await nodes.recover(1)
        await nodes[1].state.append_event(NodeAdmitted(), nodes.keys[0].node_id, level=Level.FINAL)
        await trio.sleep(6)
        await nodes[1].state.append_event(CheckpointWanted(), "checkpoint", level=Level.FINAL)
        machine.repair()
        machine.start()
        await eventually(lambda: 0 in nodes.running)
        await nodes.recover(0)
        await machine.check_back()


@pytest.mark.parametrize("kind", sweep(("journal byte", "journal sectors"), full=("journal byte",)))
async def test_a_repair_can_be_interrupted_at_every_rename(tmp_path, monkeypatch, kind):
    async with cluster(tmp_path, voters=1) as nodes:
        machine = await Machine(nodes).use()
        await machine.fail(kind, b"value of first")
        data_dir, damaged, rename = machine.settings.data_dir, files_of(machine.folder), Path.rename
        shutil.copytree(data_dir, tmp_path / "before")
        for limit in itertools.count():
            shutil.rmtree(data_dir)
            shutil.copytree(tmp_path / "before", data_dir)
            left = iter(range(limit))
            with monkeypatch.context() as patch:
                patch.setattr(Path, "rename", lambda *paths, left=left: (next(left), rename(*paths))[1])
                try:
                    machine.repair()
                    break
                except StopIteration:
                    pass
            with pytest.raises(HostError):
                machine.start()
            machine.repair()
            assert read_files(data_dir, nodes.manifest_of(0)).buckets
            assert damaged in map(files_of, data_dir.glob("state*/"))
        assert limit >= 3
