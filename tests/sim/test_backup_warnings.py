"""What follows a scheduled backup that has a warning."""

import pytest
import trio

from formation.node.features.backups.targets import volumes
from tests.sim.nodes.inbox import claim
from tests.sim.test_absent_machine import shown, subscribe
from tests.sim.test_app_backups import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_lasting", [False, pytest.param(True, marks=pytest.mark.deep("faults"))])
def test_a_backup_with_a_new_warning_is_retried_once_before_its_owner_is_told(tmp_path, monkeypatch, is_lasting):
    backups = []

    def warnings_of(*_):
        backups.append(trio.current_time())
        return [f"the pause {len(backups)} has failed"] if is_lasting or len(backups) == 1 else []

    async def story(world, _, do):
        world.quiet.add("db")
        await claim(world[0])
        messages = await subscribe(world, 0)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), every_s=86400))
        await trio.sleep(1000)
        told = [text for text in (*messages, *shown(world, 0)) if "has a warning" in text]
        assert (len(backups), len(told)) == (2, 2 * is_lasting)

    monkeypatch.setattr(volumes, "warnings_of", warnings_of)
    play(story)
