"""The episode of `nodes/lost_volumes.py` alone."""

from dataclasses import replace
from itertools import count

import pytest
import trio

from formation.testing.hypervisor import UNREPAIRABLE
from tests.runner.tiers import sweep
from tests.sim.nodes.lost_volumes import KINDS, draw_loss
from tests.sim.nodes.mutations import Mutation
from tests.sim.nodes.plan import draw_plan
from tests.sim.nodes.run import run

pytestmark = pytest.mark.slow


def plan_with(kind):
    plan = next(plan for plan in map(draw_plan, count()) if draw_loss(plan.seed) == kind and plan.node_count == 1)
    return replace(plan, episodes=(replace(plan.episodes[0], faults=(), rest_s=5),))


@pytest.mark.parametrize("kind", sweep(KINDS))
def test_the_database_returns_with_its_rows(kind):
    result = run(plan_with(kind))
    assert not result.check, result.describe()
    assert "FAULT of the volume" in result.describe()


@pytest.mark.deep("seeds")
def test_a_check_notices_a_boot_with_a_damaged_volume():
    mutation = Mutation("empty", 0, {"vmm.disks.integrity.DiskIntegrity.prepare": lambda *_, **__: trio.sleep(0)})  # noqa: ASYNC105, ASYNC115
    assert run(plan_with(UNREPAIRABLE), mutation.apply).check == mutation.check
