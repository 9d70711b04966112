"""A node compiles Formation's C sources itself, so they must suit the compiler and C library of each supported system."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from importlib import resources
from pathlib import Path

import pytest

from formation.pack.base.agent_binary import AGENT_SOURCES, Compiler, compile_agent
from formation.vmm.guard import BASE_LIBRARY
from formation.vmm.hypervisor.qemu.memory.base import compile_library
from tests.debian_packages import STEP_DEADLINE_S, prefix_once, unpack

pytestmark = [pytest.mark.slow, pytest.mark.timeout(STEP_DEADLINE_S)]

SUITES = ("bookworm", "trixie")
# What one compiler warns of, a later one rejects: gcc 14 did so with undeclared functions and mismatched pointers.
WRAPPER = """#!/bin/sh
exec unshare --map-root-user --root='{root}' --wd="${{PWD#'{root}'}}" env PATH=/usr/bin:/bin {program} -Wall -Werror "$@"
"""


def toolchain(suite: str) -> Path:
    """Return a root file system with the suite's gcc, glibc and musl."""

    def fill(root: Path) -> None:
        unpack(suite, "gcc", "libc6-dev", "musl-tools", "dash", "coreutils", into=root, has_dependencies=True)
        # Debian 13's packages have all files below /usr, and leave these links to the installer.
        for name in ("bin", "lib", "lib64"):
            if not (root / name).exists():
                (root / name).symlink_to(f"usr/{name}")
        (root / "tmp").mkdir()

    return prefix_once(f"toolchain-{suite}", "tmp", fill)


@pytest.fixture(params=[(suite, program) for suite in SUITES for program in ("musl-gcc", "gcc")], ids="-".join)
def scratch(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory in which the command `musl-gcc`, which a node prefers, runs one of the compilers."""
    suite, program = request.param
    root = toolchain(suite)
    (tmp_path / "musl-gcc").write_text(WRAPPER.format(root=root, program=program))
    (tmp_path / "musl-gcc").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with tempfile.TemporaryDirectory(dir=root / "tmp") as directory:
        yield Path(directory)


def test_the_agent_compiles_without_a_warning_and_starts(scratch: Path) -> None:
    files = resources.files("formation.pack.guest")
    sources = {name: files.joinpath(name).read_bytes() for name in AGENT_SOURCES}
    compile_agent(sources, scratch, Compiler(command=("musl-gcc",), identity=b""))
    # This is its status for a missing command.
    assert subprocess.run((scratch / "agent",), check=False).returncode == 2


def test_the_library_of_templates_compiles_without_a_warning_and_loads(scratch: Path) -> None:
    compile_library(scratch)
    environment = {"LD_PRELOAD": str(scratch / BASE_LIBRARY), "LD_BIND_NOW": "1"}
    done = subprocess.run(("/bin/true",), env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
