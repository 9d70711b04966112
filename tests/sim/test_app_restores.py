"""What a restore chooses and replaces, with the real client on whole nodes in virtual time."""

import shutil

import pytest
import trio

from formation.core.errors import NotFoundError
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB, more_rows, play

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")


async def back_up(do, folder, *targets):
    for name in targets:
        await do(lambda cloud, name=name: cloud.backups.targets.add(name, str(folder / name)))
    await do(lambda cloud: cloud.apps.backup(APP))


@pytest.mark.parametrize("targets", [("usb",), pytest.param((), marks=deep)])
def test_one_volume_is_restored_under_the_present_release(tmp_path, targets):
    async def story(world, user, do):
        user._services["web"] = {**DB, "environment": DB["environment"] | {"SERVICE": "web"}, "volumes": ["files:/data"]}
        assert await user.up()
        saved = await more_rows(world)
        await back_up(do, tmp_path, *targets)
        await user.update("db")
        later, web = await more_rows(world), world.processes("web")
        history = await do(lambda cloud: cloud.apps.history(APP))
        with pytest.raises(NotFoundError, match="no volume 'typo'"):
            await do(lambda cloud: cloud.apps.plan_restore(APP, volumes=["typo"]))
        await do(lambda cloud: restore(world, cloud, volumes=["data"]))
        assert (saved <= rows_of(world), later & rows_of(world), world.processes("web")) == (True, set(), web)
        assert await user.up()
        assert await do(lambda cloud: cloud.apps.history(APP)) == history

    play(story, is_deployed=False, vm="own")


@deep
def test_a_removed_volume_returns_while_the_app_stays_down(tmp_path):
    async def story(world, user, do):
        saved = rows_of(world)
        await back_up(do, tmp_path, "usb")
        await do(lambda cloud: cloud.apps.down(APP))
        await do(lambda cloud: cloud.volumes.remove(f"{APP}-data"))
        await do(lambda cloud: restore(world, cloud, volumes=["data"]))
        assert not world.processes("db")
        assert await user.up()
        assert saved <= rows_of(world)

    play(story)


@pytest.mark.parametrize("lost", ["packs", pytest.param("formation-target", marks=deep)])
def test_another_target_takes_over_during_the_fetch(tmp_path, lost):
    async def story(world, _, do):
        saved = rows_of(world)
        await back_up(do, tmp_path, "usb", "nas")
        plan = await do(lambda cloud: cloud.apps.plan_restore(APP))
        for found in (plan.found, *plan.substitutes):
            world.checks.allow_restore("db", "", found.backup.volumes[0].root)
        later = await more_rows(world)
        shutil.rmtree(tmp_path / plan.source / lost)
        done = await do(lambda cloud: cloud.apps.apply_restore(plan, yes=True))
        assert (saved <= rows_of(world), later & rows_of(world)) == (True, set())
        assert lost == "packs" or done.source != plan.source

    play(story)


@deep
def test_a_truncated_or_deleted_record_is_a_question(tmp_path):
    async def story(_, __, do):
        await back_up(do, tmp_path, "usb")
        await trio.sleep(2)
        await back_up(do, tmp_path)
        newest = max(tmp_path.glob("usb/backups/*"))
        newest.write_bytes(b"half")
        assert "is truncated" in (await do(lambda cloud: cloud.apps.plan_restore(APP))).questions[0]
        newest.unlink()
        assert "no longer has" in (await do(lambda cloud: cloud.apps.plan_restore(APP))).questions[0]

    play(story)
