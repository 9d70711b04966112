"""`formation demo`, run as a new user would run it."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

DEMO = [sys.executable, "-m", "formation", "demo"]


@pytest.fixture
def home() -> Iterator[Path]:
    """A private TMPDIR, so that any leftover is the demo's. The path is short enough for sockets."""
    folder = Path(tempfile.mkdtemp(prefix="fd-"))
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


def processes_in(folder: Path) -> list[str]:
    """Return the command lines that mention this directory."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:
                continue
            if str(folder) in command:
                found.append(command)
    return found


def environment(home: Path) -> dict[str, str]:
    return {**os.environ, "TMPDIR": str(home)}


@pytest.mark.deep("vms")
def test_demo_completes_and_leaves_nothing(home: Path) -> None:
    """It runs five nodes and two guests, and kills and restarts one node. No process or file remains."""
    result = subprocess.run(
        DEMO, capture_output=True, text=True, timeout=800, check=False, stdin=subprocess.DEVNULL, env=environment(home)
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "quorum 3 of 4" in result.stdout
    assert len(re.findall(r"^\$ formation join ", result.stdout, re.MULTILINE)) == 4
    assert re.search(r"^Received +by gossipsub, on the topic formation/\w+/vm$", result.stdout, re.MULTILINE)
    assert re.search(r"^web .* running .*worker", result.stdout, re.MULTILINE)
    assert result.stdout.count("✔ ") >= 6
    assert len(re.findall(r"^\$ curl http://", result.stdout, re.MULTILINE)) == 2
    assert "<html" in result.stdout.lower() or "<!doctype html" in result.stdout.lower()
    assert "has caught up" in result.stdout
    assert "✔ first VM reached by name from the second" in result.stdout or os.geteuid() != 0
    assert processes_in(home) == []
    assert list(home.iterdir()) == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.deep("vms")
def test_interrupted_demo_leaves_nothing(number: signal.Signals, home: Path) -> None:
    demo = subprocess.Popen(
        DEMO, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, stdin=subprocess.DEVNULL, env=environment(home)
    )
    assert demo.stdout is not None
    for line in demo.stdout:
        if line.startswith("$ formation vm create"):
            break
    assert processes_in(home)
    time.sleep(2)  # interrupt while the VM is being created
    demo.send_signal(number)
    _, err = demo.communicate(timeout=120)
    assert demo.returncode == 130, err
    assert "Traceback" not in err
    assert processes_in(home) == []
    assert list(home.iterdir()) == []
