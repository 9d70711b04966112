"""A last episode, in which the app is backed up and restored during faults. It has a random stream of its own."""

import math
import random
from types import SimpleNamespace

import trio

from formation.core.spec.containers import mounted_volumes
from formation.node.features.backups.points import imports
from formation.node.features.backups.points.imports import PointImports
from formation.node.features.backups.targets import contents
from formation.pack.oci.layout import BundleFile
from tests.sim.nodes.faults import Faults
from tests.sim.nodes.plan import APP, Fault
from tests.sim.nodes.user import TIMEOUT_S

CHANCE = 0.2
ATTEMPT_COUNT = 8
PAUSE_S = 20


def fake_images(patch):
    async def bundle_image(_local, _copies, _pack, digest, **_):
        return SimpleNamespace(files=[BundleFile(name="index.json", size_bytes=len(digest), data=digest.encode())])

    async def add_image(_, digest, layout):
        assert (layout / "index.json").read_text() == digest

    patch.setattr(contents, "bundle_image", bundle_image)
    # The simulated client gets a job's lines only at its end, so this wait for the client always runs out.
    patch.setattr(imports, "RECORD_WAIT_S", 1.0)
    patch.setattr(PointImports, "add_image", add_image)


def rows_of(world, service="db"):
    return {row for process in world.processes(service) for row in process.rows}


def restore(world, cloud, on_progress=None, **options):
    """Restore the app, and tell the checks which content its owner has chosen. Return that of the database."""
    plan, chosen = cloud.apps.plan_restore(APP, **options), {}
    for volume in plan.found.backup.volumes:
        for service in (
            each for each in plan.target.services if volume.name in (*each.spec.named_volumes, *mounted_volumes(each.spec))
        ):
            chosen[service.name] = world.checks.allow_restore(service.name, "", volume.root)
    cloud.apps.apply_restore(plan, yes=True, timeout_s=TIMEOUT_S, on_progress=on_progress)
    return chosen.get("db", set())


async def back_up_and_restore(world, user):
    """Each command may be hit by a fault and repeated. The database must return with the rows of its backup."""
    rng, faults, restored = random.Random(f"backup {world.plan.seed}"), Faults(world), []
    is_whole = all(any(vm.model.is_healthy for vm in world.processes(name)) for name in ("db", "web"))
    if rng.random() >= CHANCE or world.destroyed or not is_whole or not await user.up():
        return
    at, saved = rng.choice(sorted(world.running)), rows_of(world)

    async def insist(title, command):
        kind = rng.choice(("kill", "kill", "black_out", "crash_vm"))
        fault = Fault(kind=kind, service="db", is_elsewhere=rng.random() < 0.5, after_events=rng.randrange(12), length_s=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(faults.inject, fault)
            is_done = await user._run(title, command, at=at, intent_count_max=rng.choice((math.inf, rng.randint(1, 12))))
        for _ in range(ATTEMPT_COUNT):
            if is_done:
                return
            await trio.sleep(PAUSE_S)
            is_done = await user._run(title, command, at=at)
        world.checks.fail("returns", f"{title} keeps failing")

    if rng.random() < 0.7:
        await insist("target add", lambda cloud: cloud.backups.targets.add("usb", str(world.folder / "usb")))
    await insist("app backup", lambda cloud: cloud.apps.backup(APP))
    await trio.sleep(5)
    await insist("app restore", lambda cloud: restored.append(restore(world, cloud)))
    await world.checks.check_return()
    if restored and not saved <= restored[-1] <= rows_of(world):
        world.checks.fail("writes", f"the app has the rows {sorted(rows_of(world))}, and had {sorted(saved)} before its backup")
    world.checks.check_disks()
