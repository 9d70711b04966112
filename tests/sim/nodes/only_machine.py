"""The end of some runs with one machine: it is destroyed, and `formation recover` runs on a new one, during faults."""

import math
import random
import shutil
from functools import partialmethod

import pytest
import trio

from tests.sim.command_line import CommandLine
from tests.sim.nodes.app_backups import ATTEMPT_COUNT, PAUSE_S, rows_of
from tests.sim.nodes.faults import Faults
from tests.sim.nodes.first_machine import COMMAND
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP, Fault
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.nodes import Nodes

TARGET = "usb"
NEW_MACHINE_KEY = 100


class OnlyMachine:
    """Carries the rows of the last backup from the old machine's world to the new one's."""

    def __init__(self):
        self._old_world, self._rows = None, {}

    async def back_up(self, world, user):
        # An app that a fault has left unfinished is deployed again first.
        for _ in range(ATTEMPT_COUNT):
            if await user.up():
                break
        rows = {service: rows_of(world, service) for service in world.plan.stateful}

        def command(cloud):
            cloud.backups.targets.add(TARGET, str(world.folder / TARGET))
            cloud.apps.backup(APP)

        if not await user._run("app backup", command):
            world.checks.fail("returns", f"the last backup failed: {user.last_error}")
        self._old_world, self._rows = world, rows

    def destroy(self, directory):
        for path in (each for each in directory.iterdir() if each.name != TARGET):
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def use_new_key(self, patch):
        patch.setattr(Nodes, "__init__", partialmethod(Nodes.__init__, first_key=NEW_MACHINE_KEY))

    async def recover(self, world, user):
        world.trace("THE ONLY MACHINE IS REPLACED")
        shutil.rmtree(user._directory)
        world.continue_rows_of(self._old_world)
        await world.found()
        await claim(world[0])
        # A repeated restore replaces the writes that an unfinished one has taken.
        world.quiet.update(("db", "web"))
        await _insist(world, user)
        world.quiet.clear()
        await world.checks.check_return()
        for service, rows in self._rows.items():
            if lost := rows - rows_of(world, service):
                world.checks.fail("writes", f"{service} lacks the rows {sorted(lost)} of its backup")
        plan = await user._terminal.run(lambda cloud: cloud.apps.plan(user._directory, environ={}), 0)
        if plan.has_changes:
            world.checks.fail("returns", f"up would change the recovered app: {plan.plan.steps}")
        if not await user._run("app backup", lambda cloud: cloud.apps.backup(APP)):
            world.checks.fail("returns", f"the next backup failed: {user.last_error}")
        world.trace("END")
        world.checks.ended.set()


async def _insist(world, user):
    """The first attempt meets a fault, and may be interrupted. The user then repeats the same command."""
    rng = random.Random(f"only machine {world.plan.seed}")
    kind = rng.choice(("kill", "kill", "black_out", "crash_vm"))
    fault = Fault(kind=kind, service="db", is_elsewhere=False, after_events=rng.randrange(12), length_s=1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Faults(world).inject, fault)
        failure = await _attempt(world, user, intent_count_max=rng.choice((math.inf, rng.randint(1, 16))))
    for _ in range(ATTEMPT_COUNT):
        if not failure:
            return
        await trio.sleep(PAUSE_S)
        failure = await _attempt(world, user)
    world.checks.fail("returns", f"{COMMAND} keeps failing: {failure}")


async def _attempt(world, user, **interruption):
    """Return the messages of a failure."""
    world.trace(f"USER: {COMMAND}")
    with pytest.MonkeyPatch.context() as patch:
        try:
            line = f"recover --from {world.folder / TARGET} --yes"
            status, _, messages = await CommandLine(user._terminal, patch).run(line, **interruption)
        except Interrupted:
            status, messages = 1, "interrupted"
    world.trace(f"USER: {COMMAND} ended with {status}")
    return messages if status else ""
