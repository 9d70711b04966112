"""An image that an update has rejected reaches the live app only after a question, whichever command brings it."""

import json
import re
import shlex

import pytest
import typer

from formation.apps.deploy import rejected_images, sources
from formation.apps.updates import rejections
from formation.cli.framework.context import Cli
from formation.cli.main import run_command_line
from formation.client.keystore import Signer
from formation.core.errors import UsageError
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGE
from tests.sim.updates.scene import DB_TAG, play
from tests.unit.node.nodes import USER

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("apps")


class Owner:
    """Works in the project's directory. The registry's digests are also those of the cluster."""

    def __init__(self, scene, capfd):
        self.scene, self._capfd, self.directory = scene, capfd, scene.user._directory
        self.tagged, self.is_registry_up = IMAGE, True
        patch = scene.patch
        patch.setattr(sources, "pull_image", lambda *_, **__: {"digest": self.tagged})
        patch.setattr(rejected_images, "registry_digests", lambda _, images: set(images))
        patch.setattr(rejected_images, "tag_manifest", lambda *_, **__: self.tagged if self.is_registry_up else "")
        patch.setattr(Cli, "signer", lambda _: Signer(USER.account_id, USER))
        patch.setenv("HOME", str(self.directory))
        patch.setenv("XDG_CONFIG_HOME", str(self.directory / "config"))
        patch.chdir(self.directory)

    async def update(self, kind):
        """Move the tag to an image of this kind, and return how the unattended update ends."""
        await self.scene.turn_on()
        (self.tagged,) = await self.scene.registry.move({DB_TAG: kind})
        return (await self.scene.result()).ending

    def edit(self, version, **fields):
        path = self.directory / "compose.yaml"
        compose = json.loads(path.read_text())
        compose["services"]["db"]["environment"]["VERSION"] = version
        compose["services"]["db"] |= fields
        path.write_text(json.dumps(compose))

    async def run(self, line):
        """Return a command's exit status, and its output as one line."""
        self._capfd.readouterr()
        status = await self.scene.do(lambda _: run_command_line(shlex.split(line)[1:]))
        return status, " ".join(" ".join(self._capfd.readouterr()).split())

    def db(self):
        """Return the image and the variable of the live database."""
        (process,) = self.scene.world.processes("db")
        return self.scene.registry.image_of("db"), process.model.env.get("VERSION")


def hinted_command(output):
    return re.search(r"to try it on a clone first: (formation [^)]+)\)", output)[1]


def test_a_script_deploys_its_other_change_and_its_hint_rehearses_the_image(capfd):
    async def story(scene):
        owner = Owner(scene, capfd)
        assert await owner.update("bad") == "rejected"
        owner.edit("2", pull_policy="always")
        status, output = await owner.run("formation up")
        assert (status, owner.db()) == (0, (IMAGE, "2")), output
        assert (
            f"db: it keeps its image, because the new one is a version of {DB_TAG} that was rejected by an update: " in output
        )

        status, output = await owner.run(hinted_command(output))
        assert (status, owner.db()) == (1, (IMAGE, "2")), output
        assert f"the rehearsal of {APP} failed" in output

        owner.is_registry_up = False
        owner.edit("3")
        await scene.do(lambda apps: apps.up(owner.directory))
        assert owner.db() == (IMAGE, "3")
        await scene.check_data()

    play(story)


@deep
def test_a_pulled_image_stays_rejected_after_the_workflow_is_forgotten(capfd):
    async def story(scene):
        owner = Owner(scene, capfd)
        assert await owner.update("bad") == "rejected"
        await scene.do(lambda apps: apps.set_updates(APP, None))
        await scene.do(lambda apps: apps.pull(apps.load(owner.directory)))
        scene.patch.setattr(rejections, "get_workflow", lambda *_: None)
        owner.edit("2")
        await scene.do(lambda apps: apps.up(owner.directory))
        assert owner.db() == (IMAGE, "2")

        await scene.do(lambda apps: apps.down(APP, volumes=True))
        assert await scene.do(lambda apps: rejections.read_rejections(apps._session(APP), ())) == {}

    play(story)


@deep
def test_without_an_image_to_keep_the_command_fails(capfd):
    async def story(scene):
        owner = Owner(scene, capfd)
        assert await owner.update("bad-live") == "undone"
        before = scene.world.processes("db")
        with pytest.raises(UsageError, match=r"db would get .* failed in the live app, and was undone"):
            await scene.do(lambda apps: apps.rollback(APP, to=2))

        owner.edit("2", image=f"{DB_TAG}:other")
        status, output = await owner.run("formation up")
        assert (status, "confirm it with --yes" in output) == (2, True), output

        (owner.directory / "Dockerfile").write_text(f"FROM --platform=linux/amd64 {DB_TAG} AS base\n")
        owner.edit("2", image="mine", build=".")
        with pytest.raises(UsageError, match="db would get"):
            await scene.do(lambda apps: apps.up(owner.directory))
        assert scene.world.processes("db") == before

    play(story)


@deep
def test_a_rollback_holds_before_the_next_update_has_noticed_it(capfd):
    async def story(scene):
        owner = Owner(scene, capfd)
        assert await owner.update("good") == "updated"
        await scene.do(lambda apps: apps.set_updates(APP, None))
        await scene.do(lambda apps: apps.rollback(APP))
        owner.edit("2", pull_policy="always")
        await scene.do(lambda apps: apps.up(owner.directory))
        assert owner.db() == (IMAGE, "2")

    play(story)


@deep
@pytest.mark.parametrize("way", ["terminal", "yes", "rehearsal"])
def test_the_owner_can_take_a_held_image_and_is_not_asked_again(capfd, way):
    async def story(scene):
        owner = Owner(scene, capfd)
        assert await owner.update("good") == "updated"
        await scene.do(lambda apps: apps.rollback(APP))
        assert (await scene.result()).ending == "held"
        owner.edit("2", pull_policy="always")
        scene.patch.setattr(Cli, "is_interactive", lambda _: way == "terminal")
        answers = iter((False, True))
        scene.patch.setattr(typer, "confirm", lambda *_, **__: next(answers))
        status, output = await owner.run("formation up")
        assert (status, owner.db(), "that you have gone back from" in output) == (0, (IMAGE, "2"), True), output

        command = {"terminal": "formation up", "yes": "formation up -y", "rehearsal": hinted_command(output)}[way]
        status, output = await owner.run(command)
        assert (status, owner.db()) == (0, (owner.tagged, "2")), output
        assert (await scene.do(lambda apps: apps.plan(owner.directory))).questions == ()

    play(story)
