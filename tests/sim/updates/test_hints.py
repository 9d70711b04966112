"""Each command that the result of an update names does what its hint says."""

import re

import pytest

from formation.apps.updates import live
from formation.core.workflows.update_history import Stage
from tests.sim.command_line import CommandLine
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGE
from tests.sim.updates.scene import DB_TAG, play
from tests.sim.updates.test_interference import fail

pytestmark = [pytest.mark.slow, pytest.mark.deep("faults")]


async def follow_hint(scene, ending, *, answer=""):
    """Wait for a result, and run its hint's commands. Return the status and the output of the last."""
    assert (await scene.result()).ending == ending
    hint = (await scene.do(lambda apps: apps.updates(APP))).last.hint
    commands = re.findall(r"formation (?:app|compose|up)\b[^;]*", hint)
    assert commands, hint
    command_line = CommandLine(scene.user._terminal, scene.patch)
    for command in commands[:-1]:
        status, *output = await command_line.run(command.removeprefix("formation "))
        assert status == 0, output
    status, *output = await command_line.run(f"{commands[-1].removeprefix('formation ')} {answer}")
    return status, "".join(output)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_an_available_update_is_applied(is_stopped):
    async def story(scene):
        await scene.turn_on(mode="apply" if is_stopped else "notify")
        if is_stopped:
            await scene.do(lambda apps: apps.stop(APP))
        (new,) = await scene.registry.move({DB_TAG: "good"})
        assert ((await follow_hint(scene, "available"))[0], scene.registry.image_of("db")) == (0, new)

    play(story)


def test_a_held_update_is_applied():
    async def story(scene):
        await scene.turn_on()
        (new,) = await scene.registry.move({DB_TAG: "good"})
        await scene.result()
        await scene.do(lambda apps: apps.rollback(APP))
        assert ((await follow_hint(scene, "held"))[0], scene.registry.image_of("db")) == (0, new)

    play(story)


def test_an_update_that_cannot_be_rehearsed_is_applied():
    async def story(scene):
        scene.registry.needs_internet = True
        await scene.turn_on()
        (new,) = await scene.registry.move({DB_TAG: "good"})
        assert ((await follow_hint(scene, "not-rehearsed"))[0], scene.registry.image_of("db")) == (0, new)

    play(story)


@pytest.mark.parametrize(("kind", "ending"), [("bad-check", "rejected"), ("sly", "undone")])
def test_a_failed_version_shows_its_output(kind, ending):
    async def story(scene):
        await scene.turn_on()
        await scene.registry.move({DB_TAG: kind})
        status, output = await follow_hint(scene, ending)
        assert (status, "secret output" in output, scene.registry.image_of("db")) == (1, True, IMAGE)

    play(story)


@pytest.mark.parametrize("ending", ["failed-later", "halted"])
def test_the_way_back_restores_the_old_version(ending):
    async def story(scene):
        await scene.turn_on()
        scene.world.quiet.add("db")
        if ending == "halted":
            scene.patch.setattr(live, "replace_volumes", fail)
        await scene.registry.move({DB_TAG: "sly" if ending == "halted" else "good"})
        await scene.reach(Stage.RESTORE if ending == "halted" else Stage.WATCH)
        for process in scene.world.processes("db"):
            process.model.env["DEFECT"] = "exits"
        status, output = await follow_hint(scene, ending, answer="--yes")
        assert (status, scene.registry.image_of("db")) == (0, IMAGE), output

    play(story)
