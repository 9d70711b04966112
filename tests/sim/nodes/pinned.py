"""An episode of some runs: the only machine that may run a service is cut off, and the owner lifts that restriction."""

import random

import trio

from formation.core.event import VmRestricted
from formation.core.event.pins import Pin
from formation.core.failover import policy_of
from formation.core.spec import Desired, WhenCutOff

CHANCE = 0.3
# Several sweeps of a node.
NOTICE_S = 20
# Twice the failover delay of the plans.
OUTAGE_S = 45


async def maybe_cut_off_pinned(world, user):
    rng = random.Random(f"pinned {world.plan.seed}")
    if world.plan.voter_count >= 3 and not world.destroyed and rng.random() < CHANCE:
        race = rng.choice((None, None, Pin.PINNED, Pin.ENDING, Pin.NONE))
        await cut_off_pinned(world, user, end=rng.choice((None, world.kill, world.cut_power)), race=race)


async def cut_off_pinned(world, user, *, end=None, race=None):
    """Play the episode.

    Args:
      end: ends the node at the start of the outage, after which it starts without a quorum.
      race: the restriction is lifted before the outage, which begins when another node sees this pin.
    """
    vms = [vm for service in ("web", "db") for vm in world.vms_of(service) if vm.spec.desired is Desired.RUNNING]
    vms = [world.records[world.enclosing(vm.vm_id)] for vm in vms]
    vm = next((vm for vm in vms if policy_of(vm.spec).when_cut_off is WhenCutOff.STOP and not vm.spec.sleep_after_s), None)
    if vm is None or vm.status.phase != "running":
        return
    home = world.holder(vm.vm_id)
    other = world[min(set(world.running) - {home})]
    await world.submit(VmRestricted(only_on=(world.node_ids[home],)), vm.vm_id)
    await trio.sleep(NOTICE_S)
    if race:
        await world.submit(VmRestricted(only_on=()), vm.vm_id)
        with trio.move_on_after(NOTICE_S):
            while other.state.view.pin(vm.vm_id) is not race:  # noqa: ASYNC110 - it must be seen before the holder acts on it
                await trio.sleep(0.002)
    world.trace(f"FAULT partition n{home}, the only host of {vm.spec.name}")
    world.checks.fault_count += 1
    world.partition(home)
    if end:
        await end(home)
        await world.boot_machines(home)
    if not race:
        await world.submit(VmRestricted(only_on=()), vm.vm_id)
    await trio.sleep(OUTAGE_S)
    # A service that needs a database on another machine may have failed.
    if not race and (vm.vm_id not in world.worlds[home].processes and vm.spec.app.service != "web"):
        world.checks.fail("once", f"no other node could take {vm.spec.name} over, but it does not run on n{home}")
    world.partition()
    world.checks.fault_count -= 1
    await world.checks.check_return()
    with trio.move_on_after(3 * NOTICE_S):
        while other.state.view.pin(vm.vm_id) is not Pin.NONE:  # noqa: ASYNC110 - no event says so
            await trio.sleep(1)
        return
    world.checks.fail("returns", f"{vm.spec.name} can run anywhere, but its failover stays suspended")
