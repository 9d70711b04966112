"""The episode of `nodes/stale_survivor.py` alone, where it can also interrupt the first deployment."""

import random
from dataclasses import replace
from functools import partial

import pytest
import trio

from tests.runner.tiers import sweep
from tests.sim.nodes.mutations import Mutation
from tests.sim.nodes.plan import draw_plan
from tests.sim.nodes.run import run
from tests.sim.nodes.stale_survivor import HEIGHT_COUNT_MAX, WRITE_S, recover_from_stale_state

pytestmark = pytest.mark.slow

# The moment at which a rule matters moves with each change of the deployment's operations, so all are tried.
HEIGHT_COUNTS = range(HEIGHT_COUNT_MAX, 0, -1)
MUTATIONS = {
    "forgotten-volumes-ignored": Mutation("empty", 18, {"client.volumes.Volumes.orphans": lambda _: ()}),
    "pending-claims-count": Mutation("empty", 105, {"state.succession.VmClaimed": ()}),
}


async def play(world, user, *, height_count):
    await world.found()
    world.quiet.clear()
    action = (user.up, user.redeploy, user.update)[world.plan.seed % 3]
    if action != user.up:
        await user.up()
        await trio.sleep(WRITE_S)
    await recover_from_stale_state(world, user, action, random.Random(world.plan.seed), height_count=height_count)
    world.checks.ended.set()


def run_seed(seed, mutation=None, *, height_count=0):
    plan = replace(draw_plan(seed), node_count=2, voter_count=1, liar=None)
    return run(plan, mutation, play=partial(play, height_count=height_count))


@pytest.mark.parametrize("seed", [18, *sweep((204, 33, *range(13)))])
def test_the_app_returns_with_its_data(seed):
    result = run_seed(seed)
    assert not result.check, result.describe()


@pytest.mark.deep("seeds")
@pytest.mark.parametrize("height_count", HEIGHT_COUNTS)
def test_the_app_returns_wherever_its_first_deployment_is_cut(height_count):
    result = run_seed(105, height_count=height_count)
    assert not result.check, result.describe()


@pytest.mark.deep("seeds")
@pytest.mark.parametrize("mutation", MUTATIONS.values(), ids=MUTATIONS)
def test_a_check_notices_the_empty_boot(mutation):
    assert mutation.check in (run_seed(mutation.seed, mutation.apply, height_count=each).check for each in HEIGHT_COUNTS)


@pytest.mark.deep("seeds")
@pytest.mark.parametrize("seed", [30, 63], ids=["placed-on-the-survivor", "placed-on-the-lost-node"])
def test_a_vm_with_failover_whose_first_boot_was_missed_does_not_boot_empty(seed):
    result = run_seed(seed)
    assert not result.check, result.describe()
