"""Carries out a plan, and records its trace."""

import gc
import hashlib
import math
import sys
import traceback
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio

from formation import supervision
from formation.net.routed import service as routed
from formation.state.sync import service as sync
from tests.runner.virtual_time import virtual_time
from tests.sim.nodes.app_backups import back_up_and_restore, fake_images
from tests.sim.nodes.clock import JumpingClock, TickingClock
from tests.sim.nodes.damaged_store import maybe_damage_store
from tests.sim.nodes.early_start import SHORT_BLOCK_S, check_completion, start_early
from tests.sim.nodes.faults import Faults
from tests.sim.nodes.first_machine import maybe_lose_first
from tests.sim.nodes.kept_projects import hide_directory
from tests.sim.nodes.last_loss import maybe_lose_one_of_many
from tests.sim.nodes.lost_volumes import lose_volume
from tests.sim.nodes.memory_hog import maybe_hog_memory
from tests.sim.nodes.on_host import allow_on_host
from tests.sim.nodes.only_machine import OnlyMachine
from tests.sim.nodes.pinned import maybe_cut_off_pinned
from tests.sim.nodes.plan import Plan
from tests.sim.nodes.runaway import maybe_run_away
from tests.sim.nodes.stale_survivor import maybe_recover_from_stale_state
from tests.sim.nodes.system import RUNNING_AS, simulated_system
from tests.sim.nodes.task_errors import is_injected
from tests.sim.nodes.user import User
from tests.sim.nodes.world import World

# Lets the nodes notice the last fault, and act on the last command.
SETTLE_S = 6


class Trace:
    def __init__(self, directory):
        self.lines = []
        """(time, whether it is from a node's log, text)"""
        self.changed = trio.Event()
        self._directory = str(directory)

    def __call__(self, text, *, is_log=False):
        self.lines.append((trio.current_time(), is_log, text.replace(self._directory, "")))
        if not is_log:
            self.changed.set()
            self.changed = trio.Event()


@dataclass(frozen=True)
class Result:
    plan: Plan
    lines: list
    check: str = ""
    """The check that failed, if any."""
    message: str = ""

    @property
    def trace_hash(self):
        return hashlib.sha256(repr([line for line in self.lines if not line[1]]).encode()).hexdigest()[:16]

    def describe(self, *, has_logs=False, module="tests.sim.nodes"):
        plan = self.plan
        lines = [f"{plan.node_count} nodes, of which {plan.voter_count} vote", *(f"{k}: {v}" for k, v in plan.services.items())]
        lines += [f"{at_s:8.3f} {text}" for at_s, is_log, text in self.lines if has_logs or not is_log]
        return "\n".join([*lines, f"trace {self.trace_hash}; replay: python -m {module} --seed {plan.seed} --logs"])


def run(plan, mutation=None, *, play=None):
    """Return the `Result`. `mutation` is called with a `MonkeyPatch`, and `play` replaces the plan's episodes."""
    clock = TickingClock(plan.seed) if plan.has_ticking_clock else JumpingClock()
    # Everything that a run allocates stays in the youngest generation, and is collected once.
    gc.disable()
    try:
        with TemporaryDirectory(prefix="sim-", dir="/dev/shm") as directory, virtual_time(plan.seed):
            if plan.ends_with_loss and plan.node_count == 1:
                return _run_on_two_machines(plan, mutation, Path(directory), clock)
            return trio.run(_run, plan, mutation, Path(directory), play or _play, clock=clock)
    finally:
        gc.enable()


def _run_on_two_machines(plan, mutation, directory, clock):
    """The second one founds a new cluster, and shares only the backup disk with the first."""
    machine = OnlyMachine()

    async def play_first(world, user):
        await _play_episodes(world, user, Faults(world))
        await machine.back_up(world, user)
        world.checks.ended.set()

    async def both():
        first = await _run(plan, mutation, directory, play_first)
        if first.check:
            return first
        machine.destroy(directory)
        with pytest.MonkeyPatch.context() as patch:
            machine.use_new_key(patch)
            second = await _run(plan, mutation, directory, machine.recover)
        return replace(second, lines=first.lines + second.lines)

    return trio.run(both, clock=clock)


def play_story(story, *, node_count):
    """Run `story(world, user)` on nodes without an app or faults."""

    async def whole(world, user):
        await story(world, user)
        world.checks.ended.set()

    fields = {"services": {}, "stateful": (), "quiet": (), "episodes": (), "sync_slowdown": 5, "run_s_max": math.inf}
    result = run(Plan(seed=1, node_count=node_count, voter_count=1, **fields), play=whole)
    assert not result.check, result.message


async def _run(plan, mutation, directory, play):
    trace = Trace(directory)

    def on_log(level, fields):
        if (hypervisor := RUNNING_AS.get()) is not None and not hypervisor.is_killed:
            error = sys.exception() if fields.get("exc_info") is True else fields.get("exc_info")
            trace(f"    n{hypervisor.index} {level} {fields.pop('event')} {fields}", is_log=True)
            if error is not None and not is_injected(error):
                text = "".join(traceback.format_exception(error))
                world.checks.fail("crash", f"n{hypervisor.index} logged an unexpected exception: {text}")

    with simulated_system(on_log) as patch:
        patch.setattr(sync, "INTERVAL_S", sync.INTERVAL_S * plan.sync_slowdown)
        patch.setattr(routed, "bound_ports", lambda *_, **__: set())
        hide_directory(patch, directory)
        # `on_log` sees every fault, and tells the injected ones from the others.
        patch.setattr(supervision, "LOG_INTERVAL_S", 0)
        patch.delenv(supervision.FAULT_FILE_VARIABLE, raising=False)
        fake_images(patch)
        if plan.starts_early:
            start_early(patch, block_s=SHORT_BLOCK_S)
        if mutation is not None:
            mutation(patch)
        async with trio.open_nursery() as nursery:
            world = World(directory, nursery, plan, trace)
            world.checks.watch_points(patch)
            nursery.start_soon(play, world, User(world, patch))
            with trio.move_on_after(plan.run_s_max) as limit:
                await world.checks.ended.wait()
            if limit.cancelled_caught:
                world.checks.fail("crash", "a command or a node hangs")
            result = Result(plan, list(trace.lines), *world.checks.failure or ())
            for index, hypervisor in world.hypervisors.items():
                hypervisor.kill()
                world.disks[index].is_full = False
            nursery.cancel_scope.cancel()
    return result


async def _play_episodes(world, user, faults):
    await world.found()
    await world.inbox.subscribe()
    await allow_on_host(world)
    for episode in world.plan.episodes:
        async with trio.open_nursery() as nursery:
            for fault in episode.faults:
                nursery.start_soon(faults.inject, fault)
            if episode.action:
                await getattr(user, episode.action)(episode.service)
        await trio.sleep(episode.rest_s)
        await user.reopen()
    world.trace("THE FAULTS HAVE ENDED")
    world.quiet.clear()
    await trio.sleep(SETTLE_S)
    await user.reopen()
    await user.replace_destroyed()
    await world.checks.check_return()
    if world.plan.starts_early:
        await check_completion(world)
    await world.checks.check_leaks()
    if any(fault.kind in ("starve", "fail_task") for episode in world.plan.episodes for fault in episode.faults):
        await world.checks.check_copying()


async def _play(world, user):
    faults = Faults(world)
    await _play_episodes(world, user, faults)
    if world.plan.ends_with_loss:
        await (maybe_lose_first if world.plan.node_count == 2 else maybe_lose_one_of_many)(world, user)
        world.checks.check_disks()
        assert world.destroyed
    else:
        await _play_endings(world, user, faults)
    world.trace("END")
    world.checks.ended.set()


async def _play_endings(world, user, faults):
    await maybe_cut_off_pinned(world, user)
    await maybe_run_away(world)
    await maybe_damage_store(world, user)
    await maybe_lose_first(world, user)
    world.checks.check_disks()
    await faults.damage_copy()
    await lose_volume(world, user)
    await world.inbox.check_outage()
    await back_up_and_restore(world, user)
    await maybe_hog_memory(world)
    await maybe_recover_from_stale_state(world, user)
    await maybe_lose_one_of_many(world, user)
