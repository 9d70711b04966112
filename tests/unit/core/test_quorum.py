"""The quorum arithmetic holds for every committee size."""

from __future__ import annotations

from collections import Counter

import pytest

from formation.core.manifest import VOTER_COUNT_MAX
from formation.core.quorum import byzantine_count_max, is_legacy_size, offline_count_max, quorum_size
from formation.state.consensus.handover import _support_min
from formation.state.log.committee import Committee
from formation.state.replica.journal import stagger_ns

SIZES = range(1, VOTER_COUNT_MAX + 1)


def overlap_min(n: int, one: int, other: int) -> int:
    """Return the fewest voters that two sets of these sizes share, by taking them from opposite ends."""
    return len(set(range(one)) & set(range(n - other, n)))


def test_documented_table() -> None:
    assert [quorum_size(n) for n in range(1, 8)] == [1, 2, 2, 3, 4, 4, 5]
    assert [offline_count_max(n) for n in range(1, 8)] == [0, 0, 1, 1, 1, 2, 2]
    assert [byzantine_count_max(n) for n in range(1, 8)] == [0, 0, 0, 1, 1, 1, 2]


@pytest.mark.parametrize("n", SIZES)
def test_quorum_is_the_smallest_safe_one_and_needs_no_byzantine_voter(n: int) -> None:
    f, q = byzantine_count_max(n), quorum_size(n)
    assert 3 * f < n <= 3 * (f + 1)
    assert overlap_min(n, q, q) > f >= overlap_min(n, q - 1, q - 1)
    assert f <= offline_count_max(n) == n - q
    # The correct voters of one quorum are enough to block any other, and to survive the tolerated outage.
    assert q - f > n - q
    assert is_legacy_size(n) == (n == 3 * f + 1)
    assert not is_legacy_size(n) or q == 2 * f + 1


@pytest.mark.parametrize("n", SIZES)
def test_handover_threshold_is_the_fewest_correct_certifiers_among_the_freezes(n: int) -> None:
    committee = Committee(0, tuple(bytes([index]) * 32 for index in range(n)))
    f, q = committee.fault_count_max, committee.quorum_size
    for listed in range(q, n + 1):
        threshold = _support_min(committee, [None] * listed)
        assert threshold == overlap_min(n, q, listed) - f >= 1
        assert not is_legacy_size(n) or threshold == listed - 2 * f


@pytest.mark.parametrize("n", SIZES)
def test_a_quorum_stays_responsive_while_checkpoints_are_stored(n: int) -> None:
    assert max(Counter(map(stagger_ns, range(n))).values()) <= max(1, offline_count_max(n))
