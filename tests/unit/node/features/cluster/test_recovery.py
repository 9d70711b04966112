"""Recovery from a lost quorum, on complete nodes in virtual time. `Cluster.check` verifies that no disk is lost."""

import json
import os
from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio
from msgspec.structs import replace

from formation.core.codec import verify_ed25519
from formation.core.errors import DeniedError, HostError, UsageError
from formation.core.event import GrantGiven, NodeAdmitted, ValuePut, VmCopiesSet, VmRecovered
from formation.core.event.volumes import VolumeCreated
from formation.core.failover import EMPTY_DISKS
from formation.core.grants import Role
from formation.core.manifest import read_manifest
from formation.core.model.copies import CopyPolicy
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.core.spec import Cordon, VolumeSpec
from formation.node.http.caller import Caller, with_caller
from formation.state.change_feed import Level
from formation.state.proofs.bundles import verify_state
from formation.state.store.disk import DiskStore
from formation.state.succession import initial_state, last_state
from formation.testing.store import MemoryDisk, MemoryStore
from tests.sim.machines import Cluster
from tests.unit.node.asgi import Client
from tests.unit.node.features.vms.test_volumes import request
from tests.unit.node.nodes import NO_IMAGE, OTHER, USER, eventually, requested

pytestmark = pytest.mark.slow

PATH = "/v1/cluster/recover"
DATA = VolumeSpec(name="data", size_gib=1, path="/data")


class Recovering(Cluster):
    """A cluster whose nodes start from the successor in their data directory. Users sign for node `seen_by`'s cluster."""

    def __init__(self, folder, nursery, **sizes):
        super().__init__(folder, nursery, **sizes)
        self.first = self.manifest
        self.configured = folder / "network.toml"
        self.configured.write_text(self.first.to_toml())
        self._loaded = dict.fromkeys(range(len(self.keys)), self.first.network_id)

    def manifest_of(self, index):
        return read_manifest(manifest_in_force(self.configured, self.folder / f"n{index}"))

    def make(self, index):
        self.manifest = manifest = self.manifest_of(index)
        if self._loaded[index] != manifest.network_id:
            self._loaded[index], self.disks[index] = manifest.network_id, MemoryDisk()
            source, target = DiskStore(state_folder(self.folder / f"n{index}", manifest)), MemoryStore(self.disks[index])
            for store in (source, target):
                store.open(manifest.network_id)
            loaded = source.load()
            target.load()
            target.checkpoint(loaded.meta, dict(loaded.buckets), list(loaded.records))
            source.close()
            target.close()
        return super().make(index)

    def advertisement(self, index, node):
        return replace(super().advertisement(index, node), labels={"at": str(index)})

    def sign(self, *arguments, **options):
        self.manifest = self[self.seen_by].local.manifest
        return super().sign(*arguments, **options)

    async def ask(self, index, **request):
        return await self.client(index).post(PATH, json.dumps(request).encode())

    async def refusal(self, index, **request):
        answer = await self.ask(index, **request)
        assert answer.status >= 400, answer.body
        return f"{answer.json()['detail']}; {answer.json()['hint']}"

    async def plan(self, index, **request):
        answer = await self.ask(index, **request)
        assert answer.status == 200, answer.body
        return answer.json()

    async def recover(self, index, **request):
        done = await self.plan(index, confirm=(await self.plan(index, **request))["plan"], **request)
        await self.restart(index)
        assert self[index].local.manifest.network_id.hex() == done["network_id"]
        return done

    async def restart(self, index):
        await self.kill(index)
        await self.boot_machines(index)

    async def lose(self, *indices):
        await self.cut_power(*indices)
        await trio.sleep(10)

    async def run_vm(self, name="db", **fields):
        """Also wait until each node of the cluster knows the placement, since any of them may be the only survivor."""
        vm_id = await super().run_vm(name, **fields)
        seen = self[self.seen_by]
        apart = {
            index for index, node in self.running.items() if node.local.manifest.network_id != seen.local.manifest.network_id
        }
        await self.await_height(seen.state.status().height, without=apart | self.cut_off)
        return vm_id

    async def run_on(self, index, name, **fields):
        return await self.run_vm(name, require={"at": str(index)}, volumes=(DATA,), failover_s=0, **fields)

    def warnings(self, index):
        return " ".join(warning["text"] for warning in self[index].status.summary()["warnings"])

    def value(self, index, key):
        found = self[index].state.view.value(USER.account_id, key)
        return None if found is None else found.value

    async def put(self, key, value=b"v", *, index=None, level=Level.FINAL):
        intent = self.sign(ValuePut(value=value), f"{USER.account_id}/{key}")
        with trio.fail_after(60):
            await self[self.seen_by if index is None else index].state.append_intent(intent, level=level)


@asynccontextmanager
async def cluster(folder, *, voters=3, members=0, followers=0):
    failure = None
    async with trio.open_nursery() as nursery:
        nodes = Recovering(folder, nursery, voters=voters, observers=members + followers)
        nursery.start_soon(nodes.guard)
        await nodes.start(nursery, *range(len(nodes.keys)))
        for index in range(voters, voters + members):
            await nodes[0].state.append_event(NodeAdmitted(), nodes.keys[index].node_id, level=Level.FINAL)
            await eventually(lambda index=index: nodes[index].state.status().may_write)
            await nodes[index].state.append_event(nodes.advertisement(index, nodes[index]), nodes.keys[index].node_id)
        await eventually(lambda: all(len(n.state.view.nodes(Level.FINAL)) == voters + members for n in nodes.running.values()))
        try:
            yield nodes
            nodes.check()
            assert not [score for node in nodes.running.values() for score in node.p2p.scores() if score.offence_count]
        except Exception as exc:  # noqa: BLE001 - raised below, outside the nursery's exception group
            failure = exc
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


def names(nodes):
    return [node["name"] for node in nodes]


async def test_the_last_voter_keeps_the_state_and_its_guests(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        db, stranded = await nodes.run_on(0, "db"), await nodes.run_vm("free", failover_s=0)
        lost = await nodes.run_on(1, "lost")
        await nodes.submit(GrantGiven(account=OTHER.account_id, level=int(Role.VIEWER)), db)
        row, fence = nodes.write(db), nodes.record(db).placement.fence
        nodes.write(lost)
        nodes.protect(db)
        assert "a quorum of its voters is reachable" in await nodes.refusal(0)
        assert "a quorum of its voters is reachable" in await nodes.refusal(0, exclude=["n1", "n2"])
        old_intent = nodes.sign(ValuePut(value=b"old"), f"{USER.account_id}/replayed")
        await nodes.put("certified", level=Level.CERTIFIED)
        assert nodes[0].state.view.value(USER.account_id, "certified", Level.FINAL) is None
        holder, address = nodes.holder(stranded), nodes[0].network.mesh.node_address(nodes.keys[0].node_id)
        await nodes.lose(1, 2)
        await nodes.restart(0)

        plan = await nodes.plan(0)
        assert (plan["action"], names(plan["lost"]), plan["is_done"]) == ("found", ["n1", "n2"], False)
        assert "lost" in names(plan["lost_vms"])
        assert "have changed since the plan" in await nodes.refusal(0, confirm="0" * 32)
        assert nodes.manifest_of(0).network_id == nodes.first.network_id
        await nodes.recover(0)

        assert nodes.value(0, "certified") == b"v"
        assert nodes[0].state.view.grants(db) == ((OTHER.account_id, Role.VIEWER),)
        with pytest.raises(DeniedError):
            await nodes[0].state.append_intent(old_intent)
        assert nodes[0].network.mesh.node_address(nodes.keys[0].node_id) == address
        new = await nodes.run_vm("new")
        assert nodes.record(new).placement.fence > fence
        await trio.sleep(400)
        assert nodes.rows(db) == [row]
        assert (nodes.runs_on(lost), nodes.holder(lost), nodes.holder(stranded)) == ([], 1, holder)
        await nodes.submit(VmRecovered(node_id=nodes.keys[0].node_id, disk_id=""), stranded)
        await nodes.settle(stranded)
        assert (await nodes.plan(0))["action"] == "none"
        export = (await nodes.client(0).get("/v1/state/export")).body
        assert verify_state(export, verify=verify_ed25519).manifest.ancestors == (nodes.first.network_id,)


async def test_backups_survive_and_points_continue_in_the_successor(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        db = await nodes.run_on(0, "db")
        await nodes.submit(VmCopiesSet(policy=CopyPolicy(every_s=5)), db)
        await eventually(lambda: (backups := nodes[0].state.view.backup_set(db)) and backups.points)
        await nodes.lose(1, 2)
        before = nodes[0].state.view.backup_set(db)
        await nodes.recover(0)
        after = nodes[0].state.view.backup_set(db)
        assert (after.points[0], after.sealed_keys[0]) == (before.points[0], before.sealed_keys[0])
        nodes.write(db)
        await trio.sleep(30)
        with trio.fail_after(120):
            assert (await nodes[0].vmm.copies.copier.copy_now(db)).number > before.head.number


async def test_an_old_quorum_that_returns_stays_apart_until_it_follows(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        db = await nodes.run_on(1, "db")
        row = nodes.write(db)
        await nodes.lose(1, 2)
        await nodes.recover(0)
        await nodes.boot_machines(1, 2)
        await eventually(lambda: "replaced by a successor on n0" in nodes.warnings(1))
        await eventually(lambda: "from before the recovery: n1, n2" in nodes.warnings(0))
        assert [voter.is_online for voter in nodes[1].state.status().voters] == [False, True, True]
        nodes.cut_off = {0}
        await nodes.put("old")
        late = await nodes.run_on(1, "late")
        nodes.write(late)
        nodes.cut_off = set()
        await nodes.put("new")
        await trio.sleep(30)
        assert [nodes.value(0, "old"), nodes.value(1, "new"), nodes.record(late)] == [None, None, None]
        assert nodes.manifest_of(1).network_id == nodes.first.network_id

        assert "add --follow n0" in await nodes.refusal(1)
        done = await nodes.recover(1, follow="n0")
        assert (done["is_member"], [(vm["name"], vm["change"]) for vm in done["changed_vms"]]) == (False, [("late", "unknown")])
        assert done["dropped_height_count"] > 0
        assert (await nodes.plan(1, follow="n0"))["action"] == "none"
        await nodes[0].state.append_event(NodeAdmitted(), nodes.keys[1].node_id, level=Level.FINAL)
        await nodes.settle(db)
        assert nodes.rows(db) == [row]
        await eventually(lambda: not nodes.runs_on(late) and nodes.retained_rows(), 120)
        assert nodes.value(1, "new") == b"v"


@pytest.mark.parametrize("is_past_checkpoint", [False, True])
async def test_the_founder_takes_the_newest_state_from_a_non_voter(tmp_path, autojump_clock, is_past_checkpoint):
    async with cluster(tmp_path, members=1) as nodes:
        db = await nodes.run_on(3, "db")
        nodes.protect(db)
        await nodes.kill(0)
        for _ in range(4 if is_past_checkpoint else 1):
            await nodes.put("final")
            await trio.sleep(40 if is_past_checkpoint else 2)
        await nodes.lose(1, 2)
        # No survivor can tell whether a lost voter has completed this write's certificate.
        await nodes.put("pending", index=3, level=Level.OBSERVED)
        await nodes.boot_machines(0)
        assert names((await nodes.recover(0))["members"]) == ["n0", "n3"]
        assert [nodes.value(0, "final"), nodes.value(0, "pending")] == [b"v", b"v"]

        await trio.sleep(30)
        assert nodes[3].local.manifest.network_id == nodes.first.network_id
        assert nodes.holder(await nodes.run_vm("web")) == 0
        done = await nodes.recover(3)
        assert (done["action"], done["is_member"], done["changed_vms"]) == ("follow", True, [])
        await nodes.run_on(3, "new")


async def test_certified_writes_that_only_one_survivor_has_are_not_dropped(tmp_path, autojump_clock):
    """The second write depends on the first, whose certificate the survivor forgets in its restart."""
    async with cluster(tmp_path, members=1) as nodes:
        await trio.sleep(5)
        # The writes stay below the final level only until the view of the lost voter times out.
        replica = nodes[0].state.replica
        while replica.state.committee.committee.leader(replica.spine.view) != replica.voter:
            await nodes.put("next-view")
            await trio.sleep(1)
        await nodes.kill(0)
        for index in (1, 2):
            await nodes.put(f"by-{index}", index=index, level=Level.CERTIFIED)
            await trio.sleep(0.1)
        assert nodes.value(3, "by-2")
        assert nodes[3].state.view.value(USER.account_id, "by-1", Level.FINAL) is None
        await nodes.lose(1, 2)
        await nodes.restart(3)
        await nodes.boot_machines(0)
        assert "run the command first on n3" in await nodes.refusal(0)
        await nodes.recover(3)
        await nodes.recover(0)
        assert [nodes.value(0, "by-1"), nodes.value(0, "by-2")] == [b"v", b"v"]


async def test_vms_with_failover_follow_their_policy(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_ids = [await nodes.run_vm(f"web-{n}", volumes=(DATA,), failover_s=60, apart="web") for n in range(2)]
        own, other = sorted(vm_ids, key=nodes.holder)
        founder, row = nodes.holder(own), nodes.write(own)
        await nodes.lose(*({0, 1, 2} - {founder}))
        await eventually(lambda: not nodes.runs_on(own), 120)
        assert [vm["failover_s"] for vm in (await nodes.recover(founder))["lost_vms"]] == [60]
        await nodes.settle(own)
        assert (nodes.rows(own), nodes.runs_on(other)) == ([row], [])
        await nodes.delete(own)
        await eventually(lambda: nodes.runs_on(other) == [founder], 120)
        await eventually(lambda: EMPTY_DISKS in nodes.record(other).status.reason)


async def test_two_operators_at_once_found_one_cluster(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=4) as nodes:
        await nodes.lose(2, 3)
        plans, statuses = [await nodes.plan(index) for index in (0, 1)], {}

        async def confirm(index):
            statuses[index] = (await nodes.ask(index, confirm=plans[index]["plan"])).status

        async with trio.open_nursery() as nursery:
            for index in (0, 1):
                nursery.start_soon(confirm, index)
        assert sorted(statuses.values()) == [200, 409]
        founder, other = sorted(statuses, key=statuses.get)
        await nodes.kill(founder)
        assert f"n{founder} is already founding" in await nodes.refusal(other)
        assert (await nodes.plan(other, exclude=[f"n{founder}"]))["action"] == "found"
        await nodes.boot_machines(founder)
        await trio.sleep(10)
        assert "have changed since the plan" in await nodes.refusal(other, confirm=plans[other]["plan"])
        await nodes.recover(other)
        assert nodes[0].local.manifest.network_id == nodes[1].local.manifest.network_id


async def test_successors_founded_apart_are_reported_and_must_be_chosen(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        await nodes.lose(1, 2)
        await nodes.recover(0)
        await nodes.kill(0)
        await nodes.boot_machines(1)
        await nodes.recover(1)
        await nodes.boot_machines(0, 2)
        await eventually(lambda: "a separate successor runs on n1" in nodes.warnings(0))
        assert "n0, n1 run different successors" in await nodes.refusal(2)
        assert (await nodes.recover(2, follow="n1"))["network_id"] == nodes[1].local.manifest.network_id.hex()


async def test_a_successor_is_recovered_again_and_a_late_node_skips_one(tmp_path, autojump_clock):
    async with cluster(tmp_path, members=2) as nodes:
        db = await nodes.run_on(4, "db")
        row = nodes.write(db)
        await nodes.lose(0, 1, 2, 4)
        await nodes.recover(3)
        await nodes.put("first")
        await nodes[3].state.append_event(NodeAdmitted(), nodes.keys[2].node_id, level=Level.FINAL)
        await nodes.boot_machines(2)
        await nodes.recover(2)
        await eventually(lambda: nodes.value(2, "first") == b"v" and nodes[2].state.status().may_write)
        await nodes.lose(3)
        await nodes.recover(2)
        await nodes.boot_machines(4)
        await nodes.recover(4)
        assert (len(nodes[4].local.manifest.ancestors), nodes[4].local.manifest.mesh_id) == (2, nodes.first.network_id)
        await nodes[2].state.append_event(NodeAdmitted(), nodes.keys[4].node_id, level=Level.FINAL)
        await nodes.settle(db)
        assert (nodes.rows(db), nodes.value(4, "first")) == ([row], b"v")


async def test_a_vm_whose_placement_the_founder_missed_does_not_boot_empty(tmp_path, autojump_clock):
    async with cluster(tmp_path, members=2) as nodes:
        await nodes.kill(4)
        db = await nodes.submit(requested(NO_IMAGE, "db", require={"at": "4"}, volumes=(DATA,), failover_s=0))
        await nodes.await_others()
        await trio.sleep(5)
        await nodes.kill(3)
        await nodes.boot_machines(4)
        await nodes.settle(db)
        row = nodes.write(db)
        await nodes.lose(0, 1, 2, 4)
        await nodes.boot_machines(3)
        await nodes.recover(3)
        assert nodes.holder(db) is None
        await nodes.boot_machines(4)
        await nodes.recover(4)
        await nodes[3].state.append_event(NodeAdmitted(), nodes.keys[4].node_id, level=Level.FINAL)
        await eventually(lambda: nodes[4].state.status().may_write)
        await nodes[4].state.append_event(nodes.advertisement(4, nodes[4]), nodes.keys[4].node_id)
        await nodes.settle(db)
        assert (nodes.rows(db), nodes.retained_rows()) == ([row], set())


@pytest.mark.parametrize("does_return", [True, pytest.param(False, marks=pytest.mark.deep("seeds"))])
async def test_the_founder_does_not_claim_a_vm_that_may_have_run_elsewhere(tmp_path, autojump_clock, does_return):
    async with cluster(tmp_path, voters=1, members=2) as nodes:

        async def set_cordon(index, cordon):
            await nodes[index].vmm.set_cordon(cordon)
            await nodes[index].state.append_event(nodes.advertisement(index, nodes[index]), nodes.keys[index].node_id)

        for index in range(3):
            await set_cordon(index, Cordon.CORDONED)
        await nodes.submit(VolumeCreated(name=DATA.name, size_gib=1), USER.account_id)
        db = await request(nodes, "db")
        await trio.sleep(5)
        await nodes.kill(1)
        await set_cordon(2, Cordon.OPEN)
        await nodes.settle(db)
        row = nodes.write(db)
        await nodes.kill(0, 2)
        await nodes.boot_machines(1)
        await trio.sleep(30)
        await nodes.recover(1)
        await set_cordon(1, Cordon.OPEN)
        await trio.sleep(20)
        assert nodes.holder(db) is None
        assert "formation vm recover db" in nodes[1].vm_views.show(nodes.record(db))["reason"]
        if does_return:
            await nodes.boot_machines(2)
            await nodes.recover(2, follow="n1")
            await nodes[1].state.append_event(NodeAdmitted(), nodes.keys[2].node_id, level=Level.FINAL)
        else:
            await nodes.cut_power(2)
            await nodes.submit(VmRecovered(), db)
        await nodes.settle(db)
        assert nodes.rows(db) == [row] * does_return


async def test_a_follower_founds_only_if_no_member_survives(tmp_path, autojump_clock):
    async with cluster(tmp_path, followers=1) as nodes:
        await nodes.put("kept")
        await trio.sleep(5)
        await nodes.lose(1, 2)
        assert "a member has survived" in await nodes.refusal(3)
        await nodes.lose(0)
        await nodes.recover(3)
        await nodes.put("new")
        assert nodes.value(3, "kept") == b"v"


async def test_one_of_two_voters_can_exclude_the_other_while_it_responds(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        await nodes.put("kept")
        assert "a quorum of its voters is reachable" in await nodes.refusal(0)
        await nodes.recover(0, exclude=["n1"])
        await nodes.put("new")
        assert nodes.value(0, "kept") == b"v"
        assert nodes.value(1, "new") is None
        assert not nodes[0].state.view.may_write(nodes.keys[1].node_id)


async def test_only_the_local_operator_may_recover(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        api, admin = nodes.api(0), Caller(is_operator=True, is_admin=True)
        remote = Client(lambda scope, receive, send: api(with_caller(scope, admin), receive, send))
        assert (await remote.post(PATH, b"{}")).error() == (403, "denied")
        for body in (b"[", b'{"exclude": "n0"}', b'{"force": true}', b'{"follow": "n0"}'):
            assert (await nodes.client(0).post(PATH, body)).status == 400
        assert "no node matches" in await nodes.refusal(0, exclude=["nobody"])


async def test_the_initial_state_is_deterministic_and_leaves_the_replica_intact(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        await nodes.run_vm()
        await trio.sleep(5)
        founder, survivors = nodes[0].state.replica.state.committee.seats[0], [key.node_id for key in nodes.keys]
        roots = {
            initial_state(last_state(nodes[index].state.replica), founder=founder, survivors=order).root
            for index, order in ((0, survivors), (1, survivors[::-1]))
        }
        assert len(roots) == 1
        before = nodes[0].state.status().checkpoint_height
        await trio.sleep(60)
        await nodes.put("later")
        # A node whose root differed from the others' would stop here.
        await eventually(lambda: all(node.state.status().checkpoint_height > before for node in nodes.running.values()))


async def test_a_failure_at_any_sync_leaves_the_old_or_the_new_cluster(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path) as nodes:
        await nodes.put("kept")
        await nodes.lose(1, 2)
        real, plan = os.fsync, await nodes.plan(0)
        for failing in count():
            calls = count()

            def fsync(fd, calls=calls, failing=failing):
                if next(calls) == failing:
                    raise OSError(5, "Input/output error")
                real(fd)

            with monkeypatch.context() as patch:
                patch.setattr(os, "fsync", fsync)
                answer = await nodes.ask(0, confirm=plan["plan"])
            if nodes.manifest_of(0).predecessor is not None:
                break
            assert answer.status >= 500
        assert failing > 3
        await nodes.restart(0)
        await nodes.put("new")
        assert nodes.value(0, "kept") == b"v"


async def test_a_founder_does_not_start_without_its_state_or_with_another_manifest(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        await nodes.lose(1, 2)
        await nodes.recover(0)
        await nodes.kill(0)
        nodes.disks[0] = MemoryDisk()
        with pytest.raises(HostError, match="its state is missing"):
            await nodes.make(0).state.run()
        nodes.configured.write_text(Cluster(tmp_path, None, voters=1, observers=0).manifest.to_toml())
        with pytest.raises(UsageError, match="belongs to the recovered cluster"):
            nodes.manifest_of(0)
