"""`formation upgrade` in a cluster, on whole nodes in virtual time. A model restarts each machine's node."""

import zipfile

import pytest
import trio

from formation import __version__
from formation.cli.framework.context import Cli
from formation.cli.upgrade import cluster, cluster_remote
from formation.core.errors import ConflictError, HostError, QuorumError, UnavailableError, UsageError
from formation.core.files.formats import encode_file
from formation.node.features.upgrade.runner import FILE_NAME
from formation.node.features.upgrade.runs import Runs
from formation.node.features.upgrade.service import Upgrades
from formation.node.features.vms import records
from formation.node.queries.members import show_node
from formation.packaging.versions.wheel import LOCK_MEMBER, Wheel
from tests.sim.command_line import CommandLine
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run
from tests.sim.test_app_backups import DB, more_rows
from tests.unit.node.features.upgrade.test_authority import set_up_by
from tests.unit.node.nodes import OTHER, USER

pytestmark = pytest.mark.slow
OLD = {"version": __version__, "digest": "0" * 64}
RELEASED = {"version": "0.4.0", "digest": "4" * 64}
RESTART_S = 8


class Home:
    """The machines' installations, and the user's laptop, which is connected to the first."""

    def __init__(self, world, user, patch, wheel):
        self.world, self.wheel, self._terminal = world, wheel, user._terminal
        with zipfile.ZipFile(wheel, "w") as archive:
            archive.writestr("formation-0.5.0.dist-info/METADATA", f"Version: {__version__}\n")
            archive.writestr("formation/cli/main.py", bytes(300_000))
            archive.writestr(LOCK_MEMBER, "")
        self.new = OLD | {"digest": Wheel.read(wheel).identity.digest}
        self.versions = {index: [OLD] for index in world.running}
        self.broken, self.order, self.busy = set(), [], set()
        self.after_each = None
        CommandLine(self._terminal, patch)
        for module in (cluster, cluster_remote):
            patch.setattr(module, "time", self._terminal)
        report = Upgrades.report

        async def with_versions(upgrades):
            *_, previous, current = [None, *self.versions[int(upgrades._local.settings.name[1:])]]
            if current == RELEASED:
                raise UnavailableError("the node does not serve that protocol")
            return await report(upgrades) | {"current": current, "previous": previous}

        def with_version(*arguments):
            shown = show_node(*arguments)
            return shown | {"version": self.versions[int(shown["name"][1:])][-1]["version"]}

        patch.setattr(records, "show_node", with_version)
        patch.setattr(Upgrades, "report", with_versions)
        patch.setattr(Runs, "is_running", lambda runs: runs._directory in self.busy)
        patch.setattr(Runs, "start", lambda runs, run_id, command: self._start(runs._directory, run_id, command[-1]))

    async def set_up(self, *keys):
        for index, key in enumerate(keys):
            set_up_by(self.world, index, key)
            await claim(self.world[index], key)

    def _start(self, directory, run_id, argument):
        assert not self.busy, "two machines at once"
        self.busy.add(directory)
        directory.mkdir(exist_ok=True)
        record = {"id": run_id, "state": "running", "lines": ["Restarting"], "line_count": 1}
        (directory / FILE_NAME).write_bytes(encode_file(record))
        self.world._nursery.start_soon(self._command, directory, record, argument)

    async def _command(self, directory, record, argument):
        index = int(directory.parent.name[1:])
        await trio.sleep(2)
        assert all(self.world[each].state.status().has_quorum for each in self.order if each in self.world.running)
        self.order.append(index)
        await self.world.kill(index)
        await trio.sleep(RESTART_S)
        record["state"] = "failed" if index in self.broken else "succeeded"
        if index in self.broken:
            record["error"] = {"code": "host", "message": "the new version did not start", "hint": "see its log"}
        else:
            self.versions[index] = self.versions[index][:-1] if argument == "--undo" else [*self.versions[index], self.new]
        await self.world.boot_machines(index)
        (directory / FILE_NAME).write_bytes(encode_file(record))
        self.busy.remove(directory)
        if self.after_each:
            await self.after_each()

    async def upgrade(self, *, is_undo=False, yes=True):
        self.order.clear()
        wheel = None if is_undo else self.wheel
        await self._terminal.run(lambda _: cluster.upgrade_machines(Cli(may_ask=False), wheel, upgrade_local=None, yes=yes), 0)


@pytest.fixture
def play(monkeypatch, tmp_path):
    def play_story(story, *, node_count, voter_count, failover="off"):
        async def whole(world, user):
            await world.found()
            assert await user.up()
            await more_rows(world)
            guests = world.processes("db")
            with monkeypatch.context() as patch:
                await story(Home(world, user, patch, tmp_path / "formation.whl"))
            assert world.processes("db") == guests
            world.checks.ended.set()

        services = {"db": DB | {"x-formation": {"failover": failover}}}
        fields = {"stateful": ("db",), "quiet": (), "episodes": (), "sync_slowdown": 1}
        result = run(Plan(seed=1, node_count=node_count, voter_count=voter_count, services=services, **fields), play=whole)
        assert not result.check, result.describe()

    return play_story


def test_it_stops_at_the_first_failure_continues_and_goes_back(play, capsys):
    async def story(home):
        await home.set_up(USER, USER, USER, USER)
        with pytest.raises(UsageError, match="confirmation"):
            await home.upgrade(yes=False)
        assert home.order == []
        home.broken = {1, 2}
        with pytest.raises(HostError, match=r"stopped at n[12]: the new version did not start"):
            await home.upgrade()
        assert (home.order[0], len(home.order)) == (3, 2)
        err = capsys.readouterr().err
        assert [err.count(f"  {each}\n") for each in ("upgraded", "failed", "not started")] == [1, 1, 2]
        assert f"Failover can stop or move {APP} if" in err
        assert "no quorum" not in err
        await home.upgrade(is_undo=True)
        assert home.order == [3]
        home.broken = {0}
        with pytest.raises(HostError, match="stopped at n0"):
            await home.upgrade()
        home.broken = set()
        await home.upgrade()
        assert home.order == [0]
        await home.upgrade(yes=False)
        assert home.order == []
        assert all(each == [OLD, home.new] for each in home.versions.values())

    play(story, node_count=4, voter_count=3, failover="1m")


def test_other_peoples_machines_stay_and_the_only_voter_is_announced(play, capsys):
    async def story(home):
        await home.set_up(USER, USER, OTHER)
        with pytest.raises(ConflictError, match="has an upgrade to undo"):
            await home.upgrade(is_undo=True)
        await home.upgrade()
        assert home.order == [1, 0]
        err = capsys.readouterr().err
        assert "Not n2: your key may not install code on n2. On that machine: formation upgrade --local" in err
        assert err.count("The cluster has no quorum while its node restarts") == 1

    play(story, node_count=3, voter_count=1)


@pytest.mark.deep("faults")
def test_it_does_not_take_the_quorum_down_after_another_voter_is_lost(play):
    async def story(home):
        await home.set_up(USER, USER, USER, USER)

        async def lose_a_voter():
            holder = home.world.processes("db")[0].index
            await home.world.kill(1 if holder == 1 else 2)

        home.after_each = lose_a_voter
        with pytest.raises(QuorumError, match=r"stopped before n[12].*more depends on.*offline voters"):
            await home.upgrade()
        assert home.order == [3]

    play(story, node_count=4, voter_count=3)


@pytest.mark.deep("faults")
def test_an_undo_reaches_a_version_that_cannot_report(play, capsys):
    async def story(home):
        await home.set_up(USER, USER)
        home.versions = {index: [RELEASED, OLD] for index in home.versions}
        began_s = trio.current_time()
        await home.upgrade(is_undo=True)
        assert (home.order, home.versions) == ([1, 0], {0: [RELEASED], 1: [RELEASED]})
        assert trio.current_time() - began_s > 2 * cluster_remote.SILENT_VERSION_S
        assert capsys.readouterr().err.count("cannot report its checks") == 2

    play(story, node_count=2, voter_count=1)
