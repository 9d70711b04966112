"""The end of some runs with three or four machines: one is destroyed, and the user runs `formation recover`."""

import random

import pytest
import trio

from tests.sim.command_line import CommandLine
from tests.sim.nodes.first_machine import COMMAND, COPIED_S_MAX, is_whole
from tests.sim.nodes.inbox import claim

CHANCE = 0.6


async def maybe_lose_one_of_many(world, user):
    plan, rng = world.plan, random.Random(f"last loss {world.plan.seed}")
    # With two architectures, the only other machine that could run a service may be the one without its copy.
    if plan.node_count < 3 or plan.arm or len(world.running) < plan.node_count:
        return
    if rng.random() >= CHANCE and not plan.ends_with_loss:
        return
    holders = {world.holder(vm_id) for vm_id in world.records} - {None}
    expendable = [index for index in world.running if plan.voter_count >= 3 or index >= plan.voter_count]
    lost = rng.choice([index for index in expendable if index in holders] or expendable)
    voters = [index for index in range(plan.voter_count) if index != lost]
    for node in world.running.values():
        await claim(node)
    with trio.move_on_after(COPIED_S_MAX):
        while not _has_copies(world, lost, seen_by=voters[0]):  # noqa: ASYNC110 - no event says so
            await trio.sleep(1)
    was_whole = is_whole(world[voters[0]])
    world.trace(f"FAULT destroy n{lost}")
    world.checks.fault_count += 1
    world.destroyed.add(lost)
    await world.cut_power(lost)
    await trio.sleep(rng.choice((0, 10, 40)))
    world.trace(f"USER on n{voters[0]}: {COMMAND}")
    with pytest.MonkeyPatch.context() as patch:
        status, _, messages = await CommandLine(user._terminal, patch).run("recover --yes", at=voters[0])
    if status and was_whole:
        world.checks.fail("returns", f"{COMMAND} failed: {messages}")
    world.checks.fault_count -= 1
    await world.checks.check_return()


def _has_copies(world, lost, *, seen_by):
    node = world[seen_by]
    vms = (vm for vm in node.state.view.vms() if world.holder(vm.vm_id) == lost)
    return all(node.vm_views.copies(vm).state in ("current", "off", "empty") for vm in vms)
