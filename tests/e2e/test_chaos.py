"""The shortest run of the chaos test. `nox -s chaos` runs it in full (docs/internals/chaos.md)."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos.faults import FAULTS
from tests.chaos.history import Beat, Booted, Call, Disks, Fault, Found, Lease, Point, only, read_history
from tests.chaos.run import HISTORY_FILE
from tests.docs.documents import blocks_for
from tests.e2e.conftest import ROOT
from tests.e2e.nat_lab import why_not

pytestmark = [pytest.mark.deep("clusters"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]


def test_all_rules_hold_under_every_fault(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Every rule also had data to check. The VM's lease is long, so that a busy machine cannot make it expire."""
    if reason := why_not():
        pytest.skip(reason)
    options = ("--duration=45s", "--seed=1", "--vms=1", "--failover=2m", f"--out={tmp_path}")
    assert subprocess.call([sys.executable, "-m", "tests.chaos", *options], cwd=ROOT) == 0
    assert re.search(r"lies: [1-9]", capfd.readouterr().out)
    ((check,),) = (block.lines for block in blocks_for("chaos"))
    real = {"python": sys.executable, HISTORY_FILE: str(tmp_path / HISTORY_FILE)}
    assert subprocess.call([real.get(word, word) for word in check.split()], cwd=ROOT) == 0
    history = read_history(tmp_path / HISTORY_FILE)
    assert {fault.kind for fault in only(Fault, history)} == set(FAULTS)
    assert {call.verb for call in only(Call, history) if call.outcome == "ok"} >= {"claim", "move"}
    assert len({beat.node for beat in only(Beat, history)}) > 1
    assert only(Booted, history)
    assert len(only(Disks, history)[0].boots) >= 2
    assert only(Lease, history)
    assert only(Point, history)
    assert any(found.volume.length for found in only(Found, history))
