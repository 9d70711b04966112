"""Growing disks under an operator's limit, in a named volume, and beside an older member."""

import pytest
import trio
from msgspec.structs import replace

from formation.core.errors import ConflictError
from formation.core.event import VmDesired, VmResized
from formation.core.event.volumes import VolumeAttached, VolumeCreated
from formation.core.model.sharing import Limits
from formation.core.spec import Desired, VolumeSpec
from formation.core.units import GIB
from formation.state.change_feed import Level
from formation.vmm.service.disk_grower import OVERRUN_REASON
from tests.sim.machines import cluster
from tests.unit.node.nodes import USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


async def limit(nodes, disk_gib):
    await nodes[0].vmm.update_policy(lambda policy: replace(policy, accounts={USER.account_id: Limits(disk_gib=disk_gib)}))


async def restart(nodes, vm_id):
    generation = nodes.record(vm_id).spec.generation + 1
    await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=generation, boot_generation=generation), vm_id)


def fill(nodes, vm_id, size_gib):
    """Admission looks for the files."""
    (nodes.folder / "n0/vms" / vm_id).mkdir(exist_ok=True)
    (nodes.folder / "n0/vms" / vm_id / "disk.raw").touch()
    nodes.worlds[0].used_bytes[vm_id, "root"] = int(size_gib * GIB)


async def test_a_full_vm_restarts_within_its_limit_and_one_that_ignores_it_is_stopped(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        await limit(nodes, 10)
        vm_id = await nodes.run_vm(is_root_growing=True)
        await trio.sleep(5)
        fill(nodes, vm_id, 10.1)
        await trio.sleep(30)
        (warning,) = nodes[0].reads.vm(nodes.record(vm_id))["warnings"]
        assert "the account has reached its limit on n0" in warning["text"]

        await limit(nodes, 5)
        await restart(nodes, vm_id)
        await nodes.settle(vm_id)
        await trio.sleep(30)
        position = nodes.record(vm_id).status
        await trio.sleep(120)
        assert (nodes.record(vm_id).status, position.has.disk_gib, nodes.runs_on(vm_id)) == (position, 10, [0])

        fill(nodes, vm_id, 13)
        await eventually(lambda: nodes.record(vm_id).status.phase == "failed")
        assert OVERRUN_REASON in nodes.record(vm_id).status.reason
        await restart(nodes, vm_id)
        await trio.sleep(60)
        assert (nodes.runs_on(vm_id), "the account's limit is 5GiB" in nodes.record(vm_id).status.reason) == ([], True)
        await limit(nodes, 20)
        await restart(nodes, vm_id)
        await nodes.settle(vm_id)


async def test_a_volume_grows_in_any_vm_and_an_existing_disk_on_request(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        await nodes.submit(VolumeCreated(name="data", size_gib=1, is_growing=True), USER.account_id)
        vm_id = await nodes.run_vm(disk_gib=3)
        await nodes.submit(VolumeAttached(volume=VolumeSpec(name="data", size_gib=1, path="/data")), vm_id)
        await trio.sleep(30)
        assert (nodes.worlds[0].disks[vm_id], nodes.record(vm_id).status.has.disk_gib) == ({"root": 3, "data": 64}, 4)
        process = nodes.worlds[0].processes[vm_id]
        await nodes.submit(VmResized(is_root_growing=True), vm_id)
        await trio.sleep(30)
        status = nodes.record(vm_id).status
        assert (nodes.worlds[0].disks[vm_id], status.rest, process.has_ended) == ({"root": 64, "data": 64}, "", False)
        assert status.has.disk_gib <= 2


@pytest.mark.deep("faults")
async def test_no_disk_grows_while_a_member_is_older(tmp_path):
    async with cluster(tmp_path, voters=2, old=(1,)) as nodes:
        vm_id = await nodes.run_vm()
        with pytest.raises(ConflictError, match=r"needs version 0\.3\.0"):
            await nodes[0].state.append_intent(nodes.sign(VmResized(is_root_growing=True), vm_id), level=Level.FINAL)
