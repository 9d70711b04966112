"""Changes to a VM on complete nodes, from the signed intent to the guest and its reported status."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from formation.core.event import Event, VmDesired, VmRenamed, VmResized, VmUpdated, VolumeAdded, VolumeGrown, VolumeRemoved
from formation.core.spec import Desired, PortMap, Resources, VmRecord, VolumeSpec
from formation.vmm.hypervisor.hardware import Size
from tests.unit.node.asgi import Answer
from tests.unit.node.nodes import OTHER, Nodes, eventually, running

pytestmark = pytest.mark.slow

Clock = trio.abc.Clock
DATA = VolumeSpec(name="data", size_gib=10, path="/data")


async def post(nodes: Nodes, event: Event, vm_id: str, *, index: int = 0) -> Answer:
    return await nodes.client(index).post("/v1/intents", nodes.sign(event, vm_id).signed.raw)


async def settled(nodes: Nodes, vm_id: str, *, index: int = 0) -> VmRecord:
    """Return the VM once its holder has reported the latest revision."""

    def is_so() -> bool:
        vm = nodes[index].state.view.vm(vm_id)
        return vm is not None and vm.status.revision == vm.spec.revision

    await eventually(is_so)
    vm = nodes[index].state.view.vm(vm_id)
    assert vm is not None
    return vm


async def test_a_vm_grows_while_it_runs(tmp_path: Path, autojump_clock: Clock) -> None:
    """Any node accepts the change, and the reported size follows."""
    async with running(tmp_path, voters=4) as nodes:
        vm_id, guest = await nodes.boot()
        for event in (VmResized(vcpus=2, memory_mib=512), VolumeAdded(volume=DATA), VolumeGrown(name="data", size_gib=20)):
            assert (await post(nodes, event, vm_id, index=2)).status == 202
        vm = await settled(nodes, vm_id, index=2)
        assert (guest.size, guest.plugged) == (Size(vcpus=2, memory_mib=512), ["data"])
        assert vm.status.has == Resources(vcpus=2, memory_mib=512, disk_gib=21)
        assert (await post(nodes, VolumeRemoved(name="data"), vm_id)).status == 202
        await eventually(lambda: guest.plugged == [])


@pytest.mark.parametrize(
    ("event", "expected", "text"),
    [
        (VmResized(vcpus=9), (409, "conflict"), "node n0 lacks the capacity for this change: 9 vCPUs requested, 7 free"),
        (VolumeAdded(volume=VolumeSpec(name="big", size_gib=500, path="/big")), (409, "conflict"), "501GiB disk requested"),
        (VolumeGrown(name="data", size_gib=5), (404, "not_found"), "web has no volume 'data'"),
        (VmUpdated(image="sha256:" + "0" * 64), (404, "not_found"), "no node has image sha256:"),
        (VmRenamed(name="db"), (409, "conflict"), "a VM named 'db' already exists"),
        (VmRenamed(name="No"), (400, "usage"), "'No' is not a valid name"),
        (VmDesired(desired=Desired.RUNNING, generation=1), (409, "conflict"), "cannot start web: it is running"),
        (VmDesired(desired=Desired.PAUSED, generation=0, boot_generation=1), (400, "usage"), "boot_generation"),
    ],
)
async def test_an_impossible_change_is_rejected_with_a_hint(
    event: Event, expected: tuple[int, str], text: str, tmp_path: Path, autojump_clock: Clock
) -> None:
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        await nodes.create(await nodes.build(), "db")
        await eventually(lambda: sum(vm.status.phase == "running" for vm in nodes[0].state.view.vms()) == 2)
        answer = await post(nodes, event, vm_id)
        assert answer.error() == expected
        assert text in answer.json()["detail"]
        assert answer.json()["hint"]


async def test_an_update_reboots_the_guest(tmp_path: Path, autojump_clock: Clock) -> None:
    """One intent changes the image, environment and ports. A port that another VM publishes is a conflict."""
    async with running(tmp_path) as nodes:
        vm_id, guest = await nodes.boot()
        image = await nodes.build(name="newer")
        ports = (PortMap(80, "tcp", 8080),)
        update = VmUpdated(image=image, image_name="newer", env={"GREETING": "hi"}, publish=ports)
        assert (await post(nodes, update, vm_id)).status == 202
        await eventually(lambda: nodes.worlds[0].processes.get(vm_id, guest) is not guest)
        await nodes.phase(vm_id, "running")
        again, vm = nodes.worlds[0].processes[vm_id], await settled(nodes, vm_id)
        assert (vm.spec.image_name, vm.status.ports, vm.status.rest) == ("newer", ports, "")
        assert b"GREETING=hi" in again.request.config_cpio
        assert b"GREETING=hi" not in guest.request.config_cpio
        db = await nodes.create(image, "db")
        await nodes.phase(db, "running")
        refused = await post(nodes, VmUpdated(publish=ports), db)
        assert refused.error() == (409, "conflict")
        assert "another VM on the same node already publishes port 8080/tcp" in refused.json()["detail"]


async def test_a_change_sent_twice_is_applied_once(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        intent = nodes.sign(VolumeAdded(volume=DATA), vm_id).signed.raw
        assert [(await nodes.client().post("/v1/intents", intent)).status for _ in range(2)] == [202, 202]
        assert (await settled(nodes, vm_id)).spec.revision == 1


async def test_another_account_cannot_change_a_vm(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        answer = await nodes.client().post("/v1/intents", nodes.sign(VmResized(vcpus=2), vm_id, key=OTHER).signed.raw)
        assert answer.error() == (403, "denied")


async def test_pause_and_resume_and_restart(tmp_path: Path, autojump_clock: Clock) -> None:
    """Each is one intent. A paused VM cannot be paused again."""
    async with running(tmp_path) as nodes:
        vm_id, guest = await nodes.boot()
        assert (await post(nodes, VmDesired(desired=Desired.PAUSED, generation=1), vm_id)).status == 202
        await nodes.phase(vm_id, "paused")
        await eventually(lambda: guest.is_paused)
        answer = await post(nodes, VmDesired(desired=Desired.PAUSED, generation=2), vm_id)
        assert "cannot pause web: it is paused" in answer.json()["detail"]
        assert (await post(nodes, VmDesired(desired=Desired.RUNNING, generation=2), vm_id)).status == 202
        await nodes.phase(vm_id, "running")
        await eventually(lambda: not guest.is_paused)
        restart = VmDesired(desired=Desired.RUNNING, generation=3, boot_generation=3)
        assert (await post(nodes, restart, vm_id)).status == 202
        await eventually(lambda: nodes.worlds[0].processes.get(vm_id) not in (guest, None))
        assert guest.has_ended
