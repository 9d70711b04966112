"""The episode of `nodes/stale_survivor.py` alone, where it can also interrupt the first deployment."""

import random
from dataclasses import replace

import pytest
import trio

from tests.runner.tiers import sweep
from tests.sim.nodes.mutations import Mutation
from tests.sim.nodes.plan import draw_plan
from tests.sim.nodes.run import run
from tests.sim.nodes.stale_survivor import WRITE_S, recover_from_stale_state

pytestmark = pytest.mark.slow

MUTATIONS = {
    "forgotten-volumes-ignored": Mutation("empty", 18, {"client.volumes.Volumes.orphans": lambda _: ()}),
    "pending-claims-count": Mutation("empty", 105, {"state.succession.VmClaimed": ()}),
}


async def play(world, user):
    await world.found()
    world.quiet.clear()
    action = (user.up, user.redeploy, user.update)[world.plan.seed % 3]
    if action != user.up:
        await user.up()
        await trio.sleep(WRITE_S)
    await recover_from_stale_state(world, user, action, random.Random(world.plan.seed))
    world.checks.ended.set()


def run_seed(seed, mutation=None):
    return run(replace(draw_plan(seed), node_count=2, voter_count=1, liar=None), mutation, play=play)


@pytest.mark.parametrize("seed", [18, *sweep((105, 204, 33, *range(13)))])
def test_the_app_returns_with_its_data(seed):
    result = run_seed(seed)
    assert not result.check, result.describe()


@pytest.mark.deep("seeds")
@pytest.mark.parametrize("mutation", MUTATIONS.values(), ids=MUTATIONS)
def test_a_check_notices_the_empty_boot(mutation):
    assert run_seed(mutation.seed, mutation.apply).check == mutation.check


@pytest.mark.deep("seeds")
@pytest.mark.parametrize("seed", [30, 63], ids=["placed-on-the-survivor", "placed-on-the-lost-node"])
def test_a_vm_with_failover_whose_first_boot_was_missed_does_not_boot_empty(seed):
    result = run_seed(seed)
    assert not result.check, result.describe()
