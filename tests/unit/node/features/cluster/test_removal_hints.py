"""Follows the hints and the pages that tell an operator to remove one of a node's files. No VM may lose data by that.

The hints about keys and settings are followed in tests/unit/cli/cluster/test_repair.py.
"""

import shutil

import pytest
import trio

from formation.core.errors import HostError
from tests.runner.tiers import sweep
from tests.sim.machines import cluster
from tests.unit.node.features.copies.test_rollbacks import restore
from tests.unit.node.features.vms.test_restore import backups, commit, copied_vm

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

FILES = ("vms/held.json", "vms/disks.json", "vms/sharing.json", "vms/cordon", "net/leases.json")
CACHES = ("vms/copy-bases", "cache")


@pytest.mark.parametrize(
    "case", sweep(((name, end) for name in (*FILES, *CACHES) for end in ("cut_power", "kill")), "faults"), ids=str
)
async def test_a_restored_vm_keeps_its_newer_data_and_its_copies(tmp_path, case):
    name, end = case
    async with cluster(tmp_path, voters=2) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        rows, index = [await commit(nodes, vm_id)], nodes.holder(vm_id)
        await restore(nodes, vm_id, backups(nodes, vm_id).head, index)
        rows.append(nodes.write(vm_id))
        await getattr(nodes, end)(index)
        path = tmp_path / f"n{index}" / name
        if name in CACHES:
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.write_bytes(b"\xff")
            with pytest.raises(HostError, match=str(path)) as caught:
                nodes.make(index)
            assert "remove" in caught.value.hint
            path.unlink()
        await nodes.boot_machines(index)
        await trio.sleep(20)
        await nodes.settle(vm_id)
        rows.append(await commit(nodes, vm_id))
        assert nodes.rows(vm_id) == rows
