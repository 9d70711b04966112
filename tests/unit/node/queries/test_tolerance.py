"""The tolerance of a committee, and the advice for it."""

from __future__ import annotations

import pytest

from formation.node.queries.tolerance import INVITE_COMMAND, tolerance_of


@pytest.mark.parametrize(
    ("count", "text", "advice"),
    [
        (1, "0 failures, 0 Byzantine voters", "2 more voters (one can be a witness"),
        (2, "0 failures, 0 Byzantine voters", "1 more voter (one can be a witness"),
        (3, "1 failure, 0 Byzantine voters", "1 more voter would tolerate 1 failure, 1 Byzantine voter"),
        (4, "1 failure, 1 Byzantine voter", "2 more voters would tolerate 2 failures, 1 Byzantine voter"),
        (6, "2 failures, 1 Byzantine voter", "1 more voter would tolerate 2 failures, 2 Byzantine voters"),
    ],
)
def test_a_healthy_committee_is_told_the_next_better_size(count: int, text: str, advice: str) -> None:
    found = tolerance_of(count, offline=(), banned=())
    assert (found["text"], found["command"]) == (text, INVITE_COMMAND)
    assert found["advice"].startswith(advice)


def test_the_largest_committee_gets_no_advice() -> None:
    found = tolerance_of(31, offline=(), banned=())
    assert (found["advice"], found["command"]) == ("", "")


@pytest.mark.parametrize(
    ("count", "offline", "banned", "now", "command"),
    [
        (6, ["a"], [], (1, 1), "formation voter remove a --dismiss"),
        (6, [], ["b"], (1, 0), "formation voter remove b --dismiss"),
        (7, ["a"], ["b"], (0, 0), "formation voter remove b --dismiss"),
        (3, ["a", "b"], [], (0, 0), "formation recover"),
    ],
)
def test_offline_and_banned_voters_use_the_tolerance_up(
    count: int, offline: list[str], banned: list[str], now: tuple[int, int], command: str
) -> None:
    found = tolerance_of(count, offline=offline, banned=banned)
    assert ((found["failure_count_now"], found["byzantine_count_now"]), found["command"]) == (now, command)
