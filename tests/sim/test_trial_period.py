"""Upgraded nodes hold the feature level for their trial period, through restarts, wrong clocks and undone upgrades."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from formation import __version__
from formation.client.vm_request import nodes_older_than
from formation.core.errors import ConflictError, DeniedError
from formation.core.event.apps import AppProjectKept
from formation.core.files.formats import read_file
from formation.core.model.trial_period import FILE_NAME, TrialRecord
from formation.node.features.cluster import trial_period
from formation.state.change_feed import Level
from formation.state.machine.cluster.features import NEWEST_LEVEL
from formation.supervision import start_tasks
from tests.runner.tiers import sweep
from tests.sim.nodes.inbox import claim
from tests.unit.node.nodes import OTHER, STARTED_BY_TESTS, USER, Nodes, advertised, eventually

pytestmark = pytest.mark.slow
PREVIOUS = "0.4.0"
DAY_S = 20
PERIOD_S = 7 * DAY_S
# A poll of the keeper, one of the advertiser, and the voters' write.
LATE_S = 15
YEAR_S = 365 * 86_400


@pytest.fixture(autouse=True)
def short_days(monkeypatch, autojump_clock):
    for name, value in {"DAY_S": DAY_S, "POLL_S": 2, "SAVE_EVERY_S": 4}.items():
        monkeypatch.setattr(trial_period, name, value)


class Machines(Nodes):
    """Each runs either today's node, or one that only advertises the previous release."""

    def __init__(self, folder, nursery, *, voters, old, seed):
        super().__init__(folder, voters=voters, seed=seed)
        self.old, self._nursery = set(old), nursery

    async def _run(self, index, *, task_status):
        node, self._ended[index] = self.make(index), trio.Event()
        skipped = STARTED_BY_TESTS - (set() if index in self.old else {"advertisement", "trial period"}) - {"owner settings"}
        with trio.CancelScope() as self._scopes[index]:
            async with trio.open_nursery() as services:
                await start_tasks(services, [task for task in node.tasks() if task.name not in skipped])
                if index in self.old:
                    await node.state.append_event(advertised(node, version=PREVIOUS), node.key.node_id)
                self.running[index] = node
                task_status.started()
        self._ended[index].set()

    async def restart(self, index, *, is_old=False, down_s=0):
        await self.stop(index)
        del self.running[index]
        await trio.sleep(down_s)
        self.old = self.old | {index} if is_old else self.old - {index}
        await self.start(self._nursery, index)

    async def upgrade_all(self):
        for index in range(len(self.keys)):
            await self.restart(index)
        await eventually(lambda: len(self.periods()) == len(self.keys))

    def level(self):
        return max(node.state.view.proven_level() for node in self.running.values())

    def periods(self):
        return [period["node"] for period in self[0].status.summary()["trial_periods"]]

    def oldest(self, index):
        return read_file(self.folder / f"n{index}" / FILE_NAME, TrialRecord, fix="").oldest

    async def finish(self):
        return (await self.client(0).post("/v1/trial-period/finish", b"{}")).json()

    async def holds_for(self, time_s):
        await trio.sleep(time_s - 5)
        assert self.level() == PREVIOUS
        await trio.sleep(5 + LATE_S)
        assert self.level() == NEWEST_LEVEL


@asynccontextmanager
async def cluster(folder, *, voters=1, is_old=True, seed=0):
    async with trio.open_nursery() as nursery:
        nodes = Machines(folder, nursery, voters=voters, old=range(voters) if is_old else (), seed=seed)
        await nodes.start(nursery, *range(voters))
        await eventually(lambda: nodes.level() == (PREVIOUS if is_old else NEWEST_LEVEL))
        yield nodes
        nursery.cancel_scope.cancel()


async def test_a_new_cluster_starts_at_its_level(tmp_path):
    async with cluster(tmp_path, is_old=False) as nodes:
        await nodes.restart(0)
        assert (nodes.periods(), nodes.oldest(0)) == ([], NEWEST_LEVEL)


async def test_the_level_rises_when_the_period_is_over(tmp_path):
    async with cluster(tmp_path) as nodes:
        await nodes.upgrade_all()
        assert nodes.oldest(0) == PREVIOUS
        with pytest.raises(ConflictError, match=f"must wait for the trial period of version {__version__}") as raised:
            nodes[0].state.view.check_known(AppProjectKept)
        assert "formation upgrade --finish" in raised.value.hint
        await nodes.holds_for(PERIOD_S)
        assert (nodes.periods(), nodes.oldest(0)) == ([], NEWEST_LEVEL)


async def test_the_api_shows_the_version_that_runs(tmp_path):
    async with cluster(tmp_path) as nodes:
        await nodes.upgrade_all()
        (node,) = (await nodes.client(0).get("/v1/nodes")).json()
        assert (node["version"], node["trial_period"]["previous"]) == (__version__, PREVIOUS)
        assert nodes_older_than(NEWEST_LEVEL, [node])


async def test_no_period_if_the_setting_is_zero(tmp_path):
    async with cluster(tmp_path) as nodes:
        nodes.settings[0] = {"trial_days": 0}
        await nodes.restart(0)
        await trio.sleep(LATE_S)
        assert nodes.level() == NEWEST_LEVEL


async def test_only_the_time_in_which_the_node_runs_counts(tmp_path):
    async with cluster(tmp_path) as nodes:
        await nodes.upgrade_all()
        await trio.sleep(3 * DAY_S)
        nodes.ahead_s[0] = YEAR_S
        await nodes.restart(0, down_s=PERIOD_S)
        await nodes.holds_for(4 * DAY_S)


@pytest.mark.parametrize("mishap", ["undo", "damaged file"])
async def test_the_period_starts_again(tmp_path, mishap):
    async with cluster(tmp_path) as nodes:
        await nodes.upgrade_all()
        await trio.sleep(5 * DAY_S)
        if mishap == "undo":
            await nodes.restart(0, is_old=True)
        else:
            (tmp_path / "n0" / FILE_NAME).write_text("{")
        await nodes.restart(0)
        await nodes.holds_for(PERIOD_S)


async def test_an_end_that_was_stored_but_not_advertised_lasts(tmp_path):
    async with cluster(tmp_path) as nodes:
        await nodes.upgrade_all()
        await nodes[0].trial_keeper.end()
        await nodes.restart(0)
        await trio.sleep(LATE_S)
        assert nodes.level() == NEWEST_LEVEL


async def test_the_owner_ends_it_on_all_own_machines_and_on_no_other(tmp_path):
    async with cluster(tmp_path, voters=4) as nodes:
        for index, key in enumerate((USER, USER, USER, OTHER)):
            await claim(nodes[index], key)
        await eventually(lambda: len(nodes[0].owners.nodes(USER.account_id)) == 3)
        await nodes.upgrade_all()
        ids = [key.node_id for key in nodes.keys]
        with pytest.raises(DeniedError, match="another owner"):
            await nodes[0].p2p.request(ids[3], trial_period.PROTOCOL, b"", response_size_max_bytes=1024)
        await nodes.stop(2)
        result = await nodes.finish()
        assert (set(result["ended"]), list(result["failed"])) == (set(ids[:2]), [ids[2]])
        await nodes.restart(2)
        await trio.sleep(LATE_S)
        assert await nodes.finish() == {"ended": [ids[2]], "failed": {}}
        await trio.sleep(LATE_S)
        assert (nodes.periods(), nodes.level()) == (["n3"], PREVIOUS)
        await nodes.client(3).post("/v1/trial-period/finish", b"{}")
        await trio.sleep(LATE_S)
        assert nodes.level() == NEWEST_LEVEL


@pytest.mark.parametrize("seed", sweep(range(8), full=[0]))
async def test_the_level_never_rises_while_a_machine_can_go_back(tmp_path, seed):
    rng = random.Random(seed)
    async with cluster(tmp_path, voters=3, seed=seed) as nodes:
        await nodes.upgrade_all()
        for _ in range(8):
            index, action = rng.randrange(3), rng.choice(("restart", "undo", "finish", "wait"))
            can_go_back = index in nodes.old or nodes.oldest(index) == PREVIOUS
            if action == "restart" or (action == "undo" and can_go_back):
                await nodes.restart(index, is_old=action == "undo", down_s=rng.choice((0, DAY_S)))
            elif action == "finish" and index not in nodes.old:
                await nodes.client(index).post("/v1/trial-period/finish", b"{}")
            await trio.sleep(rng.choice((1, DAY_S, 2 * DAY_S)))
            if any(each in nodes.old or nodes.oldest(each) == PREVIOUS for each in range(3)):
                assert nodes.level() == PREVIOUS
        for index in set(nodes.old):
            await nodes.restart(index)
        await trio.sleep(PERIOD_S + LATE_S)
        assert nodes.level() == NEWEST_LEVEL
        assert {node.version for node in nodes[0].state.view.nodes(Level.FINAL)} == {__version__}
