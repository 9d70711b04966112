"""Growing disks under an operator's limit, in a named volume, and beside an older member."""

import dataclasses
from unittest.mock import MagicMock, Mock

import pytest
import trio
from msgspec.structs import replace

from formation.core.errors import ConflictError, HostError
from formation.core.event import VmDeleted, VmDesired, VmResized
from formation.core.event.volumes import VolumeAttached, VolumeCreated, VolumeRecovered
from formation.core.model.sharing import Limits
from formation.core.spec import Cordon, Desired, VmSpec, VolumeSpec
from formation.core.units import GIB, MIB
from formation.state.change_feed import Level
from formation.testing.host import FakeHost
from formation.vmm.copies import restorer
from formation.vmm.copies.runner.candidates import Candidates
from formation.vmm.disks.volumes import NamedVolumes
from formation.vmm.service import disk_grower
from formation.vmm.service.disk_grower import OVERRUN_REASON
from tests.sim.machines import cluster
from tests.unit.node.features.vms import test_restore as copies
from tests.unit.node.features.vms import test_volumes as volumes
from tests.unit.node.nodes import USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


async def limit(nodes, disk_gib, index=0):
    await nodes[index].vmm.update_policy(lambda policy: replace(policy, accounts={USER.account_id: Limits(disk_gib=disk_gib)}))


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
        (warning,) = nodes[0].vm_views.show(nodes.record(vm_id))["warnings"]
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


async def test_a_restart_and_a_change_keep_the_margin_on_a_full_host(tmp_path):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(is_root_growing=True)
        fill(nodes, vm_id, 1.4)
        await trio.sleep(30)
        nodes.worlds[0].size_bytes = int(2.1 * GIB)
        for change in (lambda: restart(nodes, vm_id), lambda: nodes.submit(VmResized(memory_mib=512), vm_id)):
            await change()
            await trio.sleep(30)
            assert nodes.record(vm_id).status.has.disk_gib == 2


@pytest.mark.parametrize("takes_caps", [True, False])
async def test_a_guest_may_rely_on_its_cap_unless_it_refuses_a_lower_one(tmp_path, monkeypatch, takes_caps):
    async def run(vm, program, *, may_fail=False):
        if is_refusing:
            raise HostError("refused")

    is_refusing = False
    monkeypatch.setattr(disk_grower, "_run", run)
    async with cluster(tmp_path, voters=1) as nodes:
        await limit(nodes, 30)
        vm_id = await nodes.run_vm(is_root_growing=True)
        await trio.sleep(10)
        await limit(nodes, 5)
        await trio.sleep(60)
        is_refusing = not takes_caps
        fill(nodes, vm_id, 12)
        await trio.sleep(40)
        assert nodes.record(vm_id).status.phase == "running"
        fill(nodes, vm_id, 15)
        await trio.sleep(5)
        assert OVERRUN_REASON in nodes.record(vm_id).status.reason


async def test_a_file_system_that_stays_small_warns_and_is_enlarged_again(tmp_path, monkeypatch):
    async def run(vm, program, *, may_fail=False):
        verbs.append(program[-1])

    def small(*args):
        space = measure(*args)
        return dataclasses.replace(space, inside=dataclasses.replace(space.inside, used_bytes=GIB, free_bytes=MIB))

    verbs, measure = [], FakeHost.disk_space
    monkeypatch.setattr(disk_grower, "_run", run)
    monkeypatch.setattr(disk_grower, "REGROW_COUNT_MAX", 2)
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(is_root_growing=True)
        await trio.sleep(10)
        verbs.clear()
        monkeypatch.setattr(FakeHost, "disk_space", small)
        await trio.sleep(2.5 * disk_grower.REGROW_PAUSE_S)
        (warning,) = nodes[0].vm_views.show(nodes.record(vm_id))["warnings"]
        assert (warning["text"], verbs.count("grow")) == ("the root disk of db is 99% full (1MiB free)", 2)


async def test_a_waiting_volume_can_be_mounted_at_the_limit(tmp_path, monkeypatch):
    describe = NamedVolumes._describe
    monkeypatch.setattr(NamedVolumes, "_describe", lambda *args: replace(describe(*args), used_mib=3000))
    async with cluster(tmp_path, voters=1) as nodes:
        await nodes.submit(VolumeCreated(name="data", size_gib=1, is_growing=True), USER.account_id)
        await nodes.submit(VmDeleted(), await volumes.run(nodes, "first", is_root_growing=True))
        await volumes.released(nodes)
        await limit(nodes, 0)
        await volumes.run(nodes, "second", is_root_growing=True)
        refused = await volumes.request(nodes, "other", is_root_growing=True, volumes=(), named_volumes=())
        await trio.sleep(10)
        assert nodes.record(refused).placement is None


@pytest.mark.parametrize("lacks", ["limit", "host"])
async def test_a_volume_is_restored_only_where_it_fits(tmp_path, monkeypatch, lacks):
    monkeypatch.setattr(restorer, "count_data", lambda *_: 20 * GIB)
    monkeypatch.setattr(restorer, "headroom_bytes", lambda _: (10 if lacks == "host" else 100) * GIB)
    async with cluster(tmp_path, voters=2) as nodes:
        await nodes.submit(VolumeCreated(name="data", size_gib=1, is_growing=True), USER.account_id)
        first = await volumes.run(nodes, "first", on=1, copies=volumes.COPIES)
        await volumes.copied(nodes)
        await nodes.submit(VmDeleted(), first)
        await volumes.released(nodes)
        await copies.send_keys(nodes, first, 0)
        recovered = VolumeRecovered(volume_id=volumes.volume(nodes).volume_id, node_id=nodes.keys[0].node_id)
        await nodes.submit(recovered, USER.account_id)
        await limit(nodes, 10 if lacks == "limit" else 50)
        second = await volumes.request(nodes, "second")
        await eventually(lambda: "not fit on the node" in copies.reason(nodes, second), 120)
        assert not nodes.runs_on(second)


async def test_a_failover_reserves_the_grown_size_and_skips_no_point_for_lack_of_space(tmp_path, monkeypatch):
    monkeypatch.setattr(restorer, "UNREACHABLE_S_MAX", 20)
    monkeypatch.setattr(restorer, "WITHHELD_S_MAX", 20)
    monkeypatch.setattr(restorer, "headroom_bytes", lambda _: 100 * GIB)
    async with cluster(tmp_path) as nodes:
        vm_id = await copies.copied_vm(nodes, is_root_growing=True)
        home, heir = nodes.holder(vm_id), copies.standby(nodes, vm_id)
        nodes.worlds[home].used_bytes[vm_id, "root"] = 7 * GIB
        await eventually(lambda: nodes.record(vm_id).status.has.disk_gib == 9)
        row = await copies.commit(nodes, vm_id)
        head = copies.backups(nodes, vm_id).points[-1].root
        monkeypatch.setattr(restorer, "count_data", lambda store, keys, root, name: 20 * GIB if root == head else 0)
        await limit(nodes, 15, heir)
        await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(vm_id) == heir, 120)
        await trio.sleep(90)
        assert not nodes.runs_on(vm_id)
        assert "do not fit" in copies.reason(nodes, vm_id)
        assert nodes[heir].vmm.reservations.held(nodes.record(vm_id)).disk_gib == 9
        await limit(nodes, 50, heir)
        await nodes.settle(vm_id)
        assert nodes.rows(vm_id) == [row]


def test_a_standby_needs_room_for_the_grown_size():
    spec = VmSpec(name="db", image="", image_name="", vcpus=1, memory_mib=128, disk_gib=1, is_root_growing=True)
    record = Mock(status=Mock(has=replace(spec.resources, disk_gib=30)))
    record.spec, candidates = spec, MagicMock()
    node = Mock(node_id="n1", version="0.3.0", cordon=Cordon.OPEN, labels={}, public_address="")
    for free_gib in (29, 30):
        candidates._context.free.return_value = replace(spec.resources, disk_gib=free_gib)
        found = Candidates._candidate(candidates, record, node, patience_s=0, needs_bytes=0, has_data=True)
        assert found.has_capacity == (free_gib == 30)


@pytest.mark.deep("faults")
async def test_no_disk_grows_while_a_member_is_older(tmp_path):
    async with cluster(tmp_path, voters=2, old=(1,)) as nodes:
        vm_id = await nodes.run_vm()
        with pytest.raises(ConflictError, match=r"needs version 0\.3\.0"):
            await nodes[0].state.append_intent(nodes.sign(VmResized(is_root_growing=True), vm_id), level=Level.FINAL)
