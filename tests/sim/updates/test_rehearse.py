"""`up --rehearse`, on whole nodes in virtual time."""

import json

import pytest
import trio

from formation.apps.clones import trial
from formation.apps.updates import rehearsal
from formation.core.errors import ConflictError, FormationError
from tests.sim.nodes.plan import APP
from tests.sim.updates.scene import WEB, play

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")


def edit(scene, **environment):
    """Change the database's variables in the Compose file, and return the project's directory."""
    path = scene.user._directory / "compose.yaml"
    compose = json.loads(path.read_text())
    compose["services"]["db"]["environment"] |= environment
    path.write_text(json.dumps(compose))
    return path.parent


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
def test_a_change_is_applied_only_if_it_passes(vm):
    async def story(scene):
        before = scene.world.processes("db")
        with pytest.raises(FormationError, match=f"(?s)the rehearsal of {APP} failed.*was not changed"):
            await scene.do(lambda apps: apps.up(edit(scene, DEFECT="exits"), rehearse=True, timeout_s=20))
        await scene.do(lambda apps: apps.rehearse(apps.plan(edit(scene, DEFECT=""))))
        assert (scene.world.processes("db"), await scene.outcomes()) == (before, ["applied"])
        await scene.check_no_clone()
        assert (await scene.do(lambda apps: apps.up(edit(scene), rehearse=True))).release == 2
        await scene.check_data()
        assert await scene.delivered() == []

    play(story, vm=vm)


@deep
def test_an_app_that_cannot_start_sealed_is_not_rehearsed():
    async def story(scene):
        scene.registry.needs_internet = True
        with pytest.raises(ConflictError, match=f"{APP} was not rehearsed"):
            await scene.do(lambda apps: apps.up(edit(scene, VERSION="2"), rehearse=True, timeout_s=20))
        assert await scene.outcomes() == ["applied"]

    play(story)


@deep
def test_edited_files_reach_the_clone_and_not_the_live_app():
    async def story(scene):
        (edit(scene) / "site/index.html").write_text("edited")
        reports = []
        await scene.do(lambda apps: apps.rehearse(apps.plan(edit(scene)), on_progress=reports.append))
        assert any(each.kind == "done" and "./site" in each.text for each in reports)
        assert (await scene.do(lambda apps: apps.plan(edit(scene)))).target.sends

    play(story, services={"web": WEB | {"volumes": ["./site:/data"]}})


@deep
def test_the_clone_of_a_killed_command_expires():
    async def story(scene):
        for module in (trial, rehearsal):
            scene.patch.setattr(module, "LIFETIME_S", 60)
        directory = edit(scene, VERSION="2")
        assert not await scene.user._run("up", lambda c: c.apps.up(directory, rehearse=True), intent_count_max=4, kills=True)
        await scene.until(lambda: scene.world.processes(f"{APP}--rehearsal/db"))
        await trio.sleep(90)
        await scene.check_no_clone()
        assert await scene.outcomes() == ["applied"]

    play(story)
