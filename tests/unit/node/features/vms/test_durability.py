"""When a VM may be stopped or a disk deleted, on complete nodes in virtual time.

The `cluster` helper also checks its durability invariants in every test.
"""

import base64
import copy
import io
import json
import tarfile

import pytest
import trio

from formation.core.codec import encode
from formation.core.errors import ConflictError
from formation.core.event import (
    GrantGiven,
    NodeAdmitted,
    SnapshotRemoved,
    SnapshotWished,
    VmClaimed,
    VmDeleted,
    VmDesired,
    VmFailoverConfirmed,
    VmFailoverSet,
    VmRecovered,
    VmRestricted,
    VmScaled,
    VolumeAdded,
    VolumeRemoved,
)
from formation.core.failover import DISKS_RETAINED, EMPTY_DISKS
from formation.core.grants import Role
from formation.core.model.sharing import Limits, SharingPolicy
from formation.core.scaling import Scaling
from formation.core.spec import Cordon, Desired, FailoverPolicy, VolumeSpec, WhenCutOff
from formation.state.change_feed import Level
from formation.vmm.guest.exit_reason import POWERED_OFF
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, OTHER, USER, eventually, requested

pytestmark = pytest.mark.slow

DATA = VolumeSpec(name="data", size_gib=1, path="/data")
AFTER_S = 20
PAST_LEASE_S = 320
STOP = FailoverPolicy(failover_s=AFTER_S, when_cut_off=WhenCutOff.STOP)
RUN = FailoverPolicy(failover_s=AFTER_S, when_cut_off=WhenCutOff.RUN)
OFF = FailoverPolicy(failover_s=0, when_cut_off=WhenCutOff.RUN)


def others(index):
    return [other for other in range(4) if other != index]


async def retained(nodes):
    return (await nodes.client(nodes.seen_by).get("/v1/disks")).json()["disks"]


def finding(nodes, name):
    return nodes[nodes.seen_by].diagnostics.check()[name]


async def restart(nodes, vm_id):
    generation = nodes.record(vm_id).spec.generation + 1
    await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=generation, boot_generation=generation), vm_id)
    await nodes.settle(vm_id)


async def change(nodes, vm_id, event):
    await nodes.submit(event, vm_id)
    await eventually(lambda: nodes.record(vm_id).status.revision == nodes.record(vm_id).spec.revision)


async def fail_over(nodes, vm_id):
    """Cut the holder's power until the VM runs elsewhere, then boot it again. Return the old holder."""
    first = nodes.holder(vm_id)
    await nodes.cut_power(first)
    await eventually(lambda: nodes.holder(vm_id) != first)
    await nodes.settle(vm_id)
    await nodes.boot_machines(first)
    await eventually(lambda: vm_id not in nodes.worlds[first].disks)
    return first


async def claim(nodes, index, vm_id):
    await nodes[index].state.append_event(VmClaimed(why="", ttl_ms=60_000), vm_id, level=Level.FINAL)


# --- nothing stops a VM needlessly ---


@pytest.mark.parametrize("old", [(), (0, 1, 2, 3)], ids=["upgraded", "upgrading"])
async def test_a_vm_without_failover_outlives_its_lease_and_gets_it_back(tmp_path, autojump_clock, old):
    async with cluster(tmp_path, old=old) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        nodes.protect(vm_id)
        home = nodes.holder(vm_id)
        await nodes.kill(home)
        await trio.sleep(PAST_LEASE_S)
        thief = others(home)[0]
        if not old:
            with pytest.raises(ConflictError, match="failover is off"):
                await claim(nodes, thief, vm_id)
        assert "formation vm recover db" in nodes[thief].vm_views.show(nodes.record(vm_id))["reason"]
        fence = nodes.record(vm_id).placement.fence
        await nodes.boot_machines(home)
        await eventually(lambda: nodes.record(vm_id).placement.fence > fence)
        await trio.sleep(5)
        assert (nodes.holder(vm_id), nodes.record(vm_id).status.phase) == (home, "running")


async def test_the_only_voter_keeps_its_vms_running_whatever_their_policy(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S)
        nodes.protect(vm_id)
        await nodes.kill(0)
        await trio.sleep(3 * AFTER_S)
        await nodes.boot_machines(0)
        await trio.sleep(AFTER_S)
        assert nodes.record(vm_id).placement.expires_ms


async def test_a_vm_without_failover_boots_without_a_quorum(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        row, home = nodes.write(vm_id), nodes.holder(vm_id)
        await nodes.cut_power(*range(4))
        await trio.sleep(PAST_LEASE_S)
        await nodes.boot_machines(home)
        await eventually(lambda: nodes.runs_on(vm_id) == [home], 30)
        assert nodes.rows(vm_id) == [row]


async def test_a_vm_with_failover_shuts_down_gracefully_before_its_lease_ends(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S)
        home = nodes.holder(vm_id)
        process = nodes.worlds[home].processes[vm_id]
        assert process.shutdown_grace_s > 0
        nodes.partition(home)
        assert await process.wait_exit() == POWERED_OFF
        assert trio.current_time() < process.runs_until_s


async def test_a_failover_waits_for_a_node_that_allows_the_account(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S)
        home = nodes.holder(vm_id)
        for index in others(home):
            await nodes[index].vmm.update_policy(lambda _: SharingPolicy(others=Limits(memory_mib=1)))
        await nodes.cut_power(home)
        await trio.sleep(3 * AFTER_S)
        assert nodes.holder(vm_id) == home
        await nodes[others(home)[0]].vmm.update_policy(lambda _: SharingPolicy())
        await eventually(lambda: nodes.holder(vm_id) == others(home)[0])
        await nodes.settle(vm_id)


async def test_time_without_a_quorum_does_not_count_towards_failover(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S, volumes=(DATA,))
        row, home = nodes.write(vm_id), nodes.holder(vm_id)
        await nodes.cut_power(*range(4))
        await nodes.boot_machines(*others(home)[:2])
        await trio.sleep(3 * AFTER_S)
        await nodes.boot_machines(*others(home))
        await trio.sleep(AFTER_S / 2)
        await nodes.boot_machines(home)
        await trio.sleep(2 * AFTER_S)
        assert (nodes.runs_on(vm_id), nodes.rows(vm_id)) == ([home], [row])


async def test_a_returning_voter_does_not_take_a_healthy_nodes_vm(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1, observers=1) as nodes:
        await nodes[0].state.append_event(NodeAdmitted(), nodes.keys[1].node_id, level=Level.FINAL)
        await eventually(lambda: nodes[1].state.status().may_write)
        await trio.sleep(2)
        await nodes[1].state.append_event(nodes.advertisement(1, nodes[1]), nodes.keys[1].node_id, level=Level.FINAL)
        await nodes[0].vmm.set_cordon(Cordon.CORDONED)
        vm_id = await nodes.run_vm(failover_s=60, require={"hypervisor": "fake", "node": "n1"})
        row = nodes.write(vm_id)
        await nodes[0].vmm.set_cordon(Cordon.OPEN)
        await nodes.cut_power(0)
        await trio.sleep(120)
        await nodes.boot_machines(0)
        assert not nodes[0].vmm.context.placer.is_lost(nodes.record(vm_id))
        await trio.sleep(90)
        assert (nodes.runs_on(vm_id), nodes.rows(vm_id)) == ([1], [row])


# --- changing the policy ---


@pytest.mark.deep("faults")
async def test_a_change_from_off_waits_for_the_holder(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        nodes.protect(vm_id)
        home = nodes.holder(vm_id)
        nodes.partition(home)
        await nodes.submit(VmFailoverSet(policy=STOP), vm_id)
        with pytest.raises(ConflictError, match="not the holder"):
            await nodes[nodes.seen_by].state.append_event(VmFailoverConfirmed(policy=STOP), vm_id, level=Level.FINAL)
        await trio.sleep(PAST_LEASE_S)
        assert (nodes.record(vm_id).spec.failover_s, nodes.runs_on(vm_id)) == (0, [home])
        nodes.partition()
        await eventually(lambda: nodes.record(vm_id).spec.failover_s == AFTER_S, 120)
        await trio.sleep(3 * AFTER_S)
        nodes.check()
        del nodes.protected[vm_id]
        await nodes.kill(home)
        await eventually(lambda: nodes.runs_on(vm_id) not in ([], [home]), 2 * AFTER_S)
        assert len(nodes.runs_on(vm_id)) == 1


async def test_a_change_to_off_takes_effect_at_once(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S)
        await nodes.submit(VmFailoverSet(policy=OFF), vm_id)
        await trio.sleep(1)
        nodes.protect(vm_id)
        await nodes.kill(nodes.holder(vm_id))
        await trio.sleep(3 * AFTER_S)
        assert nodes.runs_on(vm_id) == [nodes.holder(vm_id)]


async def test_an_instance_that_runs_when_cut_off_ends_on_reconnection(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S)
        await nodes.submit(VmFailoverSet(policy=RUN), vm_id)
        await eventually(lambda: nodes.record(vm_id).spec.when_cut_off is WhenCutOff.RUN)
        await trio.sleep(1)
        nodes.partition(nodes.holder(vm_id))
        await eventually(lambda: len(nodes.runs_on(vm_id)) == 2, 90)
        nodes.write(vm_id)
        nodes.partition()
        await nodes.settle(vm_id)


@pytest.mark.parametrize(
    ("event", "is_chosen", "old", "failover_s"),
    [
        (VolumeAdded(volume=DATA), False, (), 0),
        (SnapshotWished(name="s"), False, (), 0),
        (VolumeAdded(volume=DATA), True, (), 300),
        (VolumeAdded(volume=DATA), False, (0,), 300),
    ],
)
async def test_the_default_policy_follows_the_data(tmp_path, autojump_clock, event, is_chosen, old, failover_s):
    async with cluster(tmp_path, voters=1, old=old) as nodes:
        vm_id = await nodes.run_vm()
        if is_chosen:
            await nodes.submit(VmFailoverSet(policy=FailoverPolicy(failover_s=300, when_cut_off=WhenCutOff.STOP)), vm_id)
        await change(nodes, vm_id, event)
        assert nodes.record(vm_id).spec.failover_s == failover_s
        assert (finding(nodes, "failover").mark == "warn") is bool(old)


async def test_new_rules_wait_for_the_last_old_member(tmp_path, autojump_clock):
    """An old node would grant the claim, and its state would diverge."""
    async with cluster(tmp_path, old=(3,)) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, require={"node": "n0"})
        with pytest.raises(ConflictError, match="older: n3"):
            await nodes.submit(VmRecovered(), vm_id)
        nodes.write(vm_id)
        await nodes.kill(0)
        await trio.sleep(PAST_LEASE_S)
        await claim(nodes, 1, vm_id)
        await nodes.boot_machines(0)
        await eventually(lambda: bool(nodes.retained_rows()))


# --- retained disks ---


async def test_a_failover_retains_the_disks_and_says_so(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S, volumes=(DATA,))
        row = nodes.write(vm_id)
        first = await fail_over(nodes, vm_id)
        assert nodes.record(vm_id).status.reason.startswith(f"{EMPTY_DISKS}: failover from n{first}")
        assert "db" in finding(nodes, "VM data").text
        (disks,) = await retained(nodes)
        assert (disks["name"], disks["node"], disks["disks"]) == ("db", f"n{first}", ["root", "data"])
        await eventually(lambda: nodes[first].vmm.capacity.current.disk_gib == 99)

        newer = nodes.write(vm_id)
        await nodes.submit(VmRecovered(node_id=disks["node_id"], disk_id=disks["id"]), vm_id)
        await nodes.settle(vm_id)
        assert (nodes.holder(vm_id), nodes.rows(vm_id), nodes.record(vm_id).status.reason) == (first, [row], "")
        await eventually(lambda: nodes.retained_rows() == {newer})
        assert finding(nodes, "VM data").mark == "ok"


async def test_a_recovery_on_the_vms_own_node_swaps_its_disks(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        row = nodes.write(vm_id)
        await nodes.submit(VmRecovered(), vm_id)
        await nodes.settle(vm_id)
        assert (nodes.rows(vm_id), nodes.retained_rows()) == ([], {row})
        assert EMPTY_DISKS in nodes.record(vm_id).status.reason
        newer, (disks,) = nodes.write(vm_id), await retained(nodes)
        await nodes.submit(VmRecovered(node_id=disks["node_id"], disk_id=disks["id"]), vm_id)
        await nodes.settle(vm_id)
        await restart(nodes, vm_id)
        assert (nodes.rows(vm_id), nodes.retained_rows()) == ([row], {newer})


async def test_a_vm_cannot_start_from_another_accounts_disks(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        nodes.write(vm_id)
        await nodes.submit(VmRecovered(), vm_id)
        await nodes.settle(vm_id)
        (disks,) = await retained(nodes)
        state = nodes[0].state
        await state.append_intent(nodes.sign(requested(NO_IMAGE, "thief"), key=OTHER), level=Level.FINAL)
        (thief,) = (vm.vm_id for vm in state.view.vms() if vm.spec.name == "thief")
        event = VmRecovered(node_id=disks["node_id"], disk_id=disks["id"])
        await state.append_intent(nodes.sign(event, thief, key=OTHER), level=Level.FINAL)
        await nodes.phase(thief, "failed")
        assert disks in await retained(nodes)


async def test_a_manager_of_one_vm_cannot_attach_the_disks_of_another(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id, web = await nodes.run_vm(failover_s=0), await nodes.run_vm("web")
        nodes.write(vm_id)
        await nodes.submit(VmRecovered(), vm_id)
        await nodes.settle(vm_id)
        (disks,) = await retained(nodes)
        await nodes.submit(GrantGiven(account=OTHER.account_id, level=int(Role.MANAGER)), web)
        event = VmRecovered(node_id=disks["node_id"], disk_id=disks["id"])
        await nodes[0].state.append_intent(nodes.sign(event, web, key=OTHER), level=Level.FINAL)
        await nodes.phase(web, "failed")
        assert disks in await retained(nodes)


@pytest.mark.parametrize("is_node_down", [False, True])
async def test_a_deletion_can_retain_the_disks_for_another_vm(tmp_path, autojump_clock, is_node_down):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        row, home = nodes.write(vm_id), nodes.holder(vm_id)
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        await nodes.phase(vm_id, "stopped")
        if is_node_down:
            await nodes.cut_power(home)
        await nodes.submit(VmDeleted(retains_disks=True), vm_id)
        if is_node_down:
            await nodes.boot_machines(home)
        await eventually(lambda: nodes[home].state.view.claim(vm_id) is None)
        (disks,) = await retained(nodes)
        assert (disks["name"], disks["disks"], disks["reason"]) == ("db", ["root", "data"], DISKS_RETAINED)
        successor = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        await nodes.submit(VmRecovered(node_id=disks["node_id"], disk_id=disks["id"]), successor)
        await nodes.settle(successor)
        assert row in nodes.rows(successor)


async def test_a_deletion_that_retains_the_disks_waits_for_the_feature_level(tmp_path, autojump_clock):
    async with cluster(tmp_path, old=(3,)) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        with pytest.raises(ConflictError, match=r"vm\.deleted needs version 0\.3\.0"):
            await nodes.submit(VmDeleted(retains_disks=True), vm_id)
        assert nodes.record(vm_id).status.phase == "running"


async def test_the_disks_of_a_deleted_restricted_vm_do_not_attach_to_an_unrestricted_one(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id, web = await nodes.run_vm(failover_s=0), await nodes.run_vm("web")
        await nodes.submit(VmRestricted(only_on=(nodes.keys[0].node_id,)), vm_id)
        nodes.write(vm_id)
        await nodes.submit(VmRecovered(), vm_id)
        await nodes.settle(vm_id)
        (disks,) = await retained(nodes)
        await nodes.submit(VmDeleted(), vm_id)
        await nodes.submit(VmRecovered(node_id=disks["node_id"], disk_id=disks["id"]), web)
        await nodes.phase(web, "failed")
        assert "are of a restricted VM" in nodes.record(web).status.reason
        assert disks in await retained(nodes)


async def test_a_replica_that_gains_a_volume_keeps_its_policy_until_its_holder_confirms(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        scaling = Scaling(service="db", replicas_min=1, replicas_max=1)
        vm_id = await nodes.run_vm("db-1", replica=1, scaling=scaling, failover_s=60)
        nodes.partition(nodes.holder(vm_id))
        await nodes.submit(VolumeAdded(volume=DATA), vm_id)
        assert nodes.record(vm_id).spec.when_cut_off is WhenCutOff.RUN
        nodes.partition()
        await eventually(lambda: nodes.record(vm_id).spec.when_cut_off is WhenCutOff.STOP)


async def test_the_original_of_a_move_stays_unless_that_very_move_completes(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        row, source = nodes.write(vm_id), nodes.holder(vm_id)
        target, third, _ = others(source)

        async def lose_the_copy(record):
            nodes.worlds[target].data.pop(vm_id, None)
            await trio.sleep_forever()

        nodes[target].vmm.context.arrivals.take = lose_the_copy
        await nodes[source].vmm.move_vm(vm_id, nodes.keys[target].node_id)
        await nodes.cut_power(target)
        await nodes.submit(VmRecovered(node_id=nodes.keys[third].node_id), vm_id)
        await nodes.settle(vm_id)
        await nodes.boot_machines(target)
        await trio.sleep(15)
        await nodes[third].vmm.move_vm(vm_id, nodes.keys[target].node_id)
        await trio.sleep(15)
        assert nodes.retained_rows() == {row}


async def test_a_recovered_vms_old_node_retains_its_disks_even_if_the_vm_is_gone(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        row, first = nodes.write(vm_id), nodes.holder(vm_id)
        await nodes.kill(first)
        await trio.sleep(3)
        await nodes.submit(VmRecovered(), vm_id)
        await eventually(lambda: len(nodes.runs_on(vm_id)) == 2)
        await nodes.delete(vm_id)
        await trio.sleep(10)
        await nodes.boot_machines(first)
        await eventually(lambda: not nodes.runs_on(vm_id) and nodes.retained_rows() == {row})


async def test_a_snapshot_is_not_retaken_from_empty_disks(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S)
        await change(nodes, vm_id, SnapshotWished(name="before"))
        await fail_over(nodes, vm_id)
        await restart(nodes, vm_id)
        await change(nodes, vm_id, SnapshotWished(name="after"))
        assert [snapshot.name for snapshot in nodes.record(vm_id).status.snapshots] == ["after"]


async def test_deleting_a_vm_deletes_its_disks(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm(failover_s=0, volumes=(DATA,))
        nodes.write(vm_id)
        await nodes.delete(vm_id)
        await eventually(lambda: not nodes.worlds[0].disks)
        assert await retained(nodes) == []


async def test_a_drain_moves_the_data_or_leaves_the_vm(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm()
        row, first = nodes.write(vm_id), nodes.holder(vm_id)
        nodes.protect(vm_id)
        for index in others(first):
            nodes[index].vmm.context.hypervisor.faults["receive"] = [ConflictError("the port is taken")]
        await nodes[first].vmm.set_cordon(Cordon.DRAINING)
        await trio.sleep(30)
        assert "the port is taken" in nodes[first].vmm.why.stay_reason(vm_id)
        nodes.check()
        del nodes.protected[vm_id]
        for index in others(first):
            nodes[index].vmm.context.hypervisor.faults.clear()
        await nodes[first].vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: nodes.holder(vm_id) != first)
        await trio.sleep(5)
        assert (nodes.rows(vm_id), await retained(nodes)) == ([row], [])


@pytest.mark.parametrize("volumes", [(), (DATA,)], ids=["disposable", "with a volume"])
async def test_a_parked_replica_keeps_its_volumes(tmp_path, autojump_clock, volumes):
    async with cluster(tmp_path) as nodes:

        def scaling(replicas_min):
            return Scaling(service="db", replicas_min=replicas_min, replicas_max=2, cooldown_in_s=15, cooldown_out_s=15)

        fields = {"volumes": volumes, "failover_s": 0, "scaling": scaling(2)}
        replicas = [await nodes.run_vm(f"db-{number}", replica=number, **fields) for number in (1, 2)]
        rows = {vm_id: nodes.write(vm_id) for vm_id in replicas}
        if not volumes:
            nodes.synced.clear()
        for vm_id in replicas:
            await nodes.submit(VmScaled(scaling=scaling(1)), vm_id)
        await eventually(lambda: any(nodes.holder(vm_id) is None for vm_id in replicas), 300)
        await trio.sleep(10)
        if volumes:
            (parked,) = (vm_id for vm_id in replicas if nodes.holder(vm_id) is None)
            (home,) = (index for index, world in enumerate(nodes.worlds) if parked in world.disks)
            # Without the sweep, which would move the other replica if it is on the same node.
            await nodes[home].vmm.local_cordon.set(Cordon.DRAINING)
            assert "with volumes on this node" in nodes[home].vmm.why.stay_reason(parked)
            await nodes[home].vmm.local_cordon.set(Cordon.OPEN)
        for vm_id in replicas:
            await nodes.submit(VmScaled(scaling=scaling(2)), vm_id)
        for vm_id in replicas:
            await nodes.settle(vm_id)
        assert sum(nodes.rows(vm_id) == [rows[vm_id]] for vm_id in replicas) == (2 if volumes else 1)
        assert await retained(nodes) == []


async def test_a_state_that_went_back_in_time_deletes_nothing(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        world, vm_id = nodes.worlds[0], await nodes.run_vm(failover_s=0)
        await change(nodes, vm_id, VolumeAdded(volume=VolumeSpec(name="old", size_gib=1, path="/old")))
        await change(nodes, vm_id, SnapshotWished(name="old"))
        await nodes.kill(0)
        yesterday = copy.deepcopy(nodes.disks[0])
        await nodes.boot_machines(0)
        await change(nodes, vm_id, VolumeAdded(volume=DATA))
        await change(nodes, vm_id, SnapshotWished(name="new"))
        newer_vm = await nodes.run_vm("newer", failover_s=0)
        row = nodes.write(newer_vm)
        await nodes.kill(0)
        nodes.disks[0] = yesterday
        await nodes.boot_machines(0)
        await trio.sleep(5)
        await restart(nodes, vm_id)
        # These raise the revision past the one that was lost. Removals after that are carried out.
        for name in ("a", "b"):
            await change(nodes, vm_id, SnapshotWished(name=name))
        await change(nodes, vm_id, VolumeRemoved(name="old"))
        await change(nodes, vm_id, SnapshotRemoved(name="old"))
        await restart(nodes, vm_id)
        assert set(world.disks[vm_id]) == {"root", "data"}
        assert {path.name for path in world.snapshots} == {"new", "a", "b"}
        await eventually(lambda: nodes.retained_rows() == {row})
        assert [(one["name"], one["owner"]) for one in await retained(nodes)] == [("newer", USER.account_id)]
        await nodes.delete(vm_id)
        await eventually(lambda: vm_id not in world.disks)
        assert sorted(one["disks"] for one in await retained(nodes)) == [["data"], ["root"]]


async def test_only_the_owner_or_the_operator_exports_and_removes(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=AFTER_S, volumes=(DATA,))
        row = nodes.write(vm_id)
        first = await fail_over(nodes, vm_id)
        (disks,), client = await retained(nodes), nodes.client(others(first)[0])

        def permit(verb, *, key=USER, node=disks["node_id"]):
            intent = nodes.sign(object_id=disks["id"], key=key, verb=verb, body=encode({"node": node}))
            return base64.urlsafe_b64encode(intent.signed.raw).decode()

        async def export(text):
            return await client.get(f"/v1/disks/{disks['id']}/export", **{"formation-permit": text})

        async def remove(text, at=client, **more):
            return (await at.post(f"/v1/disks/{disks['id']}/remove", json_bytes({"permit": text, **more}))).status

        assert (await export(permit("disk.export", key=OTHER))).status == 403
        assert (await export(permit("disk.remove"))).status == 403
        assert await remove(permit("disk.remove", key=OTHER)) == 403
        assert await remove(permit("disk.export")) == 403
        assert await remove("", at=nodes.client(first)) == 403
        assert await remove("", as_operator=True) == 404
        # tar is a real process.
        autojump_clock.rate, autojump_clock.autojump_threshold = 1.0, float("inf")
        archive = await export(permit("disk.export"))
        autojump_clock.rate, autojump_clock.autojump_threshold = 0.0, 0.0
        with tarfile.open(fileobj=io.BytesIO(archive.body)) as tar:
            assert tar.getnames() == ["disk.raw", "volume-data.raw"]
            assert row.encode() in tar.extractfile("volume-data.raw").read()
        nodes.synced.clear()
        assert await remove(permit("disk.remove")) == 200
        assert await retained(nodes) == []


def json_bytes(value):
    return json.dumps(value).encode()
