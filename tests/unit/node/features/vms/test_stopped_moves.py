"""Stopped VMs move with their disks, on complete nodes in virtual time."""

import pytest
import trio

from formation.core.errors import ConflictError
from formation.core.event import (
    SnapshotWished,
)
from formation.core.failover import EMPTY_DISKS
from formation.core.model.workload.reasons import RESTORED
from formation.core.spec import Cordon, Desired
from formation.vmm.copies.keys import KEEP_UNUSED_S, SWEEP_S
from tests.runner.tiers import sweep
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import DATA, commit, copied_vm, desire, reason, standby
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow


async def test_a_stopped_vm_moves_there_and_back_and_its_original_outlives_a_stalled_restore(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        rows, home = [nodes.write(vm_id)], nodes.holder(vm_id)
        target = (home + 1) % 4
        await desire(nodes, vm_id, Desired.STOPPED)
        blocker = tmp_path / f"n{target}" / "vms" / "restoring"
        blocker.touch()
        assert await nodes[home].vmm.move_vm(vm_id, nodes.keys[target].node_id) == nodes.keys[target].node_id
        await desire(nodes, vm_id, Desired.STOPPED)
        await trio.sleep(20)
        assert nodes.retained_rows() == set(rows)
        blocker.unlink()
        await eventually(lambda: not nodes.retained_rows())
        assert "moved while stopped" in reason(nodes, vm_id)
        await desire(nodes, vm_id, Desired.RUNNING)
        rows.append(nodes.write(vm_id))
        assert (nodes.holder(vm_id), nodes.rows(vm_id)) == (target, rows)

        await desire(nodes, vm_id, Desired.STOPPED)
        await nodes[target].vmm.move_vm(vm_id, nodes.keys[home].node_id)
        await desire(nodes, vm_id, Desired.RUNNING)
        assert (nodes.holder(vm_id), nodes.rows(vm_id)) == (home, rows)
        await eventually(lambda: not nodes.retained_rows())


async def test_a_vm_without_copies_still_fails_over_after_it_was_moved(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=20)
        home = nodes.holder(vm_id)
        target = next(index for index in range(4) if index not in (home, nodes.seen_by))
        await desire(nodes, vm_id, Desired.STOPPED)
        await nodes[home].vmm.move_vm(vm_id, nodes.keys[target].node_id)
        await desire(nodes, vm_id, Desired.RUNNING)
        await nodes.cut_power(target)
        await eventually(lambda: nodes.holder(vm_id) != target, 120)
        await nodes.settle(vm_id)
        assert EMPTY_DISKS in reason(nodes, vm_id)


async def test_a_vm_without_copies_fails_over_to_the_holder_of_an_older_point(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=20, volumes=(DATA,))
        rows, home = [], nodes.holder(vm_id)
        first, second = [index for index in range(4) if index not in (home, nodes.seen_by)][:2]
        for target in (first, second):
            rows.append(nodes.write(vm_id))
            await desire(nodes, vm_id, Desired.STOPPED)
            await nodes[nodes.holder(vm_id)].vmm.move_vm(vm_id, nodes.keys[target].node_id)
            await desire(nodes, vm_id, Desired.RUNNING)
        await trio.sleep(KEEP_UNUSED_S + 2 * SWEEP_S)
        await nodes.cut_power(second)
        await trio.sleep(200)
        assert "cannot restore point 2 yet" in reason(nodes, vm_id)
        await nodes.settle(vm_id, 300)
        assert (nodes.holder(vm_id), nodes.rows(vm_id)) == (first, rows[:1])
        assert "skipped point 2" in reason(nodes, vm_id)


async def test_a_drain_moves_a_stopped_vm_to_its_holder_unless_it_has_snapshots(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        row, home, heir = nodes.write(vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        await desire(nodes, vm_id, Desired.STOPPED)
        await nodes[home].vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: RESTORED in reason(nodes, vm_id))
        assert (nodes.holder(vm_id), nodes.worlds[heir].data[vm_id]) == (heir, [row])
        await nodes.submit(SnapshotWished(name="kept"), vm_id)
        await eventually(lambda: nodes.record(vm_id).status.snapshots)
        with pytest.raises(ConflictError, match="snapshots"):
            await nodes[heir].vmm.move_vm(vm_id)
        await nodes[heir].vmm.set_cordon(Cordon.DRAINING)
        await trio.sleep(10)
        assert nodes.holder(vm_id) == heir
        assert "snapshots" in nodes[heir].vmm.why.stay_reason(vm_id)


@pytest.mark.parametrize("failover_s", sweep([20, 0], "faults"))
async def test_each_new_runner_keeps_all_earlier_keys(tmp_path, autojump_clock, failover_s):
    """Otherwise its first point would share nothing with the earlier ones."""
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, failover_s=failover_s)
        known = set()
        for _ in range(4):
            await commit(nodes, vm_id)
            home, target = nodes.holder(vm_id), standby(nodes, vm_id)
            keys = set((await nodes[home].vmm.copies.keys.for_runner(nodes.record(vm_id))).keys)
            assert known < keys
            known = keys
            await trio.sleep(2 * SWEEP_S)
            await nodes[home].vmm.move_vm(vm_id, nodes.keys[target].node_id)
            await eventually(lambda target=target: nodes.runs_on(vm_id) == [target] and "migrated" in reason(nodes, vm_id))
