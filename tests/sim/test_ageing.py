"""What a node keeps must not grow with its age, and its queries must grow only in proportion to its apps."""

import gc
import sqlite3
from contextlib import closing

import pytest
import trio

from formation.backup.target.history import NEWEST_COUNT
from formation.backup.target.ledger import Ledger
from formation.state.change_feed import Feed
from formation.state.replica.positions import Positions
from tests.sim.nodes.ageing import DAY_S, container_sizes, deploy, live_a_day, measure, move_in, query_costs
from tests.sim.nodes.run import play_story

pytestmark = pytest.mark.slow

# These windows would take a year to fill. With smaller limits, the test shows that they end.
WINDOWS = {
    "consensus.votes.FINAL_KEPT_COUNT": 128,
    "driver.broadcast.GOSSIPED_COUNT_MAX": 32,
    "log.validate.INTENT_CACHE_COUNT_MAX": 32,
    "replica.applier.REF_COUNT_MAX": 128,
}


def skip_nights(monkeypatch):
    """The skipped part of a day must count as ordinary time: connections stay, and points expire."""
    monkeypatch.setattr("formation.p2p.router.links.SILENCE_MAX_S", 2 * DAY_S)
    monkeypatch.setattr("formation.p2p.router.ping.SILENCE_MAX_S", 2 * DAY_S)
    for module in ("apply", "time_steps"):
        monkeypatch.setattr(f"formation.state.machine.{module}.GAP_MS_MAX", 2 * DAY_S * 1000)


def test_each_further_app_adds_the_same_cost_to_a_query():
    costs = []

    async def story(world, user):
        await move_in(world, user, 0)
        for number in range(11):
            await deploy(world, user, f"app{number}")
            if number % 5 == 0:
                await trio.sleep(25)
                costs.append(await query_costs(world, 0))

    play_story(story, node_count=1)
    few, more, many = costs
    assert {name for name in many if many[name] - more[name] > 1.1 * (more[name] - few[name])} == set()


def test_a_backup_reads_no_summaries_of_other_apps(monkeypatch):
    read = []

    def summary(ledger, name, summary=Ledger.summary):
        read.append(name.app)
        return summary(ledger, name)

    async def story(world, user):
        await move_in(world, user, 3)
        await trio.sleep(60)
        for app in ("app1", "app2", "app0"):
            await user._terminal.run(lambda cloud, app=app: cloud.apps.backup(app), 0)
        assert set(read) == {"app0", "app1", "app2"}
        read.clear()
        await user._terminal.run(lambda cloud: cloud.apps.backup("app0"), 0)
        assert set(read) == {"app0"}

    monkeypatch.setattr(Ledger, "summary", summary)
    play_story(story, node_count=1)


@pytest.mark.deep("backups")
def test_the_backup_index_stops_growing_once_the_retention_is_full(monkeypatch):
    """The default retention gains a monthly backup for half a year, which is longer than the test of all sizes lasts."""
    sizes = []

    async def story(world, user):
        await move_in(world, user, 2, hourly=2, daily=4, monthly=0)
        for day in range(1, 26):
            await live_a_day(world, user, day)
            if day in (15, 20, 25):
                (index,) = world[0].settings.data_dir.glob("backup-targets/*/app0.*.db")
                sizes.append(row_counts(index))

    skip_nights(monkeypatch)
    play_story(story, node_count=1)
    assert sizes[0]["records"] == NEWEST_COUNT
    assert sizes == [sizes[0]] * 3


def row_counts(path):
    with closing(sqlite3.connect(path)) as database:
        tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        return {table: database.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for (table,) in tables}


def test_consensus_forgets_closed_lanes_and_final_views():
    async def story(world, user):
        await world.found()
        for _ in range(4):
            await world.kill(1)
            await world.boot_machines(1)
            await trio.sleep(1)
            for _ in range(3):
                await user._terminal.run(lambda cloud: cloud.put("note", b""), 1)
                await trio.sleep(3)
        sizes = container_sizes(world[0].state.replica)
        assert world[0].state.replica.state.closed
        assert (sizes["VoteStore.closed"], sizes["VoteStore.final_seqs"]) == (0, len(world[0].state.replica.state.lanes))
        assert container_sizes(world[1].state.replica)["Learner.fresh"] == 0

    play_story(story, node_count=2)


def test_a_node_forgets_deleted_records_and_the_reports_of_replaced_workflows(monkeypatch):
    samples = []

    async def story(world, user):
        await move_in(world, user, 0)
        for version in range(5):
            await deploy(world, user, "app", version)
            await user._terminal.run(lambda cloud: cloud.apps.down("app", yes=True), 0)
            await trio.sleep(10)
            sizes = container_sizes(world[0])
            samples.append((sizes["View._cache"], sizes["WorkflowRunner.logs"]))

    monkeypatch.setattr("formation.node.features.workflows.runner.REPLACED_LOG_COUNT_MAX", 1)
    play_story(story, node_count=1)
    assert all(samples[2])
    assert samples[2] == samples[-1]


@pytest.mark.deep("seeds")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("app_count", "day_count"), [(20, 90)])
def test_nothing_grows_with_age_on_a_voter_or_a_follower(app_count, day_count, monkeypatch):
    samples = []

    async def story(world, user):
        await move_in(world, user, app_count)
        replicas = [node.state.replica for node in world.running.values()]
        for day in range(1, day_count + 1):
            await live_a_day(world, user, day)
            gc.collect(0)
            if day % (day_count // 3) == 0:
                samples.append(await measure(world))
        assert replicas == [node.state.replica for node in world.running.values()], "a snapshot has reset what may have grown"

    for name, limit in WINDOWS.items():
        monkeypatch.setattr(f"formation.state.{name}", limit)
    skip_nights(monkeypatch)
    monkeypatch.setitem(Feed.__init__.__kwdefaults__, "count_max", 256)
    monkeypatch.setitem(Positions.__init__.__kwdefaults__, "block_count_max", 256)
    play_story(story, node_count=2)
    series = {name: [sample[name] for sample in samples] for name in samples[-1]}
    growing = {name: sizes for name, sizes in series.items() if grows_steadily(*sizes)}
    assert not growing, str(growing)


def grows_steadily(young, older, old):
    """What only fills its retention, such as the backups of the first month, slows down."""
    return min(older - young, old - older) > 0.1 * young + 3 and old - older > (older - young) / 2
