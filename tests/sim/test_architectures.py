"""Clusters of amd64 and arm64 nodes. `machines.py` has the invariants A1 and A2."""

import random
from contextlib import suppress

import pytest
import trio
from msgspec.structs import replace

from formation.core.errors import ConflictError, FormationError
from formation.core.event import (
    ImageBuilt,
    VmClaimed,
    VmDesired,
    VmRecovered,
    VmRedefined,
    VmRequested,
    VmSubmitted,
    VmUpdated,
    VolumeAdded,
)
from formation.core.event.pins import Pin
from formation.core.event.volumes import VolumeAttached, VolumeCreated, VolumeDetached
from formation.core.linux.architecture import AMD64, ARM64
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.member import AppMember
from formation.core.scaling import Scaling
from formation.core.spec import Cordon, Desired, Resources, VolumeSpec, WhenCutOff, definition_of
from formation.core.spec.architectures import image_fields, images_of
from formation.state.change_feed import Level
from tests.runner.tiers import sweep
from tests.sim.machines import ARM_PREFIX, TICK_S, InvariantError, cluster
from tests.unit.node.nodes import NO_IMAGE, USER, eventually, requested

pytestmark = pytest.mark.slow

ON_AMD, ON_ARM = {"amd64": NO_IMAGE}, {"arm64": ARM_PREFIX.ljust(len(NO_IMAGE), "0")}
DATA = VolumeSpec(name="data", size_gib=1, path="/data")
COPIED = {"volumes": (DATA,), "copies": CopyPolicy(every_s=10)}
FAILOVER_S = 15
STEP_COUNT = 6


def service(name, images, **fields):
    fields = {"app": AppMember(app="shop", service=name), "when_cut_off": WhenCutOff.STOP, **fields}
    size = {"vcpus": 1, "memory_mib": 256, "disk_gib": 1}
    return VmSubmitted(name=name, image_name=name, failover_s=FAILOVER_S, **size, **image_fields(images), **fields)


def redefinition(nodes, vm_id, images):
    return VmRedefined(definition=replace(definition_of(nodes.record(vm_id).spec), **image_fields(images)))


def guest(nodes, vm_id):
    return nodes.worlds[nodes.holder(vm_id)].processes[vm_id]


async def start(nodes, event):
    await nodes.settle(vm_id := await nodes.submit(event))
    return vm_id


async def set_cordon(nodes, index, cordon):
    node = nodes[index]
    await node.vmm.set_cordon(cordon)
    await node.state.append_event(nodes.advertisement(index, node), node.key.node_id)


async def through_api(nodes, event, vm_id=""):
    return await nodes[0].submitter.submit(nodes.sign(event, vm_id).signed.raw)


async def watch(nodes, duration_s):
    for _ in range(int(duration_s / TICK_S)):
        await trio.sleep(TICK_S)
        nodes.check_architectures()


async def play(folder, seed):
    """Hit VMs of each kind with random requests and faults. Any request may be refused, and every VM must run again."""
    rng = random.Random(f"architectures {seed}")
    count = rng.choice((3, 4))
    async with cluster(folder, voters=count, arm=rng.sample(range(count), rng.choice((1, 2))), seed=seed) as nodes:
        await eventually(lambda: all(node.state.view.has_level("0.3.0") for node in nodes.running.values()))
        replica = {"app": None, "replica": 1, "scaling": Scaling(service="pool", replicas_min=1, replicas_max=1)}
        requests = (
            service("web", ON_AMD | ON_ARM),
            service("pool-1", ON_AMD | ON_ARM, **replica),
            service("tool", rng.choice((ON_AMD, ON_ARM))),
            service("db", ON_AMD, **COPIED),
            service("store", ON_ARM, **COPIED),
        )
        vm_ids = [await nodes.submit(request) for request in requests]
        await watch(nodes, 15)
        for _ in range(STEP_COUNT):
            vm_id = rng.choice(vm_ids)
            await nodes.settle(vm_id)
            if nodes.record(vm_id).spec.volumes:
                nodes.write(vm_id)
            with suppress(FormationError):
                await step(nodes, rng, vm_id)
            await watch(nodes, 5)
        for vm_id in vm_ids:
            await nodes.settle(vm_id)


async def step(nodes, rng, vm_id):
    holder, other = nodes.holder(vm_id), rng.choice(nodes.keys).node_id
    match rng.choice(("lose", "lose", "drain", "drain", "move", "move_stopped", "recover", "update", "add_volume")):
        case "lose":
            await nodes.cut_power(holder)
            await watch(nodes, 3 * FAILOVER_S)
            await nodes.boot_machines(holder)
        case "drain":
            await set_cordon(nodes, holder, Cordon.DRAINING)
            await watch(nodes, FAILOVER_S)
            await set_cordon(nodes, holder, Cordon.OPEN)
        case "move":
            await nodes[holder].vmm.move_vm(vm_id, rng.choice(("", other)))
        case "move_stopped":
            generation = nodes.record(vm_id).spec.generation
            await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=generation + 1), vm_id)
            await watch(nodes, 5)
            with suppress(FormationError):
                await nodes[holder].vmm.move_vm(vm_id, rng.choice(("", other)))
            await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=generation + 2), vm_id)
        case "recover":
            await nodes.submit(VmRecovered(node_id=rng.choice(("", other))), vm_id)
        case "update":
            images = rng.choice((ON_AMD, ON_ARM, ON_AMD | ON_ARM))
            newer = {name: digest[:-1] + rng.choice("0123") for name, digest in images.items()}
            await nodes.submit(redefinition(nodes, vm_id, newer), vm_id)
        case "add_volume":
            await nodes.submit(VolumeAdded(volume=DATA), vm_id)


@pytest.mark.parametrize("seed", sweep(range(10), full=()))
async def test_the_invariants_hold(tmp_path, autojump_clock, seed):
    await play(tmp_path, seed)


@pytest.mark.deep("seeds")
@pytest.mark.parametrize(
    ("invariant", "changes"),
    [
        (
            "A1",
            {
                "vmm.allocator.scoring._lacks_architecture": lambda *_: "",
                "core.failover.suits": lambda *_: True,
                "state.machine.vms.why_cannot_run": lambda *_: "",
            },
        ),
        (
            "A2",
            {
                "core.spec.architectures.keeps_data": lambda _: False,
                "state.machine.specs.redefinition.keeps_data": lambda _: False,
            },
        ),
    ],
)
async def test_an_invariant_notices_a_broken_rule(tmp_path, autojump_clock, monkeypatch, invariant, changes):
    for name, value in changes.items():
        monkeypatch.setattr(f"formation.{name}", value)
    with pytest.raises(InvariantError, match=invariant):  # noqa: PT012 - either part may break it
        async with cluster(tmp_path, voters=3, arm=[2]) as nodes:
            vm_id = await start(nodes, service("db", ON_ARM))
            await nodes.submit(redefinition(nodes, vm_id, ON_AMD | ON_ARM if invariant == "A2" else ON_ARM), vm_id)
            await nodes.submit(VolumeAdded(volume=DATA), vm_id)
            await watch(nodes, 5)
            await nodes.cut_power(nodes.holder(vm_id))
            await watch(nodes, 4 * FAILOVER_S)


async def test_a_service_without_data_changes_architecture_and_a_database_waits(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3, arm=[2]) as nodes:
        db, web = await start(nodes, service("db", ON_ARM, **COPIED)), await start(nodes, service("web", ON_ARM))
        await eventually(lambda: nodes[0].state.view.pin(web) is Pin.PINNED)
        first = guest(nodes, web)
        assert "deploy it again with an image that also exists for linux/amd64" in nodes[0].diagnostics.check()["standby"].fix

        await nodes.submit(redefinition(nodes, web, ON_AMD | ON_ARM), web)
        await eventually(lambda: nodes[0].state.view.pin(web) is Pin.NONE)
        assert guest(nodes, web) is first
        assert nodes[0].diagnostics.check()["standby"].text.startswith("db has no standby: its data stays on arm64, and n")
        with pytest.raises(ConflictError, match="n0 runs amd64 VMs, not arm64") as refusal:
            await nodes[2].vmm.move_vm(web, nodes.keys[0].node_id)
        assert "formation vm recover web --to n0 --empty" in refusal.value.hint

        await set_cordon(nodes, 2, Cordon.DRAINING)
        await eventually(lambda: nodes.runs_on(web) in ([0], [1]))
        assert guest(nodes, web).request.architecture is AMD64
        assert nodes.runs_on(db) == [2]
        assert "arm64" in nodes[2].vm_views.show(nodes.record(db))["stays"]

        await nodes.cut_power(2)
        await trio.sleep(3 * FAILOVER_S)
        assert "its data stays on arm64" in nodes[0].vm_views.show(nodes.record(db))["reason"]
        with pytest.raises(ConflictError, match="cannot put db on n0, which runs amd64 VMs, not arm64"):
            await through_api(nodes, VmRecovered(node_id=nodes.keys[0].node_id), db)


@pytest.mark.deep("faults")
async def test_a_database_gets_its_copy_and_its_failover_on_its_own_architecture(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=4, arm=[2, 3]) as nodes:
        db = await start(nodes, service("db", ON_ARM, **COPIED))
        row, home = nodes.write(db), nodes.holder(db)
        await trio.sleep(30)
        assert nodes[0].state.view.backup_set(db).holders == (nodes.keys[5 - home].node_id,)
        assert "standby" not in nodes[0].diagnostics.check()
        await nodes.cut_power(home)
        await eventually(lambda: nodes.runs_on(db) == [5 - home], 120)
        assert nodes.rows(db) == [row]


@pytest.mark.deep("faults")
async def test_a_service_that_gains_a_volume_keeps_its_architecture_and_so_does_the_volume(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3, arm=[2]) as nodes:
        web = await start(nodes, service("web", ON_AMD | ON_ARM, require={"node": "n2"}))
        first = guest(nodes, web)
        await nodes.submit(VolumeCreated(name="data", size_gib=1), USER.account_id)
        await nodes.submit(VolumeAttached(volume=DATA), web)
        await eventually(lambda: nodes[0].state.view.volume(USER.account_id, "data").taken_ms > 0)
        assert images_of(nodes.record(web).spec) == ON_ARM
        assert guest(nodes, web) is first
        with pytest.raises(ConflictError, match="web has data from arm64, and the new image is given as amd64"):
            await nodes.submit(redefinition(nodes, web, {"amd64": NO_IMAGE[:-1] + "1"}), web)

        nodes.write(web)
        await nodes.submit(VolumeDetached(name="data"), web)
        await trio.sleep(10)
        with pytest.raises(ConflictError, match="volume data was written on arm64, and other is amd64"):
            await through_api(nodes, service("other", ON_AMD, volumes=(DATA,), named_volumes=("data",)))


@pytest.mark.deep("faults")
async def test_an_older_client_or_a_false_record_misplaces_nothing(tmp_path, autojump_clock):
    async def record(digest, **fields):
        size = Resources(vcpus=1, memory_mib=256, disk_gib=1)
        built = ImageBuilt(name="x", size_bytes=1, built_by=nodes.keys[0].node_id, resources=size, expose=(), **fields)
        await nodes[0].state.append_event(built, digest, level=Level.FINAL)

    async with cluster(tmp_path, voters=3, arm=[2]) as nodes:
        await record(ON_ARM["arm64"], architecture=ARM64.name)
        with pytest.raises(ConflictError, match="conflicts"):
            await record(ON_ARM["arm64"])
        unnamed = VmRequested(name="old", image=ON_ARM["arm64"], image_name="x", vcpus=1, memory_mib=256, disk_gib=1)
        with pytest.raises(ConflictError, match="is for arm64, but old would run it as amd64"):
            await through_api(nodes, unnamed)
        vm_id = await nodes.submit(unnamed)
        await eventually(lambda: "its image is for arm64" in nodes.record(vm_id).status.reason)
        assert nodes.runs_on(vm_id) == []

        web = await start(nodes, service("web", ON_AMD))
        with pytest.raises(ConflictError, match="is for arm64, but web would run it as amd64"):
            await through_api(nodes, VmUpdated(image=ON_ARM["arm64"]), web)
        await record(NO_IMAGE, architecture=ARM64.name)
        await through_api(nodes, VmUpdated(env={"A": "1"}), web)
        await nodes.cut_power(home := nodes.holder(web))
        await eventually(lambda: nodes.runs_on(web) == [1 - home], 120)

        waiting = await nodes.submit(service("waiting", ON_AMD, require={"node": "n2"}))
        assert "n2 runs arm64 VMs, not amd64" in nodes[2].vm_views.show(nodes.record(waiting))["reason"]
        with pytest.raises(ConflictError, match="runs arm64 VMs"):
            await nodes[2].state.append_event(VmClaimed(why="", ttl_ms=15_000), waiting, level=Level.FINAL)


@pytest.mark.deep("faults")
async def test_an_arm_node_offers_nothing_while_a_member_would_send_it_amd64_vms(tmp_path, autojump_clock):
    def offers():
        return nodes[0].state.view.node(nodes.keys[2].node_id).hypervisor

    async with cluster(tmp_path, voters=4, old=[1], arm=[2]) as nodes, trio.open_nursery() as nursery:
        nursery.start_soon(nodes[2].advertiser.follow_changes)
        await eventually(lambda: not offers())
        assert any(
            "takes no new VMs while other members are older: n1" in one["text"] for one in nodes[2].diagnostics.warnings()
        )
        with pytest.raises(ConflictError, match=r"vm\.requested needs version 0\.3\.0 on all nodes; older: n1"):
            await nodes.submit(requested(ON_ARM["arm64"], architecture=ARM64.name))
        nodes.versions[1] = nodes.versions[0]
        await set_cordon(nodes, 1, Cordon.OPEN)
        await eventually(offers)
        assert nodes.holder(await start(nodes, service("web", ON_ARM))) == 2
        nursery.cancel_scope.cancel()
