"""The episode of `nodes/memory_hog.py` alone."""

from dataclasses import replace
from itertools import count

import pytest

from tests.runner.tiers import sweep
from tests.sim.nodes.memory_hog import KINDS, draw_hog
from tests.sim.nodes.mutations import Mutation
from tests.sim.nodes.plan import draw_plan
from tests.sim.nodes.run import run

pytestmark = pytest.mark.slow


def plan_with(kind):
    plan = next(plan for plan in map(draw_plan, count()) if draw_hog(plan.seed) == kind and plan.node_count == 1)
    return replace(plan, episodes=(replace(plan.episodes[0], faults=(), rest_s=5),))


@pytest.mark.parametrize("kind", sweep(KINDS))
def test_only_the_runaway_pays(kind):
    result = run(plan_with(kind))
    assert not result.check, result.describe()
    assert f"a runaway {kind}" in result.describe()


@pytest.mark.deep("seeds")
def test_a_check_notices_a_node_that_lets_its_memory_run_out():
    mutation = Mutation("memory", 0, {"vmm.allocator.pressure.Relief.step": lambda *_, **__: []})
    assert run(plan_with("process"), mutation.apply).check == mutation.check
