"""`formation app updates` and `x-formation.updates` on a complete node in virtual time."""

import re
import shlex

import pytest

from formation.cli.main import run_command_line
from tests.unit.apps.engine.test_deployer import user  # noqa: F401 - a fixture
from tests.unit.cli.apps.test_compose import project  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow
WEB = {"web": {"image": "web:1"}}


@pytest.fixture
def run(capsys):
    async def run(me, line, status=0):
        actual = await me.call(run_command_line, shlex.split(line))
        printed = re.sub(r"(?m)^\S+ \S+ \[\w+ *\] .*\n", "", "".join(capsys.readouterr()))
        assert actual == status, printed
        return " ".join(printed.split())

    return run


async def test_the_later_of_the_file_and_the_command_counts(project, run, monkeypatch, autojump_clock):  # noqa: F811
    async def up(**extension):
        me.extension = extension
        me.write(WEB)
        return await run(me, "up")

    async with project(WEB) as (me, _):
        monkeypatch.setenv("TZ", "Asia/Tokyo")
        assert "create unattended updates: apply within 03:00-05:00 (Asia/Tokyo)" in await up(updates="apply")
        monkeypatch.setenv("TZ", "UTC")
        assert "nothing has changed" in await up(updates="apply")
        assert "the next formation up goes back" in await run(me, "app updates --mode notify")
        assert "until now: notify only" in await up(updates="apply")
        assert "remove unattended updates" in await up()
        assert "formation notify add" in await run(me, "app updates --mode notify")
        assert "nothing has changed" in await up()
        assert "remove unattended updates" in await up(updates="off")
        assert "Updates off" in await run(me, "app updates")
        assert (me.boots, await me.outcomes()) == ([], ["applied"])
        me.extension = {"updates": "apply"}
        me.write({"web": WEB["web"] | {"volumes": ["data:/data"]}}, data={"x-formation": {"share": "media"}})
        assert "cannot put back" in str((await me.call(me.apps.plan, me.directory)).updates)


async def test_settings_add_up_and_last_as_long_as_the_app(project, run, autojump_clock):  # noqa: F811
    async with project(WEB) as (me, _):
        await run(me, "app updates --now", 6)
        await run(me, "app updates --wait-days 3", 2)
        await run(me, "app updates --mode apply --exclude wbe", 5)
        await run(me, "app updates --mode apply --time-zone Mars", 2)
        await run(me, "app updates --mode apply --window always --exclude web --check true --check-service web")
        assert "apply at any time, after 3 days Next" in await run(me, "app updates --wait-days 3 --exclude '' --check ''")
        await run(me, "down")
        assert "paused while the app is down" in await run(me, "app updates --now")
        assert "keep unattended updates: apply at any time" in await run(me, "up")
        await run(me, "down --volumes --yes")
        assert "unattended" not in await run(me, "up")


async def test_a_cluster_with_an_older_node_refuses_before_it_changes_anything(project, run, monkeypatch, autojump_clock):  # noqa: F811
    async with project(WEB) as (me, _):
        monkeypatch.setattr(type(me.nodes[0].state.view), "has_level", lambda _, version: version < "0.4.0")
        me.extension = {"updates": "apply"}
        me.write({"web": {"image": "web:2"}})
        for line in ("up", "app updates --mode notify"):
            assert "needs version 0.4.0 on all nodes" in await run(me, line, 6)
        assert me.boots == []
