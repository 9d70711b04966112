"""A killed `up` or `down` does all that the whole command does, since the nodes finish it."""

import json

import pytest
import trio

from formation.apps.deploy.removal import prepare_removal, remove
from formation.core.crypto.registry_login import AppLogins, Credentials
from formation.core.errors import ConflictError, FormationError
from formation.node.owner.logins import store_logins, stored_logins
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB, play
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow
LOGINS = AppLogins(APP, {"example.org/service": Credentials(basic="bWU6c2VjcmV0")})


def write_project(world, mode, **environment):
    directory = world.folder / APP
    service = DB | {"environment": DB["environment"] | environment}
    model = {"services": {"db": service}, "volumes": {"data": {}}, "x-formation": {"updates": mode}}
    (directory / "compose.yaml").write_text(json.dumps(model))
    return directory


async def mode_of(do):
    policy = (await do(lambda cloud: cloud.apps.updates(APP))).policy
    return policy.mode if policy else "off"


def test_a_killed_up_changes_the_updates_with_its_release():
    async def story(world, user, do):
        world.quiet.add("db")
        for number, mode in enumerate(("notify", "apply", "off"), start=1):
            directory = write_project(world, mode, VERSION=str(number))

            def kill(progress, number=number):
                if (app := world[0].state.view.app(USER.account_id, APP)) and app.releases[-1].number == number:
                    user._terminal.interruption.plan(0, kills=True)

            with pytest.raises(Interrupted):
                await do(lambda cloud, kill=kill, directory=directory: cloud.apps.up(directory, on_progress=kill))
            await eventually(lambda: world[0].state.view.app(USER.account_id, APP).releases[-1].outcome == "applied")
            await trio.sleep(70)
            assert await mode_of(do) == mode

    play(story, is_deployed=False)


KILLED = pytest.mark.xfail(strict=True, raises=AssertionError, reason="only the command can sign the earlier policy again")


@pytest.mark.parametrize(
    ("before", "after", "is_killed"),
    [
        ("off", "apply", False),
        ("notify", "apply", False),
        ("notify", "off", False),
        pytest.param("off", "apply", True, marks=KILLED),
    ],
)
def test_a_reverted_release_leaves_the_updates_as_they_were(before, after, is_killed):
    modes = []

    async def story(world, user, do):
        def releases():
            return world[0].state.view.app(USER.account_id, APP).releases

        def kill(_):
            if is_killed and len(releases()) > 1:
                user._terminal.interruption.plan(0, kills=True)

        world.quiet.add("db")
        await do(lambda cloud: cloud.apps.up(write_project(world, before)))
        with pytest.raises(Interrupted if is_killed else FormationError):
            await do(lambda cloud: cloud.apps.up(write_project(world, after, DEFECT="exits"), on_progress=kill))
        await trio.sleep(70)
        modes.append((releases()[-1].outcome, await mode_of(do)))

    play(story, is_deployed=False)
    assert modes == [("reverted", before)]


def test_a_killed_down_with_volumes_leaves_no_login():
    async def story(world, user, _):
        await claim(world[0])
        await store_logins(world[0].owners, USER.account_id, LOGINS)
        assert stored_logins(world[0].owners, USER.account_id, APP)
        world.quiet.add("db")
        with pytest.raises(Interrupted):
            await user._terminal.run(lambda cloud: cloud.apps.down(APP, volumes=True), 0, intent_count_max=1, kills=True)
        await eventually(lambda: world[0].state.view.app(USER.account_id, APP) is None)
        await trio.sleep(1)
        assert not stored_logins(world[0].owners, USER.account_id, APP)

    play(story)


def test_a_failed_down_with_volumes_keeps_the_logins():
    async def story(world, _, do):
        await claim(world[0])
        world.quiet.add("db")
        outdated = await do(lambda cloud: prepare_removal(cloud.apps._session(APP), volumes=True))
        await do(lambda cloud: cloud.apps.up(write_project(world, "off", VERSION="2"), yes=True))
        await store_logins(world[0].owners, USER.account_id, LOGINS)
        with pytest.raises(ConflictError):
            await do(lambda cloud: remove(cloud.apps._session(APP), outdated, yes=True, timeout_s=None, on_progress=None))
        assert stored_logins(world[0].owners, USER.account_id, APP)

    play(story)
