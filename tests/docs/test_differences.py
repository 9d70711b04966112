"""The scenarios that run beside Docker expect only the differences that docs/reference/compose.md lists."""

from __future__ import annotations

import re

from tests.docs.documents import ROOT
from tests.e2e.docker.transcript import Result, Step, mismatches, read_scenarios


def test_each_expected_difference_is_real_and_has_a_row() -> None:
    section = (
        (ROOT / "docs/reference/compose.md").read_text().partition("## Differences from Docker\n")[2].partition("\n## ")[0]
    )
    rows = re.findall(r"(?m)^\| (.+?) \|", section)[1:]
    steps = [step for scenario in read_scenarios() for step in scenario.steps if step.row]
    assert steps
    assert {step.row for step in steps} <= set(rows)
    assert [step.command for step in steps if step.on_docker == step.on_formation] == []


def test_the_comparison_can_fail() -> None:
    def compare(step: Step, result: Result) -> str:
        return "".join(mismatches([step], [result], is_docker=False))

    same, different = Step("a", "1\n"), Step("a", "1\n", "names", "2\n")
    assert compare(same, Result("1", 0)) == compare(different, Result("2", 0)) == ""
    assert "+2" in compare(same, Result("2", 0))
    assert "+[1]" in compare(same, Result("1", 1))
    assert "+3" in compare(different, Result("3", 0))
    assert "is gone" in compare(different, Result("1", 0))
