"""What `net ingress` shows just after a node has restarted, on whole nodes in virtual time."""

import pytest

from tests.sim.nodes.guest import PORT
from tests.sim.test_app_backups import play
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow


def test_a_service_that_kept_running_is_never_shown_as_unhealthy():
    async def story(world, user, _do):
        async def counts():
            (shown,) = (await world.client(0).get("/v1/net/ingress")).json()["published"]
            return shown["well_count"], shown["vm_count"]

        user._services["db"] = user._services["db"] | {"x-formation": {"hostname": "db.example.org", "port": PORT}}
        assert await user.up()
        assert await counts() == (1, 1)
        await world.kill(0)
        await world.boot_machines(0)
        await eventually(lambda: world.running)
        assert await counts() == (1, 1)

    play(story, is_deployed=False)
