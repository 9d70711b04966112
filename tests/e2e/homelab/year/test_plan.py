"""The events that a seed draws."""

from collections import Counter

import pytest

from tests.e2e.homelab.year.plan import FAULTS, KINDS, YEAR_DAYS, draw

pytestmark = pytest.mark.quick

SEEDS = range(50)


def kinds_in(plan) -> Counter:
    return Counter(event.kind for episode in plan for event in episode.events)


def test_a_seed_always_draws_the_same_year_and_no_other_seed_does():
    assert draw(7) == draw(7, kinds=sorted(KINDS))
    assert len({tuple(draw(seed)) for seed in SEEDS}) == len(SEEDS)


def test_a_year_has_each_kind_as_often_as_stated_and_a_day_has_each_once():
    for seed in SEEDS:
        assert kinds_in(draw(seed)) == {name: kind.yearly_count for name, kind in KINDS.items()}
        assert kinds_in(draw(seed, days=1)) == dict.fromkeys(KINDS, 1)


def test_only_the_chosen_kinds_are_drawn():
    assert kinds_in(draw(1, days=183, kinds=["power_cut", "edit"])) == {"power_cut": 2, "edit": 3}


def test_the_episodes_are_spread_over_the_days():
    for seed in SEEDS:
        days = [episode.day for episode in draw(seed)]
        assert days == sorted(days)
        assert days[0] == 1
        assert 0.8 * YEAR_DAYS < days[-1] <= YEAR_DAYS


def test_every_year_has_a_fault_during_another_event_and_every_allowed_pair_occurs():
    pairs = set()
    for seed in range(400):
        together = [episode.events for episode in draw(seed) if episode.events[1:]]
        assert any(second.kind in FAULTS for _, second in together)
        for first, second in together:
            assert first.delay_s == 0 < second.delay_s <= KINDS[first.kind].lasts_s
            pairs.add((first.kind, second.kind))
    assert pairs == {(first, second) for second, kind in KINDS.items() for first in kind.strikes}
