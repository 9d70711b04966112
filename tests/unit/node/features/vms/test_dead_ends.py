"""An owner's request takes effect whatever came before it, on complete nodes in virtual time."""

import pytest
import trio

from formation.core.event import VmDesired, VmRecovered
from formation.core.event.volumes import VolumeKept
from formation.core.spec import Desired
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import DATA, copied_vm, desire, standby

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


@pytest.mark.parametrize("is_node_restarted", [False, True])
async def test_a_start_with_the_generation_of_the_last_stop_boots_the_vm(tmp_path, is_node_restarted):
    """A client gets that generation from a node that has missed the stop."""
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        await desire(nodes, vm_id, Desired.STOPPED)
        if is_node_restarted:
            await nodes.cut_power(0)
            await nodes.boot_machines(0)
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=nodes.record(vm_id).spec.generation), vm_id)
        await nodes.settle(vm_id)
        assert nodes.runs_on(vm_id)


async def test_a_vm_can_be_recovered_again_if_the_chosen_node_is_lost(tmp_path):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        home = nodes.holder(vm_id)
        lost = (home + 1) % 3
        await nodes.cut_power(lost)
        await nodes.submit(VmRecovered(node_id=nodes.keys[lost].node_id), vm_id)
        await trio.sleep(10)
        assert "formation vm recover db" in nodes[home].vm_views.show(nodes.record(vm_id))["reason"]
        explained = (await nodes.client(home).get(f"/v1/vms/{vm_id}/why")).json()
        assert (explained["next_node"], [node["fits"] for node in explained["nodes"]]) == ("", [True, True])


@pytest.mark.parametrize("is_copy_lost", [False, True])
async def test_an_empty_recovery_applies_to_a_named_volume(tmp_path, is_copy_lost):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await copied_vm(nodes, failover_s=0)
        await nodes.submit(VolumeKept(name=DATA.name), vm_id)
        row, home = nodes.write(vm_id), nodes.holder(vm_id)
        await nodes[home].vmm.copies.copier.copy_now(vm_id)
        if is_copy_lost:
            await nodes.cut_power(standby(nodes, vm_id))
        await nodes.submit(VmRecovered(node_id=nodes.keys[home].node_id), vm_id)
        await trio.sleep(10)
        await nodes.settle(vm_id)
        assert (nodes.rows(vm_id), nodes.retained_rows()) == ([], {row})


async def test_a_declined_point_does_not_permit_a_failover(tmp_path):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await copied_vm(nodes)
        await nodes.submit(VolumeKept(name=DATA.name), vm_id)
        home = nodes.holder(vm_id)
        with nodes[home].vmm.copies.copier.suspended(vm_id):
            await nodes.submit(VmRecovered(node_id=nodes.keys[home].node_id), vm_id)
            await trio.sleep(10)
            await nodes.settle(vm_id)
            await nodes.cut_power(home)
        await trio.sleep(70)
        assert nodes.holder(vm_id) == home
