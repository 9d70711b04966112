"""VMs that no other node could take over."""

from dataclasses import replace
from itertools import count
from unittest.mock import AsyncMock

import pytest
import trio

from formation.core.errors import ConflictError
from formation.core.event import VmClaimed, VmRecovered
from formation.core.event.pins import Pin, VmPinned
from formation.state.change_feed import Level
from tests.runner.tiers import sweep
from tests.sim.machines import cluster
from tests.sim.nodes.mutations import Mutation
from tests.sim.nodes.pinned import cut_off_pinned
from tests.sim.nodes.plan import draw_plan
from tests.sim.nodes.run import run
from tests.unit.node.nodes import advertised, eventually

pytestmark = pytest.mark.slow


def run_episode(end, race, mutation=None):
    async def play(world, user):
        await world.found()
        await user.up()
        # The world reads the records once per tick.
        await eventually(lambda: any(vm.status.phase == "running" for vm in world.vms_of("db")))
        await cut_off_pinned(world, user, end=end and getattr(world, end), race=race)
        world.checks.ended.set()

    plans = map(draw_plan, count())
    plan = next(p for p in plans if p.node_count == 3 and not p.liar)
    # Without a volume, nothing but the pin keeps other nodes from starting it.
    db = plan.services["db"] | {"volumes": [], "x-formation": {"failover": "20s", "when_cut_off": "stop"}}
    return run(replace(plan, services={"db": db}, stateful=()), mutation, play=play)


@pytest.mark.deep("faults")
@pytest.mark.parametrize("race", [None, *Pin])
@pytest.mark.parametrize("end", [None, "kill", "cut_power"])
def test_lifting_the_restriction_starts_no_second_instance(end, race):
    result = run_episode(end, race)
    assert not result.check, result.describe()
    assert "the only host of shop-db" in result.describe()


@pytest.mark.deep("seeds")
@pytest.mark.parametrize(
    "changes",
    [
        {"vmm.service.pins.Pins._is_wanted": lambda *_: False},
        {
            "vmm.allocator.placement.Placer.is_pinned": lambda *_: False,
            "state.machine.placement_rules.pin_of": lambda _: Pin.NONE,
            # Without its secrets, which an excluded node deletes, the second instance could not boot.
            "vmm.secrets.SecretStore._drop": AsyncMock(),
        },
    ],
    ids=["never-pinned", "pin-ignored"],
)
def test_a_check_notices_a_broken_pin(changes):
    assert run_episode(None, None, Mutation("once", 0, changes).apply).check == "once"


async def advertise(nodes, index, **changes):
    node = nodes[index]
    await node.state.append_event(advertised(node, version=nodes.versions[index], **changes), node.key.node_id)


@pytest.mark.parametrize("cause", sweep(["witnesses", "labels"]))
async def test_a_new_host_does_not_take_a_pinned_vm_until_its_owner_recovers_it(tmp_path, autojump_clock, cause):
    async with cluster(tmp_path, voters=3) as nodes:
        suiting, unsuiting = {"labels": {"site": "attic"}}, {"hypervisor": ""} if cause == "witnesses" else {}
        for index, changes in enumerate((unsuiting, unsuiting, suiting)):
            await advertise(nodes, index, **changes)
        await trio.sleep(1)
        vm_id = await nodes.run_vm(failover_s=15, require={} if cause == "witnesses" else suiting["labels"])
        await eventually(lambda: nodes[2].state.view.pin(vm_id) is Pin.PINNED)
        nodes.protect(vm_id)
        nodes.partition(2)
        await advertise(nodes, 1, **suiting)
        await trio.sleep(25)
        with pytest.raises(ConflictError, match="pinned"):
            await nodes[1].state.append_event(VmClaimed(why="", ttl_ms=15_000), vm_id, level=Level.FINAL)
        await nodes.kill(2)
        await trio.sleep(20)
        nodes.check()
        assert nodes.runs_on(vm_id) == [2]
        assert "formation vm recover db" in nodes[0].vm_views.show(nodes.record(vm_id))["reason"]

        await nodes.submit(VmRecovered(), vm_id)
        await eventually(lambda: nodes.runs_on(vm_id) == [1, 2])
        assert nodes[0].state.view.pin(vm_id) is Pin.NONE


@pytest.mark.deep("faults")
async def test_a_holder_cannot_pin_a_vm_that_another_node_could_take(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3) as nodes:
        vm_id = await nodes.run_vm(failover_s=15)
        for index in range(3):
            with pytest.raises(ConflictError, match="could take" if index == nodes.holder(vm_id) else "not the holder"):
                await nodes[index].state.append_event(VmPinned(pin=Pin.ENDING), vm_id, level=Level.FINAL)
