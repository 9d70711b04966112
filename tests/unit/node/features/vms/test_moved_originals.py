"""The originals of a move are deleted only on the target's receipt, on complete nodes in virtual time."""

import pytest
import trio

from formation.core.event import VmRecovered, VmStopped
from formation.core.spec import Desired
from formation.vmm.migration import originals
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import DATA, copied_vm, desire, reason, standby
from tests.unit.node.nodes import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

SETTLE_S = 2 * originals.POLL_S_MAX


async def hang(_record):
    await trio.sleep_forever()


async def assert_kept(nodes, source, row):
    await trio.sleep(SETTLE_S)
    assert nodes.retained_rows() == {row}
    (disks,) = await nodes[source].vmm.disks.list()
    assert "did not confirm" in disks.reason
    assert await nodes[source].vmm.disks.retained_bytes()


async def move_with_stalled_restore(nodes):
    vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
    row, source = nodes.write(vm_id), nodes.holder(vm_id)
    target = (source + 1) % len(nodes.keys)
    await desire(nodes, vm_id, Desired.STOPPED)
    (nodes.folder / f"n{target}" / "vms" / "restoring").touch()
    await nodes[source].vmm.move_vm(vm_id, nodes.keys[target].node_id)
    await eventually(nodes.retained_rows)
    return vm_id, row, source, target


@pytest.mark.parametrize("lost", ["every disk", "a volume"])
async def test_originals_stay_if_the_target_has_lost_the_disks_that_it_was_sent(tmp_path, lost):
    """Without any disk, the target starts from a point that lacks the last writes."""
    async with cluster(tmp_path, voters=2) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        row, source = nodes.write(vm_id), nodes.holder(vm_id)
        target, world = 1 - source, nodes.worlds[1 - source]
        nodes[target].vmm.context.arrivals.take = hang
        await nodes[source].vmm.move_vm(vm_id, nodes.keys[target].node_id)
        await nodes.cut_power(target)
        del world.data[vm_id], world.disks[vm_id][DATA.name]
        if lost == "every disk":
            del world.disks[vm_id], world.logs[vm_id]
        await nodes.boot_machines(target)
        if lost == "every disk":
            await nodes.settle(vm_id)
            assert nodes.rows(vm_id) == []
        else:
            await eventually(lambda: "volume data is missing" in nodes.record(vm_id).status.reason)
        await assert_kept(nodes, source, row)


async def test_no_status_text_deletes_the_originals(tmp_path, monkeypatch):
    monkeypatch.setattr(originals, "WAIT_S_MAX", 1.0)
    async with cluster(tmp_path, voters=2) as nodes:
        vm_id, row, source, target = await move_with_stalled_restore(nodes)
        record = nodes.record(vm_id)
        event = VmStopped(trace_id=record.trace_id, generation=record.spec.generation, reason="restored from point 1")
        await nodes[target].state.append_event(event, vm_id)
        await assert_kept(nodes, source, row)


async def test_a_receipt_outlasts_later_statuses_and_restarts_of_both_nodes(tmp_path):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id, _, source, target = await move_with_stalled_restore(nodes)
        await nodes.kill(source)
        (tmp_path / f"n{target}" / "vms" / "restoring").unlink()
        await eventually(lambda: "moved while stopped" in reason(nodes, vm_id))
        await desire(nodes, vm_id, Desired.STOPPED)
        await nodes.cut_power(target)
        await nodes.boot_machines(source, target)
        await eventually(lambda: not nodes.retained_rows())


async def test_originals_stay_if_the_target_is_too_old_to_confirm(tmp_path, monkeypatch):
    async with cluster(tmp_path, voters=2, old=(0, 1)) as nodes:
        # The nodes have registered their handlers, so none serves this protocol.
        monkeypatch.setattr(originals, "RECEIPT_PROTOCOL", "/formation/unknown/1")
        vm_id = await nodes.run_vm(failover_s=0)
        row, source = nodes.write(vm_id), nodes.holder(vm_id)
        await nodes[source].vmm.move_vm(vm_id)
        await nodes.settle(vm_id)
        await assert_kept(nodes, source, row)


@pytest.mark.parametrize("is_target_lost", [False, True])
async def test_originals_stay_while_the_target_holds_the_only_copy(tmp_path, is_target_lost):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        row, source, target = nodes.write(vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        with nodes[target].vmm.copies.copier.suspended(vm_id):
            await nodes[source].vmm.move_vm(vm_id, nodes.keys[target].node_id)
            await trio.sleep(SETTLE_S)
            assert nodes.retained_rows() == {row}
            if is_target_lost:
                await nodes.cut_power(target)
                (disks,) = await nodes[source].vmm.disks.list()
                await nodes.submit(VmRecovered(node_id=nodes.keys[source].node_id, disk_id=disks.id), vm_id)
        await nodes.settle(vm_id)
        await eventually(lambda: not nodes.retained_rows())
        assert nodes.rows(vm_id) == [row]


async def test_an_unreachable_copy_does_not_replace_the_originals(tmp_path):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        row, source, holder = nodes.write(vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        (target,) = {0, 1, 2} - {source, holder}
        await nodes.cut_power(holder)
        await eventually(lambda: not nodes[source].local.liveness.is_live(nodes.keys[holder].node_id))
        with nodes[target].vmm.copies.copier.suspended(vm_id):
            await nodes[source].vmm.move_vm(vm_id, nodes.keys[target].node_id)
            await trio.sleep(SETTLE_S)
            assert nodes.retained_rows() == {row}
