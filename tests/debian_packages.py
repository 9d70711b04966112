"""Unpacks packages of any Debian release below `.venv`. It needs no root, installs nothing, and starts nothing."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

MIRROR = "http://deb.debian.org/debian"
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
STEP_DEADLINE_S = 900


def prefix_once(name: str, last_file: str, fill: Callable[[Path], None]) -> Path:
    """Return a directory below `.venv`, which `fill` makes unless it has the file that is made last."""
    prefix = Path(sys.prefix).resolve() / name
    with open(f"{prefix}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (prefix / last_file).exists():
            shutil.rmtree(prefix, ignore_errors=True)
            prefix.mkdir()
            fill(prefix)
    return prefix


def unpack(suite: str, *packages: str, into: Path, has_dependencies: bool) -> None:
    """Download and unpack packages, independently of the host's apt state."""
    with tempfile.TemporaryDirectory() as directory:
        work = Path(directory)
        apt = _private_apt(suite, work)
        run(*apt, "update", "--error-on=any")
        verb = ("install", "--download-only", "--no-install-recommends") if has_dependencies else ("download",)
        run(*apt, *verb, "--target-release", suite, *packages, cwd=work / "archives")
        for package in sorted((work / "archives").glob("*.deb")):
            run("dpkg-deb", "--extract", package, into)


def _private_apt(suite: str, work: Path) -> tuple[str, ...]:
    for name in ("lists/partial", "archives/partial", "empty"):
        (work / name).mkdir(parents=True)
    (work / "status").touch()
    suites = sorted({suite, suite.removesuffix("-backports")})
    (work / "sources.list").write_text("".join(f"deb [signed-by={KEYRING}] {MIRROR} {one} main\n" for one in suites))
    options = {
        "Dir::Etc::sourcelist": work / "sources.list",
        "Dir::Etc::sourceparts": work / "empty",
        "Dir::Etc::preferencesparts": work / "empty",
        "Dir::State": work,
        "Dir::State::lists": work / "lists",
        "Dir::State::status": work / "status",
        "Dir::Cache": work,
        "Acquire::Languages": "none",
        "Acquire::Retries": 3,
        "Debug::NoLocking": "true",
    }
    return ("apt-get", "-qq", *(f"-o{name}={value}" for name, value in options.items()))


def run(*command: str | Path, cwd: Path | None = None) -> None:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=STEP_DEADLINE_S, umask=0o022, check=False)
    assert done.returncode == 0, f"{command[0]} failed: {done.stdout}{done.stderr}"
