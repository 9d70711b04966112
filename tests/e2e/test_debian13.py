"""The README's first commands work on a Debian 13 that has nothing but apt."""

from __future__ import annotations

import subprocess

import pytest

from tests.debian_root import command_in, make_root
from tests.packaging.conftest import in_memory

# They take two minutes on idle cores, most of it for installing packages.
TIMEOUT_S = 1500

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(TIMEOUT_S)]


def test_the_demo_runs_after_the_installation() -> None:
    with in_memory() as directory:
        make_root(root := directory / "root")
        script = "cat /etc/debian_version && ./bootstrap install && ./bootstrap demo"
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        done = subprocess.run(command_in(root, "sh", "-c", script), **streams, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stdout[-4000:]
    assert done.stdout.startswith("13.")
    assert "✔ first VM reached by name from the second" in done.stdout
    assert "has caught up" in done.stdout
