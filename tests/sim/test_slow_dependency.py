"""A service that keeps exiting until its database is up."""

import pytest

from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.guest import PORT
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run

pytestmark = pytest.mark.slow


def service(name, **environment):
    return {"image": "example.org/service", "expose": [PORT], "environment": {"SERVICE": name, "VERSION": "0", **environment}}


def test_up_and_restore_succeed_soon_after_a_crash_loop_has_ended():
    async def story(world, user):
        await world.found()
        assert await user.up()
        saved = rows_of(world)
        await user._terminal.run(lambda cloud: cloud.apps.backup(APP), 0)
        await user._terminal.run(lambda cloud: restore(world, cloud), 0)
        assert set() < saved <= rows_of(world)
        world.checks.ended.set()

    services = {
        "db": service("db", START_S="4") | {"volumes": ["data:/data"]},
        "web": service("web", START_S="0", WITHOUT_DB="exits") | {"restart": "always"},
    }
    plan = Plan(
        seed=1, node_count=1, voter_count=1, services=services, stateful=("db",), quiet=(), episodes=(), sync_slowdown=5
    )
    result = run(plan, play=story)
    assert not result.check, result.describe()
    assert "crash loop" in result.describe()
