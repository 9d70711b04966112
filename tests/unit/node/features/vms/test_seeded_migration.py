"""A live migration starts from the point that its target holds, on complete nodes in virtual time."""

import pytest
import trio

from formation.backup.reader import read_manifest
from formation.core.errors import HostError, UnavailableError
from formation.vmm.migration.source import STALL_S_MAX
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import backups, commit, copied_vm, index_of, key_holders, standby
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow


def guest(nodes, index, vm_id):
    return nodes[index].vmm.copies.context.hypervisor.world.processes[vm_id]


@pytest.mark.parametrize("case", ["holder", "slow restore", "failed restore", "failed transfer", "no holder"])
async def test_target_starts_from_its_point_if_it_can_and_gets_the_keys(tmp_path, autojump_clock, monkeypatch, case):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0, every_s=10)
        copied = await commit(nodes, vm_id)
        later, source, target = nodes.write(vm_id), nodes.holder(vm_id), standby(nodes, vm_id)
        if case == "no holder":
            target = next(index for index in range(len(nodes.keys)) if index not in (source, target))
        assert key_holders(nodes, vm_id) == {source}
        sent, restorer, to = guest(nodes, source, vm_id), nodes[target].vmm.copies.restorer, nodes.keys[target].node_id
        restore = restorer.restore

        async def troubled(*arguments):
            if case == "failed restore":
                raise UnavailableError("the point is damaged")
            nodes.write(vm_id)
            await trio.sleep(2 * STALL_S_MAX if case == "slow restore" else 0)
            await restore(*arguments)

        async def fail(*_, **__):
            raise HostError("the hypervisor failed")

        monkeypatch.setattr(restorer, "restore", troubled)
        if case == "failed transfer":
            with monkeypatch.context() as patch:
                patch.setattr(sent, "send", fail)
                with pytest.raises(HostError):
                    await nodes[source].vmm.move_vm(vm_id, to)
            await trio.sleep(10)
        assert await nodes[source].vmm.move_vm(vm_id, to) == to
        await eventually(lambda: nodes.record(vm_id).status.reason.startswith("live-migrated"))
        seed = guest(nodes, target, vm_id).seed
        assert sent.was_sent_seeded == bool(seed) == (case in ("holder", "slow restore"))
        if seed:
            assert set(seed) == {"disk.raw", "volume-data.raw"}
            assert copied.encode() in seed["volume-data.raw"]
            assert later.encode() not in seed["volume-data.raw"]
        # With failover off the source rotates the key after giving it away, so no point may follow that.
        keyring, head = await nodes[target].vmm.copies.keys.local(vm_id), backups(nodes, vm_id).points[-1]
        holder = nodes[index_of(nodes, head.holders[0])]
        assert read_manifest(holder.vmm.copies.stores.open(vm_id).get(head.root), keyring).disks
