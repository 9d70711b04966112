"""Two other machines make backups of one app, so nothing tells a new machine which of them has the app's data."""

from functools import partialmethod

import pytest
import trio

from formation.cli.framework.context import Cli
from formation.core.errors import UsageError
from tests.sim.nodes.plan import APP
from tests.sim.test_recover_machines import play
from tests.unit.node.nodes import Nodes

pytestmark = pytest.mark.slow
CONTEST = "both make backups"


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    path = tmp_path_factory.mktemp("target")
    for first_key, pause_s in ((100, 120), (200, 60)):

        async def writer(world, command, do, pause_s=pause_s):
            await do(lambda cloud: (cloud.backups.targets.add("nas", str(path)), cloud.apps.backup(APP)))
            await trio.sleep(pause_s)
            await do(lambda cloud: cloud.apps.backup(APP))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Nodes, "__init__", partialmethod(Nodes.__init__, first_key=first_key))
            play(writer, voter_count=1)
    return str(path)


def test_no_script_takes_one_of_them_unawares(target):
    async def story(world, command, do):
        status, _, messages = await command(f"recover --from {target} --yes")
        assert (status, CONTEST in messages, f"app restore {APP} --from" in messages) == (1, True, True), messages
        with pytest.raises(UsageError, match=CONTEST):
            await do(lambda cloud: cloud.apps.clone(APP, "copy", source=target))
        assert not await do(lambda cloud: cloud.apps.list())

        # A script for 0.3.0 goes on, because nothing is replaced.
        reports = []
        done = await do(lambda cloud: cloud.apps.restore(APP, source=target, on_progress=reports.append))
        assert any(CONTEST in each for each in done.warnings)
        assert any(each.kind == "warning" and CONTEST in each.text for each in reports)

    play(story, voter_count=1, lost=None, seed=2)


def test_a_terminal_asks(target, monkeypatch):
    async def story(world, command, do):
        for line in (f"app restore {APP} --from {target}", f"recover --from {target}"):
            status, _, messages = await command(line)
            assert (status, "Nothing was changed" in messages) == (1, True), messages
            assert any("warning" in each.lower() and CONTEST in each for each in messages.splitlines()), messages
        monkeypatch.setattr("typer.confirm", lambda *_, **__: True)
        await command(f"recover --from {target}")
        assert [each.name for each in await do(lambda cloud: cloud.apps.list())] == [APP]

    monkeypatch.setattr(Cli, "is_interactive", lambda _: True)
    monkeypatch.setattr("typer.confirm", lambda *_, **__: False)
    play(story, voter_count=1, lost=None, seed=2)
