"""The end of some runs with two machines: the first is destroyed, and the user gives two commands on the second."""

import random
from contextlib import closing

import trio

from formation.client.stranded import StrandedRecovery
from formation.core.manifest import read_manifest
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.state.store.disk import DiskStore
from formation.testing.store import MemoryDisk, MemoryStore
from tests.unit.node.nodes import eventually

CHANCE = 0.4
# A holder that was away or has refused a point is tried again within this time.
COPIED_S_MAX = 900
COMMAND = "formation recover"
_PATH = "/v1/cluster/recover"


async def maybe_lose_first(world, user):
    rng = random.Random(f"first machine {world.plan.seed}")
    if world.plan.node_count == 2 and not world.destroyed and rng.random() < CHANCE:
        await trio.sleep(rng.uniform(0, 10))
        await lose_first(world, user, noticed_s=rng.choice((10, 10, 40)))
        await world.checks.check_return()


async def lose_first(world, user, *, noticed_s=10, awaits_copies=True):
    """Return the result of `vm recover --all`."""
    with trio.move_on_after(COPIED_S_MAX * awaits_copies):
        while not all(_is_safe(world, vm) for vm in world[1].state.view.vms()):  # noqa: ASYNC110 - no event says so
            await trio.sleep(1)
    world.trace("FAULT destroy n0")
    world.checks.fault_count += 1
    world.destroyed.add(0)
    await world.cut_power(0)
    await trio.sleep(noticed_s)
    hints = " ".join(warning["hint"] for warning in world[1].status.summary()["warnings"])
    if 0 in map(world.holder, world.records) and COMMAND not in hints:
        world.checks.fail("reports", f"status does not name the command: {hints}")
    items = []

    def recover_all(cloud):
        recovery = StrandedRecovery(cloud.api, cloud._find_signer())
        items.extend(recovery.apply(recovery.plan()))

    await recover_cluster(world, user, 1)
    if not await user._run("vm recover --all", recover_all) or (awaits_copies and any(item.problem for item in items)):
        world.checks.fail("returns", f"vm recover --all failed: {items}")
    world.checks.fault_count -= 1
    return items


def _is_safe(world, vm):
    return world.holder(vm.vm_id) != 0 or world[1].vm_views.copies(vm).state in ("current", "off", "empty")


async def recover_cluster(world, user, index, **request):
    """Found or follow a successor, and restart the node in it."""

    def command(cloud):
        cloud.api.post_json(_PATH, request | {"confirm": cloud.api.post_json(_PATH, request)["plan"]})

    if not await user._run("cluster recover", command, at=index):
        world.checks.fail("returns", "cluster recover failed")
    await restart_in_successor(world, index)


async def restart_in_successor(world, index):
    """Do what a node's process does by itself."""
    await world.kill(index)
    directory = world.folder / f"n{index}"
    (directory / "network.toml").write_text(world.manifest.to_toml())
    world.manifest = read_manifest(manifest_in_force(directory / "network.toml", directory))
    world.disks[index] = MemoryDisk()
    with (
        closing(DiskStore(state_folder(directory, world.manifest))) as source,
        closing(MemoryStore(world.disks[index])) as target,
    ):
        for store in (target, source):
            store.open(world.manifest.network_id)
            loaded = store.load()
        target.checkpoint(loaded.meta, dict(loaded.buckets), list(loaded.records))
    await world.boot_machines(index)
    await eventually(lambda: index in world.running)
