"""Seeded outages of complete nodes satisfy D1 and D2. `FORMATION_OUTAGE_SEEDS=FIRST:END` selects other seeds."""

import contextlib
import os
import random

import pytest
import trio

from formation.core.errors import FormationError
from formation.core.spec import PLACEMENT_TTL_MS, Cordon, VolumeSpec
from tests.runner.tiers import sweep
from tests.sim.machines import InvariantError, cluster

pytestmark = pytest.mark.timeout(600)

SEEDS = range(*map(int, os.environ.get("FORMATION_OUTAGE_SEEDS", "0:3").split(":")))
VOLUMES = (VolumeSpec(name="data", size_gib=1, path="/data"),)
FAILOVER_S = 20
LONG_S = PLACEMENT_TTL_MS / 1000 + 20
NODES = range(4)


async def kill(nodes, rng, victim):
    await nodes.kill(victim)


async def lose_machine(nodes, rng, victim):
    await nodes.cut_power(victim)


async def cut_off(nodes, rng, victim):
    nodes.partition(victim, *rng.sample([i for i in NODES if i != victim], rng.randrange(2)))


async def lose_quorum(nodes, rng, victim):
    await nodes.kill(*rng.sample([i for i in NODES if i != victim], 2))


async def black_out(nodes, rng, victim):
    await nodes.cut_power(*NODES)


async def fail_during_drain(nodes, rng, victim):
    for vm_id in list(nodes.protected):
        if nodes.runs_on(vm_id) == [victim]:
            # A live migration ends the source's process.
            del nodes.protected[vm_id]
    await nodes[victim].vmm.set_cordon(Cordon.DRAINING)
    await trio.sleep(rng.choice((0.001, 0.01, 0.05, 0.2, 5)) * rng.random())
    await rng.choice((kill, lose_machine, cut_off))(nodes, rng, rng.choice((victim, rng.choice(NODES))))


FAULTS = (kill, lose_machine, cut_off, lose_quorum, black_out, fail_during_drain)


async def run_outages(folder, seed, *, faults=FAULTS):
    """Inject each fault once. One fault that leaves the VM without failover running outlasts its lease."""
    rng = random.Random(seed)
    longest = rng.choice([fault for fault in faults if fault in (kill, cut_off, lose_quorum)] or [None])
    async with cluster(folder) as nodes:
        waits = await nodes.run_vm("waits", volumes=VOLUMES, failover_s=0)
        moves = await nodes.run_vm("moves", volumes=VOLUMES, failover_s=FAILOVER_S)
        for fault in rng.sample(faults, len(faults)):
            length_s = LONG_S if fault is longest else rng.choice((3, FAILOVER_S, 2 * FAILOVER_S, 2 * FAILOVER_S))
            nodes.protect(waits)
            before = nodes.write(waits)
            nodes.write(moves)
            await fault(nodes, rng, nodes.holder(waits if fault is longest else rng.choice((waits, moves, moves))))
            for _ in range(4):
                await trio.sleep(length_s / 4)
                nodes.write(waits)
                nodes.write(moves)
                assert len(nodes.runs_on(waits)) <= 1
                assert len(nodes.runs_on(moves)) <= 1
                nodes.check()
            nodes.partition()
            for index in rng.sample(NODES, len(NODES)):
                await nodes.boot_machines(index)
                await trio.sleep(rng.choice((0, 2, 10)))
            for index in NODES:
                with contextlib.suppress(FormationError):
                    await nodes[index].vmm.set_cordon(Cordon.OPEN)
            await trio.sleep(15)
            nodes.check()
            for vm_id in (waits, moves):
                await nodes.settle(vm_id)
            assert before in nodes.rows(waits)


@pytest.mark.parametrize("seed", sweep(SEEDS))
@pytest.mark.slow
async def test_outages_lose_no_data_and_stop_no_vm_without_failover(seed, tmp_path, autojump_clock):
    await run_outages(tmp_path, seed)


@pytest.mark.slow
async def test_d1_detects_a_node_that_deletes_disks_after_losing_the_lease(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr("formation.vmm.disks.retention.Retention.must_retain", lambda *_: False)
    with pytest.raises(InvariantError, match="D1"):
        await run_outages(tmp_path, 0, faults=(lose_machine,) * 6)


@pytest.mark.slow
async def test_d2_detects_a_guard_that_stops_every_vm_when_its_lease_expires(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr("formation.vmm.leases.Leases._keeps_running", lambda *_: False)
    with pytest.raises(InvariantError, match="D2"):
        await run_outages(tmp_path, 0, faults=(kill,))
