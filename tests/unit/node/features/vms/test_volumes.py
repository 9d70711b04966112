"""Named volumes on complete nodes in virtual time."""

import base64
import json

import pytest
import trio
from msgspec.structs import replace

from formation import __version__
from formation.backup.key_bundle import seal_bundle
from formation.backup.keyring import open_keyring
from formation.core.codec import encode
from formation.core.errors import ConflictError, HostError
from formation.core.event import VmDeleted, VmDesired, VmRecovered, VmRecoveredFromPoint, VmSubmitted, VolumeAdded, VolumeGrown
from formation.core.event.volumes import (
    VolumeAttached,
    VolumeCreated,
    VolumeDeleted,
    VolumeDetached,
    VolumeKept,
    VolumeRecovered,
)
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.spec import Desired, VolumeSpec
from formation.node.features.volumes.disks import DiskPermit
from formation.pack.guest import AGENT_PROGRAM
from formation.vmm.copies.keys import SWEEP_S
from formation.vmm.lifecycle import reconciler
from formation.vmm.machine.steps import Step
from formation.vmm.plan import next_step
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, USER, advertised, eventually

pytestmark = pytest.mark.slow

DATA = VolumeSpec(name="data", size_gib=1, path="/data")
COPIES = CopyPolicy(every_s=5, keep_deleted_s=0)


def volume(nodes):
    return nodes[nodes.seen_by].state.view.volume(USER.account_id, "data")


def files(nodes):
    return sorted(nodes.folder.glob("*/vms/retained/*/volume-data.raw"))


async def shown(nodes):
    (row,) = (await nodes.client(nodes.seen_by).get("/v1/volumes")).json()
    return row


async def request(nodes, name, *, on=None, **changes):
    fields = {"image": NO_IMAGE, "image_name": "hello", "vcpus": 1, "memory_mib": 256, "disk_gib": 1, "failover_s": 0}
    fields |= {"volumes": (DATA,), "named_volumes": ("data",)}
    if on is not None:
        fields["require"] = {"node": nodes[on].settings.name}
    return await nodes.submit(VmSubmitted(name=name, **fields | changes))


async def run(nodes, name, **changes):
    vm_id = await request(nodes, name, **changes)
    await nodes.settle(vm_id)
    return vm_id


async def first_user(nodes, **changes):
    """Create the volume, and write a row to it in a VM on node 3. Returns the VM's id and the row."""
    await nodes.submit(VolumeCreated(name="data", size_gib=1), USER.account_id)
    vm_id = await run(nodes, "first", **{"on": 3} | changes)
    return vm_id, nodes.write(vm_id)


async def released(nodes):
    await eventually(lambda: not volume(nodes).vm_id and not volume(nodes).releases)


async def copied(nodes):
    """Wait for a point that was taken after now."""
    known = volume(nodes).point
    await eventually(lambda: volume(nodes).point not in (None, known))


async def test_the_next_vm_follows_the_volume_and_waits_for_its_release(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes)
        await nodes.kill(3)
        await nodes.submit(VmDeleted(), first)
        second = await request(nodes, "second")
        await trio.sleep(30)
        assert nodes.holder(second) is None
        assert "formation volume recover data" in nodes[0].vmm.why.pending_reason(second)
        assert (await shown(nodes))["state"] == "releasing"

        await nodes.boot_machines(3)
        await nodes.settle(second)
        assert (nodes.holder(second), nodes.rows(second)) == (3, [row])
        assert (first in nodes.worlds[3].disks, files(nodes)) == (False, [])


async def test_a_detached_volume_is_charged_and_only_volume_remove_deletes_it(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, _ = await first_user(nodes)
        await nodes.delete(first)
        await released(nodes)
        disk_id = (await shown(nodes))["disk_id"]
        assert nodes[3].vmm.capacity.current.disk_gib == 99
        checks = nodes[3].diagnostics.check()
        assert (checks["volumes"].mark, checks["volumes"].text.endswith(": data")) == ("warn", True)
        assert "named volumes: data" in (await nodes.client(3).post("/v1/leave", b'{"dry_run": true}')).body.decode()
        assert nodes[3].vmm.sharing.current.unused_disks[disk_id].account == USER.account_id

        body = encode(DiskPermit(node=nodes.keys[3].node_id))
        permit = base64.urlsafe_b64encode(nodes.sign(None, disk_id, verb="disk.remove", body=body).signed.raw).decode()
        response = await nodes.client(0).post(f"/v1/disks/{disk_id}/remove", json.dumps({"permit": permit}).encode())
        assert "formation volume remove data" in response.json()["hint"]

        await nodes.kill(3)
        await nodes.submit(VolumeDeleted(volume_id=volume(nodes).volume_id), USER.account_id)
        await nodes.submit(VolumeCreated(name="data", size_gib=1), USER.account_id)
        assert len(files(nodes)) == 1
        await nodes.boot_machines(3)
        await eventually(lambda: len(nodes[0].state.view.volumes()) == 1)
        assert files(nodes) == []
        assert nodes.rows(await run(nodes, "second", on=3)) == []


async def test_a_volume_does_not_count_twice_against_its_node(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        large = (VolumeSpec(name="data", size_gib=99, path="/data"),)
        first, row = await first_user(nodes, volumes=large)
        await nodes.submit(VmDeleted(), first)
        await released(nodes)
        await nodes[3].state.append_event(
            advertised(nodes[3], version=__version__, capacity=nodes[3].vmm.capacity.current), nodes.keys[3].node_id
        )
        await eventually(lambda: nodes[3].state.view.node(nodes.keys[3].node_id).capacity.disk_gib == 99)
        assert nodes.rows(await run(nodes, "second", volumes=large)) == [row]


async def test_a_volume_moves_between_running_vms_once_the_guest_lets_go(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes)
        near, far = [await run(nodes, f"on{i}", on=i, volumes=(), named_volumes=()) for i in (3, 1)]

        async def is_busy(_):
            return 1

        nodes.worlds[3].processes[first].guest.programs[AGENT_PROGRAM] = is_busy
        await nodes.submit(VolumeDetached(name="data"), first)
        await eventually(lambda: "volume data will be detached" in nodes.record(first).status.rest)
        await trio.sleep(30)
        assert "data" in nodes.worlds[3].processes[first].plugged
        for event, vm_id in ((VolumeAttached(volume=DATA), near), (VolumeAdded(volume=DATA), first)):
            with pytest.raises(ConflictError, match="has not released"):
                await nodes.submit(event, vm_id)

        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=1, boot_generation=1), first)
        await released(nodes)
        with pytest.raises(ConflictError, match="volume data is on"):
            await nodes.submit(VolumeAttached(volume=DATA), far)
        await nodes.submit(VolumeAttached(volume=DATA), near)
        await eventually(lambda: "data" in nodes.worlds[3].processes[near].plugged)
        assert nodes.rows(near) == [row]

        await nodes.submit(VolumeGrown(name="data", size_gib=2), near)
        await nodes.submit(VolumeDetached(name="data"), near)
        await released(nodes)
        assert (volume(nodes).size_gib, len(files(nodes))) == (2, 1)


async def test_a_kept_volume_survives_a_deletion_that_its_node_has_missed(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first = await run(nodes, "first", on=3, named_volumes=())
        row = nodes.write(first)
        assert (await shown(nodes))["is_named"] is False
        await nodes.cut_power(3)
        await nodes.submit(VolumeKept(name="data"), first)
        await nodes.submit(VmDeleted(), first)
        await nodes.boot_machines(3)
        assert nodes.rows(await run(nodes, "second")) == [row]


async def test_a_volume_follows_a_migration(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes, on=None)
        target = (nodes.holder(first) + 1) % 4
        await nodes[nodes.holder(first)].vmm.move_vm(first, nodes.keys[target].node_id)
        await nodes.settle(first)
        await nodes.submit(VmDeleted(), first)
        second = await run(nodes, "second")
        assert (nodes.holder(second), nodes.rows(second)) == (target, [row])


async def test_a_take_that_was_interrupted_loses_nothing(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes)
        await nodes.submit(VmDeleted(), first)
        await released(nodes)
        nodes[3].vmm.copies.context.hypervisor.faults["move_volume"] = [HostError("the disk fails")] * 100
        second = await request(nodes, "second")
        await eventually(lambda: volume(nodes).taken_ms)
        await nodes.kill(3)
        assert nodes.runs_on(second) == []
        await nodes.submit(VmDeleted(), second)
        await nodes.boot_machines(3)
        assert nodes.rows(await run(nodes, "third")) == [row]
        assert files(nodes) == []


async def test_a_vm_that_never_boots_leaves_the_volume_where_it_is(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes)
        await nodes.submit(VmDeleted(), first)
        await nodes.submit(VmDeleted(), await request(nodes, "idle", desired=Desired.STOPPED))
        assert nodes.rows(await run(nodes, "third")) == [row]


async def test_a_file_that_a_recovery_left_behind_is_never_attached(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, old_row = await first_user(nodes, on=None)
        home = nodes.holder(first)
        await nodes.cut_power(home)
        await nodes.submit(VmRecovered(), first)
        await nodes.settle(first)
        new_home, row = nodes.holder(first), nodes.write(first)
        await nodes.submit(VmDeleted(), first)
        await nodes.boot_machines(home)
        second = await run(nodes, "second")
        assert (nodes.holder(second), nodes.rows(second)) == (new_home, [row])
        await eventually(lambda: old_row in nodes.retained_rows())


@pytest.mark.deep("faults")
async def test_the_next_vm_starts_from_the_copy_when_the_node_is_lost(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes, copies=COPIES)
        await copied(nodes)
        await trio.sleep(20)
        await nodes.kill(3)
        late_row = nodes.write(first)
        await nodes.submit(VmDeleted(), first)
        await trio.sleep(120)

        view = nodes[0].state.view
        backups, point = view.backup_set(first), view.volume_point(volume(nodes))
        target = next(i for i in range(3) if nodes.keys[i].node_id not in point.holders)
        node_id = nodes.keys[target].node_id
        await nodes[0].vmm.copies.keys.deliver(first, node_id, seal_bundle([open_keyring(backups.sealed_keys, USER)], node_id))
        await nodes.submit(VolumeRecovered(volume_id=volume(nodes).volume_id, node_id=node_id), USER.account_id)
        await trio.sleep(700)
        second = await run(nodes, "second")
        assert (nodes.holder(second), nodes.rows(second)) == (target, [row])

        await nodes.boot_machines(3)
        await eventually(lambda: not volume(nodes).releases)
        assert late_row in nodes.retained_rows()

        (stale,) = (await nodes.client(0).get("/v1/disks")).json()["disks"]
        await nodes.submit(VmRecovered(node_id=stale["node_id"], disk_id=stale["id"]), second)
        await eventually(lambda: nodes.runs_on(second) == [3])
        assert nodes.rows(second) == [row, late_row]


async def test_detaching_takes_a_last_point(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, _ = await first_user(nodes, copies=CopyPolicy(every_s=3600))
        await copied(nodes)
        before, _ = volume(nodes).point, nodes.write(first)
        await nodes.submit(VolumeDetached(name="data"), first)
        await released(nodes)
        last = volume(nodes).point
        assert last.number == before.number + 1
        assert (await nodes[3].vmm.copies.copier.copy_now(first)).number > last.number
        assert volume(nodes).point == last


async def test_a_vm_that_fails_over_keeps_its_named_volume(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes, on=None, copies=COPIES, failover_s=20)
        home = nodes.holder(first)
        await trio.sleep(30)
        await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(first) != home)
        await nodes.settle(first)
        new_home, rows = nodes.holder(first), [row, nodes.write(first)]
        await nodes.boot_machines(home)
        await nodes.submit(VmDeleted(), first)
        second = await run(nodes, "second")
        assert (nodes.holder(second), nodes.rows(second)) == (new_home, rows)


@pytest.mark.parametrize("down_s", [0, 60])
async def test_the_next_vm_fails_over_before_it_has_a_point_of_its_own(tmp_path, autojump_clock, down_s):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes, on=None, copies=COPIES, failover_s=20)
        home = nodes.holder(first)
        await trio.sleep(30)
        await nodes.submit(VmDeleted(), first)
        await trio.sleep(down_s)
        second = await request(nodes, "second", copies=COPIES, failover_s=20)
        # As while its data is still arriving.
        with nodes[home].vmm.copies.copier.suspended(second):
            await nodes.settle(second)
            await trio.sleep(60)
            assert (nodes.holder(second), volume(nodes).point.set_id) == (home, first)
            await nodes.cut_power(home)
        await eventually(lambda: nodes.holder(second) != home)
        await nodes.settle(second)
        assert nodes.rows(second) == [row]


@pytest.mark.parametrize("failover_s", [0, 20])
async def test_a_holder_has_the_keys_of_a_former_vm_only_while_a_failover_needs_them(tmp_path, autojump_clock, failover_s):
    async with cluster(tmp_path) as nodes:
        first, _ = await first_user(nodes, on=None, copies=COPIES)
        home = nodes.holder(first)
        await trio.sleep(30)
        await nodes.submit(VmDeleted(), first)
        second = await request(nodes, "second", copies=COPIES, failover_s=failover_s)

        async def other_readers():
            others = set(nodes.running) - {home}
            return {nodes.keys[index].node_id for index in others if await nodes[index].vmm.copies.keys.local(first)}

        with nodes[home].vmm.copies.copier.suspended(second):
            await nodes.settle(second)
            await trio.sleep(60)
            holders = set(nodes[home].state.view.volume_point(volume(nodes)).holders) - {nodes.keys[home].node_id}
            assert holders
            assert await other_readers() == (holders if failover_s else set())
        await copied(nodes)
        await trio.sleep(2 * SWEEP_S)
        assert await other_readers() == set()


async def test_a_key_that_the_next_vm_continues_with_is_replaced_when_its_reader_is_no_standby(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, _ = await first_user(nodes, on=None, copies=COPIES)
        home = nodes.holder(first)
        await trio.sleep(30)
        view, copies = nodes[home].state.view, nodes[home].vmm.copies
        holders = view.volume_point(volume(nodes)).holders
        (reader,) = (index for index in nodes.running if index != home and nodes.keys[index].node_id in holders)
        await nodes.submit(VmDeleted(), first)
        await released(nodes)
        second = await request(nodes, "first", copies=COPIES, failover_s=20)
        with copies.copier.suspended(second):
            await eventually(lambda: view.vm(second))
            continued = await copies.keys.for_runner(view.vm(second))
            assert await nodes[reader].vmm.copies.keys.local(first) is None
            await trio.sleep(60)
            assert await nodes[reader].vmm.copies.keys.local(first) == continued
            record = view.vm(second)
            assert await copies.keys.for_runner(record) == continued
            assert await copies.keys.for_runner(replace(record, spec=replace(record.spec, failover_s=0))) != continued


async def test_a_key_that_the_next_vm_continues_with_is_replaced_when_a_node_gets_it_for_another_use(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        first, _ = await first_user(nodes, copies=COPIES)
        await copied(nodes)
        await nodes.submit(VmDeleted(), first)
        await released(nodes)
        second = await request(nodes, "first", copies=COPIES)
        view, copies = nodes[3].state.view, nodes[3].vmm.copies
        with copies.copier.suspended(second):
            await eventually(lambda: view.vm(second))
            continued = await copies.keys.for_runner(view.vm(second))
            assert continued == await copies.keys.local(first)
            await copies.keys.hand_over(first, nodes.keys[0].node_id)
            assert await copies.keys.for_runner(view.vm(second)) != continued


async def _two_points(nodes):
    """Return a VM, the number of its point with one row, and that row. A later point has two."""
    first, row = await first_user(nodes, copies=COPIES, on=None)
    copier = nodes[nodes.holder(first)].vmm.copies.copier
    number = (await copier.copy_now(first)).number
    nodes.write(first)
    await copier.copy_now(first)
    await nodes.await_others()
    return first, number, row


@pytest.mark.parametrize("is_placed", [False, True])
async def test_a_volume_keeps_the_disks_chosen_for_a_vm_that_is_deleted_before_it_starts(
    tmp_path, autojump_clock, monkeypatch, is_placed
):
    async with cluster(tmp_path) as nodes:
        first, row = await first_user(nodes, on=None)
        home = nodes.holder(first)
        other = next(index for index in nodes.running if index != home)
        await nodes.submit(VmRecovered(node_id=nodes.keys[other].node_id), first)
        await eventually(lambda: nodes.runs_on(first) == [other] and row in nodes.retained_rows())
        (old,) = (await nodes.client(0).get("/v1/disks")).json()["disks"]

        with monkeypatch.context() as patch:
            _block_steps(patch, {Step.HOLD, Step.ADMIT} if is_placed else {Step.CLAIM})
            await nodes.submit(VmRecovered(node_id=old["node_id"], disk_id=old["id"]), first)
            await trio.sleep(10)
            assert nodes.holder(first) == (home if is_placed else None)
            await nodes.submit(VmDeleted(), first)
        await released(nodes)
        second = await run(nodes, "second")
        assert (nodes.holder(second), nodes.rows(second)) == (home, [row])


async def test_a_volume_keeps_the_point_chosen_for_a_vm_that_is_deleted_before_its_restore(
    tmp_path, autojump_clock, monkeypatch
):
    async with cluster(tmp_path) as nodes:
        first, number, row = await _two_points(nodes)
        target = next(index for index in nodes.running if index != nodes.holder(first))
        node_id, keyring = nodes.keys[target].node_id, open_keyring(nodes[0].state.view.backup_set(first).sealed_keys, USER)
        await nodes[0].vmm.copies.keys.deliver(first, node_id, seal_bundle([keyring], node_id))

        with monkeypatch.context() as patch:
            _block_steps(patch, {Step.RESTORE})
            await nodes.submit(VmRecoveredFromPoint(node_id=node_id, point=PointRef(first, number)), first)
            await eventually(lambda: nodes.holder(first) == target)
            await trio.sleep(5)
            await nodes.submit(VmDeleted(), first)
        await released(nodes)
        second = await run(nodes, "second")
        assert (nodes.holder(second), nodes.rows(second)) == (target, [row])


def _block_steps(patch, steps):
    patch.setattr(reconciler, "next_step", lambda *given: None if (step := next_step(*given)) in steps else step)
