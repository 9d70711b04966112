"""An upgrade is judged by what worked before it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from formation.cli.upgrade.health import Health, regressions

GOOD = Health(
    version="1.0.0",
    has_quorum=True,
    serving=frozenset({"db"}),
    measured=frozenset({"db"}),
    unmeasured={"new": "no contact with new"},
    wanted={"db": "db is running", "old": "old is failed"},
    open_ports=frozenset({("db", 5432)}),
    closed_ports={("db", 80): "port 80 of db is closed"},
    failures={"copies": "late"},
)
WORSE = {
    "no quorum": {"has_quorum": False},
    "db is failed": {"serving": frozenset(), "wanted": {"db": "db is failed"}},
    "no contact": {"unmeasured": {"db": "no contact with db"}},
    "port 5432": {"closed_ports": {("db", 5432): "port 5432 of db is closed"}},
    "mesh: down": {"failures": {"copies": "later", "mesh": "down"}},
    "tasks: failed": {"failures": {"tasks": "failed"}},
}


def test_old_problems_and_the_owners_changes_do_not_count() -> None:
    assert regressions(GOOD, GOOD) == []
    assert regressions(GOOD, replace(GOOD, serving=frozenset(), wanted={}, open_ports=frozenset())) == []


@pytest.mark.parametrize("text", WORSE)
def test_each_loss_is_found(text: str) -> None:
    (found,) = regressions(GOOD, replace(GOOD, **WORSE[text]))
    assert text in found


def test_after_a_node_that_did_not_respond_only_internal_errors_count() -> None:
    assert [text for text, worse in WORSE.items() if regressions(Health(), replace(GOOD, **worse))] == ["tasks: failed"]
