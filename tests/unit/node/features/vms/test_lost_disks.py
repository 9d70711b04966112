"""A VM whose disks are missing or damaged never boots or is copied without its data, on complete nodes in virtual time."""

from types import SimpleNamespace

import pytest
import trio

from formation.client.copies.resolver import Resolver
from formation.core.errors import HostError
from formation.core.event import VmDeleted, VmReady, VmRecovered, VolumeAdded, VolumeRemoved
from formation.core.event.volumes import VolumeRecovered
from formation.core.model.copies import NO_COPIES
from formation.core.spec import Desired
from formation.testing.hypervisor import UNREPAIRABLE
from formation.vmm.lifecycle.reporter import status_fields
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import DATA, backups, desire, reason
from tests.unit.node.features.vms.test_volumes import first_user, released, request, volume
from tests.unit.node.nodes import USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


async def test_a_vm_without_its_directory_or_a_point_waits_for_its_owner(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        # Unlike a fake guest, a real one takes time to boot.
        await nodes[0].state.append_event(VmReady(**status_fields(nodes.record(vm_id)), address="", ports=(), boot_ms=1), vm_id)
        await nodes.cut_power(0)
        (tmp_path / "n0/vms/disks.json").unlink()
        del nodes.worlds[0].disks[vm_id], nodes.worlds[0].logs[vm_id]
        await nodes.boot_machines(0)
        await eventually(lambda: "formation vm recover db --to n0 --empty" in reason(nodes, vm_id))
        await trio.sleep(10)
        assert not nodes.runs_on(vm_id)
        assert "a disk is missing or damaged: db" in str((await nodes.client(0).get("/v1/doctor")).json())
        await nodes.submit(VmRecovered(node_id=nodes.keys[0].node_id), vm_id)
        await nodes.settle(vm_id)


async def test_a_stopped_vm_is_not_copied_until_its_volume_is_back(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id, host = await nodes.run_vm(failover_s=0, volumes=(DATA,)), nodes.worlds[0]
        await desire(nodes, vm_id, Desired.STOPPED)
        del host.disks[vm_id]["data"]
        with pytest.raises(HostError, match="volume data is missing on n0"):
            await nodes[0].vmm.copies.copier.copy_now(vm_id)
        host.disks[vm_id]["data"], host.data[vm_id] = 1, [UNREPAIRABLE]
        with pytest.raises(HostError, match="volume data is damaged on n0"):
            await nodes[0].vmm.copies.copier.copy_now(vm_id)
        host.data[vm_id] = []
        await nodes[0].vmm.copies.copier.copy_now(vm_id)
        # A volume that its owner has removed is not lost.
        for event in (VolumeRemoved(name="data"), VolumeAdded(volume=DATA)):
            await nodes.submit(event, vm_id)
            await trio.sleep(3)
        await desire(nodes, vm_id, Desired.RUNNING)


async def test_a_plain_recovery_of_a_vm_without_a_head_uses_its_newest_point(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id, _ = await first_user(nodes, on=0, copies=NO_COPIES)
        copier, node_id = nodes[0].vmm.copies.copier, nodes.keys[0].node_id
        point = await copier.copy_now(vm_id)
        await nodes.submit(VmRecovered(node_id=node_id, disk_id="disk-aaaaaaaaaa"), vm_id)
        await eventually(lambda: backups(nodes, vm_id).head is None)
        shown = (await nodes.client(0).get(f"/v1/backups/{vm_id}")).json()
        api = SimpleNamespace(fetch=lambda *_: shown)
        assert (
            Resolver(api, shown["owner"]).start_point({"vm_id": vm_id, "spec": {"name": "first"}})[1]["number"] == point.number
        )


@pytest.mark.parametrize("is_named", [False, True])
async def test_giving_up_a_volume_without_a_backup_keeps_the_other_disks(tmp_path, is_named):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id, row = await first_user(nodes, on=0, copies=NO_COPIES, named_volumes=("data",) * is_named)
        await nodes.cut_power(0)
        del nodes.worlds[0].disks[vm_id]["data"]
        await nodes.boot_machines(0)
        command = "formation volume recover data --empty" if is_named else "formation vm volume remove first data"
        await eventually(lambda: command in reason(nodes, vm_id))
        if is_named:
            await nodes.submit(VolumeRecovered(volume_id=volume(nodes).volume_id, node_id=""), USER.account_id)
        else:
            await nodes.submit(VolumeRemoved(name="data"), vm_id)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]


async def test_a_lost_named_volume_is_not_new_for_the_next_vm(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        first, _ = await first_user(nodes, on=0, copies=NO_COPIES)
        await desire(nodes, first, Desired.STOPPED)
        del nodes.worlds[0].disks[first]["data"], nodes.synced[first]
        await nodes.submit(VmDeleted(), first)
        await released(nodes)
        second = await request(nodes, "second")
        await eventually(lambda: "formation volume recover data --empty" in reason(nodes, second))
        assert not nodes.runs_on(second)
        await nodes.submit(VolumeRecovered(volume_id=volume(nodes).volume_id, node_id=""), USER.account_id)
        await desire(nodes, second, Desired.RUNNING)
