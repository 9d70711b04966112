"""mypy rejects a misspelled key of a response."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_the_check_of_keys_can_fail(tmp_path):
    (tmp_path / "use.py").write_text(
        "from formation.api.vms import ShownVm\n"
        "def use(vm: ShownVm) -> object:\n"
        "    return vm['spec'].get('guest'), vm['spec'].get('gust'), vm['stats']\n"
    )
    command = [sys.executable, "-m", "mypy", "--cache-dir", tmp_path, tmp_path / "use.py"]
    found = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False).stdout
    assert 'no key "gust"' in found
    assert 'no key "stats"' in found
    assert "Found 2 errors" in found
