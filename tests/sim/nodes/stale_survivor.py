"""The end of some runs with two machines: the second misses the rest of a deployment, and then recovers the cluster alone.

The first returns with disks whose placement the successor may not know. It has a random stream of its own.
"""

import random
import re

import trio

from formation.core.event import NodeAdmitted
from formation.state.change_feed import Level
from tests.sim.nodes.first_machine import recover_cluster

CHANCE = 0.3
WRITE_S = 15
# The disks of unknown VMs have been retained by then. Until that, the simulated hypervisor has no files to list.
RETAINED_S = 60
ATTEMPT_COUNT = 4
# About those of a deployment.
HEIGHT_COUNT_MAX = 14


async def maybe_recover_from_stale_state(world, user):
    rng = random.Random(f"stale survivor {world.plan.seed}")
    if (world.plan.node_count, world.plan.voter_count) == (2, 1) and not world.down and rng.random() < CHANCE:
        await recover_from_stale_state(world, user, rng.choice((user.redeploy, user.update)), rng)


async def recover_from_stale_state(world, user, action, rng, *, height_count=0):
    """The second machine sees `height_count` heights of the action, or a random number of them."""

    async def fall_behind(height):
        while world[1].state.status().height < height:  # noqa: ASYNC110 - no event says so
            await trio.sleep(0.005)

    async def lose_second():
        drawn = rng.randint(1, HEIGHT_COUNT_MAX)
        with trio.move_on_after(WRITE_S):
            await fall_behind(world[1].state.status().height + (height_count or drawn))
        world.trace("FAULT n1 falls behind")
        await world.cut_power(1)

    world.checks.fault_count += 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lose_second)
        await action("db")
    await user.up()
    await trio.sleep(WRITE_S)
    await world.cut_power(0)
    await world.boot_machines(1)
    await trio.sleep(rng.choice((10, 40)))
    if rng.random() > 0.5:
        await user._stop("db")
    former, world.checks.has_two_clusters = world.manifest, True
    await recover_cluster(world, user, 1)
    await trio.sleep(rng.choice((0, 10, 60)))
    world.manifest = former
    await world.boot_machines(0)
    await trio.sleep(10)
    await recover_cluster(world, user, 0, follow="n1")
    await world[1].state.append_event(NodeAdmitted(), world.node_ids[0], level=Level.FINAL)
    await trio.sleep(RETAINED_S)
    await _bring_back(world, user)
    world.checks.has_two_clusters = False
    world.checks.fault_count -= 1
    await world.checks.check_return()
    world.checks.check_disks()


async def _bring_back(world, user):
    """Run `up`, and only the commands that it or a VM's status names."""
    for _ in range(ATTEMPT_COUNT):
        if await user.up():
            return
        said = " ".join((user.last_error, *(world[1].vm_views.show(vm)["reason"] for vm in world[1].state.view.vms())))
        for name in re.findall(r"formation vm delete (\S+) &&", said):
            await user._run(f"vm delete {name}", lambda cloud, name=name: cloud.vms.get(name).delete())
        for name, disk_id in re.findall(r"formation volume recover (\S+) --disk ([\w-]+)", said):
            await user._run(f"volume recover {name}", lambda c, given=(name, disk_id): c.volumes.recover_from_disk(*given))
        for name in sorted(set(re.findall(r"formation vm recover ([\w-]+)", said))):
            await user._run(f"vm recover {name}", lambda cloud, name=name: cloud.vms.get(name).recover())
    world.checks.fail("returns", f"up keeps failing: {user.last_error}")
