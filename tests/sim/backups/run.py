"""Runs the owner's story for a seed."""

import functools
import random
import sys

import trio

from formation.backup.target.record import WriterKey
from tests.sim.backups.disks import files_in
from tests.sim.backups.folder_owner import FolderOwner
from tests.sim.backups.guests import SERVICES
from tests.sim.backups.owner import Owner
from tests.sim.nodes import run as nodes
from tests.sim.nodes.plan import Plan

FIRST_FOLDER_SEED = 30_000_000
"""From this seed on, the app also keeps state in host folders."""
OTHER_BACKUP_COUNT = 16
OTHER_INTERVAL_S = 4


def play(story, *, seed=1, node_count=1, voter_count=1, mutation=None, owner_type=Owner, **options):
    """Run `story(owner)`, and return the `Result`."""
    patches = []

    async def whole(world, user):
        if mutation is not None:
            mutation(patches[0])
        await story(owner_type(world, user, patches[0], **options))
        world.checks.ended.set()

    fields = {"services": {}, "stateful": (), "quiet": SERVICES, "episodes": (), "sync_slowdown": 5}
    return nodes.run(Plan(seed=seed, node_count=node_count, voter_count=voter_count, **fields), patches.append, play=whole)


@functools.cache
def other_machines_backups():
    """Return the time and the files of each backup that another cluster makes of the same app, with the same key."""
    backups = []

    async def story(owner):
        # Simulated clusters all have the same node keys, and would deploy in the same millisecond.
        await trio.sleep(0.123)
        owner.patch.setattr(WriterKey, "derive", lambda key, _, derive=WriterKey.derive: derive(key, "another node"))
        await owner.set_up(["usb"])
        for _ in range(OTHER_BACKUP_COUNT):
            await owner.back_up()
            folder, taken_ms = owner.targets["usb"], owner.backups[-1].taken_ms
            paths = [*files_in(folder / "packs"), *folder.glob(f"backups/*.{taken_ms}.*")]
            backups.append((taken_ms, {path.relative_to(folder): path.read_bytes() for path in paths}))
            await trio.sleep(OTHER_INTERVAL_S)

    result = play(story, seed=1 << 30, first_row=1_000_000)
    assert not result.check, result.describe()
    return backups


def run(seed, mutation=None, actions=()):
    rng, other_backups = random.Random(f"backups {seed}"), other_machines_backups()

    async def story(owner):
        owner.other_backups = other_backups
        # Simulated volumes have one block, which would never be worth a precopy. Release 0.3.0 has no such module.
        if rng.random() < 0.5 and (export := sys.modules.get("formation.node.features.backups.capture.export")):
            owner.patch.setattr(export, "SPOOLED_SIZE_MAX_BYTES", 0)
        # Nor would they be too large for a point beside the backup.
        if rng.random() < 0.7 and (points := sys.modules.get("formation.node.features.backups.targets.points")):
            owner.patch.setattr(points, "needs_little_space", lambda *_: False)
            owner.patch.setattr(points, "has_ample_room", lambda *_: False)
        await owner.play(actions)

    if seed >= FIRST_FOLDER_SEED:
        node_count = 2 if {"lose_machine", "await_copy"}.intersection(actions) else rng.choice((1, 1, 2))
        return play(story, seed=seed, node_count=node_count, mutation=mutation, owner_type=FolderOwner)
    return play(story, seed=seed, node_count=rng.choice((1, 1, 1, 1, 2)), mutation=mutation)
