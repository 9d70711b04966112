"""An app ends wholly at one release, whenever its client and its runner fail. See README.md."""

from dataclasses import replace

import pytest

from tests.runner.tiers import sweep
from tests.sim.releases.case import STEP_COUNTS, Case, draw_case
from tests.sim.releases.mutations import MUTATIONS
from tests.sim.releases.story import run

pytestmark = pytest.mark.slow
REGRESSIONS = (15900092, 15900116, 15900123, 15900454, 15900883)
STEPS = [
    f"{action}-{vm}-{step}" for action, count in STEP_COUNTS.items() for vm in ("shared", "own") for step in range(1, count + 1)
]


def check(case):
    result = run(case)
    if result.check:
        pytest.fail(result.describe(module="tests.sim.releases"), pytrace=False)
    return result


@pytest.mark.parametrize("seed", sweep([*range(40), *REGRESSIONS], full=()))
def test_the_checks_hold(seed):
    check(draw_case(seed))


@pytest.mark.xfail(strict=True, reason="a restore that loses the only machine with its backup does not go back to the old data")
def test_a_restore_survives_the_loss_of_its_target():
    check(draw_case(79111))


@pytest.mark.parametrize(
    "name", sweep(STEPS, full=("release-own-4", "bad_release-shared-7", "restore-shared-11", "down-own-4"))
)
def test_the_client_and_the_runner_die_after_each_step(name):
    action, vm, step = name.split("-")
    case = Case(action=action, vm=vm, step=int(step))
    result = check(case)
    # The change may have gained steps.
    while int(step) == STEP_COUNTS[action] and any(text.startswith("FAULT") for *_, text in result.lines):
        case = replace(case, step=case.step + 1)
        result = check(case)


@pytest.mark.parametrize("name", sweep(MUTATIONS))
def test_a_check_notices_the_mutation(name):
    expected, case, apply = MUTATIONS[name]
    assert expected in (run(replace(case, seed=seed), apply).check for seed in range(4))
