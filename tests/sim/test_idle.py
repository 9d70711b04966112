"""What an idle cluster sends and writes, and how fast it reacts after a long rest."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from formation.client.vm_request import request_like
from formation.core.event.voters import LEVEL_OBJECT_ID, LevelRaised
from formation.core.model.copies import CopyPolicy
from formation.core.spec import FAILOVER_S_DEFAULT, VolumeSpec
from formation.state.change_feed import Level
from formation.state.machine.cluster.features import NEWEST_LEVEL
from formation.state.sync.service import INTERVAL_S, REST_S_MAX
from formation.testing.store import MemoryStore
from formation.vmm.service.reports import EXPIRY_S
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, eventually, requested

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

SETTLE_S = 300
MINUTE_COUNT = 5


@asynccontextmanager
async def idle_cluster(folder):
    """Yield three voters at rest, which run two VMs, and the id of the one that has a volume with a copy."""
    async with cluster(folder, voters=3) as nodes:
        await nodes[0].state.append_event(LevelRaised(level=NEWEST_LEVEL, without=()), LEVEL_OBJECT_ID, level=Level.FINAL)
        await nodes.run_vm("web")
        spec = requested(NO_IMAGE, "db", volumes=(VolumeSpec(name="data", size_gib=1, path="/data"),)).spec
        db = await nodes.submit(request_like(spec, copies=CopyPolicy()))
        await nodes.settle(db)
        await trio.sleep(SETTLE_S)
        yield nodes, db


def count_calls(monkeypatch, counts, name):
    method = getattr(MemoryStore, name)

    def counted(*arguments, **options):
        counts[name] += 1
        return method(*arguments, **options)

    monkeypatch.setattr(MemoryStore, name, counted)


def sent_counts(nodes):
    statistics = [node.p2p.statistics() for node in nodes.running.values()]
    return Counter(
        requests=sum(each.request_sent_count for each in statistics),
        frames=sum(each.frame_sent_count for each in statistics),
        chunks=nodes.network.chunk_sent_count,
    )


async def test_an_idle_cluster_only_renews_leases(tmp_path, monkeypatch):
    async with idle_cluster(tmp_path) as (nodes, _):
        before, counts = sent_counts(nodes), Counter()
        count_calls(monkeypatch, counts, "commit")
        count_calls(monkeypatch, counts, "checkpoint")
        await trio.sleep(60 * MINUTE_COUNT)
        counts += sent_counts(nodes) - before
        per_node_and_minute = {name: count / 3 / MINUTE_COUNT for name, count in counts.items()}
        # 48 chunks are keep-alives. The frames and commits are those of two lease renewals.
        limits = {"requests": 1.5, "frames": 16, "chunks": 70, "commit": 9, "checkpoint": 0}
        assert {name: count for name, count in per_node_and_minute.items() if count > limits[name]} == {}


@pytest.mark.deep("faults")
async def test_an_idle_cluster_fails_over_in_time(tmp_path):
    """An idle VM's copy stays current for other nodes, but not for long after its node is lost."""
    async with idle_cluster(tmp_path) as (nodes, db):
        await trio.sleep(2 * EXPIRY_S)
        home = nodes.holder(db)
        other, home_id = nodes[(home + 1) % 3], nodes.keys[home].node_id
        assert db in other.vmm.conditions.of(home_id).copied
        await nodes.cut_power(home)
        lost_s = trio.current_time()
        await eventually(lambda: not other.vmm.conditions.of(home_id).copied, 16)
        await eventually(lambda: nodes.runs_on(db), FAILOVER_S_DEFAULT + 30)
        assert trio.current_time() - lost_s < FAILOVER_S_DEFAULT + 5


@pytest.mark.parametrize("is_known", [True, pytest.param(False, marks=pytest.mark.deep("faults"))])
async def test_a_resting_node_fetches_what_it_missed(tmp_path, monkeypatch, is_known):
    """It does so at once if it dropped the frames itself, and within the longest rest if every voter withheld them."""
    async with cluster(tmp_path, voters=3) as nodes:
        await trio.sleep(REST_S_MAX + 15)
        with monkeypatch.context() as patch:
            if is_known:
                patch.setattr(nodes[2].state._disk, "is_full", True)
            else:
                patch.setattr(nodes[2].state, "_take_frame", lambda *_: None)
            await nodes[0].state.append_event(LevelRaised(level=NEWEST_LEVEL, without=()), LEVEL_OBJECT_ID, level=Level.FINAL)
            await trio.sleep(0.5)
        height = nodes[0].state.status().height
        assert nodes[2].state.status().height < height
        # The others have taken a checkpoint, so it needs a few rounds and a snapshot.
        await eventually(lambda: nodes[2].state.status().height >= height, 8 * INTERVAL_S + (0 if is_known else REST_S_MAX))
