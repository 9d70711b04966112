"""`formation upgrade` when nothing has the code of the running version, as after pip has replaced its files."""

from __future__ import annotations

import re
import zipfile
from unittest.mock import patch

import pytest

from tests.e2e.upgrade import versions
from tests.e2e.upgrade.test_by_hand import Machine, machine  # noqa: F401

pytestmark = [pytest.mark.deep("upgrade"), pytest.mark.processes, pytest.mark.timeout(900)]


def test_only_a_version_that_works_replaces_the_node(machine: Machine) -> None:  # noqa: F811
    with zipfile.ZipFile(machine.version(versions.LATER)) as wheel:
        wheel.extractall(machine.directory / "unknown")
    machine.stop_node()
    machine.node.wait()
    with patch.dict(machine.env, PYTHONPATH=str(machine.directory / "unknown"), PYTHONSAFEPATH="1"):
        machine.start_node()
    pid = machine.pid
    assert "no way back" in machine.run("upgrade", machine.wheel, fails=True)
    for edits, reason in ((versions.ENDS, "broken on purpose"), (versions.HAS_FAILING_TASK, "'memory release' failed")):
        output = machine.run("upgrade", machine.version(edits), "--yes", "--timeout", "45s", fails=True)
        assert re.search(f"has failed its check on a scratch node: .*{reason}", output)
        assert (machine.pid, machine.installation.copy(), list(machine.installation.versions.iterdir())) == (pid, None, [])
    assert "no way back" in machine.run("upgrade", machine.wheel, "--yes")
    machine.check()
