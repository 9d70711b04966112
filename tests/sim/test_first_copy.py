"""A failover that is due before a VM's first copy is complete."""

import pytest
import trio

from formation.client.vm_request import request_like
from formation.core.model.copies import CopyPolicy
from formation.core.spec import VolumeSpec
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, requested


@pytest.mark.slow
async def test_a_vm_without_its_first_copy_waits_for_its_node(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3) as nodes:
        spec = requested(NO_IMAGE, volumes=(VolumeSpec(name="data", size_gib=1, path="/data"),), failover_s=15).spec
        vm_id = await nodes.submit(request_like(spec, copies=CopyPolicy()))
        await nodes.settle(vm_id)
        row, home = nodes.write(vm_id), nodes.holder(vm_id)
        await nodes.cut_power(home)
        await trio.sleep(40)
        assert nodes.runs_on(vm_id) == []
        assert "--empty" in nodes[nodes.seen_by].vm_views.show(nodes.record(vm_id))["reason"]
        await nodes.boot_machines(home)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]
