"""Every scenario runs, in its tiny size, with the real programs that it is compared with. Of times nothing is asked."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.pages import write_page
from bench.results import OURS, Result
from bench.runner import run_scenario
from bench.scenario import Scenario, all_scenarios

# The first may have to build the load generator, or a Debian.
pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

# Of what is counted, and of what a line cannot exceed however fast the machine is: (what, above, at most).
BOUNDS = {
    "pull": ("second version, moved", 4.9, 50),
    "slow_line": ("beside 2 streams: what they carried together", 0, 1.25 * 10 / 8),
    "mesh": ("VM to VM", 0, 1000),
    "vms": ("a hypervisor's memory", 1, 1024),
}
# A busy machine may finish nothing in a tiny run, and then there is no latency; these are there whatever happens.
ALWAYS = {"a write, p50": "writes", "gossip, 256 B: p50": "gossip, 256 B: in time"}


@pytest.mark.parametrize("scenario", all_scenarios().values(), ids=lambda each: each.name)
def test_it_gives_what_its_file_shows(scenario: Scenario, tmp_path: Path) -> None:
    """Without a fault: each row of the README with all whom it names, each plot."""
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
    assert scenario.title in write_page({scenario.name: result}, tmp_path).read_text()


def systems_of(result: Result, what: str) -> set[str]:
    return {figure.system for figure in result.figures if figure.what == ALWAYS.get(what, what)}
