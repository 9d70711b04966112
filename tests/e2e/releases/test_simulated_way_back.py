"""A release's node takes over the app, points and backups that today's node has written in its trial period.

Both nodes are simulated, each by the simulator of its own version, so this needs no guest.
"""

import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from formation import __version__
from formation.api.state import CREATE_CHECKPOINT
from formation.apps.updates import stages
from formation.core.files.formats import encode_file
from formation.core.model.trial_period import FILE_NAME, TrialRecord
from formation.releases import Capability
from tests.e2e.test_upgrade import NEWEST, RELEASES, unpack
from tests.runner.tiers import sweep
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import World
from tests.sim.test_app_backups import DB, more_rows, play
from tests.sim.updates.registry import POLICY, Registry, history_of

pytestmark = pytest.mark.slow


def begin_in_trial_period(monkeypatch, previous):
    async def found(world, real=World.found):
        record = TrialRecord(network_id=world.manifest.network_id.hex(), version=__version__, oldest=previous, served_s=0)
        (world.folder / "n0").mkdir()
        (world.folder / "n0" / FILE_NAME).write_bytes(encode_file(record))
        await real(world)

    monkeypatch.setattr(World, "found", found)


async def reject_an_update(world, do, patch):
    """The node then has the history of an unattended update, a rejected image, and the disks that it has left."""
    for name in ("WATCH_MS", "WATCH_EVERY_MS"):
        patch.setattr(stages, name, 5_000)
    await Registry(world, patch).move({DB["image"]: "bad-live"})
    await do(lambda cloud: cloud.apps.set_updates(APP, POLICY))
    while history_of(world).last is None or history_of(world).attempt:  # noqa: ASYNC110 - there is no event
        await trio.sleep(1)
    await do(lambda cloud: cloud.apps.set_updates(APP, None))


def live_and_save(saved, patch, version):
    has_app_vms = Capability.APP_VMS.is_in(version)

    async def story(world, user, do):
        if has_app_vms:
            await reject_an_update(world, do, patch)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(saved / "usb")))
        await user.update("db")
        await do(lambda cloud: cloud.apps.backup(APP))
        await do(lambda cloud: restore(world, cloud))
        await user.redeploy("db")
        await more_rows(world)
        backed_up = rows_of(world)
        await do(lambda cloud: cloud.apps.backup(APP))
        backups = await do(lambda cloud: cloud.apps.list_backups(APP, source="usb"))
        await trio.sleep(5)
        await do(lambda cloud: cloud.api.post(CREATE_CHECKPOINT, body={}))
        later = await more_rows(world)
        await user.update("db")
        points = await do(lambda cloud: cloud.backups.get(f"{APP}-db")["points"])
        machine = {
            "backed_up": backed_up,
            "backup_at": backups[-1]["at"],
            "has_update": has_app_vms,
            "later": later,
            "points": {point["name"] for point in points},
            "release_count": len(await do(lambda cloud: cloud.apps.history(APP))),
            "rows": rows_of(world),
        }
        await world.cut_power(0)
        store, host = world.disks[0], world.worlds[0]
        machine |= {
            "store": {name: getattr(store, name) for name in ("network_id", "meta", "buckets", "journal", "blocks")},
            "host": {name: getattr(host, name) for name in ("disks", "data")},
            "volume_of": world.volume_of,
            "next_row": next(world._numbers),
            "time_s": trio.current_time(),
        }
        (saved / "machine.pickle").write_bytes(pickle.dumps(machine))
        shutil.copytree(world.folder / "n0", saved / "data")

    play(story, vm="shared" if has_app_vms else "own")


def start_release(version, saved):
    (source := saved / "source").mkdir()
    env = os.environ | unpack(RELEASES[version], source, "tests")
    command = [sys.executable, Path(__file__).with_name("simulated_return.py"), saved]
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("version", sweep(["0.3.0", "0.4.0"], "releases", full=[NEWEST]))
def test_a_release_has_all_data_of_the_trial_period(tmp_path, monkeypatch, version):
    begin_in_trial_period(monkeypatch, version)
    live_and_save(tmp_path, monkeypatch, version)
    done = start_release(version, tmp_path)
    assert done.stdout.endswith(f"{version} has all data\n"), done.stderr[-6000:]


@pytest.mark.deep("releases")
def test_a_release_cannot_start_without_a_trial_period(tmp_path, monkeypatch):
    live_and_save(tmp_path, monkeypatch, NEWEST)
    assert "n0 crashed" in start_release(NEWEST, tmp_path).stderr
