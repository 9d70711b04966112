"""Tests of sampling, ratios, result files and documents. This module is also a dummy benchmark driver."""

from __future__ import annotations

import math
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from bench.__main__ import main
from bench.macro.growth import messages_of
from bench.macro.state_network import BulkClient
from bench.pages import KEPT, headline_table, publish, write_report
from bench.plot import plot_curves
from bench.report import as_text, compare, curves
from bench.results import Result, ratio, read_results, summarise
from bench.runner import ROOT
from bench.scenario import SIZES, ScenarioError, all_scenarios
from bench.sheet import Sheet, require


@dataclass(frozen=True)
class Plan:
    values: tuple[float, ...]


def record(plan: Plan, sheet: Sheet) -> None:
    for value in plan.values:
        sheet.add("inverse", 1 / value, "x")


def result_of(sheet: Sheet) -> Result:
    return replace(read_results(ROOT / KEPT)["dns"], figures=sheet.figures(), faults=tuple(sheet.faults))


def answers(**rates: tuple[float, ...]) -> dict[str, Result]:
    sheet = Sheet()
    for system in sheet.turns(len(rates["ours"]), list(rates)):
        sheet.add("answers", rates[system][sheet.round], "answers/s", system=system)
    return {"dns": result_of(sheet)}


def test_every_second_round_is_reversed() -> None:
    assert "".join(Sheet().turns(3, "ab")) == "abbaab"


def test_ratios_pair_samples_of_the_same_round() -> None:
    """A round with a missing sample is skipped and does not shift the pairs."""
    ours, other = answers(ours=(1, 20, 300), unbound=(math.nan, 10, 100))["dns"].figures
    assert ratio(ours, below=other) == summarise((2, 3))


def test_missing_dependency_is_not_a_fault() -> None:
    """Both are recorded, and the run continues."""
    sheet = Sheet()
    with sheet.attempt("one"):
        require("no-such-program")
    with sheet.attempt("other"):
        BulkClient(Path("/nowhere"))
    assert "no-such-program" in sheet.lacks[0]
    assert sheet.faults[0].startswith("other, round 1: cannot connect to the bulk socket")


def test_headline_table_marks_missing_figures() -> None:
    """An older figure is never shown in place of a missing one."""
    assert "| 30 answers/s | unbound: 60 (0.5×) |" in headline_table(answers(ours=(30,), unbound=(60,)))
    assert "unbound: not measured" in headline_table(answers(ours=(30,)))
    assert "(with faults) | not measured" in headline_table({"dns": replace(result_of(Sheet()), faults=("it ended",))})


def test_headline_table_marks_rounds_that_disagree() -> None:
    assert "(1.5×?)" in headline_table(answers(ours=(1, 3, 4), unbound=(2, 2, 2)))


def test_slower_machine_does_not_change_ratios() -> None:
    """Also, a single sample is too few for a verdict."""
    before = answers(ours=(10, 11, 12), unbound=(20, 20, 20))
    _, alone, beside = compare(before=before, after=answers(ours=(5, 5.5, 6), unbound=(10, 10, 10)))
    assert alone.endswith("11 → 5.5 (-50%), LOWER")
    assert beside.endswith("0.55 → 0.55 (+0%), within the spread")
    _, alone, beside = compare(before=before, after=answers(ours=(1,)))
    assert alone.endswith("too few samples")
    assert beside.endswith("only before")


def test_modelled_figures_are_labelled() -> None:
    """The label appears in text and in plots, and the growth exponent is reported."""
    sheet, scenario = Sheet(), all_scenarios()["voters"]
    for count in (0, 4, 40):
        sheet.add(scenario.plots[0], count**2, "ms", at=count, basis="modelled")
    assert "ours (modelled) grows as n^2.0 from 4 to 40" in as_text(result_of(sheet), scenario)
    picture = ElementTree.fromstring(plot_curves(curves(result_of(sheet), scenario.plots[0]), axis="<n>"))
    assert {"ours (modelled)", "<n>"} <= set(picture.itertext())
    assert len(picture.findall("{*}circle")) == 2


def test_model_extrapolates_from_the_largest_simulations() -> None:
    """Simulated counts are used unchanged."""
    assert [messages_of(count, {20: 300, 5: 7, 10: 100}) for count in (5, 30)] == [7, 500]


@pytest.mark.slow
def test_every_size_of_every_scenario_has_a_valid_plan() -> None:
    """This includes the large sizes, which no test runs."""
    assert all(scenario.plan(size) for scenario in all_scenarios().values() for size in SIZES)


@pytest.mark.parametrize(
    ("change", "told"), [("round=1", "valid keys: rounds"), ("rounds='x'", "Expected `int`"), ("rounds", "=")]
)
def test_invalid_plan_is_rejected(change: str, told: str) -> None:
    with pytest.raises(ScenarioError, match=told):
        all_scenarios()["dns"].plan("small", [change])


@pytest.mark.slow
def test_custom_scenario_is_run_reported_and_compared(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """If a driver raises, its figures so far are kept and the command fails."""
    own, good, bad = (str(tmp_path / name) for name in ("own.toml", "good.jsonl", "bad.jsonl"))
    Path(own).write_text('title = "t"\nabout = ""\ndriver = "tests.bench.test_harness"\n[full]\nvalues = [2]\n[small]\n[tiny]')
    assert main(["run", own, "--out", good]) == 0
    assert main(["run", own, "--out", bad, "--set", "values=[4, 0]"]) == 1
    assert main(["run", "nothing"]) == 2
    assert main(["list"]) == main(["report", bad, "--to", str(tmp_path)]) == main(["compare", good, bad]) == 0
    assert "FAULT: ZeroDivisionError" in (tmp_path / "figures.md").read_text()
    said = capsys.readouterr().out
    assert "the plans differ" in said
    assert "0.5 → 0.25" in said


def test_figures_page_matches_the_stored_results(tmp_path: Path) -> None:
    (tmp_path / KEPT).parent.mkdir()
    shutil.copy(ROOT / KEPT, tmp_path / KEPT)
    publish({}, tmp_path)
    for path in tmp_path.rglob("*.*"):
        assert path.read_text() == (ROOT / path.relative_to(tmp_path)).read_text(), "python -m bench report --publish"
    plots = "docs/internals/figures"
    assert {path.name for path in (ROOT / plots).iterdir()} == {path.name for path in (tmp_path / plots).iterdir()}
    assert "| not measured" not in (tmp_path / "docs/internals/figures.md").read_text(), "a scenario names an unknown quantity"


def test_page_shows_the_largest_size_and_every_fault(tmp_path: Path) -> None:
    """The full report has the other sizes, and the scenarios that publish nothing."""
    sheet, quantities = Sheet(), all_scenarios()["vms"].published
    for count in (30, 2):
        sheet.add(quantities[0], count * 1111, "s", at=count)
    results = {
        "vms": result_of(sheet),
        "store": replace(result_of(Sheet()), faults=("a lost write",)),
        "log": result_of(Sheet()),
    }
    (tmp_path / KEPT).parent.mkdir()
    (tmp_path / KEPT).touch()
    publish(results, tmp_path)
    page, report = (tmp_path / "docs/internals/figures.md").read_text(), write_report(results, tmp_path / "all").read_text()
    assert "(VMs per node: 30) | 33,300 s |" in page
    assert f"| {quantities[1]} | not measured |" in page
    assert "FAULT: a lost write" in page
    for detail in ("2,220 s", "## log"):
        assert detail in report
        assert detail not in page


def test_readme_figures_match_the_stored_results() -> None:
    """Each row of the README's table repeats two values of one headline: Formation's and the other system's."""
    section = (ROOT / "README.md").read_text().partition("\n## Performance\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\|.*\| (\d[^|]*) \|.*: ([\d,.]+) .*\|$", section, re.MULTILINE)
    headlines = headline_table(read_results(ROOT / KEPT)).splitlines()
    assert rows
    for ours, other in rows:
        assert any(f"| {ours} |" in line and f": {other} (" in line for line in headlines), "update the README's figures"
