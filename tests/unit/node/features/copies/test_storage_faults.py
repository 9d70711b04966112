"""Full disks, copies without evidence, and damaged copies, on complete nodes in virtual time."""

import shutil
from types import SimpleNamespace

import pytest
import trio

from formation.core.errors import NotFoundError, QuorumError
from formation.core.event import CheckpointWanted, VmCopiesSet
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.reasons import DISK_FULL_REASON
from formation.core.units import GIB
from formation.vmm.allocator import placement
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import DATA, backups, commit, copied_vm, standby
from tests.unit.node.nodes import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]
deep = pytest.mark.deep("faults")


@pytest.fixture
def free(tmp_path, monkeypatch):
    """The free bytes by node."""
    sizes = {}

    def disk_usage(path):
        return SimpleNamespace(total=200 * GIB, free=sizes.get(int(path.relative_to(tmp_path).parts[0][1:]), 100 * GIB))

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    return sizes


def warnings(node):
    return " ".join(warning["text"] for warning in node.status.summary()["warnings"])


def states(nodes, vm_id):
    return {node.vm_views.copies(node.state.view.vm(vm_id)).state for node in nodes.running.values()}


@pytest.mark.parametrize("has_reserve", [True, pytest.param(False, marks=deep)])
async def test_a_vm_stays_copied_on_a_filling_disk_and_moves_on_when_that_is_full(tmp_path, free, has_reserve):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await copied_vm(nodes)
        home, other = nodes.holder(vm_id), standby(nodes, vm_id)
        free[home] = GIB
        copied = await commit(nodes, vm_id)
        assert f"filling on n{home}" in warnings(nodes[home])
        free[home] = 0
        await trio.sleep(15)
        assert nodes.runs_on(vm_id) == [home]
        assert f"the disk is full on n{home}" in warnings(nodes[other])
        assert "filling" not in warnings(nodes[home])
        last = nodes.write(vm_id)
        nodes.disks[home].is_full = not has_reserve
        await eventually(lambda: nodes.runs_on(vm_id) == [other], 60)
        assert nodes.rows(vm_id) == [copied]
        nodes.disks[home].is_full = False
        await eventually(lambda: last in nodes.retained_rows())


@deep
@pytest.mark.parametrize("cause", ["failover off", "no copy", "old copy", "all full"])
async def test_a_stalled_vm_waits_for_space(tmp_path, free, monkeypatch, cause):
    monkeypatch.setattr(placement, "STRANDED_LAG_S_MAX", 10)
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0 if cause == "failover off" else 20, every_s=5)
        home = nodes.holder(vm_id)
        if cause == "old copy":
            free.update({index: GIB for index in range(3) if index != home})
            nodes.write(vm_id)
            await trio.sleep(40)
        free.update(dict.fromkeys(range(3) if cause == "all full" else [home], 0))
        nodes.write(vm_id)
        if cause == "no copy":
            await nodes.cut_power(standby(nodes, vm_id))
        process = nodes.worlds[home].processes[vm_id]
        process.stall_reason = DISK_FULL_REASON
        await trio.sleep(50)
        assert (process.has_ended, nodes.runs_on(vm_id)) == (False, [home])


async def test_an_idle_copy_is_current_only_while_its_runner_confirms_it(tmp_path):
    async with cluster(tmp_path, voters=2) as nodes:
        await nodes.share_image()
        vm_id = await copied_vm(nodes, failover_s=0, every_s=5)
        home, other = nodes.holder(vm_id), standby(nodes, vm_id)
        await trio.sleep(30)
        assert states(nodes, vm_id) == {"current"}
        nodes.disks[other].is_full = True
        with pytest.raises(QuorumError, match=f"the disk is full on n{other}"):
            await nodes[home].submitter.write_event(CheckpointWanted(), "checkpoint")
        await trio.sleep(10)
        assert states(nodes, vm_id) == {"late"}
        assert "cluster recover" not in str(nodes[home].status.summary()["warnings"])
        nodes.disks[other].is_full = False


@pytest.mark.parametrize("fault", ["changed", pytest.param("deleted", marks=deep)])
@pytest.mark.parametrize("node_count", [1, 2])
async def test_damage_that_any_reader_meets_is_reported_and_repaired(tmp_path, node_count, fault):
    async with cluster(tmp_path, voters=node_count) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        await nodes.submit(VmCopiesSet(policy=CopyPolicy()), vm_id)
        await trio.sleep(10)
        holder, root = nodes[standby(nodes, vm_id) if node_count > 1 else 0], backups(nodes, vm_id).points[-1].root
        store = holder.vmm.copies.stores.open(vm_id)
        *_, block = store.walk(root)
        (path,) = store.folder.rglob(block.hex())
        path.unlink()
        if fault == "changed":
            path.write_bytes(b"rubbish")
        with pytest.raises(NotFoundError):
            store.get(block)
        await eventually(lambda: "damaged or missing data in its backups of db" in warnings(holder), 10)
        await trio.sleep(30)
        newest = backups(nodes, vm_id).points[-1]
        assert holder.key.node_id in newest.holders
        assert all(store.get(one) for one in store.walk(newest.root))
