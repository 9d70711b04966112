"""Run every scenario at its tiny size against the real baseline programs. Timings are not checked."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.pages import write_report
from bench.results import OURS, Result
from bench.runner import run_scenario
from bench.scenario import Scenario, all_scenarios

# The first test may have to build the load generator or a Debian base.
pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

# Bounds that hold on a machine of any speed, such as counts and link rates: (what, exclusive minimum, maximum).
BOUNDS = {
    "backup": ("bytes sent per changed byte", 0.99, 1.2),
    "backup-target": ("peak node memory, directory", 50, 400),
    "pull": ("second version, share transferred", 4.9, 50),
    "slow_line": ("with 2 bulk streams: total bulk throughput", 0, 1.25 * 10 / 8),
    "mesh": ("VM to VM", 0, 1000),
    "vms": ("hypervisor memory", 1, 1024),
}
# On a busy machine a tiny run may complete nothing and so have no latency. These substitute figures always exist.
ALWAYS = {"write latency, p50": "writes", "gossip, 256 B: p50": "gossip, 256 B: delivered in time"}
# These need no baseline program, and show that the harness runs a real scenario.
IN_FULL_TIER = ("store",)
SCENARIOS = [
    pytest.param(scenario, id=name, marks=[] if name in IN_FULL_TIER else pytest.mark.deep("bench"))
    for name, scenario in all_scenarios().items()
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario_produces_its_declared_figures(scenario: Scenario, tmp_path: Path) -> None:
    """The run has no faults, and yields every plot and every system of every headline."""
    result = run_scenario(scenario, "tiny")
    assert result.faults == ()
    if result.lacks:
        pytest.skip("; ".join(result.lacks))
    assert result.figures
    for headline in scenario.headlines:
        assert systems_of(result, headline.what) >= {headline.system, *headline.beside}
    for what in scenario.plots:
        assert systems_of(result, what)
    if scenario.name in BOUNDS:
        what, low, high = BOUNDS[scenario.name]
        [figure] = [each for each in result.figures if (each.what, each.system) == (what, OURS)]
        assert low < figure.summary.median <= high
    assert scenario.title in write_report({scenario.name: result}, tmp_path).read_text()


def systems_of(result: Result, what: str) -> set[str]:
    return {figure.system for figure in result.figures if figure.what == ALWAYS.get(what, what)}
