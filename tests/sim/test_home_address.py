"""Seeded faults never give the home address two holders, and it always ends with the best machine."""

import pytest

from formation.net.home_address import election
from tests.runner.tiers import sweep
from tests.sim.home_address import ViolationError, run

pytestmark = pytest.mark.slow

SEED_COUNT = 25


@pytest.mark.parametrize("first_seed", sweep(range(0, 20 * SEED_COUNT, SEED_COUNT)))
def test_the_checks_hold(first_seed):
    for seed in range(first_seed, first_seed + SEED_COUNT):
        try:
            run(seed)
        except ViolationError as violation:
            pytest.fail(f"seed {seed}: {violation}")


@pytest.mark.parametrize(
    ("constant", "value", "check"),
    [
        ("CUT_OFF_COUNT", 10, "one"),
        ("LEASE_S", 15, "keeps"),
        ("SILENT_COUNT", 30, "moves"),
        ("OUTRANKED_COUNT", 400, "settles"),
    ],
)
def test_each_check_notices_a_broken_rule(monkeypatch, constant, value, check):
    monkeypatch.setattr(election, constant, value)
    with pytest.raises(ViolationError, match=f"^{check}:"):
        list(map(run, range(100)))
