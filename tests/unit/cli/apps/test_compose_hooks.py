"""A failed `pre_stop` hook is noticed, whatever has become of the Compose file, and however long the log is."""

import pytest

from formation.cli.compose import hooks
from formation.core.errors import UnavailableError
from formation.testing.containers import FakeContainer
from tests.unit.apps.engine.test_deployer import user  # noqa: F401 - a fixture
from tests.unit.cli.apps.test_compose import project  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

DB = {"image": "db:1", "volumes": ["data:/data"], "pre_stop": [{"command": "dump"}]}
FAILED_STOP = ["formation: shutting down", "formation: pre_stop hook 1 ended with status 9"]


def fake_log(monkeypatch, lines):
    """Let each container print these lines as it starts."""
    say = FakeContainer.say

    def say_with_log(container, word):
        container.memory.content = "".join(f"{line}\n" for line in lines)
        say(container, word)

    monkeypatch.setattr(FakeContainer, "say", say_with_log)


async def test_a_failed_hook_is_found_before_much_output(project, autojump_clock, monkeypatch):  # noqa: F811
    fake_log(monkeypatch, FAILED_STOP + ["closing a connection"] * 300)
    async with project({"db": DB}) as (me, compose):
        await compose("stop", 1)
        assert "pre_stop hook 1 ended with status 9" in me.errors


@pytest.mark.parametrize("file", ["missing", "invalid", "without the service"])
async def test_a_failed_hook_keeps_the_data_although_the_file_does_not_name_it(project, autojump_clock, monkeypatch, file):  # noqa: F811
    fake_log(monkeypatch, FAILED_STOP)
    async with project({"db": DB}) as (me, compose):
        if file == "missing":
            (me.directory / "compose.yaml").unlink()
        elif file == "invalid":
            (me.directory / "compose.yaml").write_text("services: [")
        else:
            me.write({"web": {"image": "web:1"}})
        await compose("-p shop down -v", 1)
        assert "service db: pre_stop hook 1 ended with status 9; nothing was removed" in me.errors
        assert len(await me.call(me.cloud.volumes.list)) == 1
        await compose("-p shop down -v")
        assert me.vms == {}


async def test_a_log_that_cannot_be_read_keeps_the_data_once_and_fails_no_stop(project, autojump_clock, monkeypatch):  # noqa: F811
    def refuse(*_):
        raise UnavailableError("its node is unreachable")

    monkeypatch.setattr(hooks, "_log_lines", refuse)
    async with project({"db": DB}) as (me, compose):
        await compose("restart")
        await compose("down -v", 1)
        assert "cannot tell whether a pre_stop hook has failed: its node is unreachable; nothing was removed" in me.errors
        assert len(await me.call(me.cloud.volumes.list)) == 1
        await compose("down -v")
        assert me.vms == {}
