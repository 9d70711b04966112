"""A machine stops during an action of the user, and comes back with a damaged store or none. Its operator repairs it."""

import random

import trio

from formation.node.features.cluster.state_repair import StateRepair
from tests.sim.stores import HARMLESS, LOSSY, damage, read_files, small_segments, write_address_book, write_files
from tests.unit.node.nodes import now_ms

CHANCE = 0.2
REJOIN_S_MAX = 120


async def maybe_damage_store(world, user):
    rng = random.Random(f"store {world.plan.seed}")
    if rng.random() >= CHANCE or len(world.running) < len(world.keys):
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_damage_and_repair, world, rng)
        await user.update(rng.choice(("db", "web")))
    await user.reopen()
    await world.checks.check_return()
    for index, node in world.running.items():
        replica = node.state.replica
        if replica.state.banned or replica.equivocations.pending() or replica.lanes.banned_keys:
            world.checks.fail("crash", f"n{index} has proof that a node contradicted itself")


async def _damage_and_repair(world, rng):
    # On a single machine, the other kinds lose the user's commands.
    index, kind = rng.randrange(len(world.keys)), rng.choice(HARMLESS + LOSSY * (len(world.keys) > 1))
    await trio.sleep(rng.uniform(0, rng.choice((1, 10))))
    settings = world[index].settings
    world.trace(f"FAULT damage to the store of n{index}: {kind}")
    world.checks.fault_count += 1
    await rng.choice((world.kill, world.cut_power))(index)
    await trio.sleep(rng.choice((1, 8, 35)))
    write_address_book(settings.data_dir, world.node_ids[index], world.node_ids)
    with small_segments():
        damage(write_files(world.disks[index], settings.data_dir, world.manifest), kind, rng.random())
        report = StateRepair(settings, world.manifest, world.keys[index]).run(now_ms=now_ms())
        world.disks[index] = read_files(settings.data_dir, world.manifest)
    world.trace(f"FAULT ENDS with the repair action {report.action}")
    await world.boot_machines(index)
    with trio.move_on_after(REJOIN_S_MAX):
        while index not in world.running:  # noqa: ASYNC110 - no event says so
            await trio.sleep(1)
    if index not in world.running:
        world.checks.fail("returns", f"n{index} did not start after its repair")
    world.checks.fault_count -= 1
