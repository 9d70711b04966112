"""The stages leave nothing out, and recognise the output of the programs that they run."""

import re
from pathlib import Path

import pytest

from formation.core.errors import UsageError
from tests.kvm.run import run_steps
from tests.qualify.__main__ import _choose
from tests.qualify.stages import FIRST_SEEDS, FRESH_OFFSETS, SEED_COUNT, SERIAL_PARTS, fresh_seeds, stages_of
from tests.runner.tiers import DEEP_PARTS

STAGES = stages_of("0123456789ab", wheel=Path("formation.whl"))


def test_each_deep_part_is_a_stage_that_gets_the_package():
    commands = [STAGES[stage][0].command for stage in _choose(STAGES, ["deep"])]
    assert [word for command in commands for word in command if word.startswith("--part")] == [
        f"--part={p}" for p in DEEP_PARTS
    ]
    assert all("FORMATION_TEST_DIST=dist" in command for command in (*commands, STAGES["full"][0].command))
    assert SERIAL_PARTS.keys() <= set(DEEP_PARTS)


def test_the_manual_lists_each_stage():
    page = (Path(__file__).parents[2] / "docs/internals/qualify.md").read_text()
    table = page.partition("\n| stage |")[2].partition("\n\n")[0]
    assert re.findall(r"(?m)^\| `(\w+)", table) == list(dict.fromkeys(stage.partition("-")[0] for stage in STAGES))


def test_stages_are_chosen_by_name():
    assert _choose(STAGES, ["seeds", "deep-arm64", "arm64", "seeds"]) == ["seeds", "deep-arm64", "arm64"]
    with pytest.raises(UsageError, match="no stage is named 'apps'"):
        _choose(STAGES, ["apps"])


@pytest.mark.parametrize("draw", [0, len(FRESH_OFFSETS) - 1, 1 << 30])
def test_the_seeds_cover_each_range(draw):
    seeds = {seed for batch in fresh_seeds(draw) for seed in batch}
    assert len(seeds) >= SEED_COUNT
    assert {max(first for first in FIRST_SEEDS if first <= seed) for seed in seeds} == set(FIRST_SEEDS)
    assert all(seed % FIRST_SEEDS[1] >= FRESH_OFFSETS.start for seed in seeds)
    assert seeds != {seed for batch in fresh_seeds(draw + 1) for seed in batch}


def test_a_failed_step_of_a_suite_is_recognised(capsys):
    def failing(_):
        raise AssertionError("the cause")

    run_steps(None, "qemu", setup=(), steps=(("boot", lambda _: "FAILED once"), ("move it", failing), ("x" * 40, failing)))
    found = [re.search(STAGES["kvm"][0].failure, line) for line in capsys.readouterr().out.splitlines()]
    assert [each and each[1].split() for each in found] == [None, ["qemu", "move", "it"], ["qemu", "x" * 40]]
