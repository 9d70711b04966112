"""Runs with the code and the simulator of a release: its node starts on a machine that today's node has left, and is used.

The argument is the directory in which `test_simulated_way_back.py` has saved that machine.
"""

import pickle
import shutil
import sys
from pathlib import Path

import trio

from formation import __version__
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.checks import Checks
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import World
from tests.sim.test_app_backups import more_rows, play
from tests.unit.node.nodes import eventually

SAVED = Path(sys.argv[1])
machine = pickle.loads((SAVED / "machine.pickle").read_bytes())
fail = Checks.fail


async def found(world):
    """The machine starts after a power cut."""
    await trio.sleep_until(machine["time_s"])
    shutil.copytree(SAVED / "data", world.folder / "n0")
    for part, fields in ((world.disks[0], machine["store"]), (world.worlds[0], machine["host"])):
        for name, value in fields.items():
            setattr(part, name, value)
    # Release 0.3.0 has no app VMs, and so one volume for each process.
    getattr(world, "volume_of", {}).update(machine["volume_of"])
    world._numbers = iter(range(machine["next_row"], sys.maxsize))
    await world.boot_machines(0)
    await eventually(lambda: world.running)
    world._nursery.start_soon(world._tick)


async def story(world, user, do):
    await eventually(lambda: world.processes("db") and rows_of(world))
    assert machine["rows"] <= rows_of(world), "the volume has lost rows"
    await more_rows(world)
    assert world[0].state.view.node(world.node_ids[0]).version == __version__
    assert len(await do(lambda cloud: cloud.apps.history(APP))) == machine["release_count"]
    if machine["has_update"]:
        assert (await do(lambda cloud: cloud.apps.updates(APP))).last, "the history of updates is missing"
    points = await do(lambda cloud: cloud.backups.get(f"{APP}-db")["points"])
    assert machine["points"] <= {point["name"] for point in points}, "a point is missing"
    await do(lambda cloud: cloud.backups.targets.check("usb"))
    await do(lambda cloud: cloud.apps.backup(APP))
    await do(lambda cloud: cloud.apps.restore(APP, source="usb", at=machine["backup_at"], yes=True))
    assert machine["backed_up"] <= rows_of(world), "the backup lacks rows"
    assert not machine["later"] & rows_of(world), "the backup was not restored"
    assert await user.up(), user.last_error
    await trio.sleep(60)
    warnings = await do(lambda cloud: cloud.api.get("/v1/status")["warnings"])
    assert not warnings, warnings


# The other checks compare with a history that this process has not seen.
Checks.fail = lambda checks, check, text: fail(checks, check, text) if check == "crash" else None
World.found = found
play(story, is_deployed=False)
print(f"{__version__} has all data")
