"""The end of some runs with two machines: the first is destroyed, and the user runs `formation recover` on the second."""

import random
from contextlib import closing

import pytest
import trio

from formation.client.stranded import StrandedRecovery, is_back
from formation.core.manifest import read_manifest
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.state.store.disk import DiskStore
from formation.testing.store import MemoryDisk, MemoryStore
from tests.sim.command_line import CommandLine
from tests.sim.nodes.early_start import check_completion
from tests.unit.node.nodes import eventually

CHANCE = 0.4
# A holder that was away or has refused a point is tried again within this time.
COPIED_S_MAX = 900
COMMAND = "formation recover"
_PATH = "/v1/cluster/recover"


async def maybe_lose_first(world, user):
    rng = random.Random(f"first machine {world.plan.seed}")
    if world.plan.node_count == 2 and not world.destroyed and (rng.random() < CHANCE or world.plan.ends_with_loss):
        await trio.sleep(rng.uniform(0, 10))
        was_whole = is_whole(world[0])
        await _destroy_first(world, noticed_s=rng.choice((0, 10, 40)), awaits_copies=True)
        world.trace(f"USER on n1: {COMMAND}")
        with pytest.MonkeyPatch.context() as patch:
            status, messages = await take_over(world, CommandLine(user._terminal, patch).run, "recover --yes")
        if status and was_whole:
            world.checks.fail("returns", f"{COMMAND} failed: {messages}")
        world.checks.fault_count -= 1
        await world.checks.check_return()
        # Until its data has arrived, a VM cannot repair the only copy, which a later step may damage.
        if world.plan.starts_early:
            await check_completion(world)


def is_whole(node):
    """Whether all services run. A recovery reports one that an interrupted command has left waiting, and so fails."""
    return all(is_back(node.vm_views.show(vm)) for vm in node.state.view.vms())


async def take_over(world, run, line):
    """Run a command that restarts the second node in a successor. Return its exit status and its messages."""

    async def restart():
        await world[1].state.lineage.switched.wait()
        await trio.sleep(1)
        await restart_in_successor(world, 1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(restart)
        status, _, messages = await run(line, at=1)
        nursery.cancel_scope.cancel()
    return status, messages


async def _destroy_first(world, *, noticed_s, awaits_copies):
    with trio.move_on_after(COPIED_S_MAX * awaits_copies):
        while not all(_is_safe(world, vm) for vm in world[1].state.view.vms()):  # noqa: ASYNC110 - no event says so
            await trio.sleep(1)
    world.trace("FAULT destroy n0")
    world.checks.fault_count += 1
    world.destroyed.add(0)
    await world.cut_power(0)
    await trio.sleep(noticed_s)
    hints = " ".join(warning["hint"] for warning in world[1].status.summary()["warnings"])
    if noticed_s and 0 in map(world.holder, world.records) and COMMAND not in hints:
        world.checks.fail("reports", f"status does not name the command: {hints}")


async def lose_first(world, user, *, awaits_copies=True):
    """Use the two separate commands, and return the result of `vm recover --all`."""
    await _destroy_first(world, noticed_s=10, awaits_copies=awaits_copies)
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
