"""Every backup that was reported as good restores to a state that the app had, or is reported as damaged. See README.md."""

import pytest

from tests.runner.tiers import sweep
from tests.sim.backups.mutations import MUTATIONS
from tests.sim.backups.run import run
from tests.sim.nodes.plan import FIRST_APP_VM_SEED

pytestmark = pytest.mark.slow
SCHEDULE_COUNT_MAX = 12


@pytest.mark.parametrize(
    "seed", sweep([*range(30), *range(FIRST_APP_VM_SEED, FIRST_APP_VM_SEED + 30)], full=(1, FIRST_APP_VM_SEED))
)
def test_the_checks_hold(seed):
    result = run(seed)
    if result.check:
        pytest.fail(result.describe(module="tests.sim.backups"), pytrace=False)


@pytest.mark.parametrize("name", sweep(MUTATIONS, full=("no_barrier",)))
def test_a_check_notices_the_mutation(name):
    check, actions, apply = MUTATIONS[name]
    assert check in (run(seed, apply, actions).check for seed in range(SCHEDULE_COUNT_MAX))
