"""A killed `up` or `down` does all that the whole command does, since the nodes finish it."""

import json

import pytest
import trio

from formation.core.crypto.registry_login import AppLogins, Credentials
from formation.node.owner.logins import store_logins, stored_logins
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB, play
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow


def test_a_killed_up_changes_the_updates_with_its_release():
    async def story(world, user, do):
        directory = world.folder / APP
        world.quiet.add("db")
        for number, mode in enumerate(("notify", "apply", "off"), start=1):
            service = DB | {"environment": DB["environment"] | {"VERSION": str(number)}}
            model = {"services": {"db": service}, "volumes": {"data": {}}, "x-formation": {"updates": mode}}
            (directory / "compose.yaml").write_text(json.dumps(model))

            def kill(progress, number=number):
                if (app := world[0].state.view.app(USER.account_id, APP)) and app.releases[-1].number == number:
                    user._terminal.interruption.plan(0, kills=True)

            with pytest.raises(Interrupted):
                await do(lambda cloud, kill=kill: cloud.apps.up(directory, on_progress=kill))
            await eventually(lambda: world[0].state.view.app(USER.account_id, APP).releases[-1].outcome == "applied")
            await trio.sleep(70)
            policy = (await do(lambda cloud: cloud.apps.updates(APP))).policy
            assert (policy.mode if policy else "off") == mode

    play(story, is_deployed=False)


def test_a_killed_down_with_volumes_leaves_no_login():
    async def story(world, user, _):
        await claim(world[0])
        logins = AppLogins(APP, {"example.org/service": Credentials(basic="bWU6c2VjcmV0")})
        await store_logins(world[0].owners, USER.account_id, logins)
        assert stored_logins(world[0].owners, USER.account_id, APP)
        world.quiet.add("db")
        with pytest.raises(Interrupted):
            await user._terminal.run(lambda cloud: cloud.apps.down(APP, volumes=True), 0, intent_count_max=1, kills=True)
        await eventually(lambda: world[0].state.view.app(USER.account_id, APP) is None)
        assert not stored_logins(world[0].owners, USER.account_id, APP)

    play(story)
