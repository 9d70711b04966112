"""What the owner and the machines do in the middle of an update never costs an acknowledged write."""

import pytest
import trio

from formation.apps.updates import live
from formation.core.errors import HostError
from formation.core.event.workflows import WorkflowSaved
from formation.core.workflows.update_history import Stage
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGE
from tests.sim.test_app_backups import more_rows
from tests.sim.updates.registry import workflow_of
from tests.sim.updates.scene import DB_TAG, play

pytestmark = [pytest.mark.slow, pytest.mark.deep("faults")]
COMMANDS = {
    "stop": lambda apps: apps.stop(APP),
    "down": lambda apps: apps.down(APP),
    "off": lambda apps: apps.set_updates(APP, None),
}


async def begin(scene, kind, stage):
    await scene.turn_on()
    (digest,) = await scene.registry.move({DB_TAG: kind})
    await scene.reach(stage)
    return digest


@pytest.mark.parametrize("stage", [Stage.REHEARSE, Stage.BACK_UP])
@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_ends_a_rehearsal_and_waits_for_a_live_change(command, stage):
    async def story(scene):
        await begin(scene, "sly", stage)
        await trio.sleep(1 if stage is Stage.REHEARSE else 0)
        await scene.do(COMMANDS[command])
        await trio.sleep(60)
        await scene.check_no_clone()
        assert bool(scene.world.processes("db")) == (command == "off")
        assert ["the old data are back" in each for each in scene.messages] == [True] * (stage is Stage.BACK_UP)
        assert await scene.user.up()
        await scene.check_data()

    play(story)


@pytest.mark.parametrize("stage", [Stage.REHEARSE, Stage.BACK_UP, Stage.APPLY])
def test_up_and_an_update_both_take_effect(stage):
    async def story(scene):
        new = await begin(scene, "good", stage)
        await scene.user.update("db")
        assert (scene.user.last_error, (await scene.result()).ending) == ("", "updated")
        assert (scene.registry.image_of("db"), scene.world.processes("db")[0].model.env["VERSION"]) == (new, "1")
        await scene.check_data()

    play(story)


def test_a_plan_from_before_an_update_is_made_again():
    async def story(scene):
        await scene.turn_on()
        plan = await scene.do(lambda apps: apps.plan(scene.user._directory, environ={}))
        (new,) = await scene.registry.move({DB_TAG: "good"})
        assert (await scene.result()).ending == "updated"
        reported = []
        await scene.do(lambda apps: apps.apply(plan, on_progress=reported.append))
        assert f"planning again, after the unattended update of {APP}" in [each.text for each in reported]
        assert scene.registry.image_of("db") == new

    play(story)


def test_a_restore_waits_and_is_not_undone():
    async def story(scene):
        await scene.do(lambda apps: apps.backup(APP))
        await begin(scene, "sly", Stage.BACK_UP)
        assert await scene.user._run("restore", lambda cloud: restore(scene.world, cloud))
        rows = await more_rows(scene.world)
        assert ((await scene.result()).ending, (await scene.outcomes())[-1]) == ("undone", "applied")
        await trio.sleep(40)
        assert rows <= rows_of(scene.world) <= scene.acknowledged

    play(story)


def test_data_never_goes_back_once_the_owner_has_opened_the_gate():
    async def story(scene):
        await begin(scene, "sly", Stage.APPLY)
        await scene.until(lambda: scene.registry.damage)
        workflow = workflow_of(scene.world)
        event = WorkflowSaved(name=workflow.name, workflow_id=workflow.workflow_id, is_changing=False)
        await scene.do(lambda apps: apps._session(APP).submit(event, workflow.owner))
        await more_rows(scene.world)
        assert (await scene.result()).ending == "interrupted"
        assert scene.acknowledged <= rows_of(scene.world)

    play(story)


def fail(*_, **__):
    raise HostError("disk error: No space left on device")


def test_an_app_whose_data_cannot_go_back_stays_stopped():
    async def story(scene):
        scene.patch.setattr(live, "replace_volumes", fail)
        await begin(scene, "sly", Stage.RESTORE)
        assert ((await scene.result()).ending, scene.world.processes("db")) == ("halted", [])
        (message,) = await scene.delivered()
        assert (f"formation app restore {APP} --at" in message, await scene.outcomes()) == (True, ["applied", "failed"])

    play(story)


def test_a_failed_backup_lets_the_app_run_as_it_was():
    async def story(scene):
        scene.patch.setattr(live, "present_data", fail)
        await begin(scene, "good", Stage.BACK_UP)
        result = await scene.result()
        assert (result.ending, result.is_blamed, await scene.outcomes()) == ("skipped", False, ["applied"])
        await scene.check_data()

    play(story)


@pytest.mark.parametrize("vm", ["shared", "own"])
@pytest.mark.parametrize("stage", [Stage.APPLY, Stage.RESTORE, Stage.RESTART])
def test_the_app_fails_over_when_its_machine_is_lost(vm, stage):
    async def story(scene):
        home = scene.world.processes("db")[0].index
        await begin(scene, "sly", stage)
        await scene.world.cut_power(home)
        result = await scene.result()
        assert (result.ending, result.is_blamed) == ("undone", stage is not Stage.APPLY)
        assert scene.registry.image_of("db") == IMAGE
        await scene.check_data()

    play(story, vm=vm, node_count=3, failover="20s")
