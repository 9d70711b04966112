"""Limits apply on every path to a boot, and a VM that they rejected later boots with the right disks."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from formation.core.event import SnapshotWished, VmRecovered, VmResized
from formation.core.scaling import Scaling
from formation.core.spec import Cordon, Desired, VmRecord, VolumeSpec
from formation.node.features.sharing.eviction import evict
from formation.vmm.lifecycle.provisioner import Provisioner
from tests.unit.node.features.sharing.test_policy import SETTLE_S, Cluster, cluster
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.usefixtures("autojump_clock")


def pause_before_boot(monkeypatch: pytest.MonkeyPatch) -> trio.Event:
    """Hold placed VMs before their boot, until the returned event is set."""
    resume, attach = trio.Event(), Provisioner.attach

    async def paused(self: Provisioner, record: VmRecord) -> None:
        await resume.wait()
        await attach(self, record)

    monkeypatch.setattr(Provisioner, "attach", paused)
    return resume


async def slow_change(*_: object) -> None:
    await trio.sleep(1)


async def fail_before_boot(nodes: Cluster, vm_id: str, resume: trio.Event, *, is_retried: bool = False) -> None:
    """Make a placed VM too large for its limit before its first boot, and lift the limit once it has failed."""
    await nodes.reach(vm_id, "attaching")
    await nodes.force(VmResized(disk_gib=20), vm_id)
    await trio.sleep(1)
    resume.set()
    await eventually(lambda: "the account's limit is 10GiB disk" in nodes.shown(vm_id)["reason"])
    if not is_retried:
        await nodes.reach(vm_id, "failed")
        await eventually(lambda: nodes.vm(vm_id).status.revision == nodes.vm(vm_id).spec.revision)
    await nodes.allow(USER.account_id, disk_gib=None)


async def test_a_rejected_clone_later_gets_its_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(tmp_path) as nodes:
        source = await nodes.run_vm("source", volumes=(VolumeSpec(name="data", size_gib=1, path="/data"),))
        await nodes.submit(SnapshotWished(name="one"), source)
        await eventually(lambda: bool(nodes.vm(source).status.snapshots))
        await nodes.allow(USER.account_id, memory_mib=256, disk_gib=10)
        resume = pause_before_boot(monkeypatch)
        clone = await nodes.request("clone", source=f"{source}/one")
        await trio.sleep(SETTLE_S)
        assert "the account's limit is 256MiB memory" in nodes.shown(clone)["reason"]
        await nodes.allow(USER.account_id, memory_mib=None)
        await fail_before_boot(nodes, clone, resume)
        await nodes.set_desired(clone, Desired.RUNNING)
        assert "data" in nodes.worlds[0].disks[clone]
        assert nodes.shown(clone)["reason"] == ""


async def test_a_rejected_recovery_later_gets_its_disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm("db")
        await nodes.allow(USER.account_id, disk_gib=1)
        await nodes.submit(VmRecovered(), vm_id)
        await eventually(lambda: "the account's limit is 1GiB disk" in nodes.shown(vm_id)["reason"])
        (disks,) = await nodes[0].vmm.disks.list()
        resume = pause_before_boot(monkeypatch)
        await nodes.submit(VmRecovered(node_id=nodes[0].key.node_id, disk_id=disks.id), vm_id)
        await nodes.allow(USER.account_id, disk_gib=10)
        await fail_before_boot(nodes, vm_id, resume, is_retried=True)
        await nodes.reach(vm_id, "running")
        assert nodes.shown(vm_id)["reason"] == ""
        assert await nodes[0].vmm.disks.list() == ()


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_size_set_while_stopped_is_not_a_grant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.allow(USER.account_id, memory_mib=256)
        vm_id = await nodes.run_vm("web")
        await nodes.set_desired(vm_id, Desired.STOPPED)
        await nodes.force(VmResized(memory_mib=4096), vm_id)
        await eventually(lambda: nodes.vm(vm_id).status.has == nodes.vm(vm_id).spec.resources)
        resume = pause_before_boot(monkeypatch)
        # The node gets to see the start before it has reported the smaller size.
        with monkeypatch.context() as patch:
            patch.setattr(Provisioner, "apply_changes", slow_change)
            await nodes.force(VmResized(memory_mib=256), vm_id)
            await nodes.force(nodes.desire(vm_id, Desired.RUNNING), vm_id)
            await nodes.reach(vm_id, "attaching")
        await nodes.force(VmResized(memory_mib=4096), vm_id)
        await trio.sleep(1)
        if restarts:
            await nodes.stop(0)
            await nodes.start(nodes.nursery, 0)
        resume.set()
        await nodes.reach(vm_id, "running")
        assert (await nodes.usage())["memory_mib"] == 256


async def test_a_vm_that_stops_with_a_pending_change_releases_its_memory(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm("web", memory_mib=8192)
        await nodes.set_desired(vm_id, Desired.PAUSED)
        await nodes.force(VmResized(vcpus=2), vm_id)
        await nodes.set_desired(vm_id, Desired.STOPPED)
        await eventually(lambda: nodes.vm(vm_id).status.revision == nodes.vm(vm_id).spec.revision)
        await trio.sleep(1)
        assert nodes[0].vmm.reservations.held(nodes.vm(vm_id)).memory_mib == 0
        await nodes.run_vm("next", memory_mib=8192)


async def test_a_service_scales_out_only_within_a_limit(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.allow(USER.account_id, vcpus=2)
        scaling = Scaling(service="web", replicas_min=3, replicas_max=3)
        for replica in (1, 2, 3):
            await nodes.request(f"web-{replica}", scaling=scaling, replica=replica)
        await eventually(lambda: len(nodes.running_on_n0()) == 2)
        await trio.sleep(SETTLE_S)
        assert len(nodes.running_on_n0()) == 2
        await nodes.allow(USER.account_id, vcpus=3)
        await eventually(lambda: len(nodes.running_on_n0()) == 3)


async def test_a_drain_moves_only_what_fits_a_limit(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await nodes.allow(USER.account_id, "deny")
        vm_ids = [await nodes.run_vm(f"web{number}", require={}) for number in range(3)]
        await nodes.allow(USER.account_id, vcpus=1)
        await nodes[1].vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: any(nodes.shown(vm_id)["node"] == "n0" for vm_id in vm_ids))
        await trio.sleep(SETTLE_S)
        places = sorted((nodes.shown(vm_id)["node"], nodes.shown(vm_id)["phase"]) for vm_id in vm_ids)
        assert places == [("n0", "running"), ("n1", "running"), ("n1", "running")]


async def test_an_eviction_does_not_keep_the_node_from_stopping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(tmp_path) as nodes:
        pause_before_boot(monkeypatch)
        vm_id = await nodes.request("web")
        await nodes.reach(vm_id, "attaching")
        with trio.move_on_after(1) as stopping:
            await evict(nodes[0].local, nodes[0].vmm, nodes.vm(vm_id), stop=False)
        assert stopping.cancelled_caught
