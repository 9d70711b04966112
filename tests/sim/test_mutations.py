"""The checkers detect every mutation of a protocol rule."""

from __future__ import annotations

import pytest

from tests.runner.tiers import sweep
from tests.sim.mutations import MUTATIONS, Mutation, applied, hunt

NEED_MANY_SEEDS = (
    "a voter does not sync with the incoming voters",
    "a lane takes more than its window",
    "the same holder keeps its old fence",
)
FOUND_SOON = [mutation for mutation in MUTATIONS if mutation.name not in NEED_MANY_SEEDS]


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_mutation_applies(mutation: Mutation) -> None:
    """Every attribute that a mutation replaces still exists."""
    with applied(mutation):
        assert all(vars(owner)[name] is mutant for owner, name, mutant in mutation.patches)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mutation", sweep(MUTATIONS, full=FOUND_SOON), ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation) -> None:
    assert hunt(mutation), f"{mutation.name}: not detected in {mutation.seed_count_max} seeds"
