"""VMs return to earlier points, and the state to an earlier export, on complete nodes in virtual time."""

import copy

import pytest
import trio

from formation.backup.attachment import Attachment, encode_attachment
from formation.backup.keyring import Keyring, open_keyring, seal_keyring
from formation.backup.writer import write_point
from formation.core.event import KeysSealed, PointNamed, PointRecorded, VmCopiesSet, VmRecoveredFromPoint
from formation.core.event.volumes import VolumeKept
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.reasons import RESTORED
from formation.core.scaling import Scaling
from formation.state.change_feed import Level
from formation.vmm.copies.restorer import UNREACHABLE_S_MAX
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import DATA, backups, commit, copied_vm, reason, send_keys, standby
from tests.unit.node.nodes import NO_IMAGE, USER, eventually, now_ms

pytestmark = pytest.mark.slow


async def restore(nodes, vm_id, point, index):
    for box in backups(nodes, vm_id).sealed_keys:
        await send_keys(nodes, vm_id, index, open_keyring([box], USER))
    await nodes.submit(VmRecoveredFromPoint(node_id=nodes.keys[index].node_id, point=point), vm_id)
    await eventually(lambda: RESTORED in reason(nodes, vm_id), UNREACHABLE_S_MAX + 120)
    await nodes.settle(vm_id)


@pytest.mark.parametrize("kind", ["named volume", "replica"])
async def test_a_vm_returns_to_a_named_point_on_another_node(tmp_path, autojump_clock, kind):
    async with cluster(tmp_path) as nodes:
        replica = {"name": "db-1", "replica": 1, "scaling": Scaling(service="db", replicas_min=1, replicas_max=1)}
        vm_id = await copied_vm(nodes, failover_s=0, **(replica if kind == "replica" else {}))
        if kind == "named volume":
            await nodes.submit(VolumeKept(name="data"), vm_id)
        good, number = await commit(nodes, vm_id), backups(nodes, vm_id).head.number
        for name in ("monday", "tuesday"):
            await nodes.submit(PointNamed(number=number, name=name), vm_id)
        tuesday, mistake = backups(nodes, vm_id).head, await commit(nodes, vm_id)
        target = min({0, 1, 2, 3} - {nodes.holder(vm_id), standby(nodes, vm_id)})
        await restore(nodes, vm_id, tuesday, target)
        assert (tuesday.number, nodes.holder(vm_id), nodes.rows(vm_id)) == (number + 1, target, [good])
        await eventually(lambda: mistake in nodes.retained_rows())


@pytest.mark.deep("faults")
async def test_a_recovery_waits_only_once_for_the_keys_of_invented_points(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        row, home, heir = await commit(nodes, vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        record, copies = nodes.record(vm_id), nodes[home].vmm.copies
        attachment = encode_attachment(Attachment(record.spec, b""))
        with copies.copier.suspended(vm_id):
            # With a box that is none of the points' keys, the restore cannot tell that they are invalid.
            boxes = (seal_keyring(Keyring.generate(), USER.public_key),)
            genuine = open_keyring(backups(nodes, vm_id).sealed_keys, USER)
            await nodes[home].state.append_event(KeysSealed(sealed_keys=boxes), vm_id, level=Level.FINAL)
            for _ in range(2):
                async with copies.stores.pin(vm_id, None):
                    point = write_point(copies.stores.open(vm_id), Keyring.generate(), (), base=None, attachment=attachment)
                    receipt = await copies.transfer.request_copy(nodes.keys[heir].node_id, vm_id, point.root, point.size_bytes)
                fields = {"root": point.root, "taken_ms": now_ms(), "size_bytes": point.size_bytes, "image": NO_IMAGE}
                event = PointRecorded(fence=record.placement.fence, receipts=(receipt,), **fields)
                await nodes[home].state.append_event(event, vm_id, level=Level.FINAL)
            await nodes.cut_power(home)
        await trio.sleep(10)
        await send_keys(nodes, vm_id, heir, genuine)
        await nodes.submit(VmRecoveredFromPoint(node_id=nodes.keys[heir].node_id, point=backups(nodes, vm_id).head), vm_id)
        await nodes.settle(vm_id, 1.5 * UNREACHABLE_S_MAX)
        assert (nodes.rows(vm_id), "skipped point" in reason(nodes, vm_id)) == ([row], True)


async def test_backups_continue_after_the_state_went_back_in_time(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        await nodes.submit(VmCopiesSet(policy=CopyPolicy(count=0, hourly=0, daily=0)), vm_id)
        rows = [await commit(nodes, vm_id) for _ in range(2)]
        await nodes.kill(0)
        yesterday = copy.deepcopy(nodes.disks[0])
        await nodes.boot_machines(0)
        await nodes.settle(vm_id)
        rows += [await commit(nodes, vm_id) for _ in range(4)]
        await trio.sleep(600)
        await nodes.kill(0)
        nodes.disks[0] = yesterday
        await nodes.boot_machines(0)
        # The export's lease has expired, and the node claims a new one.
        await trio.sleep(30)
        await nodes.settle(vm_id)
        assert (backups(nodes, vm_id).head.number, nodes.rows(vm_id)) == (2, rows)
        rows.append(await commit(nodes, vm_id))
        nodes.write(vm_id)
        await restore(nodes, vm_id, backups(nodes, vm_id).head, 0)
        assert nodes.rows(vm_id) == rows
