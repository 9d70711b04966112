"""Sharing policies, evictions and stopped VMs, on complete nodes with a fake hypervisor.

`Cluster.force` writes an intent without the API's early checks, as an older or dishonest node would.
"""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from formation import __version__
from formation.core.crypto.keys import KeyPair
from formation.core.event import (
    Event,
    NodeAdvertised,
    OwnershipTransferred,
    SnapshotWished,
    VmDeleted,
    VmDesired,
    VmRecovered,
    VmResized,
    VolumeAdded,
)
from formation.core.spec import ROOT_DISK, Cordon, Desired, VmRecord, VolumeSpec
from formation.core.units import GIB
from formation.node.submit import level_of
from formation.node.wiring.node import Node
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.service.sweeper import SWEEP_S_MAX
from tests.unit.node.nodes import OTHER, USER, Nodes, advertised, eventually, requested, running

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

THIRD = KeyPair(b"t" * 32)
# Long enough for a sweep of every node.
SETTLE_S = SWEEP_S_MAX + 1


class Cluster(Nodes):
    """Two hosts, of which `n0` has the policy."""

    image = ""
    versions = (__version__, __version__)
    nursery: trio.Nursery

    def advertisement(self, index: int, node: Node) -> NodeAdvertised:
        return advertised(node, version=self.versions[index])

    async def post(self, path: str, **body: Any) -> Any:
        answer = await self.client().post(path, json.dumps(body).encode())
        assert answer.status == 200, answer.body
        return answer.json()

    async def allow(self, account: str, access: str = "allow", **limits: int | None) -> Any:
        return await self.post("/v1/sharing/accounts", account=account, access=access, **limits)

    async def evict(self, vm_id: str, action: str) -> str:
        return str((await self.post("/v1/sharing/evictions", vm=vm_id, action=action))["outcome"])

    async def submit(self, event: Event, vm_id: str = "", *, key: KeyPair = USER) -> Any:
        """Submit through the node that does not have the policy."""
        return (await self.client(1).post("/v1/intents", self.sign(event, vm_id, key=key).signed.raw)).json()

    async def force(self, event: Event, vm_id: str, *, key: KeyPair = USER) -> None:
        await self[1].state.append_intent(self.sign(event, vm_id, key=key), level=level_of(event))

    async def request(self, name: str, *, key: KeyPair = USER, **changes: Any) -> str:
        event = requested(self.image, name, **{"require": {"node": "n0"}} | changes)
        return str((await self.submit(event, key=key))["object_id"])

    async def run_vm(self, name: str, *, key: KeyPair = USER, **changes: Any) -> str:
        vm_id = await self.request(name, key=key, **changes)
        await self.reach(vm_id, "running")
        return vm_id

    def vm(self, vm_id: str) -> VmRecord:
        record = self[1].state.view.vm(vm_id)
        assert record is not None
        return record

    def shown(self, vm_id: str) -> dict[str, Any]:
        return self[1].vm_views.show(self.vm(vm_id))

    def desire(self, vm_id: str, desired: Desired, *, is_restart: bool = False) -> VmDesired:
        spec = self.vm(vm_id).spec
        boot_generation = spec.generation + 1 if is_restart else spec.boot_generation
        return VmDesired(desired=desired, generation=spec.generation + 1, boot_generation=boot_generation)

    async def reach(self, vm_id: str, phase: str) -> None:
        await eventually(lambda: self.vm(vm_id).status.generation == self.vm(vm_id).spec.generation)
        for index in (0, 1):
            await self.phase(vm_id, phase, index)

    async def set_desired(self, vm_id: str, desired: Desired, *, key: KeyPair = USER, is_restart: bool = False) -> None:
        assert "object_id" in (
            response := await self.submit(self.desire(vm_id, desired, is_restart=is_restart), vm_id, key=key)
        ), response
        await self.reach(vm_id, desired.value)

    def running_on_n0(self) -> set[str]:
        return {vm_id for vm_id, process in self.worlds[0].processes.items() if not process.has_ended}

    async def usage(self, account: str = USER.account_id) -> dict[str, Any]:
        rows = (await self.client(1).get("/v1/usage")).json()
        return next(row for row in rows if (row["account"], row["node"]) == (account, "n0"))


@asynccontextmanager
async def cluster(folder: Path, *, other_version: str = __version__) -> AsyncIterator[Cluster]:
    nodes = Cluster(folder, voters=2, hosts=frozenset({0, 1}))
    nodes.versions = (__version__, other_version)
    async with trio.open_nursery() as nodes.nursery:
        await nodes.start(nodes.nursery, 0, 1)
        await eventually(lambda: all(len(nodes[index].state.view.nodes()) == 2 for index in (0, 1)))
        nodes.image = await nodes.build(1)
        yield nodes
        assert [nodes[index].vmm.statistics()["faults"] for index in (0, 1)] == [0, 0]
        nodes.nursery.cancel_scope.cancel()


# --- limits ---


async def test_concurrent_creates_cannot_exceed_a_limit(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.allow(USER.account_id, memory_mib=512)
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(nodes.request, f"web{number}")
        await trio.sleep(SETTLE_S)
        assert len(nodes.running_on_n0()) == 2
        waiting = [vm.vm_id for vm in nodes[1].state.view.vms() if vm.placement is None]
        assert nodes.shown(waiting[0])["reason"] == (
            "n0 rejects it: the account's limit is 512MiB memory, with 512MiB in use and 256MiB more requested; "
            f"the operator of n0 can change that with: formation node allow {USER.account_id}"
        )
        await nodes.run_vm("theirs", key=OTHER)
        await nodes.allow(USER.account_id, memory_mib=None)
        await eventually(lambda: len(nodes.running_on_n0()) == 6)


async def test_new_accounts_share_the_total_of_unlisted_accounts(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.allow("others", vcpus=1)
        await nodes.allow("others-total", vcpus=1)
        await nodes.allow(USER.account_id)
        await nodes.run_vm("listed", vcpus=4)
        await nodes.run_vm("first", key=OTHER)
        second = await nodes.request("second", key=THIRD)
        await trio.sleep(SETTLE_S)
        assert "the unlisted accounts' total limit is 1 vCPUs, with 1 in use" in nodes.shown(second)["reason"]
        shown = await nodes.allow("others", "deny")
        assert "only listed accounts are allowed" in nodes[0].vmm.why.pending_reason(second)
        assert [(row["account"], row["over"]) for row in shown["usage"] if row["over"]] == [
            (OTHER.account_id, ["vcpus", "memory", "disk"])
        ]
        await trio.sleep(SETTLE_S)
        assert len(nodes.running_on_n0()) == 2


async def test_the_node_rejects_growth_that_no_api_has_checked(tmp_path: Path) -> None:
    """A rejected size takes no capacity from other accounts, and does not keep the VM from restarting."""
    async with cluster(tmp_path) as nodes:
        await nodes.allow(USER.account_id, memory_mib=512, disk_gib=2)
        vm_id = await nodes.run_vm("web")
        await eventually(lambda: nodes[1].state.view.sharing(nodes[0].key.node_id) == nodes[0].vmm.sharing.current)
        assert "the account's limit is 512MiB memory" in (await nodes.submit(VmResized(memory_mib=8192), vm_id))["detail"]
        await nodes.force(VmResized(memory_mib=8192), vm_id)
        await eventually(lambda: "the account's limit is 512MiB memory" in nodes.vm(vm_id).status.rest)
        await nodes.run_vm("theirs", key=OTHER, memory_mib=7000)
        await nodes.set_desired(vm_id, Desired.RUNNING, is_restart=True)
        assert (await nodes.usage())["memory_mib"] == 256
        await nodes.set_desired(vm_id, Desired.STOPPED)
        await nodes.force(VmResized(memory_mib=256), vm_id)
        await nodes.force(VolumeAdded(volume=VolumeSpec(name="big", size_gib=50, path="/big")), vm_id)
        await eventually(lambda: "the account's limit is 2GiB disk" in nodes.vm(vm_id).status.rest)
        # The fake hypervisor keeps its disks in memory.
        (tmp_path / "n0" / "vms" / vm_id).mkdir()
        with (tmp_path / "n0" / "vms" / vm_id / disk_file(ROOT_DISK)).open("wb") as root:
            root.truncate(GIB)
        await nodes.set_desired(vm_id, Desired.RUNNING)
        assert nodes.worlds[0].disks[vm_id] == {ROOT_DISK: 1}
        assert (await nodes.usage())["disk_mib"] == 1024


async def test_snapshots_and_retained_disks_count_as_disk(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.allow(USER.account_id, disk_gib=1)
        vm_id = await nodes.run_vm("web")
        await nodes.submit(SnapshotWished(name="one"), vm_id)
        await eventually(lambda: "the account's limit is 1GiB disk" in nodes.vm(vm_id).status.unkept)
        assert nodes.vm(vm_id).status.snapshots == ()
        await nodes.submit(VmRecovered(), vm_id)
        await eventually(lambda: "the account's limit is 1GiB disk, with 1MiB in use" in nodes.shown(vm_id)["reason"])
        # The retained disks themselves fit.
        (disks,) = await nodes[0].vmm.disks.list()
        assert (await nodes.client(1).get(f"/v1/vms/{vm_id}/why", f"disk={disks.id}")).json()["next_node"] == "n0"
        await nodes.submit(VmRecovered(node_id=nodes[0].key.node_id, disk_id=disks.id), vm_id)
        await nodes.reach(vm_id, "running")


async def test_a_snapshot_or_a_retained_disk_brings_no_size_beyond_a_limit(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm("web", memory_mib=1024)
        await nodes.submit(SnapshotWished(name="large"), vm_id)
        await eventually(lambda: bool(nodes.vm(vm_id).status.snapshots))
        await nodes.set_desired(vm_id, Desired.STOPPED)
        await nodes.submit(VmResized(memory_mib=256), vm_id)
        await nodes.allow(USER.account_id, memory_mib=256, disk_gib=5)
        await nodes.submit(replace(nodes.desire(vm_id, Desired.RUNNING, is_restart=True), restore="large"), vm_id)
        await nodes.reach(vm_id, "running")
        assert "without its memory: the account's limit is 256MiB memory" in nodes.shown(vm_id)["reason"]
        await nodes.submit(VmRecovered(), vm_id)
        retained = tmp_path / "n0" / "vms" / "retained"
        await eventually(lambda: nodes.shown(vm_id)["phase"] == "running" and retained.exists())
        (disks,) = await nodes[0].vmm.disks.list()
        os.truncate(retained / disks.id / disk_file(ROOT_DISK), 10 * GIB)
        await nodes.submit(VmRecovered(node_id=nodes[0].key.node_id, disk_id=disks.id), vm_id)
        await eventually(lambda: "the account's limit is 5GiB disk" in nodes.shown(vm_id)["reason"])
        assert not nodes.running_on_n0()
        assert (retained / disks.id).exists()


async def test_giving_a_vm_away_evades_no_limit(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.allow(USER.account_id, disk_gib=1)
        await nodes.allow("others", "deny")
        vm_id = await nodes.run_vm("web")
        transfer = OwnershipTransferred(to=OTHER.account_id)
        await nodes.submit(transfer, vm_id)
        assert "only listed accounts are allowed" in (await nodes.submit(transfer, vm_id, key=OTHER))["detail"]
        await nodes.force(transfer, vm_id, key=OTHER)
        await nodes.reach(vm_id, "stopped")
        assert "its new owner has no room for it" in nodes.shown(vm_id)["reason"]
        second = await nodes.request("second")
        await trio.sleep(SETTLE_S)
        assert not nodes.running_on_n0()
        await nodes.allow(OTHER.account_id)
        await nodes.reach(second, "running")
        await nodes.set_desired(vm_id, Desired.RUNNING, key=OTHER)


async def test_a_policy_holds_beside_an_older_node_and_blocks_no_vm(tmp_path: Path) -> None:
    async with cluster(tmp_path, other_version="0.1.0") as nodes:
        nodes.nursery.start_soon(nodes[0].advertiser.follow_changes)
        assert "needs version 0.2.0" in (await nodes.allow(USER.account_id, "deny"))["unpublished"]
        vm_ids = [await nodes.request(f"web{number}", require={}) for number in range(6)]
        assert any(nodes[0].vmm.context.placer.is_in_the_way(nodes.vm(vm_id)) for vm_id in vm_ids)
        for vm_id in vm_ids:
            await nodes.reach(vm_id, "running")
        await eventually(lambda: all(node.cordon is Cordon.OPEN for node in nodes[1].state.view.nodes()))
        answer = await nodes.client(1).post(f"/v1/vms/{vm_ids[0]}/migrate", b"{}")
        assert "the account is denied" in answer.json()["detail"]
        assert not nodes.running_on_n0()


# --- stopped VMs ---


async def test_a_stopped_vm_holds_only_disk(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        first = await nodes.run_vm("first", memory_mib=8192)
        second = await nodes.request("second", memory_mib=8192)
        await nodes.set_desired(first, Desired.PAUSED)
        await trio.sleep(SETTLE_S)
        assert nodes.vm(second).placement is None
        await nodes.set_desired(first, Desired.STOPPED)
        await nodes.reach(second, "running")
        usage = await nodes.usage()
        assert (usage["vms"], usage["vcpus"], usage["memory_mib"], usage["disk_mib"]) == (2, 1, 8192, 2048)
        assert "8GiB memory requested, 0B free" in (await nodes.submit(nodes.desire(first, Desired.RUNNING), first))["detail"]
        await nodes.set_desired(second, Desired.STOPPED)
        async with trio.open_nursery() as nursery:
            for vm_id in (first, second):
                nursery.start_soon(nodes.force, nodes.desire(vm_id, Desired.RUNNING), vm_id)
        await trio.sleep(SETTLE_S)
        (winner,) = nodes.running_on_n0()
        (loser,) = {first, second} - {winner}
        assert (nodes.shown(loser)["phase"], nodes.shown(loser)["reason"]) == (
            "failed",
            "its node has no room to start it: 8GiB memory requested, 0B free",
        )
        await nodes.submit(VmDeleted(), winner)
        await eventually(lambda: not nodes.running_on_n0())
        await nodes.set_desired(loser, Desired.RUNNING)
        assert nodes.shown(loser)["reason"] == ""


async def test_a_vm_keeps_its_room_through_a_restart_and_a_reboot_of_its_host(tmp_path: Path) -> None:
    """Neither a waiting VM nor a lowered limit takes it. The policy survives the reboot."""
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm("web", memory_mib=8192)
        await nodes.request("waiting", key=OTHER)
        policy = (await nodes.allow(USER.account_id, memory_mib=128))["policy"]
        await nodes.set_desired(vm_id, Desired.RUNNING, is_restart=True)
        await nodes.stop(0)
        await nodes.worlds[0].processes[vm_id].stop(ask_guest=False)
        await nodes.start(nodes.nursery, 0)
        await eventually(lambda: nodes.running_on_n0() == {vm_id})
        await trio.sleep(SETTLE_S)
        assert nodes.running_on_n0() == {vm_id}
        assert (await nodes.client().get("/v1/sharing")).json()["policy"] == policy


# --- eviction ---


async def test_an_evicted_vm_moves_and_does_not_return(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.client(1).post("/v1/cordon", b'{"cordon": "cordoned"}')
        vm_id = await nodes.run_vm("web", require={})
        await nodes.client(1).post("/v1/cordon", b'{"cordon": "open"}')
        await eventually(lambda: all(node.cordon is Cordon.OPEN for node in nodes[0].state.view.nodes()))
        assert await nodes.evict(vm_id, "move") == "moved"
        await trio.sleep(SETTLE_S)
        assert (nodes.shown(vm_id)["node"], nodes.shown(vm_id)["phase"]) == ("n1", "running")
        answer = await nodes.client(1).post(f"/v1/vms/{vm_id}/migrate", b"{}")
        assert "evicted by the operator of n0" in answer.json()["detail"]
        await nodes.evict(vm_id, "permit")
        await trio.sleep(SETTLE_S)
        assert (await nodes.client(1).post(f"/v1/vms/{vm_id}/migrate", b"{}")).json()["node"] == "n0"


@pytest.mark.parametrize("is_evicted", [False, True])
async def test_eviction_moves_a_stopped_vm_with_its_data(is_evicted: bool, tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.client(1).post("/v1/cordon", b'{"cordon": "cordoned"}')
        vm_id = await nodes.run_vm("web", require={})
        nodes.worlds[0].data[vm_id] = ["row"]
        await nodes.set_desired(vm_id, Desired.STOPPED)
        if is_evicted:
            assert [await nodes.evict(vm_id, action) for action in ("move", "stop", "move")] == ["unmovable", *["stopped"] * 2]
        await nodes.client(1).post("/v1/cordon", b'{"cordon": "open"}')
        await eventually(lambda: all(node.cordon is Cordon.OPEN for node in nodes[0].state.view.nodes()))
        assert await nodes.evict(vm_id, "move") == "moved"
        await trio.sleep(SETTLE_S)
        assert (nodes.shown(vm_id)["node"], nodes.shown(vm_id)["phase"]) == ("n1", "stopped")
        assert nodes.worlds[1].data[vm_id] == ["row"]
        assert not await nodes[0].vmm.disks.list()
        assert vm_id in nodes[0].vmm.sharing.current.policy.evicted


async def test_an_evicted_vm_that_cannot_move_keeps_its_disks_and_stays_down(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm("web")
        assert await nodes.evict(vm_id, "move") == "unmovable"
        assert nodes.running_on_n0() == {vm_id}
        assert await nodes.evict(vm_id, "stop") == "stopped"
        await nodes.reach(vm_id, "stopped")
        assert "formation disk export web FILE" in nodes.shown(vm_id)["reason"]
        assert "evicted by the operator of n0" in (await nodes.submit(nodes.desire(vm_id, Desired.RUNNING), vm_id))["detail"]
        await nodes.stop(0)
        await nodes.start(nodes.nursery, 0)
        await nodes.force(nodes.desire(vm_id, Desired.RUNNING), vm_id)
        await nodes.reach(vm_id, "failed")
        await nodes.evict(vm_id, "permit")
        await eventually(lambda: nodes.shown(vm_id)["reason"] == "its node lets it run again: formation vm start web")
        assert not nodes.running_on_n0()
        await nodes.set_desired(vm_id, Desired.RUNNING)
        assert nodes.shown(vm_id)["reason"] == ""


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b'{"account": "alice", "access": "allow"}',
        b'{"account": "others", "access": "allow", "vcpus": -1}',
        b'{"account": "others", "access": "deny", "vcpus": 1}',
    ],
)
async def test_an_invalid_change_is_rejected(body: bytes, tmp_path: Path) -> None:
    async with running(tmp_path) as nodes:
        assert (await nodes.client().post("/v1/sharing/accounts", body)).error() == (400, "usage")
        assert not (tmp_path / "n0" / "vms" / "sharing.json").exists()
