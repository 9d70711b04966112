"""An upgrade is judged by what worked before it."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from formation.api.host import RUN_DOCTOR
from formation.api.node import GET_STATUS
from formation.cli.framework.context import Cli
from formation.cli.upgrade import health
from formation.cli.upgrade.health import STABLE_S, Health, regressions, watch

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


class Node:
    """The client of a node without VMs, and its clock. A check of `doctor` fails until `broken_until_s`."""

    def __init__(self, broken_until_s: float) -> None:
        self.now_s, self.broken_until_s, self.counts = 1.0, broken_until_s, Counter()

    def fetch(self, operation):
        self.counts[operation.path] += 1
        if operation is GET_STATUS:
            return {"node": {"id": "n", "version": "1.0.0", "uptime_s": self.now_s}, "state": {"has_quorum": True}}
        is_broken = operation is RUN_DOCTOR and self.now_s < self.broken_until_s
        return [{"name": "mesh", "text": "down", "mark": "fail"}] if is_broken else []

    def close(self) -> None: ...

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, time_s: float) -> None:
        self.now_s += time_s


@pytest.mark.parametrize(
    ("broken_until_s", "run_count", "reason"), [(0, 1, ""), (40, 2, ""), (1000, 3, "after 1m20s, mesh: down")]
)
def test_doctor_runs_at_the_end_of_each_good_period(monkeypatch, broken_until_s: float, run_count: int, reason: str) -> None:
    node, runner = Node(broken_until_s), SimpleNamespace(has_failed=bool)
    monkeypatch.setattr(health, "time", node)
    monkeypatch.setattr(Cli, "own_client", node)
    assert watch(Cli(), runner, Health(version="1.0.0"), timeout_s=80) == reason
    assert node.counts[RUN_DOCTOR.path] == run_count
    assert node.counts[GET_STATUS.path] > run_count * STABLE_S
