"""A service that starts after its host folder was replaced restarts its app VM, once."""

import pytest

from tests.sim.nodes.plan import APP
from tests.sim.test_recover_libraries import MEDIA, check

pytestmark = pytest.mark.slow


def test_only_the_start_of_its_user_restarts_the_app_and_no_file_system_causes_a_loop(monkeypatch):
    async def story(owner):
        await owner.set_up([])
        (first,) = owner.world.processes("db")
        monkeypatch.setattr(type(first.vm), "replaced_folders", (MEDIA,))
        await owner.run("restart web", lambda cloud: cloud.apps.restart(APP, ["web"]))
        assert owner.world.processes("db") == [first]
        await owner.run("restart db", lambda cloud: cloud.apps.restart(APP, ["db"]))
        (second,) = owner.world.processes("db")
        assert (first.vm.has_ended, second.model.is_healthy) == (True, True)

    check(story)
