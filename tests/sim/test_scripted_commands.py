"""Commands that ask on a terminal warn a script, which goes on as it did in earlier releases."""

import json

import pytest

from formation.node.features.backups.targets import points
from tests.sim.command_line import CommandLine
from tests.sim.test_app_backups import play

pytestmark = pytest.mark.slow


def test_a_build_names_the_files_that_it_takes_from_outside_the_project(monkeypatch, tmp_path):
    for name in ("own", "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "Formfile").write_text("FROM scratch")
    monkeypatch.chdir(tmp_path / "own")

    async def story(_, user, __):
        with pytest.MonkeyPatch.context() as patch:
            command = CommandLine(user._terminal, patch).run
            for context, is_named in ((".", False), ("../other", True)):
                service = {"build": {"context": context, "dockerfile": "Formfile"}}
                (tmp_path / "own/compose.yaml").write_text(json.dumps({"services": {"web": service}}))
                status, _, messages = await command("compose build")
                assert (status, f"content of {tmp_path}/other, which is outside" in messages) == (0, is_named), messages

    play(story, is_deployed=False)


def test_a_backup_says_if_it_has_recorded_no_point(tmp_path):
    async def story(world, user, do):
        world.quiet.add("db")
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        with pytest.MonkeyPatch.context() as patch:
            command = CommandLine(user._terminal, patch).run
            patch.setattr(points, "OWN_GROWTH_MAX_BYTES", -1 << 40)
            for room_factor, is_skipped in ((10, False), (10, False), (1 << 40, True)):
                patch.setattr(points, "ROOM_FACTOR_MIN", room_factor)
                status, _, messages = await command("app backup shop")
                assert (status, "formation backup create shop--vm" in messages) == (0, is_skipped), messages

    play(story)


def test_a_script_can_pause_an_app_twice():
    async def story(world, user, _):
        world.quiet.add("db")
        with pytest.MonkeyPatch.context() as patch:
            command = CommandLine(user._terminal, patch).run
            assert (await command("compose -p shop pause"))[0] == 0
            status, _, messages = await command("compose -p shop pause")
        assert (status, "db is already paused" in messages) == (0, True)

    play(story)
